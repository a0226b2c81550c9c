#!/usr/bin/env bash
# Usage: tools/soak.sh DURATION [CHECK...]
#
# Runs the checks that are too long or too random for .ci/run, for about the given time, such as 90m or 3h.
#
# The long checks get up to two thirds of the time, and a search with fresh seeds gets the rest. The named checks come
# first. Then come those that have not passed on the present product code, so that several short runs cover all checks.
# A failure does not end the run. The last lines list what has passed, what has failed, and what is still missing.
#
# With the duration "none", only the named checks run. Without any, the script then only lists the missing checks, and
# fails if there are some.
#
# The duration "fix" is like "none", for a change of the product that can affect only the named checks. The other checks
# stay passed. The duration "list" prints the names of all checks.
#
# The record has a line for each check that has passed: its name, the hash of the product code, and the commit and day
# of the run. It is out/soak/passed, or tools/soak.passed if that file exists. Create and commit the latter while you
# prepare a release, so that runs on different machines add up. tools/release/cut.sh removes it.
set -uo pipefail
cd "$(dirname "$0")/.."

length=0
if [[ ${1:-} =~ ^([1-9][0-9]*)([mh])$ ]]; then
	length=$((BASH_REMATCH[1] * 60))
	[ "${BASH_REMATCH[2]}" = m ] || length=$((length * 60))
elif ! [[ ${1:-} =~ ^(none|fix|list)$ ]]; then
	echo "invalid duration \"${1:-}\": write minutes or hours, such as 90m or 3h, or none, fix or list" >&2
	exit 2
