//! The `lictor` binary: agent, sidecar, operator, and CLI commands for the HTTP API.
//!
//! ```text
//! argv ─> arguments (Consul's spelling) ─> commands::{agent, sidecar, operator, dev}   run until a signal
//!                                     └──> commands::{kv, catalog, ...} ─> client ─> HTTP API of an agent
//! ```
//!
//! When invoked as `consul` it behaves the same, except for the first line of `version`. As `lictor-cni` it is a CNI
//! plugin, and as `kubectl-lictor` a kubectl plugin.
//!
//! Invariants
//! - Results go to stdout and errors to stderr. The exit code is 0 or 1, and 2 only where Consul uses it.
//! - Output holds no control characters from other users, except in the values that `kv get` prints.
//! - A secret passed as input is never printed.

#[cfg(target_os = "linux")]
mod allocator;
mod api;
mod arguments;
mod commands;
mod dev;
mod help;
mod input;
mod key_file;
mod logging;
mod output;
#[cfg(test)]
mod reference;
mod runtime;
mod table;
mod terminal;

use std::process::ExitCode;

use arguments::Parsed;
use lictor_identity::key_exchange;
use output::report;

// A test target in the same cargo invocation activates this package's dev-dependencies, and with them every test feature.
const _: () = assert!(
    cfg!(any(test, debug_assertions)) || !lictor_runtime::fault_injection::IS_COMPILED_IN,
    "this release build would contain test features: build `lictor` without --all-targets, --tests or --examples"
);

fn main() -> ExitCode {
    if commands::redirect::is_cni_plugin_call() {
        return report(commands::redirect::run_cni_plugin());
    }
    if rustls::crypto::aws_lc_rs::default_provider().install_default().is_err() {
        eprintln!("a TLS provider was installed before main began");
        return ExitCode::FAILURE;
    }
    if let Err(error) = choose_key_exchange() {
        eprintln!("{}: {error}", key_exchange::VARIABLE);
        return ExitCode::FAILURE;
    }
    #[cfg(target_os = "linux")]
    lictor_proxy::io::set_allocator_purge(allocator::purge);
    if commands::plugin::is_kubectl_call() {
        return report(commands::plugin::run());
    }
    match arguments::parse(std::env::args_os().collect()) {
        Parsed::Command { command, called_consul } => report(commands::run(*command, called_consul)),
        Parsed::Help(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Parsed::Wrong(text) => {
            eprint!("{text}");
            ExitCode::FAILURE
        }
    }
}

fn choose_key_exchange() -> Result<(), String> {
    if let Some(value) = input::variable(key_exchange::VARIABLE) {
        key_exchange::set_post_quantum(arguments::go_bool(&value)?);
    }
    Ok(())
}
