# A Debian package without files, for each major version of PostgreSQL. tools/release sets the variables.
name: cairn-postgresql-${POSTGRES}
version: ${VERSION}
arch: all
maintainer: The Cairn maintainers <cairndb@users.noreply.github.com>
homepage: https://github.com/cairndb/cairn
license: Apache-2.0
section: metapackages
priority: optional
description: |-
  highly available PostgreSQL ${POSTGRES} with Cairn (metapackage)
  This package installs all that "cairn setup postgres" and "cairn join" need.

# Any version of cairn will do. Otherwise a rollback of that package would remove this one, and apt would then offer to
# remove the running database's programs.
depends:
  - cairn
  - postgresql-${POSTGRES}
  - pgbackrest
  - ca-certificates
recommends:
  - systemd-timesyncd | time-daemon
