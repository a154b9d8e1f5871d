//! `kubectl lictor`: this binary under the name `kubectl-lictor`.

use std::path::Path;

use crate::output::{Failure, Output};
use crate::runtime::run_here;
use crate::terminal;

/// Whether the binary was started under the plugin's name.
pub(crate) fn is_kubectl_call() -> bool {
    let name = std::env::args_os().next().unwrap_or_default();
    Path::new(&name).file_name().is_some_and(|name| name == lictor_plugin::FILE_NAME)
}

/// Runs the plugin, and escapes everything that it prints.
pub(crate) fn run() -> Result<Output, Failure> {
    let running = lictor_plugin::run(std::env::args_os().collect(), |line| eprintln!("{}", terminal::text(line)));
    let report = run_here(async { running.await.map_err(|error| Failure::new(error.to_string())) })?;
    Ok(Output::lines(Some(report.text).filter(|text| !text.is_empty())).with_code(report.code))
}
