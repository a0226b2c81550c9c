#!/usr/bin/env bash
# Usage: tools/install-postgres.sh MAJOR...
#
# Installs conda-forge's builds of PostgreSQL into /opt/postgresql-MAJOR, where the tests and make release look for the
# versions that the system lacks. Needs micromamba, and permission to write there.
set -euo pipefail

# Exact versions, so that tests and releases are reproducible.
declare -A versions=([15]=15.18 [16]=16.14 [17]=17.10 [18]=18.6)

for major; do
	version=${versions[$major]:?this major version is unknown}
	prefix=/opt/postgresql-$major
	if [ "$("$prefix/bin/pg_config" --version 2>/dev/null)" != "PostgreSQL $version" ]; then
		micromamba create -q -y -p "$prefix" --override-channels -c conda-forge "postgresql=$version"
	fi
done
