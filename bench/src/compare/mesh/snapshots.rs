//! Write latency at a steady rate, without a snapshot and while all three servers write snapshots of a large state.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;

use crate::agents::eventually;
use crate::compare::Comparison;
use crate::compare::results::Sample;
use crate::compare::systems::{Group, System};
use crate::connection::Protocol;
use crate::kind::{Kind, TRANSACTION_KEYS};
use crate::load::{self, Outcome, paced};

const WRITES_PER_SECOND: u32 = 1000;
/// A snapshot threshold that no run reaches.
const NEVER: u32 = 100_000_000;
/// The lowest threshold. A server then starts each snapshot right after the previous one.
const CONTINUOUSLY: u32 = 16;
/// Timeout for one snapshot on every server.
const SNAPSHOT_LIMIT: Duration = Duration::from_secs(60);

/// Measures both rows in alternating rounds.
pub(super) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    let group = comparison.start(System::Ours)?;
    let set_threshold = |entries: u32| group.reload(json!({"raft_snapshot_threshold": entries}));
    set_threshold(NEVER)?;
    comparison.say(&format!("loading {} keys", plan.sizes.objects));
    let transactions = plan.sizes.objects.div_ceil(TRANSACTION_KEYS);
    load::fill(Protocol::Http, &group.address(group.leader()?), Kind::Transaction, transactions, 16)?;
    for _ in 0..plan.rounds {
        set_threshold(NEVER)?;
        group.wait_until_idle()?;
        eventually("the servers have freed their removed files", || {
            ensure!(!is_freeing(&group)?, "a server still has one open");
            Ok(())
        })?;
        let (leader, before) = (group.address(group.leader()?), snapshots(&group)?);
        let quiet = paced::run(&leader, Kind::Put, WRITES_PER_SECOND, |elapsed| Ok(elapsed >= plan.measured))?;
        ensure!(snapshots(&group)? == before, "a server wrote a snapshot during the measurement without one");
        comparison.add("put-steady", System::Ours, sample(quiet));
        set_threshold(CONTINUOUSLY)?;
        // The end of a snapshot, with its fsync and the removal of its predecessor, belongs to the measurement.
        let busy = paced::run(&leader, Kind::Put, WRITES_PER_SECOND, |elapsed| {
            ensure!(elapsed < SNAPSHOT_LIMIT, "a server completed no snapshot within {SNAPSHOT_LIMIT:?}");
            let is_written = snapshots(&group)?.iter().zip(&before).all(|(now, before)| now > before);
            Ok(elapsed >= plan.measured && is_written && !is_freeing(&group)?)
        })?;
        comparison.add("put-snapshot", System::Ours, sample(busy));
    }
    Ok(())
}

/// The name of each server's latest snapshot. Later snapshots have greater names.
fn snapshots(group: &Group) -> anyhow::Result<Vec<Option<OsString>>> {
    let latest = |server: &str| {
        let files = std::fs::read_dir(group.directory.join(server).join("raft/snapshots"))?;
        let names = files.flatten().map(|file| file.file_name());
        Ok(names.filter(|name| name.to_string_lossy().ends_with(".snapshot")).max())
    };
    group.servers.iter().map(|server| latest(&server.name)).collect()
}

/// Whether a server is still freeing the space of a removed snapshot or log segment.
fn is_freeing(group: &Group) -> anyhow::Result<bool> {
    group.servers.iter().try_fold(false, |found, server| Ok(found || server.has_removed_file_open()?))
}

fn sample(outcome: Outcome) -> Sample {
    Sample::with_latencies(outcome.quantile(0.99).as_secs_f64() * 1e3, outcome)
}
