//! `kubectl lictor`: inspects and operates a datacenter from a workstation.
//!
//! ```text
//! status, doctor, why, inject, migrate      ─read─> API server ─port-forward─> a server's HTTP API
//! stat, edges, changes, suggest             ─read─> the same, or a sidecar's for a user with rights in one namespace
//! backup, restore, recover, rotate, approve ─write one resource or field─> operator ─status─> progress
//! ```
//!
//! Invariants
//! - It acts with the user's kubeconfig, and does nothing that `kubectl` could not.
//! - The operator carries out every operation, so one that outlasts this process or its timeout still completes.
//!   Only `adopt` and `upgrade-sidecars` act themselves, because the operator has no right to change Consul's release
//!   or a workload's pod. They continue where they stopped.
//! - A destructive verb asks on a terminal, and refuses elsewhere unless it has `--yes`.
//! - No token is printed or put on a command line.

mod adopt;
mod approve;
mod arguments;
mod backup;
#[doc(hidden)]
pub mod changes;
mod checks;
mod cluster;
mod connection;
mod datacenter;
mod dns;
mod doctor;
mod egress;
mod error;
mod follow;
mod gateways;
mod inject;
mod intentions;
mod migrate;
mod mtls;
mod naming;
mod output;
mod peer;
mod pods;
mod recover;
mod release;
mod rotate;
mod run;
mod servers;
mod sidecar;
#[doc(hidden)]
pub mod spelling;
mod status;
pub mod tap;
#[cfg(test)]
mod testing;
pub mod traffic;
mod tunnel;
mod ui;
mod upgrade_sidecars;
mod viewer;
mod why;

use std::ffi::OsString;
use std::pin::Pin;

use arguments::{Arguments, Verb};
use cluster::Cluster;
pub use error::Error;
use error::Result;
pub use output::Report;

/// The file name under which `kubectl` finds the plugin.
pub const FILE_NAME: &str = "kubectl-lictor";

/// Prints one line of progress, or a warning, to stderr.
pub type Note = fn(&str);

/// Runs a command line, whose first word is the binary's name. Text from the cluster reaches `note`, the report and the
/// error unescaped.
pub fn run(arguments: Vec<OsString>, note: Note) -> Pin<Box<dyn Future<Output = Result<Report, Error>>>> {
    Box::pin(async move {
        match arguments::parse(arguments) {
            Ok(arguments) => dispatch(arguments, note).await,
            Err(usage) if usage.use_stderr() => Err(Error::new(usage.render().to_string().trim_end())),
            Err(help) => Ok(Report::text(help.render().to_string().trim_end())),
        }
    })
}

async fn dispatch(Arguments { kube, verb }: Arguments, note: Note) -> Result<Report> {
    let connect = || Cluster::connect(&kube, note);
    match verb {
        Verb::Status(flags) => status::run(&connect().await?, flags).await,
        Verb::Doctor(flags) => doctor::run(&connect().await?, flags).await,
        Verb::Why(flags) => why::run(&connect().await?, *flags).await,
        Verb::Stat(flags) => traffic::Command::Stat(flags).run(&connect().await?).await,
        Verb::Edges(flags) => traffic::Command::Edges(flags).run(&connect().await?).await,
        Verb::Changes(flags) => flags.run(&connect().await?).await,
        Verb::Intentions(verb) => intentions::run(&connect().await?, verb).await,
        Verb::Egress(verb) => egress::run(&connect().await?, verb).await,
        Verb::Tap(flags) => tap::pods::tap(&connect().await?, *flags).await,
        Verb::Top(flags) => tap::pods::top(&connect().await?, *flags).await,
        Verb::Ui(flags) => ui::run(&connect().await?, flags).await,
        Verb::Run(flags) => run::run(&connect().await?, flags).await,
        Verb::Inject(flags) => inject::run(&kube, note, flags).await,
        Verb::Backup(flags) => backup::back_up(&connect().await?, *flags).await,
        Verb::Restore(flags) => backup::restore(&connect().await?, *flags).await,
        Verb::Recover(flags) => recover::run(&connect().await?, flags).await,
        Verb::Rotate(key) => rotate::run(&connect().await?, key).await,
        Verb::Approve(flags) => approve::run(&connect().await?, flags).await,
        Verb::Release(flags) => release::run(&connect().await?, flags).await,
        Verb::Peer(flags) => peer::run(&kube, note, flags).await,
        Verb::Dns(verb) => dns::run(&connect().await?, verb).await,
        Verb::Migrate(verb) => migrate::run(&kube, note, verb).await,
        Verb::Adopt(flags) => adopt::run(&connect().await?, flags).await,
        Verb::UpgradeSidecars(flags) => upgrade_sidecars::run(&connect().await?, flags).await,
        Verb::Version => Ok(Report::text(concat!("Lictor v", env!("CARGO_PKG_VERSION")))),
    }
}
