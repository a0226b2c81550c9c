# The build needs only Go and make. The tools are pinned in separate Go modules under tools/.

.DEFAULT_GOAL := help
SHELL         := /bin/bash
.SHELLFLAGS   := -euo pipefail -c

# All targets compile with the same flags, so that they share one copy of each package in Go's build cache.
export CGO_ENABLED := 0
export GOFLAGS     += -trimpath

# Go records the commit in the binary, which fails in a git repository without commits.
VCS      := $(shell git rev-parse --verify -q HEAD >/dev/null 2>&1 && echo auto || echo false)
FUZZTIME ?= 10s
BUF         := go tool -modfile=tools/buf/go.mod buf
STATICCHECK := go tool -modfile=tools/gen/go.mod staticcheck

.PHONY: help
help: ## list these targets
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "  %-14s %s\n", $$1, $$2}'

.PHONY: build
build: ## build bin/cairn and its agents for PostgreSQL and etcd, static
	go build -buildvcs=$(VCS) -o bin/ ./cmd/cairn ./cmd/cairn-postgres ./cmd/cairn-etcd

.PHONY: shardkv
shardkv: ## build bin/shardkv, the sample database
	go build -buildvcs=$(VCS) -o bin/shardkv ./cmd/shardkv

.PHONY: release
release: ## build binaries, Debian packages, container images and SBOMs for amd64 and arm64 into out/release (needs git and dpkg-deb)
	go build -C tools/release -buildvcs=false -o ../../bin/release .
	rm -rf out/release
	bin/release -out out/release

.PHONY: tag
tag: ## make the release VERSION: commit and tag it, write its notes, and build and test its packages
	tools/release/cut.sh $(VERSION)

.PHONY: demo
demo: build shardkv etcdctl ## run a small sharded database on this machine: three processes, each with a Cairn node
	bin/cairn demo --database bin/shardkv

.PHONY: test
test: ## run the tests of all packages except node/e2e (see e2e)
	go test $$(go list ./... | grep -v /node/e2e$$)

.PHONY: soak
soak: ## run the checks that are too long or too random for .ci/run, for about FOR (3h); logs are in out/soak (root)
	tools/soak.sh $(or $(FOR),3h)

# -count=1, because Go's test cache does not notice changes of the binaries and servers under test.
.PHONY: test-servers
test-servers: ## test the agents with real servers of PostgreSQL and etcd (20 minutes; RUN selects tests; needs the servers: see .ci/run)
	go test -tags servers -count=1 -p 1 -timeout 25m -v ./agents/... -run '$(RUN)' | grep -v '^=== '

.PHONY: test-rollouts
test-rollouts: ## test rollouts, restarts, and the upgrade from the previous version under load, with real processes (needs git's history; 6 minutes)
	go test -count=1 -timeout 25m -v ./node/e2e -run 'Test(Rollouts|Upgrade)\w+UnderLoad' -rollouts

.PHONY: test-compat
test-compat: ## test that stores, nodes, clients, Go programs and scripts of the last release still work (needs git's history)
	tools/compat.sh $(BUF)

WEB := node/console/web

$(WEB)/node_modules: $(WEB)/package-lock.json
	cd $(WEB) && npm ci && touch node_modules

.PHONY: console
console: $(WEB)/node_modules ## build the web console into node/console/dist, which is committed (needs Node.js 20)
	cd $(WEB) && npx tsc && node build.js

