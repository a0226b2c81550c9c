# The build needs only Go and make. The tools are pinned in separate Go modules under tools/.

.DEFAULT_GOAL := help
SHELL         := /bin/bash
.SHELLFLAGS   := -euo pipefail -c

# All targets compile with the same flags, so that they share one copy of each package in Go's build cache.
export CGO_ENABLED := 0
export GOFLAGS     += -trimpath

# Go records the commit in the binary, which fails in a git repository without commits.
VCS         := $(shell git rev-parse --verify -q HEAD >/dev/null 2>&1 && echo auto || echo false)
BUF         := go tool -modfile=tools/buf/go.mod buf
STATICCHECK := go tool -modfile=tools/gen/go.mod staticcheck
WEB         := node/console/web
# A separate module, so that the root does not require Kubernetes.
KUBE        := cmd/cairn-kube
# Likewise, so that the root does not require hashicorp/raft.
RAFTKV      := examples/raftkv

# The harnesses that inject faults use or simulate the Linux kernel. All other packages also compile for macOS.
LINUX_ONLY := node/e2e|linearizability/(cmd/jepsen|cmd/mutants|jepsen(/.*)?|virtual)
NOT_TESTED  = $(if $(filter linux,$(shell go env GOOS)),node/e2e,$(LINUX_ONLY))|linearizability/designs/.*

# A target with variants runs $(suite), which is the variable TARGET.SUITE, such as e2e.rollouts.
suite  = $(or $($@.$(or $(SUITE),default)),$(error unknown SUITE "$(SUITE)" (valid suites: $(suites))))
suites = $(sort $(patsubst $@.%,%,$(filter $@.%,$(.VARIABLES))))

# The programs that tests start check all assertions, like the tests themselves. See internal/assert.
e2e test test-compat test-console test-packages test-servers sim jepsen mutants soak: export DEBUG_ASSERTIONS := 1

##@ Start here

.PHONY: help
help: ## list these targets; docs/contributing/testing.md explains when to run which test
	@awk -F ':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z0-9-]+:.*## / {printf "  %-14s %s\n", $$1, $$2}' Makefile

demo.default = bin/cairn demo --database bin/shardkv
demo.tour    = $(demo.default) --tour
demo.record  = tools/record-tour.sh
demo.splits  = $(demo.default) --hot-spot

# The first build is quicker if the compiler collects less garbage, and the linker omits the debugger's tables.
.PHONY: demo
demo: ## run a sharded database in three zones to play with; SUITE=tour runs unattended, splits adds a hot spot
	GOGC=400 go build -buildvcs=$(VCS) -ldflags=-w -o bin/ ./cmd/cairn ./examples/shardkv/cmd/shardkv
	$(suite)

##@ Build

.PHONY: build
build: ## build cairn, its agents for PostgreSQL, Valkey and etcd, and the sample database shardkv into bin/
	go build -buildvcs=$(VCS) -o bin/ ./cmd/cairn ./cmd/cairn-postgres ./cmd/cairn-valkey ./cmd/cairn-etcd \
		./examples/shardkv/cmd/shardkv

.PHONY: raftkv
raftkv: ## build raftkv, the sample database on hashicorp/raft, into bin/
	go build -C $(RAFTKV) -buildvcs=$(VCS) -o ../../bin/ ./cmd/raftkv

.PHONY: etcdctl
etcdctl: ## build the unmodified etcdctl into bin/
	cd tools/etcdctl && go build -o ../../bin/etcdctl go.etcd.io/etcd/etcdctl/v3

.PHONY: generate
generate: ## regenerate all generated files that are committed (the last step, the console, needs Node.js 20)
	$(BUF) generate
	go test ./cmd/cairn -run TestReferenceIsCurrent -rewrite
	go test ./internal/provision/declaration -run TestSchemaIsCurrent -rewrite
	go test -C $(KUBE) . -run TestGeneratedFilesOfChartAreCurrent -rewrite
	go test . ./node/rest -run 'TestLinkedPackagesAreListed|TestDocsPageIsUpToDate' -rewrite
	go test ./linearizability/mutants -rewrite
	$(MAKE) $(WEB)/node_modules
	cd $(WEB) && npx tsc && node build.js

