//! The built-in proxy beside Envoy, with a sick instance, a long link and a narrow one. `bench/load` makes the calls.
//!
//! Each measurement has new proxies, so that none remembers an earlier fault. Lictor runs without settings.

mod mesh;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use crate::agents::Process;
use crate::isolation::{self, output};
use crate::paired::{Row, Table, cost, rate};
use crate::report::heading;
use crate::{Common, cache};
use mesh::{Mesh, Proxy, Route};

const SYSTEMS: [&str; 2] = ["Lictor", "Envoy"];
/// With the built-in proxy under `default_to_round_robin`.
const BALANCERS: [&str; 3] = ["Lictor", "Envoy", "round robin"];
const SHARE: Row = cost("its share of the calls, %", 2);
const P99: Row = cost("the callers' p99, ms", 1);
const FAILED: Row = cost("failed calls, %", 2);
const STREAM: Row = rate("MB/s", 1).target(1.0);
const LATENCY: Row = cost("small calls beside 16 downloads, ms", 0).limit(200.0);

const LOOPBACK: Route = Route { bound: "127.0.0.1", dialled: "127.0.0.1" };
/// Large packets leave the cores to the proxies.
const LONG: Link =
    Link { device: "long", route: Route { bound: "198.18.0.1", dialled: "198.18.0.2" }, mtu: 9000, bits_per_second: 0 };
const NARROW: Link = Link {
    device: "narrow",
    route: Route { bound: "198.18.1.1", dialled: "198.18.1.2" },
    mtu: 1500,
    bits_per_second: 20_000_000,
};

/// Flags of `resilience`.
#[derive(clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    common: Common,
    /// The Envoy binary; by default that of the tests, fetched into the cache.
    #[arg(long, value_name = "PATH")]
    envoy: Option<PathBuf>,
    /// Measures only the cases whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Rounds of each measurement; the table shows their median and range.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// A TUN device with a round trip of 30 ms.
struct Link {
    device: &'static str,
    route: Route,
    mtu: u32,
    /// 0 is no limit.
    bits_per_second: u32,
}

struct Case {
    name: &'static str,
    /// The first row of its results.
    row: Row,
    /// The load's subcommand, and its argument after the upstream.
    load: (&'static str, Option<&'static str>),
    instances: u16,
    route: Route,
    /// The config entries with which Envoy does best.
    envoy_entries: Vec<Value>,
}

/// The binaries of a run, and its directory.
struct Bench<'a> {
    lictor: &'a Path,
    envoy: &'a Path,
    load: &'a Path,
    directory: &'a Path,
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    // Inside the namespaces there is no network, and both come from the cache.
    let envoy = crate::binary(flags.envoy.as_deref(), lictor_tests::envoy::binary)?;
    let load = build_load()?;
    if !isolation::enter()? {
        return Ok(());
    }

    let lictor = flags.common.lictor()?;
    let directory = flags.common.directory()?;
    isolation::exit_with_parent(directory.path());
    ip("link set lo up")?;
    let _links = [LONG.start(&load, directory.path())?, NARROW.start(&load, directory.path())?];

    heading(&lictor);
    let bench = Bench { lictor: &lictor, envoy: &envoy, load: &load, directory: directory.path() };
    let is_chosen = |case: &Case| case.name.contains(&flags.only);

    let table = Table::begin(&BALANCERS);
    for case in sick_cases().into_iter().filter(is_chosen) {
        table.measure(case.name, &[case.row, P99, FAILED], flags.rounds, |system| bench.measure(&case, system))?;
    }

    let table = Table::begin(&SYSTEMS);
    for case in link_cases().into_iter().filter(is_chosen) {
        table.measure(case.name, &[case.row], flags.rounds, |system| bench.measure(&case, system))?;
    }
    Ok(())
}

impl Bench<'_> {
    /// Runs `case` through the proxies at position `system` of [`BALANCERS`], and returns the numbers that its load prints.
    fn measure<const N: usize>(&self, case: &Case, system: usize) -> anyhow::Result<[f64; N]> {
        let proxy = [Proxy::BuiltIn, Proxy::Envoy(self.envoy), Proxy::RoundRobin][system];
        let mesh = Mesh::start(self.lictor, proxy, case, self.directory)?;

        let (subcommand, argument) = case.load;
        let printed =
            output(Command::new(self.load).args([subcommand, &mesh.upstream]).args(argument).args(&mesh.instances))?;
        let numbers = printed.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;

        numbers.try_into().ok().with_context(|| format!("the load printed {printed:?}, and not {N} numbers"))
    }
}

fn sick_cases() -> [Case; 3] {
    let ejection = json!({"PassiveHealthCheck": {"MaxFailures": 3, "MaxEjectionPercent": 50}});
    let balancer = json!({"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 10}});
    let sick = |name, fault, percent| Case {
        name,
        row: SHARE.limit(percent),
        load: ("sick", Some(fault)),
        instances: 3,
        route: LOOPBACK,
        envoy_entries: vec![
            json!({"Kind": "service-defaults", "Name": "web", "UpstreamConfig": {"Defaults": ejection}}),
            json!({"Kind": "service-resolver", "Name": "api", "RequestTimeout": "1s", "LoadBalancer": balancer}),
        ],
    };

    [
        sick("one of three instances fails", "fails", 1.0),
        sick("one of three instances hangs", "hangs", 1.0),
        sick("one of three instances takes 50 times as long", "slow", 10.0),
    ]
}

fn link_cases() -> [Case; 3] {
    // Envoy's default windows are larger than the link needs.
    let stream = |name, direction| Case {
        name,
        row: STREAM,
        load: ("stream", Some(direction)),
        instances: 1,
        route: LONG.route,
        envoy_entries: Vec::new(),
    };

    [
        stream("one gRPC download at 30 ms", "download"),
        stream("one gRPC upload at 30 ms", "upload"),
        Case {
            name: "20 Mbit/s",
            row: LATENCY,
            load: ("crowd", None),
            instances: 1,
            route: NARROW.route,
            // As a TCP proxy, it gives each client a connection of its own.
            envoy_entries: vec![json!({"Kind": "service-defaults", "Name": "api", "Protocol": "tcp"})],
        },
    ]
}

fn build_load() -> anyhow::Result<PathBuf> {
    let binary = cache()?.join("traffic/bench-load");

    let mut go = Command::new("go");
    go.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/load")).envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]);
    go.args(["build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-o"]).arg(&binary);
    output(&mut go).context("failed to build bench/load, which needs Go")?;

    Ok(binary)
}

impl Link {
    fn start(&self, load: &Path, directory: &Path) -> anyhow::Result<Process> {
        let Self { device, route: Route { bound, dialled }, mtu, bits_per_second } = *self;
        ip(&format!("tuntap add dev {device} mode tun"))?;
        ip(&format!("address add {bound} peer {dialled} dev {device}"))?;
        // The default queue would drop packets whenever the relay has no core.
        ip(&format!("link set {device} up mtu {mtu} txqueuelen 10000"))?;

        Process::of(Command::new(load).args(["link", device, &bits_per_second.to_string()]), directory, device, bound)
    }
}

fn ip(arguments: &str) -> anyhow::Result<String> {
    output(Command::new("ip").args(arguments.split(' '))).context("failed to set up the network; install iproute2")
}
