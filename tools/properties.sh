#!/usr/bin/env bash
# Usage: tools/properties.sh SECONDS
#
# Runs each property test with fresh seeds, for at least the given time. go test tries only 100 cases of each, while a
# quick test gets through that many in a millisecond. The number of cases triples until the time is over.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:?missing number of seconds for each test}

# Each line has a directory, and a test in it that uses the package rapid, directly or through a helper above it.
tests=$(git grep -l '"pgregory.net/rapid"' -- '*_test.go' ':!bench' | xargs awk '
	BEGIN { uses = "rapid[.]" }
	/^func / { name = $2; sub(/\(.*/, "", name) }
	/rapid[.]Check/ && name ~ /^[a-z]/ { uses = uses "|" name "[(]" }
	$0 ~ uses && name ~ /^Test/ { dir = FILENAME; sub(/\/[^\/]*$/, "", dir); print dir, name }
	/^}/ { name = "" }' | sort -u)
if [ -z "$tests" ]; then
	echo "no property test found" >&2
	exit 1
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
status=0 built=
while read -r dir name; do
	[ "$dir" = "$built" ] || go test -C "$dir" -vet=off -c -o "$work/test" # it may be in another module
	built=$dir verdict=ok end=$((SECONDS + seconds))
	for ((cases = 100; ; cases *= 3)); do
		if ! env -C "$dir" "$work/test" -test.run "^$name\$" -test.timeout 20m -rapid.checks $cases -rapid.nofailfile \
			>"$work/output" 2>&1 </dev/null; then
			cat "$work/output"
			verdict=FAILED status=1
			break
		fi
		((SECONDS <= end && cases < 10000000)) || break
	done
	echo "$verdict: $dir $name, $cases cases in the last run"
done <<<"$tests"
exit $status
