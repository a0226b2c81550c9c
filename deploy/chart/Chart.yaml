apiVersion: v2
name: cairn
description: PostgreSQL or Valkey with fencing, failover and TLS, or a plain Cairn cluster that replaces etcd
type: application
version: 0.5.0-dev
appVersion: 0.5.0-dev
kubeVersion: ">=1.29.0-0"
home: https://github.com/cairndb/cairn
keywords: [postgresql, valkey, redis, etcd, high-availability]
