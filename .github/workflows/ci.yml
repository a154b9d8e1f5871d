name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The tests install Debian 12's packages. The Kubernetes level needs root, namespaces, the host's cgroups, and a
    # state directory that is not on overlayfs. full.yml has the same container.
    container:
      image: rust:1-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/run, /tmp]
    env:
      LICTOR_CACHE: /var/cache/lictor
      CARGO_TARGET_DIR: /var/cache/lictor-target
    steps:
      - uses: actions/checkout@v6
        with:
          # Released binaries are built from the history.
          fetch-depth: 0
          persist-credentials: false

      - uses: ./.github/actions/setup

      - uses: actions/cache@v5
        with:
          path: |
            /usr/local/cargo/registry
            ${{ env.CARGO_TARGET_DIR }}
          key: build-${{ hashFiles('rust-toolchain.toml', 'Cargo.toml', 'Cargo.lock') }}

      - run: .ci/run

      # The level `site` has built it.
      - uses: actions/upload-artifact@v7
        with:
          name: manual
          path: ${{ env.CARGO_TARGET_DIR }}/site/html
          if-no-files-found: error
