//! `lictor changes`: the plugin's command, against an agent.

use clap::Args;

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::terminal;

/// Flags of `lictor changes`.
#[derive(Args)]
pub(crate) struct ChangesFlags {
    #[command(flatten)]
    command: lictor_plugin::changes::Flags,
    /// Show only the intentions and config entries of this Kubernetes namespace.
    #[arg(short = 'n', long, value_name = "NAME")]
    kubernetes_namespace: Option<String>,
    #[command(flatten)]
    api: ApiFlags,
}

pub(crate) async fn run(flags: ChangesFlags) -> Result<Output, Failure> {
    let api = Api::connect(&flags.api)?;
    let note = |line: &str| eprintln!("{}", terminal::text(line));
    let report = flags.command.run_at(api.client(), flags.kubernetes_namespace.as_deref(), note).await;
    let report = report.map_err(|error| Failure::new(error.to_string()))?;
    Ok(Output::lines(Some(report.text).filter(|text| !text.is_empty())))
}