$(WEB)/node_modules: $(WEB)/package-lock.json
	cd $(WEB) && npm ci && touch node_modules

.PHONY: site
site: tools/site/node_modules ## build the documentation site into out/site (needs Node.js 20)
	cd tools/site && npx vitepress build

tools/site/node_modules: tools/site/package-lock.json
	cd tools/site && npm ci && touch node_modules

.PHONY: release
release: ## build the archives, packages, container images and SBOMs of a release into out/release
	go build -C tools/release -buildvcs=false -o ../../bin/release .
	rm -rf out/release
	bin/release -out out/release

.PHONY: clean
clean: ## delete all build output
	rm -rf bin out bench/out

##@ Check a change

.PHONY: lint
lint: ## run gofmt, vet, staticcheck and buf, and check that the generated code matches the .proto files
	@unformatted=$$(gofmt -l .); if [ -n "$$unformatted" ]; then \
		echo "not formatted; run gofmt -w on:"; echo "$$unformatted"; exit 1; fi
	go vet -tags servers ./...
	go vet -tags invariants ./internal/assert
	$(STATICCHECK) -tags servers ./...
	go vet -C $(KUBE) ./...
	staticcheck=$$(go tool -n -modfile=tools/gen/go.mod staticcheck) && cd $(KUBE) && $$staticcheck ./...
	go vet -C $(RAFTKV) -tags servers ./...
	staticcheck=$$(go tool -n -modfile=tools/gen/go.mod staticcheck) && cd $(RAFTKV) && $$staticcheck -tags servers ./...
	$(BUF) lint
	tools/proto-check.sh $(BUF)

.PHONY: cross
cross: ## check that the code compiles for macOS, and the client and the cairn command for Windows
	GOOS=darwin GOARCH=arm64 go vet $$(go list ./... | grep -vE '/($(LINUX_ONLY))$$')
	GOOS=windows GOARCH=amd64 go build -buildvcs=false -o /dev/null ./client ./cmd/cairn

# make lint runs all of vet. Many tests mostly wait for their clusters, so even a small machine tests four packages at
# once. The heaps of the tests are small, so GOGC trades a little memory for time.
FOUR_AT_ONCE = $(if $(filter 2 3,$(shell nproc 2>/dev/null)),-p 4)
GO_TEST      = GOGC=300 go test -vet=off $(FOUR_AT_ONCE) $(TEST_FLAGS)
test.default = $(GO_TEST) -short $$(go list ./... | grep -vE '/($(NOT_TESTED))$$')
# With -short, searches try fewer seeds or are skipped. This suite runs their packages in full.
test.long = $(GO_TEST) -timeout 1h $$(grep -rl --include='*_test.go' 'testing.Short()' $(or $(PACKAGES),.) | \
	sed 's|/[^/]*$$||' | sort -u | grep -vE '/($(NOT_TESTED))$$')
test.properties = tools/properties.sh 3
# The abstract models check designs, and share no code with the product.
test.designs = $(GO_TEST) ./linearizability/designs/...
test.kube = go test -C $(KUBE) -vet=off ./...
test.raftkv = go test -C $(RAFTKV) -vet=off -short $(TEST_FLAGS) ./...
test.bench = go vet -C bench ./... && go test -C bench ./...
# The expensive checks are in raftgroup and meta/route. Those of Pebble also run in make test SUITE=race.
test.invariants = go test -tags invariants ./raftgroup/... ./meta/... ./node ./node/store ./node/router \
	./linearizability/sim
