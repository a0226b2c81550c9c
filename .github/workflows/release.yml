# All steps are in tools/release/publish.sh, so that a test can run them. This file provides machines and credentials.
# docs/reference/compatibility.md describes the secrets.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

# Each release extends the apt index of the previous one, so only one may run at a time.
concurrency: release

jobs:
  # The build has no secrets, and cannot write to the repository.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26" # must match go.mod
          check-latest: true
          cache: false # a release must not depend on what other workflows have stored
      - name: Install the cross compiler and the headers of PostgreSQL
        run: |
          sudo apt-get update
          sudo apt-get install -y gcc-aarch64-linux-gnu
          "$CONDA/bin/conda" create -y -p "$RUNNER_TEMP/tools" --override-channels -c conda-forge micromamba
          PATH=$PATH:$RUNNER_TEMP/tools/bin tools/install-postgres.sh 15 16 17 18
      - run: make release
      - uses: actions/upload-artifact@v5
        with:
          name: release
          path: out/release
          overwrite: true

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 180 # the images of the databases for arm64 are built in an emulator
    environment: release
    permissions:
      contents: write
      packages: write
    env:
      TAG: ${{ github.ref_name }}
      RELEASES_URL: ${{ github.server_url }}/${{ github.repository }}/releases
      REGISTRY: ghcr.io/${{ github.repository_owner }}
      REGISTRY_USER: ${{ github.actor }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v6
        with:
          name: release
          path: out/release
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install -y apt-utils buildah qemu-user-static skopeo
          "$CONDA/bin/conda" create -y -p "$RUNNER_TEMP/tools" --override-channels -c conda-forge \
            cosign=3.0.4 kubernetes-helm=4.2.0
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: tools/release/publish.sh check
      - run: tools/release/publish.sh sign
        env: &gpg
          GPG_KEY: ${{ secrets.GPG_KEY }}
      - run: tools/release/publish.sh apt
        env: *gpg
      # Buildah runs as root, as it does in the test.
      - run: sudo --preserve-env env "PATH=$PATH" tools/release/publish.sh image
        env: &registry
          REGISTRY_PASSWORD: ${{ github.token }}
          COSIGN_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
      - run: sudo --preserve-env env "PATH=$PATH" tools/release/publish.sh postgres
        env: *registry
      - run: sudo --preserve-env env "PATH=$PATH" tools/release/publish.sh valkey
        env: *registry
      - run: sudo --preserve-env env "PATH=$PATH" tools/release/publish.sh chart
        env: *registry
      - run: tools/release/publish.sh github
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          COSIGN_KEY: ${{ secrets.COSIGN_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
