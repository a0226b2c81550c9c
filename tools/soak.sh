#!/usr/bin/env bash
# Runs the checks that are too long or too random for .ci/run, for about the given time, such as 90m or 3h.
#
# The long checks get up to two thirds of the time, in a random order, and a search with fresh seeds gets the rest.
# A short run has no time for all of them, so further arguments can name the checks that come first.
# A failure does not end the run. The last lines list what has passed, what has failed, and what did not fit.
set -uo pipefail
cd "$(dirname "$0")/.."

if ! [[ ${1:-} =~ ^([1-9][0-9]*)([mh])$ ]]; then
	echo "invalid duration \"${1:-}\": write minutes or hours, such as 90m or 3h" >&2
	exit 2
fi
length=$((BASH_REMATCH[1] * 60))
[ "${BASH_REMATCH[2]}" = m ] || length=$((length * 60))

seed=$(date +%s) logs=out/soak summary='' status=0
export GOFLAGS="${GOFLAGS:-} -count=1"
unset FOR CHECKS MAKEFLAGS # otherwise the FOR of make soak would also apply to make jepsen
mkdir -p $logs

# Each line has the name of a check, and its arguments for make.
checks="test test
long test SUITE=long
designs test SUITE=designs
e2e-real e2e E2E_FLAGS=-real
e2e-virtual e2e E2E_FLAGS=-seed=$seed
outage e2e SUITE=outage
endurance e2e SUITE=endurance
invariants test SUITE=invariants
mutants mutants MUTANT_FLAGS=--finder=test
race test SUITE=race
fuzz fuzz FUZZTIME=5s
sim sim N=3000 FIRST=$seed
rollouts e2e SUITE=rollouts
setup test-packages PACKAGES_FLAGS=-systemd
kubernetes test-packages SUITE=kubernetes
publish test-packages PACKAGES_FLAGS=-publish
previous-postgres test-servers RUN=TestPreviousVersion
servers test-servers
servers-tls test-servers TLS=on RUN=Failover|Rewind|Clone|Restore|Upgrade|Observer|Witness
servers-tls-serve test-servers TLS=serve RUN=Failover|Rewind|Woken|Acknowledge
servers-tls-verify test-servers TLS=verify RUN=Failover|Rewind|Woken|Acknowledge
newest-postgres test-servers POSTGRES=newest
faults-sample test-servers SUITE=faults PACKAGES=./examples/shardkv
faults-etcd test-servers SUITE=faults PACKAGES=./agents/etcd
faults-postgres test-servers SUITE=faults PACKAGES=./agents/postgres FAULT_FLAGS=-fault-seed=$seed
faults-valkey test-servers SUITE=faults PACKAGES=./agents/valkey
failover bench SUITE=postgres BENCH_FLAGS=--quick
jepsen jepsen SUITE=quick
jepsen-splits jepsen SUITE=splits
search-splits search N=300 FIRST=$seed SEARCH_FLAGS=--splits"

first=
for name in "${@:2}"; do
	if ! first+=$(grep -- "^$name " <<<"$checks")$'\n'; then
		echo "unknown check \"$name\" (valid checks: $(cut -d ' ' -f 1 <<<"$checks" | xargs))" >&2
		exit 2
	fi
done

# check NAME ARGUMENT... runs make with the arguments, and keeps its output.
check() {
	local name=$1 began=$SECONDS verdict=ok
	shift
	echo "== $name: make $* >$logs/$name.log"
	make "$@" >"$logs/$name.log" 2>&1 </dev/null || verdict=FAILED status=1
	[ $verdict = FAILED ] || ! grep -q SKIPPED "$logs/$name.log" || verdict='ok, but parts were skipped'
	summary+="$name: $verdict, $((SECONDS - began))s"$'\n'
}

while read -r name arguments; do
	if ((SECONDS < length * 2 / 3)); then
		check "$name" $arguments
	else
		summary+="$name: NOT RUN, for lack of time"$'\n'
	fi
done < <({ printf %s "$first"; shuf <<<"$checks"; } | awk '!seen[$1]++')
check search search FIRST="$seed" N=0 SEARCH_FLAGS="--guided --keep-going --for $((length > SECONDS ? length - SECONDS : 1))s"
printf '\n%s' "$summary"
exit $status
