#!/usr/bin/env bash
# Builds releases and tests them in namespaces that end with the test. The arguments are passed to the test.
set -euo pipefail
cd "$(dirname "$0")/../.."
sandbox='unshare --mount --net --pid --kill-child --mount-proc'

skip() { echo "SKIPPED test-packages: $1"; exit 0; }
for program in git dpkg-deb rpm skopeo unzip systemd-analyze ip pgrep curl; do
	command -v $program >/dev/null || skip "requires $program"
done
[ "$(id -u)" = 0 ] || skip "requires root to create namespaces"
reason=$($sandbox ip link add br0 type bridge 2>&1) || skip "cannot create namespaces and a bridge: $reason"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -C tools/release -trimpath -buildvcs=false -o "$work/release" .
arch=$(go env GOHOSTARCH)

# Linux on another architecture is left out, because no other check compiles for it and fills Go's cache.
release() { "$work/release" -arch "$arch,darwin/arm64,windows/amd64" -out "$work/$1" "${@:2}"; }

# build_last builds the last release with the packaging code of its own commit.
build_last() {
	local commit
	read -r _ commit <tools/release/last
	git cat-file -e "$commit" 2>/dev/null || return 0 # the test of the upgrade then reports that it is skipped
	git clone --quiet --shared --no-checkout . "$work/source"
	cd "$work/source"
	git checkout --quiet "$commit"
	go build -C tools/release -trimpath -buildvcs=false -o "$work/release-last" .
	"$work/release-last" -arch "$arch" -out "$work/last"
}

build_last >/dev/null &
release current
wait $!

version=$(dpkg-deb --field "$work"/current/cairn_*.deb Version | tr '~' -)
release next -arch "$arch" -version "$version+next" >/dev/null &
(umask 077 && TZ=Asia/Tokyo GOMAXPROCS=1 CAIRN_HOST=elsewhere:1 release again >/dev/null)
wait $!
if ! (cd "$work/again" && sha256sum --check --quiet ../current/SHA256SUMS); then
	echo "two builds of the release differ" >&2
	exit 1
fi
echo "a second build has the same bytes"

# The test builds this client in the sandbox, where Go cannot download its modules.
go list -deps tools/release/testdata/drivers/pgx.go >/dev/null

go test -C tools/release -trimpath -count=1 -timeout 1h -exec "$sandbox" -v . -releases "$work" "$@" | grep -v '^=== '
