#!/usr/bin/env bash
# Installs Debian 13's pgBackRest and Patroni into /opt/postgres-tools. The tests use them with PostgreSQL 16 and later,
# which Debian 12's versions do not know. The system's packages stay as they are.
#
# Needs permission to write there, and these packages: gcc libbz2-dev liblz4-dev libpq-dev libssl-dev libxml2-dev
# libyaml-dev libzstd-dev meson patroni pkg-config python3-etcd zlib1g-dev.
set -euo pipefail

prefix=/opt/postgres-tools
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

mkdir -p lists/partial cache
for kind in deb deb-src; do
	echo "$kind [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main"
done >sources.list
trixie() {
	apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=- \
		-o Dir::State::Lists="$work/lists" -o Dir::Cache="$work/cache" -o APT::Sandbox::User="$(id -un)" "$@"
}
trixie update

# The binary package of pgBackRest needs Debian 13's libraries, so it is built from the source.
trixie source --download-only pgbackrest
tar -xf pgbackrest_*.orig.tar.gz --strip-components 1 --one-top-level=source
meson setup --buildtype plain build source >/dev/null
ninja --quiet -C build
install -D build/src/pgbackrest $prefix/bin/pgbackrest

# Python looks for modules in the directory of the script first, so Patroni's are put there.
trixie download patroni
dpkg --extract patroni_*.deb patroni
rm -rf $prefix/bin/patroni* $prefix/patroni
mv patroni/usr/lib/python3/dist-packages $prefix/patroni
for program in patroni patronictl; do
	install patroni/usr/bin/$program $prefix/patroni/$program-main
	ln -s ../patroni/$program-main $prefix/bin/$program
done
