#!/bin/sh
# Compiles one stage of the profile-guided build of `cargo xtask package`: with the profile in LICTOR_PGO_PROFILE, or
# instrumented if that is unset.
#
# A profile finds its functions by their symbols, which contain a hash of Cargo's settings. Both stages therefore use the
# Cargo profile `image`, and differ only here. Cargo does not notice a change of this file; delete the directory
# `instrumented` in xtask's target directory after one.
set -eu

# Build scripts and macros are the only crates outside the link-time optimisation.
case " $* " in
*" linker-plugin-lto "* | *" lto=thin "*) ;;
*) exec "$@" ;;
esac

if [ -n "${LICTOR_PGO_PROFILE-}" ]; then
    # Functions that the first stage left unoptimised have other branches. LLVM would warn of each that it skips.
    exec "$@" -C "profile-use=$LICTOR_PGO_PROFILE" -C llvm-args=-no-pgo-warn-mismatch
fi

# The counters are inserted before the link, so this stage can skip its optimisation.
set -- "$@" -C lto=off -C linker-plugin-lto=no -C embed-bitcode=no

case "${CARGO_PKG_NAME-} $* " in
# These link the counters' runtime. Optimising them would change no count on the request path.
"lictor-cli "* | "lictor-bench "*) exec "$@" -C opt-level=0 -C profile-generate ;;
# The training runs nothing that is optimised for size alone.
*" opt-level=z "*) exec "$@" -C opt-level=0 ;;
*) exec "$@" -C profile-generate ;;
esac