elif [[ $1 = fix && $# = 1 ]]; then
	echo "name the checks that the fix can affect: make soak FOR=fix CHECKS=\"test e2e-real\"" >&2
	exit 2
fi

seed=$(date +%s) logs=out/soak record=tools/soak.passed summary='' status=0
export GOFLAGS="${GOFLAGS:-} -count=1"
export TEST_FLAGS=-v # otherwise go test would not print which tests were skipped
unset FOR CHECKS MAKEFLAGS # otherwise the FOR of make soak would also apply to make jepsen
mkdir -p $logs
[ -f $record ] || record=$logs/passed
touch $record

# These files only test, measure or describe the product, or cut its release.
not_product=('*.md' '*_test.go' '*/testdata/*' .ci .github Makefile bench docs linearizability shard/faulttest
	internal/tidy tools/site 'tools/release/*test.sh' 'tools/release/kubernetes*' tools/release/cut.sh tools/release/last)

# product prints a hash of the files from which the released programs, packages and chart are built. It leaves out the
# version, so that the checks of the commit before a release also count for the release.
product() {
	git ls-files -z --cached --others --exclude-standard -- . "${not_product[@]/#/:!}" ':(exclude,glob)tools/*' |
		sort -z | xargs -0 grep -ahvE '^(var Release =|version:|appVersion:) ' | git hash-object --stdin
}
product >/dev/null || exit 2

postgres_faults="test-servers SUITE=faults PACKAGES=./agents/postgres FAULT_FLAGS=-fault-seed=$seed"

# Each line has the name of a check, and its arguments for make. The tests with real servers take two hours, so they are
# divided by their initials, and a failure costs only one part.
checks="test test
long test SUITE=long
properties test SUITE=properties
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
rolling-postgres test-servers RUN=TestRollingUpgrade
servers-a-f test-servers RUN=^Test[A-F]
servers-g-r test-servers RUN=^Test[G-R]
servers-s-z test-servers RUN=^Test[^A-R]
servers-tls test-servers TLS=on RUN=Failover|Rewind|Clone|Restore|Upgrade|Observer|Witness
servers-tls-serve test-servers TLS=serve RUN=Failover|Rewind|Woken|Acknowledge
servers-tls-verify test-servers TLS=verify RUN=Failover|Rewind|Woken|Acknowledge
newest-postgres-a-f test-servers POSTGRES=newest RUN=^Test[A-F]
newest-postgres-g-r test-servers POSTGRES=newest RUN=^Test[G-R]
newest-postgres-s-z test-servers POSTGRES=newest RUN=^Test[^A-R]
states-postgres test-servers SUITE=states PACKAGES=./agents/postgres
states-valkey test-servers SUITE=states PACKAGES=./agents/valkey
sanitizers test-servers SUITE=sanitizers
faults-sample test-servers SUITE=faults PACKAGES=./examples/...
raftkv test-servers SUITE=raftkv
scale-valkey test-servers SUITE=scale RUN=^TestScale$
faults-etcd test-servers SUITE=faults PACKAGES=./agents/etcd
faults-postgres $postgres_faults RUN=^TestFaults$
faults-postgres-load $postgres_faults RUN=^TestFaultsUnderLoad
faults-postgres-frozen $postgres_faults RUN=^TestFaultsOfFrozen
faults-postgres-pairs $postgres_faults RUN=^TestFaultsInPairs
faults-postgres-admin $postgres_faults RUN=^TestFaultsWithBusyAdministrator
faults-postgres-witness $postgres_faults RUN=^TestFaults.*Witness
faults-valkey test-servers SUITE=faults PACKAGES=./agents/valkey
endurance-postgres test-servers SUITE=endurance PACKAGES=./agents/postgres FAULT_FLAGS=-fault-seed=$seed
endurance-valkey test-servers SUITE=endurance PACKAGES=./agents/valkey
failover bench SUITE=postgres BENCH_FLAGS=--quick
jepsen jepsen SUITE=quick
jepsen-splits jepsen SUITE=splits
endurance-sample jepsen SUITE=endurance
search-oracle search SUITE=oracle N=300 FIRST=$seed
search-splits search N=300 FIRST=$seed SEARCH_FLAGS=--splits"

if [ "$1" = list ]; then
	cut -d ' ' -f 1 <<<"$checks"
	exit
fi

first=
for name in "${@:2}"; do
	if ! first+=$(grep -- "^$name " <<<"$checks")$'\n'; then
		echo "unknown check \"$name\" (valid checks: $(cut -d ' ' -f 1 <<<"$checks" | xargs))" >&2
		exit 2
	fi
done

if [ "$1" = fix ]; then
	if (($(cut -d ' ' -f 2 $record | sort -u | wc -l) > 1)); then
		echo "$record has results for several versions of the product: delete the lines that precede the last" >&2
		exit 2
	fi
	for name in "${@:2}"; do
		sed -i "/^$name /d" $record
	done
	sed -i -E "s/ [0-9a-f]{40} / $(product) /" $record # each line still names the commit on which its check ran
fi

# missing prints the checks that have not passed in full on the present product code.
missing() {
	local code name arguments
	code=$(product)
	while read -r name arguments; do
		grep -q -- "^$name $code " $record || echo "$name $arguments"
	done <<<"$checks"
}

# check NAME ARGUMENT... runs make with the arguments, and keeps its output.
check() {
	local name=$1 began=$SECONDS verdict=ok code commit
	shift
	code=$(product)
	commit=$(git rev-parse --short=8 HEAD)
	echo "== $name: make $* >$logs/$name.log"
	make "$@" >"$logs/$name.log" 2>&1 </dev/null || verdict=FAILED status=1
	[ $verdict = FAILED ] || ! grep -qw SKIPPED "$logs/$name.log" || verdict='ok, but parts were skipped'
	sed -i "/^$name /d" $record # a failure withdraws an earlier pass
	[ "$verdict" != ok ] || echo "$name $code $commit $(date -u +%F)" >>$record
	LC_ALL=C sort -o $record $record
	summary+="$name: $verdict, $((SECONDS - began))s"$'\n'
}

order=$first
((length == 0)) || order+=$(missing | shuf && shuf <<<"$checks")
while read -r name arguments; do
	if ((length == 0 || SECONDS < length * 2 / 3)); then
		check "$name" $arguments
	else
		summary+="$name: NOT RUN, for lack of time"$'\n'
	fi
done < <(awk 'NF && !seen[$1]++' <<<"$order")
if ((length > 0)); then
	check search search FIRST="$seed" N=0 SEARCH_FLAGS="--guided --keep-going --for $((length > SECONDS ? length - SECONDS : 1))s"
fi
left=$(missing | cut -d ' ' -f 1 | xargs)
printf '\n%snot yet passed on this product code: %s\n' "$summary" "${left:-none}"
[ -n "$order" ] || [ -z "$left" ] || status=1
exit $status
