#!/bin/sh
# Compiles test targets unoptimised, and leaves libraries and binaries to the profile: Cargo has no profile per target.
# Cargo does not notice a change of this file; run `cargo clean --workspace` in xtask's target directory after one.
set -eu

# An edit recompiles entire codegen units, so an incremental build needs small ones.
case " $* " in
*" incremental="*) set -- "$@" -C codegen-units=256 ;;
esac

case ${CARGO_PKG_NAME-} in
# These tests compute for longer than optimising them takes.
lictor-simulation | lictor-gossip) exec "$@" ;;
esac
for argument in "$@"; do
    if [ "$argument" = --test ]; then
        exec "$@" -C opt-level=0
    fi
done
exec "$@"
