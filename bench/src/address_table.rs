//! The address table at scale: the operator's memory, a server's CPU, a sidecar's memory, and the lag of a change.
//!
//! The API server, the operator, one server and one transparent sidecar are real. The pods are only API objects, and
//! this benchmark writes their EndpointSlices in the controller's place. Everything runs in namespaces of its own.
//! The sidecar loads the complete table at any size, as one of an older release does; `fleet` measures reading on demand.

use std::time::Instant;

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;

use crate::Common;
use crate::agents::get;
use crate::kubernetes::{CATCH_UP_LIMIT, Cluster, POLL_INTERVAL, SIDECAR_HEALTH, Workloads, change, create, isolated};

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// Kubernetes Services.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=20_000))]
    services: u32,
    /// Simulated pods, spread over the Services.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pods: u32,
    /// Endpoint changes per second.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    rate: u32,
    /// Duration of the changes.
    #[arg(long, default_value_t = 70, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    isolated(&flags.common, |cluster| measure(flags, cluster))
}

fn measure(flags: &Flags, cluster: &Cluster) -> anyhow::Result<()> {
    let mut workloads = Workloads::new(flags.services, flags.pods);
    let _proxy = cluster.start_api(json!({ "namespaces": ["apps"], "transparent": true }))?;
    create(workloads.services(), |service| workloads.create(service))?;
    let operator = cluster.start_operator()?;
    let server = cluster.start_server()?;
    let sidecar = cluster.start_sidecar()?;
    // With the Services of the API server and of the servers.
    let size = u64::from(flags.services + flags.pods) + 2;
    let deadline = Instant::now() + CATCH_UP_LIMIT;
    while rows()? < size {
        ensure!(Instant::now() < deadline, "the sidecar has {} of {size} addresses", rows()?);
        std::thread::sleep(POLL_INTERVAL);
    }

    let processes = [("operator", &operator), ("server", &server), ("sidecar", &sidecar)];
    let begun = Instant::now();
    // Each endpoint adds one row, so the table's size shows which have arrived.
    let before = rows()?;
    let (write, arrived) = (|number| workloads.add_endpoint(number), |_| Ok(rows()?.saturating_sub(before) as usize));
    let changes = change(flags.rate, flags.seconds, &processes.map(|(_, process)| process), write, arrived)?;
    let took = begun.elapsed().as_secs_f64();

    println!(
        "{} Services, {} pods; {} endpoint changes in {took:.0} s:",
        flags.services,
        flags.pods,
        changes.lags.len()
    );
    println!();
    println!("| process | highest private memory (RssAnon), MB | highest RSS since start, MB | CPU, cores |");
    println!("|---|---|---|---|");
    for (at, (name, process)) in processes.iter().enumerate() {
        let [private, rss] = [changes.peaks[at], process.status_kib("VmHWM")?].map(|kib| kib as f64 * 1024.0 / 1e6);
        let cores = changes.cores[at];
        println!("| {name} | {private:.1} | {rss:.1} | {cores:.3} |");
    }
    let [p50, p99, most] = changes.percentiles();
    println!();
    println!(
        "| what | Lictor | max |\n|---|---|---|\n\
         | address table: a change reaches the sidecar | p50 {p50} ms, p99 {p99} ms | {most} ms |\n"
    );
    println!("The sidecar's CPU includes one request for its metrics every {POLL_INTERVAL:?}.");
    Ok(())
}

/// The size of the sidecar's table.
fn rows() -> anyhow::Result<u64> {
    let metrics = String::from_utf8(get(SIDECAR_HEALTH, "/metrics")?)?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("lictor_sidecar_address_table_rows "));
    Ok(value.context("the sidecar reports no address table")?.parse()?)
}
