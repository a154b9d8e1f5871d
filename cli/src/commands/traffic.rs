//! `lictor stat` and `lictor edges`: the plugin's commands, against an agent.

use clap::Args;
use lictor_plugin::traffic::{Command, EdgesFlags, StatFlags};

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::terminal;

/// The flags of one of the commands, and those of the API.
#[derive(Args)]
pub(crate) struct TrafficFlags<T: Args> {
    #[command(flatten)]
    command: T,
    /// Show only the services of this Kubernetes namespace.
    #[arg(short = 'n', long, value_name = "NAME")]
    kubernetes_namespace: Option<String>,
    #[command(flatten)]
    api: ApiFlags,
}

pub(crate) async fn stat(flags: TrafficFlags<StatFlags>) -> Result<Output, Failure> {
    run(Command::Stat(flags.command), flags.kubernetes_namespace.as_deref(), &flags.api).await
}

pub(crate) async fn edges(flags: TrafficFlags<EdgesFlags>) -> Result<Output, Failure> {
    run(Command::Edges(flags.command), flags.kubernetes_namespace.as_deref(), &flags.api).await
}

async fn run(command: Command, namespace: Option<&str>, api: &ApiFlags) -> Result<Output, Failure> {
    let note = |line: &str| eprintln!("{}", terminal::text(line));
    let report = command.run_in(Api::connect(api)?.client(), namespace, note).await;
    let report = report.map_err(|error| Failure::new(error.to_string()))?;
    Ok(Output::lines(Some(report.text).filter(|text| !text.is_empty())))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::fake::Fake;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: TrafficFlags<EdgesFlags>,
    }

    #[tokio::test]
    async fn namespace_completes_the_name_of_a_service() {
        let fake = Fake::responding(&[]).await;
        let flags = Cli::parse_from(["edges", "-n", "shop", "--http-addr", fake.address(), "db"]).flags;

        assert!(edges(flags).await.is_err(), "the fake has no traffic");

        assert!(fake.requests()[0].contains("service=shop%5Fdb"), "{:?}", fake.requests());
    }
}
