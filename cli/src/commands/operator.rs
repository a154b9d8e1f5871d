//! `lictor operator`: runs the Kubernetes operator, prints its CRDs, and hosts Consul's operator subcommands.

use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_operator::OperatorSettings;
use tokio_util::sync::CancellationToken;

use super::raft::{self, AutopilotCommand, RaftCommand};
use super::recover::{self, RecoverFlags};
use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{AGENT_BLOCKING_THREADS, Signals, run_here, run_on_threads};

/// Worker threads. The operator mostly waits for the API server.
const WORKERS: usize = 2;
/// Timeout for releasing the leader election Lease at shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// Flags of `lictor operator`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct OperatorFlags {
    #[command(subcommand)]
    command: Option<OperatorCommand>,
    /// Log level.
    #[arg(long, value_enum, ignore_case = true, default_value = "info")]
    log_level: Level,
    /// Output logs in JSON format.
    #[arg(long)]
    log_json: bool,
}

/// Subcommands that do not start the Kubernetes operator.
#[derive(Subcommand)]
enum OperatorCommand {
    /// Inspect and change the Raft peer set
    #[command(subcommand)]
    Raft(RaftCommand),
    /// Inspect and configure Autopilot
    #[command(subcommand)]
    Autopilot(AutopilotCommand),
    /// Recover from permanent quorum loss by making one surviving server a single-node cluster
    Recover(RecoverFlags),
    /// Print the CustomResourceDefinitions, for server-side apply with kubectl
    Crds,
    /// Check the webhook and every datacenter, from the pod that `helm test` starts
    SelfTest,
    /// Move one snapshot between the servers and a store, in a Job of the operator
    #[command(hide = true)]
    BackupJob,
    /// Show usage statistics of the catalog
    #[command(subcommand)]
    Usage(super::usage::UsageCommand),
}

pub(super) fn run(flags: OperatorFlags) -> Result<Output, Failure> {
    let is_self_test = matches!(flags.command, Some(OperatorCommand::SelfTest));
    match flags.command {
        Some(OperatorCommand::Crds) => {
            let bytes = lictor_crds::files().into_iter().flat_map(|(_, yaml)| yaml.into_bytes()).collect();
            return Ok(Output { bytes, ..Output::default() });
        }
        Some(OperatorCommand::Usage(command)) => return run_here(super::usage::run(command)),
        Some(OperatorCommand::Raft(command)) => return run_here(raft::run_raft(command)),
        Some(OperatorCommand::Autopilot(command)) => return run_here(raft::run_autopilot(command)),
        Some(OperatorCommand::Recover(flags)) => return recover::run(flags),
        Some(OperatorCommand::BackupJob) => {
            let job = lictor_operator::backup_job(super::snapshot::describe);
            return run_here(async { job.await.map(Output::line).map_err(Failure::new) });
        }
        Some(OperatorCommand::SelfTest) | None => {}
    }
    let settings = OperatorSettings::from_environment(|name| std::env::var(name).ok()).map_err(|error| {
        let hint = "For Raft, Autopilot and other subcommands, see `lictor operator -help`";
        Failure::new(format!("Error starting the Kubernetes operator: {error}\n{hint}"))
    })?;
    lictor_operator::detect_cluster().map_err(|error| Failure::of(&error))?;
    if is_self_test {
        return run_here(async {
            let passed = lictor_operator::self_test(&settings).await.map_err(Failure::new)?;
            Ok(Output { bytes: (passed.join("\n") + "\n").into_bytes(), ..Output::default() })
        });
    }
    logging::begin(flags.log_level, flags.log_json)?;
    run_on_threads(Some(WORKERS), AGENT_BLOCKING_THREADS, serve(settings))
}

async fn serve(settings: OperatorSettings) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    let shutdown = CancellationToken::new();
    let running = lictor_operator::run(settings, shutdown.clone());
    tokio::pin!(running);
    let ended = tokio::select! {
        ended = &mut running => ended,
        stop = signals.stop() => {
            tracing::info!(signal = stop.name(), "shutting down operator");
            shutdown.cancel();
            // Timing out is safe: another replica takes over when the Lease expires.
            tokio::time::timeout(STOP_LIMIT, running).await.unwrap_or(Ok(()))
        }
    };
    ended.map(|()| Output::default()).map_err(|error| Failure::of(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crds_command_prints_generated_yaml() {
        let flags = OperatorFlags { command: Some(OperatorCommand::Crds), log_level: Level::Info, log_json: false };
        let printed = String::from_utf8(run(flags).unwrap().bytes).unwrap();
        assert!(printed.starts_with(&lictor_crds::yaml()) && printed.contains("\n    kind: ServiceIntentions\n"));
    }

    /// Consul users run `consul operator` without arguments to list its subcommands.
    #[test]
    fn running_outside_kubernetes_points_to_help() {
        let message =
            run(OperatorFlags { command: None, log_level: Level::Info, log_json: false }).unwrap_err().to_string();
        assert!(message.contains("POD_NAMESPACE") && message.contains("lictor operator -help"), "{message}");
    }
}