.PHONY: test-console
test-console: ## check that node/console/dist is up to date, and test the console in Chromium with real nodes (needs Node.js 20 and Chromium)
	@if ! command -v npm >/dev/null || [ ! -x "$${CHROMIUM:-/usr/bin/chromium}" ]; then \
		echo "SKIPPED test-console: requires npm, and Chromium at /usr/bin/chromium or \$$CHROMIUM"; exit 0; fi; \
	$(MAKE) $(WEB)/node_modules build shardkv; \
	cd $(WEB); npx tsc; node build.js --check; node --test --test-concurrency=2 --test-reporter=spec test/*.test.js

.PHONY: test-monitoring
test-monitoring: ## test the dashboard and the alerts with a real Prometheus that scrapes real nodes (needs prometheus and promtool)
	@if ! type prometheus promtool >/dev/null 2>&1; then echo "SKIPPED test-monitoring: install the package prometheus"; exit 0; fi; \
	go test -count=1 -v ./node/e2e -run TestMonitoring -monitoring

.PHONY: test-packages
test-packages: ## test the Debian package, the image, the manifests for Kubernetes, and that releases are reproducible (root)
	tools/release/test.sh $(PACKAGES_FLAGS)

# Without node/e2e, which tests the released binary, and the core, the simulator and the checks of the source, which start no goroutines.
SHELL_PACKAGES = $$(go list ./... | grep -vE '/(node/e2e|internal/tidy|raftgroup.*|meta/.*|allocator.*|kv/eval|kv/keys|linearizability/(sim|workloads|models|checkers|mutants)|linearizability)$$')

.PHONY: race
race: ## run the tests of the shell under the race detector (15 minutes; PACKAGES selects some; needs a C compiler)
	CGO_ENABLED=1 go test -race $(or $(PACKAGES),$(SHELL_PACKAGES))

# The expensive checks are in raftgroup and meta/route. Those of Pebble also run in make race.
.PHONY: invariants
invariants: ## run the tests of the core, and of the packages that drive it, with expensive invariant checks
	go test -tags invariants ./raftgroup/... ./meta/... ./node ./node/store ./node/router ./linearizability/sim

# -count=1, because Go's test cache does not notice changes of the binary under test.
.PHONY: e2e
e2e: build etcdctl ## test whole clusters, most in virtual time, and sessions of etcdctl (5 minutes); logs of failures are in out/e2e
	go test -count=1 -timeout 25m ./node/e2e $(E2E_FLAGS)
	.ci/session
	.ci/session-services

.PHONY: lint
lint: ## check the format, vet, staticcheck
	@unformatted=$$(gofmt -l .); if [ -n "$$unformatted" ]; then \
		echo "not formatted; run gofmt -w on:"; echo "$$unformatted"; exit 1; fi
	go vet -tags servers ./...
	go vet -tags invariants ./internal/invariants
	$(STATICCHECK) -tags servers ./...

.PHONY: proto
proto: ## generate api/**/*.pb.go, and the description of the REST API
	$(BUF) lint
	$(BUF) generate

.PHONY: proto-check
proto-check: ## check that the generated files are up to date
	$(BUF) lint
	tools/proto-check.sh $(BUF)

.PHONY: fuzz
fuzz: ## run each fuzz target for FUZZTIME (10s)
	tools/fuzz.sh $(FUZZTIME)

.PHONY: govulncheck
govulncheck: ## search the dependencies for known vulnerabilities (needs access to Go's database of them)
	tools/govulncheck.sh

.PHONY: bench
bench: ## compare with etcd 3.6 and 3.7, with few and many keys (35 minutes; see bench/README.md)
	cd bench && go run ./cmd/bench $(BENCH_FLAGS)

.PHONY: bench-shardmap
bench-shardmap: ## routing map: 100,000 shards, 1,000 clients, and the death of a node with 1,000 leaders
	go test ./client -run '^$$' -bench ShardMap -benchmem
	go test ./node/e2e -v -count 1 -timeout 30m -run TestShardMapFailover -map-shards 100000 -map-watchers 1000 -map-leaders 1000

.PHONY: bench-quick
bench-quick: ## rough comparison with etcd in less than two minutes
	cd bench && go run ./cmd/bench -quick

.PHONY: bench-failover
bench-failover: ## time without writes after a fault of the leader's node, compared with etcd (root; 15 minutes)
	@if [ "$$(id -u)" != 0 ]; then echo "SKIPPED bench-failover: requires root to create network namespaces and file systems"; exit 0; fi; \
	cd bench && go run ./cmd/failover

.PHONY: bench-postgres
bench-postgres: ## time without writes after a fault of PostgreSQL's primary, compared with Patroni (root; 12 minutes; POSTGRES_FLAGS=-quick: 2)
	@if [ "$$(id -u)" != 0 ]; then echo "SKIPPED bench-postgres: requires root to create network namespaces"; exit 0; fi; \
	cd bench/postgres && go run . $(POSTGRES_FLAGS)

.PHONY: bench-tls
bench-tls: build ## cost of TLS and roles for puts and gets, compared with etcd (4 minutes)
	cd bench/etcd && go build -o ../../bin/etcd go.etcd.io/etcd/server/v3
	cd bench && go run ./cmd/tls -cairn ../bin/cairn -etcd ../bin/etcd

