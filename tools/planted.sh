#!/usr/bin/env bash
# Plants the given bugs of linearizability/mutants one at a time, by default all reading-*, and gives the search of
# virtual clusters five CPU minutes for each. A bug counts as found only if the failing seed passes without it.
# If a patch names a scenario, the search plays only that scenario.
set -euo pipefail
cd "$(dirname "$0")/.."

dir=out/planted found=0
(($#)) || set -- $(basename -s .patch linearizability/mutants/reading-*.patch)
CGO_ENABLED=0 go build -trimpath -o $dir/jepsen ./linearizability/cmd/jepsen
for name; do
	scenario=$(sed -n 's|^Scenario: |linearizability/jepsen/testdata/scenarios/|p' "linearizability/mutants/$name.patch")
	output=$($dir/jepsen search --first 1000 --cpu 5m --plant "$name" --report $dir/with $scenario) || true
	summary=$(grep 'seeds failed' <<<"$output") # without it, the search has not run
	seed=$(sed -n '1s/^seed \([0-9]*\) FAILED.*/\1/p' <<<"$output")
	if [ -z "$seed" ]; then
		verdict=MISSED
	elif $dir/jepsen search --first "$seed" --seeds 1 --report $dir/without $scenario >/dev/null; then
		verdict=found found=$((found + 1))
	else
		verdict='FAILS WITHOUT THE BUG'
	fi
	echo "$name: $verdict: $summary"
	sed -n 2p <<<"$output"
done
echo "found $found of $#"
