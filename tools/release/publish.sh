#!/usr/bin/env bash
# Usage: tools/release/publish.sh STEP
#
# Runs one step of signing and publishing the files in out/release. .github/workflows/release.yml runs all steps, in the
# order of the functions below. A step can be repeated, and it fails rather than replace a published version.
#
# The steps read these variables:
#
#   TAG                               the release's tag, such as v0.4.0
#   RELEASES_URL                      such as https://github.com/cairndb/cairn/releases
#   GPG_KEY                           an armored private key without a passphrase
#   REGISTRY                          such as ghcr.io/cairndb
#   REGISTRY_USER, REGISTRY_PASSWORD  an account that may push to that registry
#   COSIGN_KEY, COSIGN_PASSWORD       the private key from cosign generate-key-pair, and its password
#   POSTGRES_BASE                     optional: the base image of cairn-postgres
#   VALKEY_BASE                       optional: the base image of cairn-valkey
#   GH_REPO, GH_TOKEN                 the repository on GitHub, and a token that may create releases in it
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/../.."

version=${TAG#v} files=$PWD/out/release work=$(mktemp -d)
export GNUPGHOME=$work
trap 'gpgconf --kill all; rm -rf "$work"' EXIT

# step_check checks that the files and the chart have the tag's version, and that GitHub has no other files for the tag.
step_check() {
	[[ $TAG =~ ^v[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.]+)?$ ]] || fail "tag $TAG does not have the form v1.2.3[-rc.1]"
	(cd "$files" && sha256sum --check --quiet SHA256SUMS)
	! grep -F -v "_${version}_" "$files/SHA256SUMS" || fail "the files above do not have the version of tag $TAG"
	for field in version appVersion; do
		helm show chart deploy/chart | grep -F -x "$field: $version" >/dev/null ||
			fail "$field in deploy/chart/Chart.yaml is not $version"
	done
	if is_released; then echo "$TAG is already published with the same files"; fi
}

# step_sign signs the checksums. The packages themselves stay unchanged, so that users can reproduce them.
step_sign() {
	gpg --batch --import <<<"$GPG_KEY"
	gpg --batch --yes --armor --output "$files/SHA256SUMS.asc" --detach-sign "$files/SHA256SUMS"
	gpg --batch --yes --armor --output "$files/cairn.asc" --export
}

# step_apt writes the signed index of a flat apt repository, whose root is RELEASES_URL. The index lists the packages of
# this release, and those in the index of the latest release. It is attached to the release like any other file, so the
# packages need no second home, and apt finds the newest index in latest/download. A pre-release is never the latest.
step_apt() {
	gpg --batch --import <<<"$GPG_KEY"
	cd "$work"
	mkdir download index
	if download latest/download/InRelease InRelease; then
		gpg --export >key.gpg
		gpgv --keyring ./key.gpg --output Release InRelease || fail "the published InRelease lacks our signature"
		download latest/download/Packages index/Packages || fail "the latest release lacks the file Packages"
		grep -q -F " $(checksum index/Packages) " Release || fail "the published Packages does not match InRelease"
	else
		echo "the latest release has no apt index, so the repository starts with $TAG"
	fi
	if ! grep -q -s -F "Filename: download/$TAG/" index/Packages; then
		ln -s "$files" "download/$TAG"
		apt-ftparchive packages "download/$TAG/" >>index/Packages
	fi
	suite=latest/download # apt warns unless the suite is the directory in which it finds the index
	if is_prerelease; then suite=download/$TAG; fi
	apt-ftparchive -o APT::FTPArchive::Release::Origin=Cairn -o "APT::FTPArchive::Release::Suite=$suite" release index |
		gpg --batch --clearsign >index.asc
	cp index/Packages "$files/Packages"
	cp index.asc "$files/InRelease"
}

# step_image publishes cairn:VERSION for all architectures.
step_image() {
	log_in
	if is_pushed "cairn:$version"; then return; fi
	buildah manifest create list
	for archive in "$files"/cairn_*.image.tar; do
		buildah manifest add list "docker-archive:$archive"
	done
	push list cairn "$version"
}

