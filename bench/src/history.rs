//! What the history of changes costs a KV write: three durable servers that record it, beside three that do not.

use std::time::Duration;

use anyhow::ensure;
use serde_json::Value;

use crate::Common;
use crate::agents::{Cluster, eventually, get};
use crate::connection::Protocol;
use crate::kind::{KEYS, Kind};
use crate::load::{self, Load};
use crate::paired::{FAILED, Row, Table, cost, rate};
use crate::report::heading;

const ROWS: [Row; 3] = [rate("PUT/s, 64 connections", 0).target(0.95), cost("server CPU per PUT, µs", 1), FAILED];
/// Enough writes to fill the history, so that each further one also evicts a record.
const FILL: u64 = 60 * KEYS;

/// Flags of `history`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// Rounds of one second for each cluster. Many short ones even out the machine's drift.
    #[arg(long, default_value_t = 41, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    let lictor = flags.common.lictor()?;
    let directories = [flags.common.directory()?, flags.common.directory()?];
    heading(&lictor);
    let start = |at: usize, records: bool| {
        let setting = format!("-hcl=enable_change_history = {records}");
        let cluster = Cluster::start_at(&lictor, directories[at].path(), 1 + 3 * at as u32, &[setting])?;
        let leader = cluster.servers[cluster.leader()?].http();
        eventually("the history's state", || {
            let page: Value = serde_json::from_slice(&get(&leader, "/v1/changes?limit=1")?)?;
            ensure!(page["Recording"] == records, "{page}");
            Ok(())
        })?;
        load::fill(Protocol::Http, &leader, Kind::Put, FILL, 64)?;
        anyhow::Ok(cluster)
    };
    let clusters = [start(0, true)?, start(1, false)?];
    Table::begin(&["Lictor", "without it"]).measure("history", &ROWS, flags.rounds, |at| {
        let cluster = &clusters[at];
        let load = Load {
            protocol: Protocol::Http,
            address: cluster.servers[cluster.leader()?].http(),
            kind: Kind::Put,
            connections: 64,
            warm_up: Duration::from_millis(200),
            measured: Duration::from_secs(1),
        };
        let (outcome, before) = load.run(|| cluster.cpu_time())?;
        let cpu = cluster.cpu_time()?.saturating_sub(before?).as_secs_f64();
        Ok([outcome.rate(), cpu / outcome.done as f64 * 1e6, outcome.errors as f64])
    })
}
