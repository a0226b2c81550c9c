#!/bin/sh
# Usage: build.sh DIR
#
# Builds DIR/cairn-redis as you would build your own agent: in a module outside this repository, where Go allows only
# Cairn's public packages.
set -eu
out=$(cd "$1" && pwd)
cairn=$(cd "$(dirname "$0")/../.." && pwd)
module=$(mktemp -d)
trap 'rm -r "$module"' EXIT

cd "$module"
cp "$cairn/examples/redis/main.go" "$cairn/go.sum" .
go mod init example.com/cairn-redis 2>/dev/null # it only suggests go mod tidy
go mod edit -require github.com/cairndb/cairn@v0.0.0 -replace "github.com/cairndb/cairn=$cairn"
go build -mod=mod -trimpath -o "$out/cairn-redis" .
