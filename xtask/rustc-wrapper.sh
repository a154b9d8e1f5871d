#!/bin/sh
# Adjusts the compilation of the workspace's crates for the tests, where Cargo has no setting.
# Cargo does not notice a change of this file; run `cargo clean --workspace` in xtask's target directory after one.
set -eu

kind=lib
emit=
incremental=
for argument in "$@"; do
    case $argument in
    --test) kind='test' ;;
    --emit=*) emit=${argument#--emit=} ;;
    incremental=*) incremental=${argument#incremental=} ;;
    esac
done

case "$kind ${CARGO_PKG_NAME-}" in
# These tests compute for longer than optimising them takes.
"test lictor-simulation" | "test lictor-gossip") ;;
test*) set -- "$@" -C opt-level=0 ;;
esac

if [ -z "$incremental" ]; then
    exec "$@"
fi

# rustc discards its incremental state if the crate's identity or the working directory changes. Both are made the same
# for every checkout, so that a clone reuses what it shares with the last build: see docs/decisions/0089.
for argument in "$@"; do
    shift
    case $argument in
    metadata=*) argument="metadata=$CARGO_PKG_NAME:${CARGO_BIN_NAME-}:$kind:$emit" ;;
    codegen-units=*) argument=codegen-units=256 ;;
    esac
    set -- "$@" "$argument"
done

# Cargo's lock on the target directory keeps other checkouts out meanwhile.
links=${incremental%/*}/checkout
mkdir -p "$links"
ln -sfn "$PWD"/* "$links/"
cd "$links"
exec "$@"
