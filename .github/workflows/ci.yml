# All checks are in .ci/run, so that contributors can run them too. This file only provides a machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90 # enough for a run with an empty cache
    container:
      # .ci/run installs Debian's packages. The version of Go must match go.mod.
      image: golang:1.26-bookworm
      # The tests run as root, create namespaces and mounts, and leave orphaned processes for init to reap.
      options: --privileged --init --shm-size 2g
    env:
      GOCACHE: /go/cache
      GOMODCACHE: /go/pkg/mod
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests build the last release from the history
          persist-credentials: false
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory '*'
      - uses: actions/setup-node@v5
        with:
          node-version: 20 # Debian 12 has only version 18
      - id: go
        run: echo "version=$(go env GOVERSION)" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v5
        with:
          path: |
            ${{ env.GOCACHE }}
            ${{ env.GOMODCACHE }}
          key: ${{ steps.go.outputs.version }}-${{ hashFiles('**/go.sum') }}
      - run: .ci/run
