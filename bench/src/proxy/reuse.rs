//! What the reuse of mTLS connections saves a new TCP connection, and what its frames cost an open one.

use std::cell::Cell;
use std::time::Duration;

use super::pair::{Implementation, Mesh, Pair};
use super::traffic::Shape;
use super::{Protocol, SMALL, open_connections, start_agent};
use crate::Common;
use crate::paired::{FAILED, Row, Table, cost, rate};
use crate::report::heading;

const DURATION: Duration = Duration::from_secs(1);

/// The goals are 0.28 of the CPU for a new connection, and at most 3% more for the others.
const ROWS: [Row; 5] = [
    rate("new connections/s", 0),
    cost("CPU per new connection, µs", 0).target(3.57),
    cost("CPU per request, µs", 1).target(0.97),
    cost("CPU per GB, ms", 0).target(0.97),
    FAILED,
];

/// Flags of `reuse`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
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
    let application = Protocol::Tcp.start_application(&agent.address)?;
    let start = |proxy| mesh.start(proxy, Protocol::Tcp, application.address);
    let pairs = [start(Implementation::BuiltIn)?, start(Implementation::BuiltInWithoutReuse)?];

    Table::begin(&["Lictor", "without it"]).measure("reuse", &ROWS, flags.rounds, |at| round(&pairs[at]))
}

fn round(pair: &Pair) -> anyhow::Result<[f64; ROWS.len()]> {
    let shape = Shape { connections: 16, response_bytes: SMALL, interval: None, reconnects: true };
    let (fresh, fresh_cpu) = pair.measure(|upstream| shape.run(upstream, DURATION))?;
    let open = open_connections::measure(pair, DURATION)?;

    Ok([
        fresh.rate(),
        fresh_cpu / fresh.count() * 1e6,
        open.cpu_micros_per_request,
        open.cpu_millis_per_gb,
        f64::from(fresh.failed) + open.failed,
    ])
}
