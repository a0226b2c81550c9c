#!/usr/bin/env bash
# Usage: tools/release/kubernetes-image.sh postgres|valkey RELEASE_DIR IMAGE.tar
#
# Builds the image of a database from the Debian package in RELEASE_DIR, and writes it as a docker-archive for the test
# cluster of kubernetes.sh. The build needs no image registry, because the base image is a minimal Debian that comes
# from this machine's Debian mirror. The variable DEBIAN_SUITE chooses the release of Debian, and the image gets the
# version of the database that this release has.
#
# The script needs root, the network, and Debian's mmdebstrap and buildah. Run it outside the test cluster.
set -euo pipefail

if [ $# != 3 ]; then
	echo "usage: $0 postgres|valkey RELEASE_DIR IMAGE.tar" >&2
	exit 2
fi
declare -A suites=([postgres]=trixie [valkey]=forky)
database=$1 release=$2 archive=$3 suite=${DEBIAN_SUITE:-${suites[$1]}}
containerfile=$(dirname "$0")/../../agents/$database/Containerfile

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# shellcheck disable=SC2016 # apt expands $(REPO_URI)
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
: "${mirror:?apt knows no Debian mirror: run apt-get update}"
apt-config dump Acquire::http Acquire::https Acquire::Check-Valid-Until >"$work/apt.conf"
mmdebstrap --variant minbase --include passwd --aptopt "$work/apt.conf" --dpkgopt force-unsafe-io \
	"$suite" "$work/base.tar" "deb $mirror $suite main"

# Private storage keeps this machine's images untouched.
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)
export BUILDAH_ISOLATION=chroot
container=$("${buildah[@]}" from scratch)
"${buildah[@]}" add --quiet "$container" "$work/base.tar" /
"${buildah[@]}" config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
"${buildah[@]}" commit --quiet "$container" localhost/base
arguments=(--build-arg BASE=localhost/base --build-arg "TARGETARCH=$(dpkg --print-architecture)")
if [ "$database" = postgres ]; then
	major=$("${buildah[@]}" run "$container" sh -c 'apt-get update -qq && apt-cache depends postgresql' |
		sed -n 's/.*Depends: postgresql-\([0-9]\+\)$/\1/p')
	arguments+=(--build-arg "POSTGRES=$major")
fi

"${buildah[@]}" build --pull-never --file "$containerfile" --tag "localhost/cairn-$database" \
	"${arguments[@]}" "$release"
rm -f "$archive" # buildah does not overwrite an archive
"${buildah[@]}" push --quiet "localhost/cairn-$database" "docker-archive:$archive:localhost/cairn-$database:latest"
