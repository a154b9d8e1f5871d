//! Catalog sync at scale, in both directions at once: the lag of a change, and the writes while nothing changes.
//!
//! The API server, the operator and one server are real. This benchmark writes the EndpointSlices in the controller's
//! place, and registers the catalog's services without agents. Everything runs in namespaces of its own.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};

use crate::agents::{Process, eventually, get};
use crate::kubernetes::{API, Cluster, SERVER, Workloads, api, change, create, isolated, management_token};
use crate::{Common, connection};

const DATACENTER: &str = "/apis/lictor.dev/v1alpha1/namespaces/lictor/consuldatacenters/dc1";
/// The namespace of the mirrors: the datacenter's, which `toCatalog` syncs too, so that a loop would show as writes.
const MIRRORS: &str = "namespaces/lictor";
const FIRST_MACHINE: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);
/// How long the first sync may take.
const FIRST_SYNC_LIMIT: Duration = Duration::from_secs(600);
/// How long the status may follow the last change.
const SETTLE: Duration = Duration::from_secs(3);

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// Kubernetes Services, and also catalog services with one instance each.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=4000))]
    services: u32,
    /// Endpoints, spread over the Kubernetes Services.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=50_000))]
    endpoints: u32,
    /// The type of the Services that stand for catalog services.
    #[arg(long = "type", default_value = "ClusterIP", value_parser = ["ClusterIP", "ExternalName"])]
    service_type: String,
    /// Changes per second.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=15))]
    rate: u32,
    /// Duration of the changes in each direction.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=60))]
    seconds: u32,
    /// Duration of the idle period. The default covers each of the sync's periodic reads.
    #[arg(long, default_value_t = 65, value_parser = clap::value_parser!(u64).range(1..=600))]
    idle_seconds: u64,
}

/// The server's HTTP API, with the management token.
struct Catalog(String);

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    isolated(&flags.common, |cluster| measure(flags, cluster))
}

fn measure(flags: &Flags, cluster: &Cluster) -> anyhow::Result<()> {
    let mut workloads = Workloads::without_pods(flags.services, flags.endpoints);
    let _proxy = cluster.start_api(json!({}))?;
    create(workloads.services(), |service| workloads.create(service))?;
    let operator = cluster.start_operator()?;
    let server = cluster.start_server()?;
    let catalog = Catalog(management_token()?);
    eventually("the server accepts writes", || catalog.register(0))?;
    create(flags.services as usize, |number| catalog.register(number))?;
    let took = first_sync(flags, &catalog)?;
    let Flags { services, endpoints, service_type, rate, seconds, idle_seconds, .. } = flags;
    println!("{services} Services with {endpoints} endpoints, and {services} catalog services as {service_type}.");
    println!("The first sync took {:.0} s. Then {rate} changes a second for {seconds} s:", took.as_secs_f64());
    println!();
    println!(
        "| change | lag, ms: p50 | p99 | max | operator's highest private memory (RssAnon), MB | its CPU, cores |"
    );
    println!("|---|---|---|---|---|---|");

    let has_endpoint = |number| {
        let (service, address) = Workloads::added(*services, *endpoints, number as u32);
        let instances = catalog.call("GET", &format!("/v1/catalog/service/{service}-apps?"), &Value::Null)?;
        Ok(number + usize::from(instances.contains(&format!("{address:?}"))))
    };
    let before = writes(&catalog)?;
    let to_catalog = change(*rate, *seconds, &[&operator], |number| workloads.add_endpoint(number), has_endpoint)?;
    let first = *services as usize;
    let register = |number| catalog.register(first + number as usize);
    let has_mirror = |number| Ok(number + usize::from(get(API, &mirror(flags, first + number)).is_ok()));
    let to_kubernetes = change(*rate, *seconds, &[&operator], register, has_mirror)?;
    for (what, changes) in [("an endpoint, to the catalog", to_catalog), ("a service, to Kubernetes", to_kubernetes)] {
        let ([p50, p99, most], megabytes) = (changes.percentiles(), changes.peaks[0] as f64 * 1024.0 / 1e6);
        println!("| {what} | {p50} | {p99} | {most} | {megabytes:.1} | {:.2} |", changes.cores[0]);
    }

    std::thread::sleep(SETTLE);
    let cpu = || [&operator, &server].into_iter().map(Process::cpu_time).collect::<anyhow::Result<Vec<_>>>();
    let (busy, cpu_before) = (writes(&catalog)?, cpu()?);
    std::thread::sleep(Duration::from_secs(*idle_seconds));
    let (cpu_after, idle) = (cpu()?, writes(&catalog)?);
    let cores = |at: usize| cpu_after[at].saturating_sub(cpu_before[at]).as_secs_f64() / *idle_seconds as f64;
    println!();
    println!("| writes | transactions at the server | at the API server |");
    println!("|---|---|---|");
    println!("| during the changes, with the benchmark's own | {} | {} |", busy[0] - before[0], busy[1] - before[1]);
    println!("| idle for {idle_seconds} s | {} | {} |", idle[0] - busy[0], idle[1] - busy[1]);
    println!();
    println!("CPU while idle: operator {:.3} cores, server {:.3} cores.", cores(0), cores(1));
    Ok(())
}

