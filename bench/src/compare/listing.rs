//! The time and the memory of one `?recurse` on a million keys, through a client agent.

use std::io::{self, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde_json::{Value, json};

use crate::compare::Comparison;
use crate::compare::agent::{self, Deployment, SYSTEMS};
use crate::compare::results::Sample;
use crate::compare::rows::Setting;
use crate::connection::once;

const KEYS: u64 = 1_000_000;
/// The most operations in a transaction of Consul 1.8.
const BATCH: u64 = 64;
/// Of a value in base64.
const VALUE_LENGTH: usize = 128;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Measures the selected rows of this setting, once: a second read would reuse the memory of the first.
pub(crate) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    if plan.rows(Setting::Listing).is_empty() {
        return Ok(());
    }

    for system in SYSTEMS.into_iter().filter(|system| plan.systems.contains(system)) {
        comparison.say(&format!("writing a million keys to {}", system.name()));
        let (group, _) = comparison.start_one(system)?;
        fill(&group.address(0))?;
        let deployment = agent::start(comparison, group)?;
        deployment.group.wait_until_idle()?;

        for (row, value) in ["listing-time", "listing-server", "listing-agent"].into_iter().zip(measure(&deployment)?) {
            if plan.has(row) {
                comparison.add(row, system, Sample::of(value));
            }
        }
    }
    Ok(())
}

fn fill(address: &str) -> anyhow::Result<()> {
    let value = "A".repeat(VALUE_LENGTH);
    let set = |number| json!({"KV": {"Verb": "set", "Key": format!("leases/{number:032}"), "Value": value}});

    for first in (0..KEYS).step_by(BATCH as usize) {
        once(address, "PUT", "/v1/txn", Value::from_iter((first..first + BATCH).map(set)).to_string().into())?;
    }
    Ok(())
}

/// The seconds, and the megabytes by which the private memory of the server and of the agent peaked above its start.
fn measure(Deployment { agent, group }: &Deployment) -> anyhow::Result<[f64; 3]> {
    let memory =
        || anyhow::Ok([group.servers[0].memory()?, agent.memory()?].map(|memory| Sample::megabytes(memory).value));
    let before = memory()?;
    let mut peak = before;

    let address = agent.http();
    let begun = Instant::now();
    let bytes = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_all(&address));
        while !reader.is_finished() {
            for (peak, current) in peak.iter_mut().zip(memory()?) {
                *peak = peak.max(current);
            }
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        reader.join().map_err(|_| anyhow!("the reader panicked"))?
    })?;

    ensure!(bytes > KEYS * VALUE_LENGTH as u64, "the response has only {bytes} bytes");
    Ok([begun.elapsed().as_secs_f64(), peak[0] - before[0], peak[1] - before[1]])
}

fn read_all(address: &str) -> anyhow::Result<u64> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    write!(stream, "GET /v1/kv/leases/?recurse HTTP/1.0\r\nHost: {address}\r\n\r\n")?;

    Ok(io::copy(&mut stream, &mut io::sink())?)
}
