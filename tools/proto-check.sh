#!/usr/bin/env bash
# Generates the code of all .proto files into a temporary directory, and compares it with the repository. The arguments are the command that runs buf.
set -euo pipefail
cd "$(dirname "$0")/.."

fresh=$(mktemp -d)
trap 'rm -rf "$fresh"' EXIT
"$@" generate -o "$fresh"

# internal/tidy finds generated files whose .proto file is gone.
if ! (cd "$fresh" && find . -type f) | xargs -I{} cmp "$fresh/{}" {}; then
	echo "the generated files do not match the .proto files: run make generate, and commit the result" >&2
	exit 1
fi