.PHONY: bench-console
bench-console: build ## cost of open console pages: idle CPU, and the p99 of writes with 50 of them (90 seconds)
	cd bench && go run ./cmd/console -cairn ../bin/cairn

.PHONY: bench-idle
bench-idle: ## cost of idle ranges: CPU, frames, memory, restart, failover (10 minutes)
	cd bench/idle && go run .

.PHONY: bench-ranges
bench-ranges: ## cost of many ranges: puts, gets, splits, consistent reads, scans (15 minutes; RANGES_FLAGS=-quick: 2)
	cd bench/ranges && go run . $(RANGES_FLAGS)

.PHONY: bench-watch
bench-watch: ## watches and leases compared with etcd: fan-out, latency, memory, keep-alives, expiry, catching up (25 minutes; WATCH_FLAGS=-quick: 5)
	cd bench && go run ./cmd/watch $(WATCH_FLAGS)

.PHONY: bench-shards
bench-shards: ## shards of a database compared with a controller on etcd: idle cost, drain, failover, join, decommission (15 minutes)
	cd bench/shards && go run . $(SHARDS_FLAGS)

.PHONY: bench-moves
bench-moves: ## effect of moving replicas on concurrent writes (5 minutes; RANGES_FLAGS=-quick: 2)
	cd bench/ranges && go run . -parts moves $(RANGES_FLAGS)

.PHONY: bench-big
bench-big: ## lifecycle of ten million keys: fill, automatic splits, scans, deletion, automatic merges (10 minutes)
	cd bench/ranges && go run . -parts big $(RANGES_FLAGS)

.PHONY: bench-delete
bench-delete: ## deletion of ten million keys with one request: time, memory, effect on writes and a watch (8 minutes)
	cd bench/ranges && go run . -parts delete -value-bytes 16 $(RANGES_FLAGS)

.PHONY: bench-allocator
bench-allocator: ## planner with 1,000 nodes and a million ranges: time, memory, number of moves compared with the minimum (10 minutes; ALLOCATOR_FLAGS=-quick: 1)
	cd bench/allocator && go run . $(ALLOCATOR_FLAGS)

.PHONY: etcdctl
etcdctl: ## build the unmodified etcdctl into bin/
	cd tools/etcdctl && go build -o ../../bin/etcdctl go.etcd.io/etcd/etcdctl/v3

SEED ?= 1
N    ?= 300

.PHONY: sim
sim: ## simulate a cluster with SEED, and write a trace to out/sim
	@mkdir -p out/sim
	go run ./cmd/sim run --seed $(SEED) --twice --trace out/sim/trace-$(SEED).txt

.PHONY: sim-many
sim-many: ## simulate N (300) seeds, starting with FIRST, and write failing ones to out/sim
	go build -o bin/sim ./cmd/sim
	bin/sim many --first $(or $(FIRST),1) --seeds $(N) $(if $(SIM_FLAGS),$(SIM_FLAGS))

.PHONY: search
search: ## run N (300) clusters of real nodes in virtual time, starting with the seed FIRST, and write failing ones to out/virtual
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen search --first $(or $(FIRST),1) --seeds $(N) $(SEARCH_FLAGS)

