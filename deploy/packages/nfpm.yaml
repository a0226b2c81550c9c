# The Debian and RPM packages, in the format of https://nfpm.goreleaser.com. tools/release sets the variables.
# Files from the repository have explicit modes, because their modes on disk depend on the umask of the checkout.
name: cairn
version: ${VERSION}
arch: ${ARCH}
maintainer: The Cairn maintainers <cairndb@users.noreply.github.com>
homepage: https://github.com/cairndb/cairn
license: Apache-2.0
section: database
priority: optional
description: |-
  cluster manager for distributed databases
  Cairn tracks the nodes of a database's cluster, stores its metadata, and decides
  which nodes hold and lead each shard. Clients of etcd v3 work with it unchanged.

  This package has the node, and its agents for PostgreSQL, Valkey and etcd.
  Upgrading it restarts nothing: "cairn upgrade start" does that, one node at a
  time.

contents:
  # The programs, the server modules, man pages, shell completions and licences.
  - src: ${ROOT}/usr/
    dst: /usr
    expand: true
  # Fedora's zsh does not search Debian's directory.
  - src: ${ROOT}/usr/share/zsh/vendor-completions/
    dst: /usr/share/zsh/site-functions
    expand: true
    packager: rpm
  - src: deploy/systemd/cairn.service
    dst: /usr/lib/systemd/system/cairn.service
    file_info: {mode: 0644}
  - src: agents/postgres/cairn-postgres.service
    dst: /usr/lib/systemd/system/cairn-postgres.service
    file_info: {mode: 0644}
  - src: agents/valkey/cairn-valkey.service
    dst: /usr/lib/systemd/system/cairn-valkey.service
    file_info: {mode: 0644}
  - src: deploy/systemd/link-version
    dst: /usr/lib/cairn/link-version
    file_info: {mode: 0755}
  - src: deploy/systemd/virtual-ip.conf
    dst: /usr/share/cairn/virtual-ip.conf
    file_info: {mode: 0644}
  - src: deploy/declaration.schema.json
    dst: /usr/share/cairn/declaration.schema.json
    file_info: {mode: 0644}
  - src: deploy/node.yaml
    dst: /etc/cairn/node.yaml
    type: config|noreplace
    file_info: {mode: 0644}
  # This file holds the join token. Every operator has edited it, so any change of ours makes dpkg stop and ask.
  - src: deploy/packages/default
    dst: /etc/default/cairn
    type: config|noreplace
    file_info: {mode: 0600}
  # rpm removes only the directories that the package lists.
  - {dst: /etc/cairn, type: dir}
  - {dst: /usr/lib/cairn, type: dir}
  - {dst: /usr/lib/cairn-postgres, type: dir}
  - {dst: /usr/share/cairn, type: dir}
  - {dst: /usr/share/doc/cairn, type: dir}

scripts:
  postinstall: deploy/packages/postinst
  preremove: deploy/packages/prerm
  postremove: deploy/packages/postrm

overrides:
  deb:
    depends: [passwd]
    suggests: [postgresql, valkey-server (>= 9), rclone, etcd-server]
  rpm:
    suggests: [postgresql-server, valkey >= 9, rclone, etcd]

deb:
  compression: zstd:3
rpm:
  compression: zstd:3
  buildhost: localhost # the real name would make the package irreproducible
  requires:
    post: [coreutils, /usr/sbin/useradd]
