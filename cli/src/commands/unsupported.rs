//! Consul commands that Lictor does not support. Each accepts any arguments and fails with a suggested alternative.

use std::ffi::OsString;

use clap::Args;

/// Message of `exec`.
pub(super) const EXEC: &str = "Remote execution is not supported: it would let anyone who can write keys and fire \
    events run any command on every node. Use SSH or configuration management, or configure a watch of type \"event\" \
    with a handler on each node and trigger it with `lictor event -name=NAME`.";

/// Ignored arguments of an unsupported command.
#[derive(Args)]
pub(crate) struct Anything {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _arguments: Vec<OsString>,
}
