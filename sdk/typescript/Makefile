# `make test-typescript` in the top directory runs `check`, and then the suite for libraries.

INSTALLED := node_modules/.package-lock.json

.PHONY: check test fmt

concordat.tgz: $(INSTALLED) $(shell find src -name '*.ts') package.json tsconfig.json
	rm -rf dist
	npm run --silent build
	mv "$$(npm pack --silent)" $@

check: test
	npm run --silent lint

# The tarball's build has just compiled the library, so the script pretest need not.
test: concordat.tgz
	npm test --ignore-scripts

fmt: $(INSTALLED)
	npm run --silent format

$(INSTALLED): package-lock.json
	@node -e 'process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)' || { echo "Node 20 or newer is needed, got $$(node -v)"; exit 1; }
	npm ci --prefer-offline