# step_postgres builds and publishes cairn-postgres:VERSION-MAJOR for each major version that has a metapackage.
# Building for another architecture needs an emulator, such as qemu-user-static.
step_postgres() {
	log_in
	for metapackage in "$files"/cairn-postgresql-*.deb; do
		package=$(dpkg-deb --field "$metapackage" Package)
		major=${package##*-}
		if is_pushed "cairn-postgres:$version-$major"; then continue; fi
		for deb in "$files"/cairn_*.deb; do
			arch=$(dpkg-deb --field "$deb" Architecture)
			buildah build --file agents/postgres/Containerfile --manifest "list-$major" --platform "linux/$arch" \
				--build-arg "POSTGRES=$major" ${POSTGRES_BASE:+--build-arg "BASE=$POSTGRES_BASE"} "$files"
		done
		push "list-$major" cairn-postgres "$version-$major"
	done
}

# step_valkey builds and publishes cairn-valkey:VERSION.
step_valkey() {
	log_in
	if is_pushed "cairn-valkey:$version"; then return; fi
	for deb in "$files"/cairn_*.deb; do
		arch=$(dpkg-deb --field "$deb" Architecture)
		buildah build --file agents/valkey/Containerfile --manifest list-valkey --platform "linux/$arch" \
			${VALKEY_BASE:+--build-arg "BASE=$VALKEY_BASE"} "$files"
	done
	push list-valkey cairn-valkey "$version"
}

# step_chart publishes the chart as charts/cairn. Helm cannot push without a tag, so the signature follows the tag.
# The step therefore compares the published chart with ours before it signs it.
step_chart() {
	log_in
	helm package deploy/chart --destination "$work"
	cd "$work"
	digest=$(find_digest "charts/cairn:$version")
	if [ -z "$digest" ]; then
		helm push "cairn-$version.tgz" "oci://$registry/charts"
		digest=$(find_digest "charts/cairn:$version")
	fi
	helm pull "oci://$registry/charts/cairn@$digest" --untar --untardir published
	tar -x -f "cairn-$version.tgz"
	diff --recursive published/cairn cairn || fail "chart $version is already published with other contents"
	is_signed "charts/cairn@$digest" 2>/dev/null || sign "charts/cairn@$digest"
}

# step_github creates the release on GitHub, which also publishes the apt index. gh keeps the release a draft until it
# has uploaded all files.
step_github() {
	if is_released; then return; fi
	cosign public-key --key env://COSIGN_KEY >"$files/cosign.pub"
	awk -v version="$version" '/^## /{on = $2 == version; next} on' CHANGELOG.md >"$work/notes"
	kind=--latest
	if is_prerelease; then kind=--prerelease; fi
	gh release create "$TAG" --verify-tag $kind --title "Cairn $version" --notes-file "$work/notes" "$files"/*
}

fail() {
	echo "publish: $1" >&2
	exit 1
}

is_prerelease() { [[ $version == *-* ]]; }

checksum() { sha256sum "$1" | cut -d ' ' -f 1; }

# download PATH FILE fetches a file of a release, and reports whether it exists. Any other error ends the script.
download() {
	local status
	status=$(curl --silent --show-error --location --retry 3 --write-out '%{http_code}' -o "$2" "$RELEASES_URL/$1") ||
		fail "cannot download $RELEASES_URL/$1"
	[[ $status =~ 200|404 ]] || fail "cannot download $RELEASES_URL/$1: HTTP status $status"
	[ "$status" = 200 ]
}

# is_released reports whether GitHub has the release. It ends the script if that release has other files.
is_released() {
	download "download/$TAG/SHA256SUMS" "$work/SHA256SUMS" || return 1
	diff "$work/SHA256SUMS" "$files/SHA256SUMS" || fail "$TAG is already published with other files"
}

# log_in gives all tools the registry's credentials, in a file that is deleted when the step ends.
log_in() {
	registry=${REGISTRY,,} # a name on GitHub can have capitals, but the name of an image cannot
	export DOCKER_CONFIG=$work REGISTRY_AUTH_FILE=$work/config.json HELM_REGISTRY_CONFIG=$work/config.json
	skopeo login --username "$REGISTRY_USER" --password-stdin "${registry%%/*}" <<<"$REGISTRY_PASSWORD"
}

# buildah uses a store that is deleted when the step ends, so that no list contains the images of an earlier run.
buildah() { command buildah --root "$work/images" --runroot "$work/run" "$@"; }

# find_digest NAME:TAG prints the digest of a tag, or nothing if the registry answers that the tag does not exist.
find_digest() {
	if skopeo inspect --raw "docker://$registry/$1" >"$work/manifest" 2>"$work/error"; then
		echo "sha256:$(checksum "$work/manifest")"
	elif ! grep -q -E '(manifest|name) unknown' "$work/error"; then
		fail "cannot look up $1: $(<"$work/error")"
	fi
}

# is_pushed NAME:TAG reports whether an image exists. It ends the script unless we made that image from the same files.
# The signature proves this, whereas the digest cannot, because two builds of cairn-postgres differ.
is_pushed() {
	local digest
	digest=$(find_digest "$1") || exit
	[ -n "$digest" ] || return 1
	is_signed "${1%:*}@$digest" || fail "$1 is already published, but not with our signature for these files"
	echo "$1 is already published"
}

# push LIST NAME TAG publishes a list of images. It sets the tag last, so that a tag always has a signature.
push() {
	local layout=oci:$work/$1 digest
	buildah manifest push --all --format oci --digestfile "$work/digest" "$1" "$layout"
	digest=$(<"$work/digest")
	skopeo copy --all --preserve-digests "$layout" "docker://$registry/$2@$digest"
	sign "$2@$digest"
	skopeo copy --all --preserve-digests "$layout" "docker://$registry/$2:$3"
}

# sign NAME@DIGEST signs an image or a chart, together with the checksum of the release's SHA256SUMS.
sign() {
	cosign sign --yes --key env://COSIGN_KEY --annotations "release=$(checksum "$files/SHA256SUMS")" "$registry/$1"
}

is_signed() {
	cosign public-key --key env://COSIGN_KEY >"$work/cosign.pub"
	cosign verify --key "$work/cosign.pub" --annotations "release=$(checksum "$files/SHA256SUMS")" "$registry/$1"
}

steps=$(compgen -A function step_ | cut -d _ -f 2 | xargs)
declare -F "step_${1:-}" >/dev/null || fail "unknown step \"${1:-}\" (valid steps: $steps)"
"step_$1"
