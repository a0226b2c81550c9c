#!/usr/bin/env bash
# Searches the code for calls of functions with known vulnerabilities. The database is at $GOVULNDB, by default Go's own.
set -euo pipefail
cd "$(dirname "$0")/.."
database=${GOVULNDB:-https://vuln.go.dev}

if ! reason=$(curl -fsS --max-time 20 -o /dev/null "$database/index/db.json" 2>&1); then
	echo "govulncheck: cannot reach the database at $database, so nothing was checked: $reason" >&2
	exit 1
fi
for module in . cmd/cairn-kube; do
	go tool -modfile=tools/vuln/go.mod govulncheck -C $module -db "$database" ./...
done
