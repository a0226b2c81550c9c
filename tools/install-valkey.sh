#!/usr/bin/env bash
# Installs conda-forge's build of Valkey into /opt/valkey, where the tests and the benchmarks look for it if PATH has none.
# Needs micromamba, and permission to write there.
set -euo pipefail

version=9.1.0 # exact, so that tests are reproducible
if ! /opt/valkey/bin/valkey-server --version 2>/dev/null | grep -q "v=$version "; then
	micromamba create -q -y -p /opt/valkey --override-channels -c conda-forge "valkey-server=$version"
fi
