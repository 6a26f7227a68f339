# `make` lists the targets. Tools are pinned here and come from the Go module proxy.
# Only `make proto` also needs a Debian package (protobuf-compiler).

GO          ?= go
BIN         := bin/concordat
TOOLS       := $(CURDIR)/.tools
BENCHSTAT   := golang.org/x/perf/cmd/benchstat@v0.0.0-20260908200009-22c9c6c9d4da
STATICCHECK := honnef.co/go/tools/cmd/staticcheck@v0.8.2
PROTOC_GEN_GO      := google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
PROTOC_GEN_GO_GRPC := google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
MODULE      := github.com/concordat-tx/concordat
# The Go library, the example and some tests have modules of their own, with what only they import.
SDK         := sdk/go sdk/go/concordatgrpc sdk/go/concordatpgx
MODULES     := . $(SDK) docs/examples/booking test/bench test/console test/deploy test/sdk

# Tests are compiled like the released binary, so they test the same code and share its build cache.
export CGO_ENABLED := 0
export GOFLAGS     := $(shell $(GO) env GOFLAGS) -trimpath
# All random choices of the tests follow from SEED: see test/support/seed.
SEED ?= 1
export TEST_SEED  := $(SEED)
export RAPID_SEED := $(SEED)
# `make lint` runs vet.
GOTEST      := $(GO) test -count=1 -vet=off

# A test that fails must fail the target, whatever its output is piped through. The make of macOS has no .SHELLFLAGS.
SHELL       := /bin/bash -e -o pipefail

.DEFAULT_GOAL := help
.PHONY: help build demo example test test-slow test-mysql test-sdk test-python test-java test-typescript test-bench test-console console-cost screenshots upgrade race race-build crash crash-points chaos interactive soak models prove check front behind faults lint fmt release test-release proto proto-check tidy-check sim fuzz fuzz-http busy floods contention settlement dev-start bench bench-retention bench-java bench-typescript bench-python bench-micro clean

help: ## this list
	@awk -F':.*## ' '/^[a-z-]+:.*## / {printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

build: ## the binary, in bin/
	$(GO) build -o $(BIN) ./cmd/concordat

demo: build ## book flights on three nodes, kill the leader, watch the failover
	$(BIN) demo

example: build ## book flights over services in Spring, FastAPI, Express and Go; kill two of them and the leader; audit
	$(GO) run ./test/example

