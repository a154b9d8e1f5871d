//! The built-in proxy beside that of another build, to show what a change or a release costs.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use super::pair::{Implementation, Mesh, Pair};
use super::{Protocol, grpc_round, open_connections, start_agent};
use crate::Common;
use crate::paired::{FAILED, Row, Table, cost, rate};
use crate::report::heading;

const DURATION: Duration = Duration::from_secs(1);

/// The goal is at most 3% more CPU than the other build.
const GOAL: f64 = 0.97;

const REQUEST_ROWS: [Row; 4] = [
    rate("requests/s", 0),
    cost("CPU per request, µs", 1).target(GOAL),
    cost("CPU per GB, ms", 0).target(GOAL),
    FAILED,
];
const GRPC_ROWS: [Row; 3] = [rate("calls/s", 0), cost("CPU per call, µs", 1).target(GOAL), FAILED];

/// Flags of `builds`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// The other `lictor` binary. Build both with the same profile.
    #[arg(long, value_name = "PATH")]
    other: PathBuf,
    /// The protocols to measure.
    #[arg(long, value_delimiter = ',', default_value = "tcp,http,grpc")]
    protocols: Vec<Protocol>,
    /// Rounds of one second for each measurement. Many short ones even out the machine's drift.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let (lictor, directory) = (flags.common.lictor()?, flags.common.directory()?);
    heading(&lictor);

    let agent = start_agent(&lictor, directory.path())?;
    let mesh = Mesh { lictor: &lictor, agent: &agent, directory: directory.path(), pairs: Cell::new(0) };
    let table = Table::begin(&["Lictor", "the other build"]);

    for &protocol in &flags.protocols {
        let application = protocol.start_application(&agent.address)?;
        let start = |proxy| mesh.start(proxy, protocol, application.address);
        let pairs = [start(Implementation::BuiltIn)?, start(Implementation::OtherBuild(&flags.other))?];

        if protocol == Protocol::Grpc {
            table.measure(protocol.title(), &GRPC_ROWS, flags.rounds, |at| grpc_round(&pairs[at], DURATION))?;
        } else {
            table.measure(protocol.title(), &REQUEST_ROWS, flags.rounds, |at| round(&pairs[at]))?;
        }
    }

    Ok(())
}

fn round(pair: &Pair) -> anyhow::Result<[f64; REQUEST_ROWS.len()]> {
    let round = open_connections::measure(pair, DURATION)?;

    Ok([round.requests_per_second, round.cpu_micros_per_request, round.cpu_millis_per_gb, round.failed])
}
