//! Time from kill -9 of the leader until a survivor acknowledges a new write.
//!
//! Writes start every 10 ms, alternating between the survivors, without waiting for earlier ones, so a write that hangs
//! cannot hide the recovery.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use hyper::Request;
use lictor_runtime::Tasks;
use tokio::sync::mpsc::{Sender, channel};

use crate::agents::eventually;
use crate::compare::Comparison;
use crate::compare::results::Sample;
use crate::compare::rows::Setting;
use crate::compare::systems::Group;
use crate::connection::{Connection, Protocol, runtime};
use crate::etcd;

/// Interval between writes.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// A cluster that takes longer has failed.
const LIMIT: Duration = Duration::from_secs(40);
/// Time for a restarted server to settle before the next kill.
const SETTLE: Duration = Duration::from_millis(1500);

/// Measures the failover row, if selected.
pub(crate) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    if plan.rows(Setting::Failover).is_empty() {
        return Ok(());
    }
    for &system in &plan.systems {
        comparison.say(&format!("starting three servers of {}", system.name()));
        // One system at a time, so that the others' elections do not compete for CPU.
        let mut group = comparison.start(system)?;
        for kill in 1..=plan.kills {
            std::thread::sleep(SETTLE);
            let taken = kill_the_leader(&mut group, kill)?;
            comparison.say(&format!("kill {kill} of {}: {}: {:.2} s", plan.kills, system.name(), taken.as_secs_f64()));
            let p50_millis = Some(taken.as_secs_f64() * 1e3);
            let sample = Sample { p50_millis, ..Sample::of(taken.as_secs_f64()) };
            comparison.results.add("failover", system, sample);
        }
    }
    Ok(())
}

fn kill_the_leader(group: &mut Group, kill: u32) -> anyhow::Result<Duration> {
    let leader = group.leader()?;
    let survivors: Vec<String> =
        (0..group.servers.len()).filter(|server| *server != leader).map(|server| group.address(server)).collect();
    let begun = Instant::now();
    group.servers[leader].kill()?;
    let taken = first_acknowledged(group.system.protocol(), survivors, begun)?;
    let key = format!("after-kill-{kill}");
    group.restart(leader)?;
    let other = (leader + 1) % group.servers.len();
    eventually("the survivors take writes", || group.write(other, &key))?;
    eventually("the killed server has caught up", || group.knows(leader, &key))?;
    Ok(taken)
}

fn first_acknowledged(protocol: Protocol, survivors: Vec<String>, begun: Instant) -> anyhow::Result<Duration> {
    runtime()?.block_on(async {
        let (tasks, survivors) = (Tasks::new(), Arc::new(survivors));
        let (sender, mut acknowledged) = channel(1);
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        let mut number = 0;
        let first = async {
            loop {
                tokio::select! {
                    at = acknowledged.recv() => return at.context("all writers ended"),
                    _ = ticks.tick() => {}
                }
                tasks.spawn(probe(protocol, Arc::clone(&survivors), number, sender.clone()));
                number += 1;
            }
        };
        let first = tokio::time::timeout(LIMIT, first).await;
        tasks.cancel();
        let first: Instant = first.with_context(|| format!("no write was acknowledged within {LIMIT:?}"))??;
        Ok(first - begun)
    })
}

/// Sends one write. Failures are ignored, since the next write is already in flight.
async fn probe(protocol: Protocol, survivors: Arc<Vec<String>>, number: usize, sender: Sender<Instant>) {
    let address = &survivors[number % survivors.len()];
    let tasks = Tasks::new();
    let written = async {
        let request: Request<Bytes> = match protocol {
            Protocol::Grpc => etcd::put(address, "failover".into(), number.to_string().into())?,
            Protocol::Http => Request::builder()
                .method("PUT")
                .uri("/v1/kv/failover")
                .header("Host", address)
                .body(number.to_string().into())?,
        };
        let (status, body) = Connection::open(protocol, address, &tasks).await?.send(request).await?;
        anyhow::Ok(status.is_success() && (protocol == Protocol::Grpc || body.trim_ascii() == b"true"))
    };
    if tokio::time::timeout(LIMIT, written).await.is_ok_and(|it| it.unwrap_or(false)) {
        // Only the first success counts; later ones find the channel full or closed.
        let _ = sender.try_send(Instant::now());
    }
    tasks.cancel();
}
