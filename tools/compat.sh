#!/usr/bin/env bash
# Checks the promises of docs/reference/compatibility.md against the last release. The arguments are the command that runs buf.
set -euo pipefail
cd "$(dirname "$0")/.."
export CGO_ENABLED=0 GOFLAGS="${GOFLAGS:-} -trimpath -buildvcs=false"

read -r version commit <tools/release/last
if ! git cat-file -e "$commit" 2>/dev/null; then
	echo "SKIPPED test-compat: this copy of the repository lacks release $version (commit $commit): run git fetch --unshallow"
	exit 0
fi
old=$(mktemp -d)
trap 'rm -rf "$old"' EXIT
git archive "$commit" | tar -x -C "$old"

echo "protocol messages of $version"
"$@" breaking --against "$old"

echo "Go packages of $version"
go build -modfile=tools/gen/go.mod -o "$old/bin/" golang.org/x/exp/cmd/apidiff
for package in . ./cairntest ./client ./shard ./shard/agent ./shard/shardtest; do
	(cd "$old" && bin/apidiff -w api.out $package)
	changes=$("$old/bin/apidiff" -incompatible "$old/api.out" $package)
	[ -z "$changes" ] || { echo "programs that use $package would no longer compile:"$'\n'"$changes" >&2; exit 1; }
done

echo "stores, nodes, routes and commands of $version"
go build -C "$old" -o bin/ ./cmd/cairn ./...cmd/shardkv # shardkv has moved since 0.3
go test -count=1 -v ./node/e2e -run TestReleased -released "$old"
