# This check is not in .ci/run, because its result changes with Go's database of vulnerabilities, even without a commit.
name: Vulnerabilities

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * *"

permissions:
  contents: read

jobs:
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: golang:1.26-bookworm # the version of Go must match go.mod
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: tools/govulncheck.sh
        env:
          GOFLAGS: -buildvcs=false # the checkout belongs to another user
