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
chmod 755 "$old" # the agent for PostgreSQL runs as another user
git archive "$commit" | tar -x -C "$old"
go build -C "$old" -ldflags=-w -o bin/ ./cmd/cairn ./cmd/cairn-postgres ./examples/shardkv/cmd/shardkv

# run_tests runs the tests that match a pattern. They find the release in $old.
run_tests() { go test -count=1 -vet=off -v -tags servers ./node/e2e ./agents/postgres -run "$1" -released "$old"; }

oldest=$(sed -nE 's/^\tVersionOldest = Version\{([0-9]+), ([0-9]+)\}$/\1.\2/p' internal/base/version.go)
if ! printf '%s\n' "${oldest:?not found in version.go}" "$version" | sort --version-sort --check=quiet; then
	echo "stores, data directories and backups of $version, which cannot run beside this version"
	run_tests '^TestReleased.*AfterStop$'
	exit
fi

echo "protocol messages of $version"
"$@" breaking --against "$old"

echo "Go packages of $version"
go build -modfile=tools/gen/go.mod -o "$old/bin/" golang.org/x/exp/cmd/apidiff
# The support for a database's own Raft is a preview, like the kit for agents. It consists of the names that contain
# "Raft", and of these other names of shard/raft.go.
raft_names='Identity|Peer|StartMode|Join|Bootstrap|Recover|MemberProgress'
for package in . ./cairntest ./client ./shard ./shard/agent ./shard/shardtest; do
	preview='[^:]*Raft'
	[ $package != ./shard ] || preview+="|($raft_names)\b"
	(cd "$old" && bin/apidiff -w api.out $package)
	changes=$("$old/bin/apidiff" -incompatible "$old/api.out" $package | sed -E "/^- ($preview)/d")
	[ -z "$changes" ] || { echo "programs that use $package would no longer compile:"$'\n'"$changes" >&2; exit 1; }
done

echo "stores, data directories, backups, nodes, routes and commands of $version"
run_tests '^TestReleased(.*Exist|ClusterKeepsWorking|DatabaseIsUpgradedAfterStop)$'