/// Switches the sync on, and waits until both directions are complete.
fn first_sync(flags: &Flags, catalog: &Catalog) -> anyhow::Result<Duration> {
    let sync = json!({ "toCatalog": {}, "toKubernetes": { "type": flags.service_type } });
    eventually("the datacenter has a leader", || {
        let mut datacenter = api("GET", DATACENTER, &Value::Null)?;
        ensure!(datacenter["status"]["leader"].is_string(), "its status is {}", datacenter["status"]);
        datacenter["spec"]["sync"] = sync.clone();
        api("PUT", DATACENTER, &datacenter)
    })?;
    let (begun, count) = (Instant::now(), flags.services as usize);
    let mut missing: Vec<usize> = (0..count).collect();
    loop {
        while missing.last().is_some_and(|number| get(API, &mirror(flags, *number)).is_ok()) {
            missing.pop();
        }
        let status = api("GET", DATACENTER, &Value::Null)?["status"]["sync"].take();
        if missing.is_empty() && status["toCatalog"]["services"].as_u64() >= Some(flags.services.into()) {
            break;
        }
        ensure!(begun.elapsed() < FIRST_SYNC_LIMIT, "the first sync did not finish; status.sync is {status}");
        std::thread::sleep(Duration::from_millis(200));
    }
    let took = begun.elapsed();
    let checks = catalog.call("GET", "/v1/health/node/k8s-sync?", &Value::Null)?.matches("\"CheckID\"").count();
    ensure!(checks == flags.endpoints as usize, "the catalog has {checks} of {} endpoints", flags.endpoints);
    Ok(took)
}

/// The path of the object that completes the mirror of a catalog service.
fn mirror(flags: &Flags, number: usize) -> String {
    match flags.service_type.as_str() {
        "ClusterIP" => format!("/apis/discovery.k8s.io/v1/{MIRRORS}/endpointslices/vm-{number}.ipv4-8080-0"),
        _ => format!("/api/v1/{MIRRORS}/services/vm-{number}"),
    }
}

/// The transactions at the server so far, and the API server's write requests for the kinds that the sync writes.
fn writes(catalog: &Catalog) -> anyhow::Result<[u64; 2]> {
    let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok().map(|value| value as u64);
    let metrics = catalog.call("GET", "/v1/agent/metrics?format=prometheus&", &Value::Null)?;
    let transactions = metrics.lines().find(|line| line.starts_with("consul_txn_apply_count")).and_then(value);
    let has =
        |line: &str, label: &str, values: &[&str]| values.iter().any(|it| line.contains(&format!("{label}={it:?}")));
    let metrics = String::from_utf8(get(API, "/metrics")?)?;
    let requests = metrics.lines().filter(|line| {
        line.starts_with("apiserver_request_total{")
            && has(line, ",verb", &["POST", "PUT", "PATCH", "APPLY", "DELETE"])
            && has(line, ",resource", &["services", "endpointslices", "events", "consuldatacenters"])
    });
    Ok([transactions.context("the server counts no transactions")?, requests.filter_map(value).sum()])
}

impl Catalog {
    /// `path` ends with `?` or `&`.
    fn call(&self, method: &str, path: &str, body: &Value) -> anyhow::Result<String> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into() };
        Ok(String::from_utf8(connection::once(SERVER, method, &format!("{path}token={}", self.0), body)?)?)
    }

    /// Registers a machine with one service and its check.
    fn register(&self, number: usize) -> anyhow::Result<()> {
        let (name, address) = (format!("vm-{number}"), Ipv4Addr::from_bits(FIRST_MACHINE.to_bits() + number as u32));
        let registration = json!({
            "Node": name,
            "Address": address,
            "Service": { "Service": name, "Port": 8080 },
            "Check": { "Name": "alive", "ServiceID": name, "Status": "passing" },
        });
        self.call("PUT", "/v1/catalog/register?", &registration).map(drop)
    }
}
