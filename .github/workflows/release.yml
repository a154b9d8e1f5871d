name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  # Uses no cache, so that the artifacts depend on the tagged sources alone. The runner's image has rustup and helm.
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false

      - name: Check that the tag, the workspace, the chart and the changelog agree
        run: |
          version=${GITHUB_REF_NAME#v}
          status=0
          require() {
            grep --quiet --line-regexp --fixed-strings "$2" "$1" && return
            echo "::error file=$1::tag $GITHUB_REF_NAME needs the line '$2' in $1"
            status=1
          }
          require Cargo.toml "version = \"$version\""
          require charts/lictor/Chart.yaml "version: $version"
          require charts/lictor/Chart.yaml "appVersion: $version"
          require CHANGELOG.md "## $version"
          exit "$status"

      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install

      - run: cargo xtask package

      - uses: actions/upload-artifact@v7
        with:
          name: lictor-${{ github.ref_name }}
          path: dist/
          if-no-files-found: error