# This suite simulates four weeks of churn, and fails if a kind of key, a map or a slice keeps growing.
test.endurance = mkdir -p out/sim && go test -count=1 -timeout 1h -v ./linearizability/sim -run TestEndurance \
	-days 28 -curves $(CURDIR)/out/sim/endurance.svg
# The race detector skips node/e2e, which tests the released binary, and the packages that start no goroutines.
RACE_PACKAGES = $$(go list ./... | grep -vE \
	-e '/(node/e2e|internal/tidy|raftgroup.*|meta/.*|allocator.*|kv/eval|kv/keys)$$' \
	-e '/linearizability(/(sim|workloads|designs/.*|checkers|mutants))?$$')
test.race = CGO_ENABLED=1 go test -race -timeout 30m $(TEST_FLAGS) $(or $(PACKAGES),$(RACE_PACKAGES))

.PHONY: test
test: ## run each package's tests; SUITE=long, properties, designs, race, invariants or endurance takes longer
	$(suite)

# -count=1, because Go's test cache does not notice changes of the binary under test.
E2E = go test -count=1 -timeout $(if $(filter -real,$(E2E_FLAGS)),2h,1h) ./node/e2e $(TEST_FLAGS) $(E2E_FLAGS)
e2e.default    = $(E2E) && .ci/session && .ci/session-services
e2e.virtual    = $(E2E) -run TestInVirtualTime
e2e.rollouts   = $(E2E) -v -run 'Test(Rollouts|Upgrade)\w+UnderLoad' -rollouts
e2e.outage     = $(E2E) -v -run TestInVirtualTime/TestServesWithoutSys -sys-outage=1h
e2e.endurance  = $(E2E) -v -run TestInVirtualTime -timeout 2h -endurance=48h
e2e.monitoring = @if type prometheus promtool >/dev/null 2>&1; then $(E2E) -v -run TestMonitoring -monitoring; \
	else echo "SKIPPED monitoring: install the package prometheus"; fi

.PHONY: e2e
e2e: build etcdctl ## test whole clusters (5 minutes); SUITE=rollouts tests upgrades, SUITE=monitoring the alerts
	$(suite)

.PHONY: test-compat
test-compat: ## test the upgrade from the last release (needs git's history, and PostgreSQL)
	tools/compat.sh $(BUF)