.PHONY: scenarios
scenarios: ## run the kept scenarios in virtual time (1 minute, and 3 for the first build)
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen search --seeds 2 linearizability/jepsen/testdata/scenarios/*.json

.PHONY: mutant-laws
mutant-laws: ## plant the known bugs that unit tests find, one at a time, and run those tests
	go build -o bin/sim ./cmd/sim
	bin/sim mutants --tests

.PHONY: mutants
mutants: ## plant known bugs, one at a time, and report how many seeds of the simulator find each
	go build -o bin/sim ./cmd/sim
	bin/sim mutants $(if $(MUTANT_FLAGS),$(MUTANT_FLAGS))

JEPSEN_FOR     ?= 10m
JEPSEN_NEMESIS ?= all
JEPSEN_NAME    ?= $$(date -u +%Y%m%d-%H%M%S)

.PHONY: jepsen
jepsen: build ## test a cluster of processes with all faults for JEPSEN_FOR (10m), and write the report to out/jepsen (root)
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen run --for $(JEPSEN_FOR) --nemesis $(JEPSEN_NEMESIS) --report out/jepsen/$(JEPSEN_NAME)

.PHONY: jepsen-watch
jepsen-watch: build ## test watches and leases with all faults and more than a million events, for JEPSEN_FOR (root)
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen run --for $(JEPSEN_FOR) --workload watch,spread-watch,lock,spread-lock --clients 100 --nemesis $(JEPSEN_NEMESIS) --report out/jepsen/$(JEPSEN_NAME)-watch

.PHONY: jepsen-shards
jepsen-shards: build ## test the shards of a database with all faults and more than a million operations (root; 15 to 20 minutes)
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen run --for 700s --database mixed --nemesis $(JEPSEN_NEMESIS) --min-operations 1000000 --report out/jepsen/$(JEPSEN_NAME)-shards

JEPSEN_POSTGRES = bin/jepsen run --database postgres --nodes 3 --clients 12 --min-rate 50 --min-quiet-rate 20

.PHONY: jepsen-postgres
jepsen-postgres: ## test PostgreSQL with each fault, with pairs of faults, and beside a busy administrator (root, PostgreSQL; 20 minutes)
	go build -o bin/jepsen ./cmd/jepsen
	$(JEPSEN_POSTGRES) --for 300s --nemesis postgres,kill-all,pause-all --min-operations 200000 --report out/jepsen/$(JEPSEN_NAME)-postgres
	$(JEPSEN_POSTGRES) --for 200s --nemesis postgres --mix --report out/jepsen/$(JEPSEN_NAME)-postgres-pairs
	$(JEPSEN_POSTGRES) --for 120s --nemesis none --busy-admin --report out/jepsen/$(JEPSEN_NAME)-postgres-admin
	$(JEPSEN_POSTGRES) --for 220s --nemesis postgres --busy-admin --report out/jepsen/$(JEPSEN_NAME)-postgres-admin-faults

JEPSEN_QUICK_keys     = bin/jepsen run --for 130s --workload register,set,append,bank,monotonic,liveness --nemesis $(JEPSEN_NEMESIS)
JEPSEN_QUICK_ranges   = bin/jepsen run --for 50s --workload spread,spread-append,spread-bank,cross-append,cross-bank --mix --nemesis splits-merges,kill-one
JEPSEN_QUICK_members  = bin/jepsen run --for 60s --workload register,spread,placement,liveness --nemesis decommission-leader,rolling,fail-one,moves
JEPSEN_QUICK_watch    = bin/jepsen run --for 50s --workload watch,spread-watch,lock,spread-lock --clients 60 --nemesis kill-leader,pause-leader,splits-merges
JEPSEN_QUICK_shards   = bin/jepsen run --for 60s --database mixed --clients 12 --nemesis isolate-leader,pause-agent,kill-node-only,replace-database-disk,restart-agent
JEPSEN_QUICK_postgres = $(JEPSEN_POSTGRES) --for 50s --busy-admin --nemesis pg-kill-machine,pg-pause-machine,pg-isolate,pg-disk-full

.PHONY: jepsen-quick
jepsen-quick: $(addprefix jepsen-quick-,keys ranges members watch shards postgres) ## test a cluster of processes with random faults, splits, membership changes, watches, leases, shards and PostgreSQL for nine minutes (root)

jepsen-quick-%: build
	go build -o bin/jepsen ./cmd/jepsen
	$(JEPSEN_QUICK_$*) $(JEPSEN_FLAGS) --report out/jepsen/$(JEPSEN_NAME)-$*

ENDURANCE_FOR   ?= 1h
ENDURANCE_PAUSE ?= 20ms

.PHONY: endurance
endurance: ## run all workloads with faults for ENDURANCE_FOR (1h), and fail if memory, files, goroutines or latency keep growing (root)
	go build -o bin/jepsen ./cmd/jepsen
	bin/jepsen run --endurance --for $(ENDURANCE_FOR) --pause $(ENDURANCE_PAUSE) --database agent --nodes 4 --clients 42 \
		--nemesis $(JEPSEN_NEMESIS) --min-quiet-rate 10 --max-recovery 2m --report out/jepsen/$(JEPSEN_NAME)-endurance

.PHONY: sim-endurance
sim-endurance: ## simulate four weeks of churn, and fail if a kind of key, a map or a slice keeps growing (1 minute)
	@mkdir -p out/sim
	go test -count=1 -timeout 1h -v ./linearizability/sim -run TestEndurance -days 28 -curves $(CURDIR)/out/sim/endurance.svg

.PHONY: clean
clean: ## delete all build output
	rm -rf bin out bench/out
