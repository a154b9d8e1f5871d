//! `migrate check`: the report of `lictor migrate check`, with kubectl's flags.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lictor_operator::migrate;

use crate::cluster::Cluster;
use crate::connection::KubeFlags;
use crate::output::OutputFlags;
use crate::{Error, Note, Report, Result};

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Report which consul-k8s workloads and resources work, get a warning, or are refused
    ///
    /// Changes nothing. Exits with 2 if an object is refused or unsupported.
    Check(Flags),
}

#[derive(Args)]
pub(crate) struct Flags {
    /// A manifest, a directory to search recursively, or "-" for stdin. Without it, all namespaces of the cluster are
    /// checked.
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputFlags,
}

pub(crate) async fn run(kube: &KubeFlags, note: Note, Verb::Check(flags): Verb) -> Result<Report> {
    let manifests = match flags.filename.is_empty() {
        true => migrate::read_cluster_of(Cluster::connect(kube, note).await?.client).await,
        false => migrate::read_documents(&flags.filename),
    };
    let report = migrate::check(manifests.map_err(Error::of)?, kube.namespace.as_deref().unwrap_or("default"));
    Ok(flags.output.render(&report, || report.lines().join("\n"))?.with_code(if report.is_blocked() { 2 } else { 0 }))
}
