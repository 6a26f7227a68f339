# In the top directory, `make lint` runs `lint`, and `make test-typescript` runs `test` and then the suite for libraries.

INSTALLED := node_modules/.package-lock.json
# The tarball has the version of the commit. The sources have that of the latest named release.
VERSION   ?= $(shell ../../.ci/version)
STAMP     := node_modules/.concordat-version
STAGE     := node_modules/.concordat-package

.PHONY: check lint test fmt always

concordat.tgz: $(INSTALLED) $(STAMP) $(shell find src -name '*.ts') package.json tsconfig.json
	rm -rf dist $(STAGE)
	npm run --silent build
	mkdir $(STAGE) && cp -R dist package.json README.md $(wildcard LICENSE) $(STAGE)
	sed 's/VERSION = ".*"/VERSION = "$(VERSION)"/' dist/support/globals.js >$(STAGE)/dist/support/globals.js
	cd $(STAGE) && npm pkg set version=$(VERSION) && mv "$$(npm pack --silent)" '$(CURDIR)/$@'

# This file changes only when the version does.
$(STAMP): $(INSTALLED) always
	@version='$(VERSION)' && test -n "$$version" && { grep -qsxF "$$version" $@ || echo "$$version" >$@; }

check: lint test

# The tarball's build checks the library's types, and writes the declarations that the tests are checked against.
lint: concordat.tgz
	npm run --silent lint

# The tarball's build has just compiled the library, so the script pretest need not.
test: concordat.tgz
	npm test --ignore-scripts

fmt: $(INSTALLED)
	npm run --silent format

$(INSTALLED): package-lock.json
	@node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' || { echo "Node.js 26 or newer is needed, got $$(node -v)"; exit 1; }
	npm ci --prefer-offline
