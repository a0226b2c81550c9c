#!/usr/bin/env bash
# Builds releases for this machine's architecture, and tests them in namespaces that end with the test. Arguments are passed to the test.
set -euo pipefail
cd "$(dirname "$0")/../.."
sandbox='unshare --mount --net --pid --kill-child --mount-proc'

skip() { echo "SKIPPED test-packages: $1"; exit 0; }
for program in git dpkg-deb systemd-analyze ip pgrep curl; do
	command -v $program >/dev/null || skip "requires $program"
done
[ "$(id -u)" = 0 ] || skip "requires root to create namespaces"
reason=$($sandbox ip link add br0 type bridge 2>&1) || skip "cannot create namespaces and a bridge: $reason"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -C tools/release -trimpath -buildvcs=false -o "$work/release" .
release() { "$work/release" -arch "$(go env GOHOSTARCH)" -out "$work/$1" "${@:2}"; }

release current
version=$(dpkg-deb --field "$work"/current/*.deb Version | tr '~' -)
release next -version "$version+next" >/dev/null &
(umask 077 && TZ=Asia/Tokyo GOMAXPROCS=1 CAIRN_HOST=elsewhere:1 release again >/dev/null)
wait $!
(cd "$work/again" && sha256sum --check --quiet ../current/SHA256SUMS) || { echo "two builds of the release differ" >&2; exit 1; }
echo "a second build has the same bytes"

go test -C tools/release -trimpath -count=1 -timeout 20m -exec "$sandbox" -v . -releases "$work" "$@" | grep -v '^=== '
