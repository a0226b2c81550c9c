#!/usr/bin/env bash
# Installs conda-forge's build of Valkey into /opt/valkey, where the tests and the benchmarks look for it if PATH has none,
# and the tests' clients and frameworks into /opt/valkey-clients. Needs micromamba, npm, and permission to write there.
set -euo pipefail

# The versions are exact, so that tests are reproducible. docs/reference/valkey.md names those of the clients.
version=9.1.0 redis_py=7.4.0 ioredis=6.2.0 node_redis=6.4.0 celery=5.6.3 rq=2.4.1 bullmq=6.9.0
clients=/opt/valkey-clients

create() { micromamba create -q -y --override-channels -c conda-forge -p "$@"; }

if ! /opt/valkey/bin/valkey-server --version 2>/dev/null | grep -q "v=$version "; then
	create /opt/valkey "valkey-server=$version"
fi
# The tests also upgrade from the previous version, and try to follow Redis 8.
[ -x /opt/valkey-previous/bin/valkey-server ] || create /opt/valkey-previous valkey-server=9.0.3
[ -x /opt/redis-8/bin/redis-server ] || create /opt/redis-8 redis-server=8.8.0
if ! compgen -G "$clients/python/conda-meta/redis-py-$redis_py-*" >/dev/null; then
	create $clients/python python=3.12 "redis-py=$redis_py"
fi
for package in "celery-$celery" "rq-$rq" "redis-py-$redis_py"; do
	if ! compgen -G "$clients/workers/conda-meta/$package-*" >/dev/null; then
		create $clients/workers python=3.12 "celery=$celery" "rq=$rq" "redis-py=$redis_py"
	fi
done
for package in "ioredis@$ioredis" "redis@$node_redis" "bullmq@$bullmq"; do
	if ! grep -qs "\"version\": \"${package#*@}\"" "$clients/node_modules/${package%@*}/package.json"; then
		npm install --prefix $clients --silent --ignore-scripts --no-audit --no-fund --save-exact "$package"
	fi
done
