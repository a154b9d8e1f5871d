name: Set up the tests
description: Prepares a Debian container for `cargo xtask test`, and restores the cache of tools and released binaries.

runs:
  using: composite
  steps:
    # The runner's user owns the checkout, and the container runs as root.
    - name: Trust the checkout
      shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"

    - name: Install the toolchain of rust-toolchain.toml
      shell: bash
      run: rustup toolchain install

    # xtask and the tests install their conda-forge tools with it.
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none

    # The key lists the files that pin a tool or a release.
    - uses: actions/cache@v5
      with:
        path: ${{ env.LICTOR_CACHE }}
        key: tools-${{ github.job }}-${{ hashFiles('xtask/src/install.rs', 'xtask/src/released.rs', 'xtask/lint/*', 'tests/kubernetes/node/kube', 'tests/**/go.sum', 'tests/**/requirements.txt', '**/package-lock.json') }}
        restore-keys: tools-${{ github.job }}-
