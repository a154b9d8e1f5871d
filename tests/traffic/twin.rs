//! The same seeded load, directly and through the mesh, between real clients and servers over a long or narrow link.
//!
//! Every byte must arrive, each proxy with its sockets must stay within its memory limit, and a large reply must not take
//! more round trips. The link relays TCP, so it has no packet loss or congestion window.
//!
//! `LICTOR_FIRST_SEED` is the first seed, and `LICTOR_SEEDS` their number.

mod link;
mod mesh;
mod scenario;

use std::future::ready;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_tests::process::START_LIMIT;
use lictor_tests::released::V0_5_0;
use lictor_tests::size::setting;
use lictor_tests::skip::test_not_run;
use lictor_tests::{eventually, sized, tools};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::sleep;

use crate::process::{Process, free_address};
use link::{Link, Shape};
use mesh::{MEMORY_LIMIT_MIB, Mesh};
use scenario::{Load, Path, Program, Scenario};

/// Only a load that hangs takes this long.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Large replies, one after the other. The first ones warm the connection up.
const REPLIES: Load = Load { rounds: 4, download: 3_000_000, ..Load::SMALL };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_does_as_well_as_a_direct_call() {
    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + setting("LICTOR_SEEDS").unwrap_or(sized(3, 100));

    let mut faults = Vec::new();
    for seed in seeds.clone() {
        let scenario = Scenario::draw(seed);
        println!("seed {seed}: {scenario:?}");
        if let Err(fault) = compare(&scenario).await {
            println!("{fault}");
            faults.push(format!("seed {seed}: {fault}"));
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    println!("summary: the twins of seeds {seeds:?} agree");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_long_link_and_unread_bodies_do_no_harm() {
    let link = Shape { round_trip: Duration::ZERO, is_narrow: false };
    let plain = Scenario {
        protocol: "grpc",
        client: Program::Go,
        server: Program::Go,
        path: Path::Sidecars,
        link,
        load: Load::SMALL,
        neighbour: None,
        released: None,
    };

    let mut faults = Vec::new();
    for scenario in [
        Scenario { load: Load { calls: 500, download: 1_000_000, pause_ms: 50, ..Load::SMALL }, ..plain },
        Scenario { link: Shape { round_trip: Duration::from_millis(300), ..link }, ..plain },
        Scenario { protocol: "http2", neighbour: Some(Load::UNREAD_UPLOADS), ..plain },
        Scenario {
            protocol: "http",
            path: Path::Gateway,
            neighbour: Some(Load::UNREAD_DOWNLOADS),
            load: Load { hold_ms: 2000, ..Load::SMALL },
            ..plain
        },
        Scenario {
            protocol: "http",
            neighbour: Some(Load { pause_ms: 200, ..Load::UNREAD_DOWNLOADS }),
            load: Load { hold_ms: 4000, ..Load::SMALL },
            ..plain
        },
    ] {
        if let Err(fault) = compare(&scenario).await {
            faults.push(format!("{scenario:?}: {fault}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn released_sidecar_works_on_either_side() {
    if !V0_5_0.is_available() {
        return test_not_run(&format!("{} is not set", V0_5_0.variable));
    }

    // The others show that release's own faults.
    let is_mild = |drawn: &Scenario| drawn.load.calls <= 100 && drawn.link.round_trip < Duration::from_millis(100);
    for drawn in (0..).map(Scenario::draw).filter(is_mild).take(8) {
        for service in ["web", "api"] {
            let scenario = Scenario { released: Some(service), path: Path::Sidecars, neighbour: None, ..drawn };
            assert_eq!(compare(&scenario).await, Ok(()), "{scenario:?}");
        }
    }
}

/// An error says how the mesh does worse.
async fn compare(scenario: &Scenario) -> Result<(), String> {
    // The link has two sockets for each connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the soft limit may be raised");

    let application = free_address();
    let server = Process::serve("the server", &mut scenario.serve(application), application).await;
    let link = Link::open(application, scenario.link);
    let direct = run(scenario, &server, link.address, &link).await.expect("the direct load succeeds");
    drop(link);

    let mesh = Mesh::start(scenario, application).await;
    eventually("a call passes the mesh", START_LIMIT, || call(scenario, mesh.entry, Load::SMALL)).await;
    let meshed = tokio::select! {
        round_trips = run(scenario, &server, mesh.entry, &mesh.link) => round_trips?,
        excess = memory_excess(&mesh) => return Err(excess),
    };

    if meshed > direct.max(2) {
        return Err(format!("a large reply takes {meshed} round trips, and {direct} directly"));
    }
    Ok(())
}

/// Runs the load beside its neighbour. Returns the round trips of a large reply, or 0 where others decide them.
async fn run(scenario: &Scenario, server: &Process, entry: SocketAddr, link: &Link) -> Result<usize, String> {
    let mut round_trips = 0;
    if scenario.link.round_trip > Duration::from_millis(100)
        && !scenario.link.is_narrow
        && scenario.client == Program::Go
    {
        link.take_largest_flight();
        call(scenario, entry, REPLIES).await?;
        round_trips = REPLIES.download.div_ceil(link.take_largest_flight());
    }

    server.new_output();
    let neighbour = scenario.neighbour.map(|load| Process::start("the neighbour", &mut scenario.call(entry, load)));
    if neighbour.is_some() {
        let has_arrived = || ready(if server.new_output().contains("request ") { Ok(()) } else { Err("it has none") });
        eventually("the server has the neighbour's calls", START_LIMIT, has_arrived).await;
    }

    call(scenario, entry, scenario.load).await?;
    Ok(round_trips)
}

async fn call(scenario: &Scenario, entry: SocketAddr, load: Load) -> Result<String, String> {
    let mut command = scenario.call(entry, load);
    tokio::task::spawn_blocking(move || tools::captured(&mut command, LOAD_TIMEOUT)).await.expect("it does not panic")
}

/// Completes when a proxy and its sockets exceed the memory limit, as cgroup v2 counts it.
async fn memory_excess(mesh: &Mesh) -> String {
    loop {
        sleep(SAMPLE_INTERVAL).await;

        for (private, sockets) in mesh.proxies().map(|proxy| (proxy.memory_mib(), proxy.socket_mib())) {
            if private + sockets > MEMORY_LIMIT_MIB {
                return format!("a proxy holds {private} MiB, and its sockets {sockets} MiB");
            }
        }
    }
}