.PHONY: test-console
test-console: ## check that the built console is up to date, and test it (needs Node.js 20 and Chromium)
	@if ! command -v npm >/dev/null || [ ! -x "$${CHROMIUM:-/usr/bin/chromium}" ]; then \
		echo "SKIPPED test-console: requires npm, and Chromium at /usr/bin/chromium or \$$CHROMIUM"; exit 0; fi; \
	$(MAKE) $(WEB)/node_modules build; \
	cd $(WEB); npx tsc; node build.js --check; node --test --test-concurrency=2 --test-reporter=spec test/*.test.js

.PHONY: test-site
test-site: site ## test the documentation site in a browser (needs Node.js 20 and Chromium)
	cd tools/site && node --test --test-reporter=spec site.test.js

test-packages.default    = tools/release/test.sh $(PACKAGES_FLAGS)
test-packages.kubernetes = tools/release/kubernetes-test.sh $(PACKAGES_FLAGS)

.PHONY: test-packages
test-packages: ## test the packages, the image and reproducibility; SUITE=kubernetes tests the Helm chart (needs root)
	$(suite)

test-servers.default = go test -tags servers -count=1 -p 1 -timeout 3h -v -run '$(RUN)' -skip '^TestFaults|^TestStates$$' \
	$(if $(POSTGRES)$(TLS),./agents/postgres $(POSTGRES:%=-postgres %) $(TLS:%=-tls %),./agents/...)
test-servers.faults = go test -tags servers -count=1 -p 1 -parallel 3 -timeout 2h -v -run '$(or $(value RUN),^TestFaults)' \
	$(or $(PACKAGES),./examples/shardkv ./examples/redis ./agents/...) $(FAULT_FLAGS)
test-servers.states = go test -tags servers -count=1 -p 1 -parallel 4 -timeout 2h -v -run '$(or $(value RUN),^TestStates$$)' \
	$(or $(PACKAGES),./agents/postgres ./agents/valkey)
test-servers.endurance = go test -tags servers -count=1 -timeout 0 -v -run '^TestEndurance$$' \
	$(or $(PACKAGES),./agents/postgres ./agents/valkey) -endurance $(or $(FOR),2h) $(FAULT_FLAGS)
test-servers.raftkv = go test -C $(RAFTKV) -tags servers -count=1 -timeout 1h -v . ./scenario
test-servers.scale = go test -tags servers -count=1 -timeout 1h -v -run '$(or $(value RUN),^TestScale)' ./agents/valkey \
	-scale-mib 2048
# These suites run the tests that have the mark //test:SUITE. Those for the sanitizers reach each hook of the C modules.
MARKED = tools/test-marked.sh $(SUITE)
test-servers.ci              = $(MARKED) -parallel 3
test-servers.ci-faults       = $(MARKED) -parallel 3
test-servers.newest-postgres = $(MARKED) -parallel 3 -postgres newest
test-servers.sanitizers      = $(MARKED) -exec $(CURDIR)/tools/sanitize.sh

.PHONY: test-servers
test-servers: ## test the agents with real servers (over an hour; select with RUN, POSTGRES=18, TLS=on); SUITE=ci, faults, states, endurance or sanitizers
	$(suite) | grep --line-buffered -v '^=== '

##@ Search for bugs

FIRST    ?= 1
N        ?= 300
FUZZTIME ?= 10s

.PHONY: sim
sim: ## simulate N (300) clusters from the seed FIRST; SEED=n replays one, with a trace in out/sim
	go build -o bin/sim ./linearizability/cmd/sim
ifdef SEED
	@mkdir -p out/sim
	bin/sim run --seed $(SEED) --twice --trace out/sim/trace-$(SEED).txt $(SIM_FLAGS)
else
	bin/sim many --first $(FIRST) --seeds $(N) $(SIM_FLAGS)
endif

search.default   = bin/jepsen search --first $(FIRST) --seeds $(N) $(SEARCH_FLAGS)
search.oracle    = $(search.default) --oracle
search.scenarios = bin/jepsen search --seeds 2 $(SEARCH_FLAGS) linearizability/jepsen/testdata/scenarios/*.json

.PHONY: search
search: ## run N (300) clusters of real nodes in virtual time; SUITE=scenarios runs saved ones, and oracle heals no fault
	go build -o bin/jepsen ./linearizability/cmd/jepsen
	$(suite)

.PHONY: jepsen
jepsen: build ## disturb real processes; SUITE=quick, watch, shards, splits or endurance (root)
	go build -o bin/jepsen ./linearizability/cmd/jepsen
	tools/jepsen.sh $(or $(SUITE),default) $(if $(FOR),--for $(FOR)) $(JEPSEN_FLAGS)

.PHONY: fuzz
fuzz: ## run each fuzz target for FUZZTIME (10s)
	tools/fuzz.sh $(FUZZTIME)

.PHONY: mutants
mutants: ## replay the planted bugs, which the tests must find; MUTANT_FLAGS="--name REGEXP" selects some
	go run ./linearizability/cmd/mutants $(MUTANT_FLAGS)

.PHONY: soak
soak: ## run the checks that are too long or too random for .ci/run, for about FOR (3h or none), CHECKS first (root)
	tools/soak.sh $(or $(FOR),3h) $(CHECKS)

##@ Measure

.PHONY: bench
bench: ## run the benchmark SUITE with BENCH_FLAGS, such as --quick or --help; without SUITE, list the benchmarks
	@go run -C bench . $(SUITE) $(BENCH_FLAGS)
