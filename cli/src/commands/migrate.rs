//! `lictor migrate`: the move from Consul and consul-k8s.

mod json;
mod paths;
mod peer;
mod plan;
mod resource;
mod side;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use lictor_operator::migrate;

use crate::output::{Failure, Output};
use crate::runtime::run_here;

/// Subcommands of `lictor migrate`.
#[derive(Subcommand)]
pub(crate) enum MigrateCommand {
    /// Report which consul-k8s workloads and resources work, get a warning, or are refused
    ///
    /// Changes nothing. Exits with 2 if an object is refused or unsupported.
    Check(CheckFlags),
    /// Convert the Helm values of consul-k8s to those of Lictor's chart
    ///
    /// Prints a values file that includes the ConsulDatacenter. Its comments name each key without a replacement. Exits
    /// with 2 if one is refused or unsupported.
    Values(ValuesFlags),
    /// Peer with a running Consul, so that services can move one at a time (experimental)
    ///
    /// Prints its plan, and changes nothing without -yes. Exits with 2 if you must do something first.
    Peer(Box<peer::PeerFlags>),
}

/// Flags of `lictor migrate check`.
#[derive(Args)]
pub(crate) struct CheckFlags {
    /// A manifest, a directory to search recursively, or "-" for stdin. Repeatable. Without it, the cluster of the
    /// current kubeconfig context is checked.
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// Namespace of the manifests that name none.
    #[arg(short, long, default_value = "default")]
    namespace: String,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Format,
}

/// Flags of `lictor migrate values`.
#[derive(Args)]
pub(crate) struct ValuesFlags {
    /// A values file, a release of Flux, Argo CD, k3s, helmfile or Kustomize, or "-" for stdin. Repeatable; later values win.
    #[arg(short, long, value_name = "PATH", required = true)]
    filename: Vec<PathBuf>,
    /// Convert for 'kubectl lictor adopt': no pod uses the release's injector, and that command carries over extraConfig.
    #[arg(long)]
    adopt: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Text,
    Json,
}

pub(super) fn run(command: MigrateCommand) -> Result<Output, Failure> {
    match command {
        MigrateCommand::Check(flags) => check(flags),
        MigrateCommand::Values(flags) => values(&flags),
        MigrateCommand::Peer(flags) => run_here(peer::run(*flags)),
    }
}

fn values(flags: &ValuesFlags) -> Result<Output, Failure> {
    let documents = match migrate::read_values(&flags.filename) {
        // The conversion says what it looks for.
        Err(migrate::ReadError::Empty) => Vec::new(),
        read => read.map_err(|error| Failure::of(&error))?,
    };
    let convert = if flags.adopt { migrate::values_for_adoption } else { migrate::values };
    let replacement = convert(&documents).map_err(Failure::new)?;
    let output = match flags.output {
        Format::Text => Output::lines(replacement.lines()),
        Format::Json => Output::json(&replacement, 2)?,
    };
    Ok(output.with_code(if replacement.is_blocked() { 2 } else { 0 }))
}

fn check(flags: CheckFlags) -> Result<Output, Failure> {
    run_here(async move {
        let manifests = match flags.filename.is_empty() {
            true => migrate::read_cluster().await,
            false => migrate::read_documents(&flags.filename),
        };
        let report = migrate::check(manifests.map_err(|error| Failure::of(&error))?, &flags.namespace);
        let output = match flags.output {
            Format::Text => Output::lines(report.lines()),
            Format::Json => Output::json(&report, 2)?,
        };
        Ok(output.with_code(if report.is_blocked() { 2 } else { 0 }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrate_check_walks_a_directory_and_exits_with_2_for_an_unsupported_object() {
        let directory = tempfile::tempdir().unwrap();
        let check = |output| {
            let flags = CheckFlags { filename: vec![directory.path().into()], namespace: "shop".into(), output };
            run(MigrateCommand::Check(flags))
        };
        let write = |path: &str, kind: &str| {
            let path = directory.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let manifest = format!("apiVersion: consul.hashicorp.com/v1alpha1\nkind: {kind}\nmetadata: {{name: api}}");
            std::fs::write(path, manifest).unwrap();
        };
        write(".git/peer.yaml", "SamenessGroup");
        assert!(check(Format::Text).unwrap_err().to_string().contains("No Kubernetes objects"));
        write("base/api.YML", "ServiceDefaults");
        let output = check(Format::Text).unwrap();
        let text = String::from_utf8(output.bytes).unwrap();
        assert!(output.code == 0 && text.contains("\nworks        ServiceDefaults shop/api ("), "{text}");
        write("peer.yaml", "SamenessGroup");
        let output = check(Format::Json).unwrap();
        let report: serde_json::Value = serde_json::from_slice(&output.bytes).unwrap();
        assert_eq!((output.code, report["findings"][0]["result"].as_str()), (2, Some("unsupported")));
    }
}
