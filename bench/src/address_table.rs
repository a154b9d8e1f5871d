//! The address table at scale: the operator's memory, a server's CPU, a sidecar's memory, and the lag of a change.
//!
//! The API server, the operator, one server and one transparent sidecar are real. The pods are only API objects, and
//! this benchmark writes their EndpointSlices in the controller's place. Everything runs in namespaces of its own.

mod cluster;
mod objects;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;

use crate::Common;
use crate::agents::{Process, get};
use crate::report::heading;
use cluster::{Cluster, SIDECAR_HEALTH, api};
use objects::Workloads;

/// Set in the process that runs inside the namespaces.
const INSIDE: &str = "LICTOR_BENCH_INSIDE";
/// How often the sidecar's table size is read, and so the resolution of the lag.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the sidecar may take to see what has been written.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(60);
/// Concurrent requests while the objects are created.
const WRITERS: usize = 8;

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
    let lictor = flags.common.lictor()?;
    if std::env::var_os(INSIDE).is_none() {
        let status = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .arg(std::env::current_exe()?)
            .args(std::env::args_os().skip(1))
            .env(INSIDE, "1")
            .status()
            .context("failed to run unshare")?;
        ensure!(status.success(), "the benchmark failed; it needs root, and `tests/kubernetes/node/kube build`");
        return Ok(());
    }
    // The steps below change the network and the mounts, which must not be the machine's.
    ensure!(std::process::id() == 1, "{INSIDE} is set, but the benchmark is not in namespaces of its own; unset it");
    heading(&lictor);
    let directory = flags.common.directory()?;
    measure(flags, &Cluster::new(&lictor, directory.path()))
        .with_context(|| format!("the logs are in {}", directory.keep().display()))
}

fn measure(flags: &Flags, cluster: &Cluster) -> anyhow::Result<()> {
    let mut workloads = Workloads::new(flags.services, flags.pods);
    let _proxy = cluster.start_api()?;
    create(&workloads)?;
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
    let cpu = || processes.iter().map(|(_, process)| process.cpu_time()).collect::<anyhow::Result<Vec<_>>>();
    let (begun, cpu_before) = (Instant::now(), cpu()?);
    let (mut lags, peaks) = change(flags, &mut workloads, &processes.map(|(_, process)| process))?;
    let (took, cpu_after) = (begun.elapsed().as_secs_f64(), cpu()?);

    println!("{} Services, {} pods; {} endpoint changes in {took:.0} s:", flags.services, flags.pods, lags.len());
    println!();
    println!("| process | highest private memory (RssAnon), MB | highest RSS since start, MB | CPU, cores |");
    println!("|---|---|---|---|");
    for (at, (name, process)) in processes.iter().enumerate() {
        let [private, rss] = [peaks[at], process.status_kib("VmHWM")?].map(|kib| kib as f64 * 1024.0 / 1e6);
        let cores = cpu_after[at].saturating_sub(cpu_before[at]).as_secs_f64() / took;
        println!("| {name} | {private:.1} | {rss:.1} | {cores:.3} |");
    }
    lags.sort();
    let [p50, p99, most] = [50, 99, 100].map(|percent| lags[(lags.len() * percent).div_ceil(100) - 1].as_millis());
    println!();
    println!(
        "From the request to the API server until the sidecar has the change: p50 {p50} ms, p99 {p99} ms, max {most} ms"
    );
    println!("The sidecar's CPU includes one request for its metrics every {POLL_INTERVAL:?}.");
    Ok(())
}

fn create(workloads: &Workloads) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let write = |first| (first..workloads.services()).step_by(WRITERS).try_for_each(|it| workloads.create(it));
        let writers: Vec<_> = (0..WRITERS).map(|first| scope.spawn(move || write(first))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().unwrap_or_else(|_| bail!("a writer panicked")))
    })
}

/// Adds endpoints at the configured rate. Each adds one row, so the table's size shows which have arrived. Returns each
/// change's lag, and each process's highest private memory in KiB.
fn change(
    flags: &Flags,
    workloads: &mut Workloads,
    processes: &[&Process],
) -> anyhow::Result<(Vec<Duration>, Vec<u64>)> {
    let (count, before, begun) = (flags.rate * flags.seconds, rows()?, Instant::now());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let write = |number| {
                let due = begun + Duration::from_secs(1) * number / flags.rate;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                let (sent, (path, slice)) = (Instant::now(), workloads.add_endpoint(number));
                api("PUT", &path, &slice).map(|_| sent)
            };
            (0..count).map(write).collect::<anyhow::Result<Vec<Instant>>>()
        });
        let (mut seen, mut peaks) = (Vec::new(), vec![0; processes.len()]);
        let deadline = begun + Duration::from_secs(flags.seconds.into()) + CATCH_UP_LIMIT;
        while seen.len() < count as usize && Instant::now() < deadline {
            let arrived = rows()?.saturating_sub(before) as usize;
            seen.resize(arrived.max(seen.len()), Instant::now());
            for (peak, process) in peaks.iter_mut().zip(processes) {
                *peak = process.status_kib("RssAnon")?.max(*peak);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let sent = writer.join().unwrap_or_else(|_| bail!("the writer panicked"))?;
        ensure!(seen.len() == sent.len(), "the sidecar saw {} of {} changes", seen.len(), sent.len());
        Ok((seen.iter().zip(sent).map(|(seen, sent)| seen.saturating_duration_since(sent)).collect(), peaks))
    })
}

/// The size of the sidecar's table.
fn rows() -> anyhow::Result<u64> {
    let metrics = String::from_utf8(get(SIDECAR_HEALTH, "/metrics")?)?;
    let value = metrics.lines().find_map(|line| line.strip_prefix("lictor_sidecar_address_table_rows "));
    Ok(value.context("the sidecar reports no address table")?.parse()?)
}
