#!/bin/sh
# Checks the workspace's crates with clippy. Unlike with `cargo clippy`, rustdoc and other checkouts reuse that work.
set -eu

exec "${0%/*}/rustc-wrapper.sh" clippy-driver "$@" -D warnings
