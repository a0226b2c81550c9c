# Runs each check of make soak with fresh seeds, on a separate machine. tools/soak.sh lists the checks.
name: Soak

on:
  schedule:
    - cron: "23 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

concurrency: soak

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      checks: ${{ steps.list.outputs.checks }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "checks=$(tools/soak.sh list | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  check:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.list.outputs.checks) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240 # the endurance runs take two hours
    container: # as in ci.yml, and with the runner's conda
      image: golang:1.26-bookworm
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/share/miniconda:/usr/share/miniconda
    env:
      CHECK: ${{ matrix.check }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory '*'
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - name: Install the programs that the checks need
        run: |
          /usr/share/miniconda/bin/conda create -y -p /opt/tools --override-channels -c conda-forge micromamba
          ln -s /opt/tools/bin/micromamba /usr/local/bin/
          .ci/install soak
      # A check that has skipped a part is not recorded, and must not count as passed.
      - run: |
          rm -f tools/soak.passed
          make soak FOR=none CHECKS="$CHECK"
          grep -q "^$CHECK " out/soak/passed || { grep -w SKIPPED "out/soak/$CHECK.log"; exit 1; }
      - if: failure()
        uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.check }}
          path: out/soak
