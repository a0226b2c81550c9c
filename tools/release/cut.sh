#!/usr/bin/env bash
# Makes the release VERSION from the current commit: commits the version and the changelog, tags that commit, builds the
# files, and installs and tests them. It pushes nothing. If it fails, reset the branch and delete the tag.
set -euo pipefail
cd "$(dirname "$0")/../.."
fail() { echo "tag: $1" >&2; exit 1; }

version=${1:-}
[[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.]+)?$ ]] || fail "give the version: tools/release/cut.sh 1.2.3"
[ -z "$(git status --porcelain)" ] || fail "commit your changes first"
! grep -q "^## $version " CHANGELOG.md || fail "$version is released already"
notes=$(awk '/^## /{on = $2 == "Unreleased"; next} on && (NF || seen++)' CHANGELOG.md)
grep -q '^- ' <<<"$notes" || fail "describe the changes under Unreleased in CHANGELOG.md"
[[ $version = *-* ]] || tools/soak.sh none || fail "run the missing checks first, with make soak"

# A published release has all of PostgreSQL's modules, for both architectures.
type {x86_64,aarch64}-linux-gnu-gcc >/dev/null || fail "install the cross compiler"
tools/install-postgres.sh 15 16 17 18

# The sample output in the documentation shows the version too. Spaces keep the columns of its tables aligned.
git ls-files -z 'docs/*.md' | xargs -0 sed -i -e "s/$version-dev  /$version      /g" -e "s/$version-dev/$version/g"
sed -i "s/^var Release = .*/var Release = \"$version\"/" internal/base/version.go
sed -i -E "s/^(version|appVersion): .*/\1: $version/" deploy/chart/Chart.yaml
sed -i "s/^## Unreleased$/&\n\n## $version - $(date -u +%F)/" CHANGELOG.md
git commit --quiet --all --message "release: $version"
git tag --cleanup=whitespace --annotate "v$version" --message "Cairn $version" --message "$notes"

make test-packages release
echo "$notes" >out/release/NOTES.md

echo "$version $(git rev-parse HEAD)" >tools/release/last
git commit --quiet --message "release: check compatibility with $version from now on" tools/release/last
if [[ $version != *-* && -f tools/soak.passed ]]; then
	git rm --quiet tools/soak.passed
	git commit --quiet --message "release: remove the record of the soak, which the tag v$version keeps"
fi
echo "tagged v$version; to publish it, run git push --follow-tags"