# Most tests wait for elections and timeouts, so more packages run at a time than there are processors, and
# those that wait longest start first. Without build, each package in test/ would compile the program.
QUICK    := ./test/databases ./participant/... ./test/{e2e,inprocess,http,security} ./cmd/... ./node/... ./cluster/... ./fsm/... ./rpc/... ./test/{arch,support/skip}
# The tests whose names extend TestDemo and TestConformance, but not those two.
VARIANTS := ^Test(Demo|Conformance)[^(]
# A test that this machine cannot run is listed in SKIPPED: see test/support/skip. With SKIPPED= it fails, as in other targets.
SKIPPED  := $(CURDIR)/bin/skipped
test: export TEST_SKIPPED := $(SKIPPED)
test: build ## unit, cluster and database tests; lists those that this machine cannot run
	@$(if $(SKIPPED),: >'$(SKIPPED)')
	$(GOTEST) -p 4 -timeout 25m -skip '$(VARIANTS)' $(QUICK)
	for module in $(SDK); do (cd $$module && $(GOTEST) ./...) || exit 1; done
	cd test/sdk && $(GOTEST) .
	@$(if $(SKIPPED),$(GO) run ./test/support/skip/report '$(SKIPPED)')

test-slow: build ## what test leaves out: crashes, chaos, simulations, models, security, the examples in Python, deployment files, variants of demo and conformance
	$(GOTEST) -p 4 -timeout 25m $$(comm -23 <($(GO) list ./... | sort) <($(GO) list $(QUICK) | sort))
	$(GOTEST) -p 4 -timeout 25m -run '$(VARIANTS)' $$($(GO) list -f '{{.Dir}}' $(QUICK) | while read -r dir; do if grep -qsE '$(VARIANTS:^%=^func %)' "$$dir"/*_test.go; then echo "$$dir"; fi; done)
	cd test/deploy && $(GOTEST) ./...

test-mysql: build ## the database tests with MySQL instead of MariaDB (uses an installed mysqld, or installs 8.4 with micromamba)
	$(GOTEST) -timeout 15m ./participant/mysql ./test/databases -mysql
	cd test/sdk && $(GOTEST) . -mysql -all && $(GOTEST) ./pools -mysql

test-sdk: ## what test leaves out of the suite for libraries: more drivers and ORMs, pgbouncer, seeded faults, the tutorial
	cd test/sdk && $(GOTEST) . -rest && $(GOTEST) ./pools

# The suite installs Java and Maven if they are missing. Only a clean build is sure to pass through Error Prone.
JAVA_TARGETS := TestTutorial|$(if $(ALL),TestSuite/java,TestSuite/java/jdbc.servlet/mariadb|TestSuite/java/jpa/postgres)
QUICK_MVN    := MAVEN_OPTS="$$MAVEN_OPTS -XX:TieredStopAtLevel=1 -XX:+UseSerialGC" mvn
test-java: build ## the Java library: the suite, format, lint and unit tests; ALL=1 for every variant and MySQL
	cd test/sdk && $(GOTEST) -timeout 25m . -languages java -all -run '$(JAVA_TARGETS)'
	$(if $(ALL),cd test/sdk && $(GOTEST) . -languages java -all -mysql -run TestSuite)
	cd sdk/java && $(QUICK_MVN) -B -q -Plint clean verify
	cd test/sdk/apps/java && $(QUICK_MVN) -B -q spotless:check

bench-java: build ## what the Spring Boot starter costs a request without a transaction (needs an idle machine)
	cd test/sdk && $(GOTEST) -v . -run TestJavaOverhead -java-overhead

test-typescript: ## the TypeScript library: Biome, tsc, unit tests and the suite for libraries; with ALL=1 every driver and ORM, also on MySQL
	$(MAKE) --no-print-directory -C sdk/typescript $(if $(ALL),prisma) check
	cd test/sdk && $(GOTEST) -timeout 25m . -run '^Test(Suite|Tutorial)$$' -languages typescript $(if $(ALL),-all)
	$(if $(ALL),cd test/sdk && $(GOTEST) -timeout 25m . -run '^TestSuite$$' -languages typescript -all -mysql)

bench-typescript: ## what the TypeScript library costs a request without a transaction (needs an idle machine)
	$(MAKE) --no-print-directory -C sdk/typescript check
	cd test/sdk && $(GOTEST) -v . -run TestTypeScriptOverhead -typescript-overhead

# The all-or-nothing test runs SQLAlchemy on PostgreSQL, so the short form leaves that out.
test-python: ## the Python library: ruff, mypy, pytest and the suite for libraries; with ALL=1 every driver and framework, also on MySQL
	$(MAKE) --no-print-directory -C sdk/python check
	cd test/sdk && $(GOTEST) -timeout 25m . -run '^Test(Suite|Tutorial)$$' -languages python $(if $(ALL),-all,-skip TestSuite/python/sqlalchemy/postgres)
	$(if $(ALL),cd test/sdk && $(GOTEST) -timeout 25m . -run '^TestSuite$$' -languages python -all -mysql)

bench-python: ## what the Python library costs a request without a transaction (needs an idle machine)
	cd test/sdk && $(GOTEST) -v . -run TestPythonOverhead -python-overhead

test-bench: ## run every benchmark but the one in Java briefly, to check that it still works
	cd test/bench && $(GOTEST) -parallel 3 -timeout 25m ./...

test-console: ## the web console in Chromium: views, accessibility, actions, a failover, the demo
	cd test/console && $(GOTEST) ./...

console-cost: ## memory and processor time of an open console, in the browser and at a node (needs an idle machine)
	cd test/console && $(GOTEST) -v -run TestCost -cost 10s

screenshots: ## the pictures of the README
	cd test/console && $(GOTEST) -run TestScreenshots -screenshots $(CURDIR)/docs/images

upgrade: ## rolling upgrades and downgrades under load: from the first version in Git history, and to a next one
	$(GOTEST) -timeout 25m ./test/upgrade -v -upgrade

# The race detector needs cgo. The tag keeps Pebble on the zstd library that it uses without cgo.
# TestAddressesChange triggers a race within hashicorp/raft: see cluster/doc.go.
RACE := -race -tags pebblegozstd
RACY := ./participant/kv ./participant/internal/{server,store} ./cluster/... ./node/internal/{coordinator,api} ./rpc/...
race: ## the race detector, on the packages whose goroutines share memory
	CGO_ENABLED=1 $(GOTEST) $(RACE) -skip '^TestAddressesChange$$' -p 3 -timeout 25m $(RACY)
	CGO_ENABLED=1 $(GOTEST) $(RACE) -parallel 4 -timeout 25m ./test/inprocess
	cd sdk/go && CGO_ENABLED=1 $(GOTEST) -race ./...

# Only fills the build cache.
race-build:
	CGO_ENABLED=1 $(GO) list $(RACE) -test -deps -export $(RACY) ./test/inprocess >/dev/null

# This run multiplexes every call. `make test-slow` covers unary calls.
crash-points: ## crash every process at every point of the protocol
	CONCORDAT_CARRY=always $(GOTEST) -timeout 25m ./test/crash -v -run TestEveryPoint -all | grep -E '^(---|ok|FAIL|panic)|crashes|points'

soak: NEW := SEED=$(if $(filter file,$(origin SEED)),$(shell echo $$(( 1 + RANDOM * 32768 + RANDOM ))),$(SEED))
soak: ## the tests with a new seed, then HOURS of simulation, pairs of crashes and chaos; SEED=n repeats a run
	$(MAKE) --no-print-directory $(NEW) test test-slow fuzz-http busy BUSY=1m
	$(MAKE) --no-print-directory $(NEW) sim SEEDS=$$(( $(HOURS) * 360 ))
	$(MAKE) --no-print-directory $(NEW) crash CRASH=$$(( $(HOURS) * 20 ))m
	$(MAKE) --no-print-directory $(NEW) chaos DURATION=$$(( $(HOURS) * 20 ))m

models: ## check all models of the protocol (about an hour)
	$(GOTEST) -timeout 3h ./test/model/promela -full -v

HOURS ?= 1
CRASH ?= 1m
crash: ## crash every process at every point of the protocol, then pairs for CRASH (about 6 minutes on 2 cores)
	@command -v strace >/dev/null || { echo "strace is needed to check that no crash point is missing: apt-get install strace"; exit 1; }
	$(GOTEST) -timeout 25m ./test/crash -v -all -pairs -duration $(CRASH)
DURATION ?= 3m
chaos: build ## kills, pauses, partitions, full disks and power failures for DURATION, then check the history (needs root)
	$(GOTEST) ./test/chaos -v -timeout 0 -run 'TestChaos|TestLying' -binary $(CURDIR)/$(BIN) -duration $(DURATION) $(CHAOS)

INTERACTIVE ?= 10m
LANGUAGES   ?= all
interactive: ## interactive transactions in LANGUAGES behind unreliable proxies, with kills and pauses, for INTERACTIVE: all or nothing
	cd test/sdk && $(GOTEST) . -v -timeout 0 -run TestAllOrNothing -languages $(LANGUAGES) -duration $(INTERACTIVE)

# Tests with real processes often leave a processor idle. Work that has no deadlines runs behind them, at the lowest
# priority. proto-check rewrites source files, so it runs alone. release comes after the tests that install its tools.
check: demo test proto-check ## lint, every test suite, a short run of the proofs, and the release; CI runs this
	$(MAKE) --no-print-directory -j2 front behind BEHIND='-o proto-check lint race-build' FRONT='test-python test-java test-typescript'
	$(MAKE) --no-print-directory -j2 front behind BEHIND='sim SEEDS=6 prove release' FRONT='test-slow test-mysql test-sdk test-bench test-console upgrade race faults'
	$(MAKE) --no-print-directory -o release test-release fuzz-http HTTP_FUZZTIME=10s busy BUSY=20s

front:
	$(MAKE) --no-print-directory -j1 $(FRONT)
behind:
	chrt --idle 0 $(MAKE) --no-print-directory -j1 $(BEHIND)

# These wait more than they work, so they run side by side. test-slow has run TestLyingDisksAreNoticed.
faults:
	$(MAKE) --no-print-directory -j3 --output-sync=target crash-points chaos DURATION=3m CHAOS=-skip=TestLying interactive INTERACTIVE=1m

lint: tidy-check proto-check ## formatting, vet, staticcheck, go.mod, generated code
	@out=$$(gofmt -l $$(git ls-files '*.go')); test -z "$$out" || { echo "gofmt would change: $$out"; exit 1; }
	for module in $(MODULES); do (cd $$module && $(GO) vet ./... && $(GO) run $(STATICCHECK) ./...) || exit 1; done

fmt: ## gofmt
	gofmt -w $$(git ls-files '*.go')

release: ## archives, Debian packages and the libraries' packages, with checksums, in bin/release; publishes nothing
	.ci/release

test-release: release ## check those files; install the package in a throw-away copy of this machine, and commit a transaction (needs root)
	cd test/deploy && $(GOTEST) -run '^TestRelease' . -release $(CURDIR)/bin/release

tidy-check:
	for module in $(MODULES); do (cd $$module && $(GO) mod tidy -diff) || exit 1; done

PLUGINS := $(addprefix $(TOOLS)/protoc-gen-,go go-grpc)
$(PLUGINS):
	GOBIN=$(TOOLS) $(GO) install $(PROTOC_GEN_GO)
	GOBIN=$(TOOLS) $(GO) install $(PROTOC_GEN_GO_GRPC)

proto: $(PLUGINS) ## generate Go code from the protos; docs/examples/custom-participant/generate.sh does it for Python (needs protoc 3.21.12, as in Debian 12)
	@command -v protoc >/dev/null || { echo "protoc is missing: apt-get install protobuf-compiler libprotobuf-dev"; exit 1; }
	PATH="$(TOOLS):$$PATH" protoc -I fsm/fsmpb --go_out=. --go_opt=module=$(MODULE) fsm/fsmpb/*.proto
	PATH="$(TOOLS):$$PATH" protoc -I participant/internal/journalpb --go_out=. --go_opt=module=$(MODULE) participant/internal/journalpb/journal.proto
	PATH="$(TOOLS):$$PATH" protoc -I rpc/proto --go_out=. --go-grpc_out=. \
		--go_opt=module=$(MODULE) --go-grpc_opt=module=$(MODULE) rpc/proto/concordat/v1/*.proto

proto-check: ## check that generated code matches the protos (skipped without protoc)
	@if command -v protoc >/dev/null && [ "$$(protoc --version)" = "libprotoc 3.21.12" ]; then \
		$(MAKE) --no-print-directory proto >/dev/null && git diff --exit-code --stat -- '*.pb.go' \
		|| { echo "generated code differs: run make proto and commit"; exit 1; }; \
	else echo "proto-check: no protoc 3.21.12 here, skipped"; fi

SEEDS ?= 20
sim: ## SEEDS clusters in virtual time, ten minutes of faults each, twice: all faults, and those of the nodes alone
	$(GOTEST) -timeout 100m ./test/sim -v -run TestSim -swarm -seeds $(SEEDS) -minutes 10 | grep -E '_test.go:|seen|again|^(---|FAIL|ok|panic)'

prove: ## every seeded bug, which the simulation or a unit test must find, and every small search of the models
	$(GOTEST) -timeout 60m ./test/mutants -prove -v | grep -vE '^=== '
	$(GOTEST) -timeout 60m ./test/model/promela -all

contention: ## 1,000 transactions on one row of each kind of participant, from one client and from ten: all commit, none starves; then interactive transactions that lock in opposite order (needs an idle machine)
	$(GOTEST) -p 1 ./test/http ./test/databases ./test/tcc -v -run '^TestOneRow$$' -contention
	cd test/sdk && $(GOTEST) . -v -run TestContention -bars && $(GOTEST) . -v -run TestContention/opposite -bars -mysql

settlement: ## after a kill, every branch in a database is settled within 10 s of the restart, and commits continue within 5 s of a promotion; the locks of a run are free within 1 s of its end or timeout (needs an idle machine)
	$(GOTEST) ./test/databases -v -run '^(TestWindows|TestKilled|TestFailover)' -settle 10s -resume 5s
	cd test/sdk && $(GOTEST) . -v -run TestLocksAreFreed -bars -free 1s

dev-start: ## concordat dev is ready within 2 s, at the first start and after a kill (needs an idle machine)
	$(GOTEST) ./test/e2e -v -run '^TestDev$$' -dev-start 2s

floods: ## throughput, memory and failover time under each attack on resources (about 5 minutes; needs an idle machine)
	TMPDIR=$${TMPDIR:-/tmp} $(GOTEST) -timeout 20m ./test/security -v -run TestFloods -floods 5s | grep -E 'flood_test.go|^ *(--- |FAIL|ok|panic)'

BUSY ?= 10m
busy: ## check that a cluster keeps its leader for BUSY, while 28 processes load the processors and the disk (TMPDIR or /var/tmp)
	TMPDIR=$${TMPDIR:-/var/tmp} $(GOTEST) -timeout 0 ./test/e2e -v -run TestBusyMachine -busy $(BUSY) | grep -E 'busy_test.go|^(---|FAIL|ok|panic)'

# Minimizing is off: for targets that start a cluster it would use up the whole time.
FUZZTIME ?= 30s
fuzz: ## every fuzz target for FUZZTIME each
	@for pkg in $$($(GO) list ./...); do \
		for f in $$($(GO) test -list '^Fuzz' $$pkg | grep '^Fuzz'); do \
			echo "$$pkg $$f"; $(GO) test -run '^$$' -fuzz "^$$f$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 1x $$pkg || exit 1; \
		done; \
	done

HTTP_FUZZTIME ?= 60s
fuzz-http: ## random requests to a cluster's HTTP interface, for HTTP_FUZZTIME
	$(GOTEST) ./test/http -run '^TestFuzz$$' -v -fuzz-time $(HTTP_FUZZTIME)

# BENCH has more flags (bin/bench -h). The figures stay in bin/, so `make bench BENCH='-only failover'` repeats one
# experiment and rewrites the page. With BASE, the page is written only with BENCH='-docs FILE'.
PERFORMANCE ?= docs/reference/performance.md
bench: bin/bench ## measure Concordat beside other systems and write docs/reference/performance.md (about 18 minutes); with BASE=commit,… compare with those (about 10)
	bin/bench $(if $(BASE),-base $(BASE) -duration 700ms -json bin/bench-base.json,-docs $(PERFORMANCE) -json bin/bench.json) $(BENCH)

bench-retention: bin/bench ## fill the retention, check that a node needs at most 300 MiB, and write that section of the page
	bin/bench -only retention -docs $(PERFORMANCE) $(BENCH)

bin/bench: build
	cd test/bench && $(GO) build -o $(CURDIR)/$@ .

# The packages on the path of a transaction. Both trees are built first and then run in turn,
# so that other load on the machine affects both.
MICRO       := fsm cluster cluster/internal/logstore node/internal/twophase rpc rpc/meter rpc/kvop participant/kv
COUNT       ?= 6
bench-micro: ## microbenchmarks of BASE (a commit) and of this tree, compared by benchstat
	@rm -rf bin/micro && mkdir -p bin/micro && git worktree prune && git worktree add --quiet --detach bin/micro/base $(or $(BASE),HEAD)
	@for p in $(MICRO); do \
		test ! -d bin/micro/base/$$p || (cd bin/micro/base && $(GO) test -c -o ../base-$${p//\//-} ./$$p); \
		$(GO) test -c -o bin/micro/here-$${p//\//-} ./$$p; \
	done
	@for n in $$(seq $(COUNT)); do for p in $(MICRO); do for side in base here; do \
		dir=$$p; test $$side = here || dir=bin/micro/base/$$p; \
		test ! -x bin/micro/$$side-$${p//\//-} || (cd $$dir && $(CURDIR)/bin/micro/$$side-$${p//\//-} -test.run '^$$' -test.bench '$(or $(ONLY),.)' -test.benchmem -test.benchtime $(or $(TIME),200ms)) >>bin/micro/$$side.txt; \
	done; done; done
	@git worktree remove --force bin/micro/base
	$(GO) run $(BENCHSTAT) bin/micro/base.txt bin/micro/here.txt

clean: ## remove build output
	rm -rf bin .tools
