#!/usr/bin/env bash
# Usage: tools/test-marked.sh MARK [FLAG...]
#
# Runs the tests with real servers that have a mark, one package after the other. The flags are passed to go test.
#
# A mark is a line above a test. With arguments, it selects only the subtests that match one of those patterns:
#
#   //test:ci
#   //test:ci-faults isolate/leader power-loss/leader
#   func TestFaults(t *testing.T) {
set -euo pipefail
cd "$(dirname "$0")/.."
mark=//test:$1
shift

# marked FILE... prints the path of each marked test or subtest.
marked() {
	awk -v mark="$mark" '
		$1 == mark && NF == 1 { subtests[""] }
		$1 == mark { for (i = 2; i <= NF; i++) subtests["/" $i] }
		/^func Test/ {
			sub(/\(.*/, "", $2)
			for (subtest in subtests) print $2 subtest
			split("", subtests)
		}' "$@" | sort
}

packages=$(grep -rlE --include='*_test.go' "^$mark( |$)" . | xargs -r dirname | sort -u) || {
	echo "no test has the mark $mark" >&2
	exit 2
}
log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
for package in $packages; do
	tests=$(marked "$package"/*_test.go)
	run=$(sed 's|/|$/^|g; s|.*|^&$|' <<<"$tests" | paste -sd '|' -)
	go test -C "$package" -tags servers -count=1 -timeout 1h -v -run "$run" . "$@" | tee "$log" || status=1
	while read -r test; do
		if ! grep -qE "^=== RUN +$test\$|^SKIPPED |^--- SKIP: ${test%%/*} " "$log"; then
			echo "$package: $test has the mark $mark, but has not run" >&2
			status=1
		fi
	done <<<"$tests"
done
exit $status
