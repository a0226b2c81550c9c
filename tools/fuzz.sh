#!/usr/bin/env bash
# Runs every fuzz target of the module for the given time, one after the other, because go test accepts only one.
set -euo pipefail
cd "$(dirname "$0")/.."
time=${1:?missing time for each target, such as 10s}

# Not go test -list, which links the tests of every package.
targets=$(go list -f '{{.Dir}}' ./... | while read -r dir; do
	find "$dir" -maxdepth 1 -name '*_test.go' -exec sed -n "s|^func \(Fuzz[^(]*\)(.*|$dir \1|p" {} +
done)
if [ -z "$targets" ]; then
	echo "no fuzz target found" >&2
	exit 1
fi
output=$(mktemp)
trap 'rm -f "$output"' EXIT
while read -r package target; do
	echo "== $target ($package)"
	if go test -run '^$' -fuzz "^$target\$" -fuzztime "$time" "$package" 2>&1 | tee "$output"; then
		continue
	fi
	# Before Go 1.27, go test may report the end of -fuzztime as a failure (golang.org/issue/75804), with only "context deadline exceeded". A real
	# failure prints its input, or the stacks of a panic or hang.
	if [ "$(grep -A1 -- "^--- FAIL: $target" "$output" | tail -1 | tr -d ' ')" = contextdeadlineexceeded ] &&
		! grep -q 'Failing input' "$output"; then
		echo "== $target: ignored a failure caused by the end of -fuzztime"
		continue
	fi
	exit 1
done <<<"$targets"
