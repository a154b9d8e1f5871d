name: Full tests

on:
  schedule:
    - cron: "17 2 * * 1" # Mondays, 02:17 UTC
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: full-${{ github.ref }}

jobs:
  full:
    runs-on: ubuntu-24.04
    # The maximum of a hosted runner.
    timeout-minutes: 360
    # ci.yml explains the container.
    container:
      image: rust:1-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/run, /tmp]
    env:
      LICTOR_CACHE: /var/cache/lictor
      # Not cached: these builds would evict the cache of pull requests.
      CARGO_TARGET_DIR: /var/cache/lictor-target
    steps:
      - uses: actions/checkout@v6
        with:
          # Released binaries are built from the history.
          fetch-depth: 0
          persist-credentials: false

      - uses: ./.github/actions/setup

      # The runner sets CI, so a skipped level fails.
      - run: cargo xtask test --full
