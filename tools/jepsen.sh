#!/usr/bin/env bash
# Usage: tools/jepsen.sh SUITE [FLAG...]
#
# Runs a suite of tests that inject faults into real processes, and writes the reports to out/jepsen. The flags are
# passed to each "jepsen run", after those of the suite. make jepsen builds the binaries and calls this script.
set -euo pipefail
cd "$(dirname "$0")/.."

suite=${1:?missing suite} flags=("${@:2}") started=$(date -u +%Y%m%d-%H%M%S)
watches=(--workload watch,spread-watch,lock,spread-lock)
names=() matched=false

# define NAME FLAG... runs a test if it belongs to the suite. The suite quick includes every test named quick-*.
define() {
	names+=("$1")
	if [[ $1 == "$suite" || $1 == "$suite"-* ]]; then
		matched=true
		(set -x && bin/jepsen run "${@:2}" --report "out/jepsen/$started-$1" "${flags[@]}")
	fi
}

# Without --nemesis, a test injects all kinds of faults.
define default --for 10m
define watch --for 10m "${watches[@]}" --clients 100
define shards --for 700s --database mixed --min-operations 1000000

# This test fails if memory, files, goroutines or latency keep growing.
define endurance --for 1h --endurance --pause 20ms --database agent --nodes 4 --clients 42 \
	--min-quiet-rate 10 --max-recovery 2m

# Shards that split and merge. The three groups with data serve a million operations.
splits=(--database mixed --splits)
define splits-majority --for 200s "${splits[@]}" key --automatic --nodes 4 --min-operations 400000 \
	--nemesis cuts,kill-all,halves,pause-agent,kill-node-only,clock-drift,disk-error-sync,replace-database-disk,rolling
define splits-async --for 120s "${splits[@]}" hash --nodes 3 --async --workload spread --min-operations 300000 \
	--nemesis cuts,isolate-leader,restart-agent
define splits-witness --for 140s "${splits[@]}" key --nodes 3 --topology 2+1 --min-operations 300000 \
	--nemesis cuts,crash-machine,cut-link,stale-copy,lose-database-disk
define splits-owners --for 100s "${splits[@]}" hash --nodes 4 --automatic --owners --clients 12 \
	--nemesis cuts,pause-node-only

define quick-keys --for 130s --workload register,set,append,bank,monotonic,liveness
define quick-ranges --for 50s --workload spread,spread-append,spread-bank,cross-append,cross-bank --mix \
	--nemesis splits-merges,kill-one
define quick-members --for 60s --workload register,spread,placement,liveness \
	--nemesis decommission-leader,rolling,fail-one,moves
define quick-disks --for 40s --small-disks --nodes 3 --workload register,append,bank,cross-bank --nemesis small-disks
define quick-watch --for 50s "${watches[@]}" --clients 60 --nemesis kill-leader,pause-leader,splits-merges
define quick-shards --for 60s --database mixed --clients 12 \
	--nemesis isolate-leader,pause-agent,kill-node-only,replace-database-disk,restart-agent
define quick-splits --for 50s "${splits[@]}" hash --nodes 4 --clients 12 \
	--nemesis kill-at-cut,isolate-at-cut,storage-fails,storage-hangs

if ! $matched; then
	echo "unknown suite \"$suite\" (valid suites: quick splits ${names[*]})" >&2
	exit 2
fi
