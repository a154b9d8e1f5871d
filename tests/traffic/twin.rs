//! The same seeded load, directly and through the mesh, between real clients and servers over a long or narrow link.
//!
//! Every byte must arrive, each proxy with its sockets must stay within its memory limit, a large reply must not take
//! more round trips, and the load must keep half of its rate. The link relays TCP, so it has no packet loss or congestion
//! window.
//!
//! `LICTOR_FIRST_SEED` is the first seed, and `LICTOR_SEEDS` their number.

mod link;
mod mesh;
mod programs;
mod scenario;
mod stacks;

use std::future::ready;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use lictor_tests::process::START_LIMIT;
use lictor_tests::released::{Release, V0_5_0, V0_6_0};
use lictor_tests::size::setting;
use lictor_tests::skip::test_not_run;
use lictor_tests::{eventually, sized, tools};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::sleep;

use crate::process::{Process, free_address};
use link::{Link, Shape};
use mesh::{MEMORY_LIMIT_MIB, Mesh};
use programs::{Program, Server};
use scenario::{Load, Path, Scenario};

/// Only a load that hangs takes this long.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Large replies, one after the other. The first ones warm the connection up.
const REPLIES: Load = Load { rounds: 4, download: 3_000_000, ..Load::SMALL };
/// The round trips that the mesh may add to a load: for its handshakes, and until its windows have widened.
const START_ROUND_TRIPS: u32 = 8;
/// The time that it may add for the processor, once and for each byte. A test build proxies far more than 20 MB/s.
const START_TIME: Duration = Duration::from_secs(2);
const BYTE_TIME: Duration = Duration::from_nanos(50);
/// One gRPC stream over a link that only a wide window fills.
const LONG_STREAM: Scenario =
    Scenario { link: Shape::wide(100), load: Load { download: 30_000_000, ..Load::SMALL }, ..Scenario::PLAIN };

/// How the mesh does worse than the direct call.
#[derive(Debug, PartialEq)]
enum Fault {
    /// With the output of the client.
    FailedCall(String),
    /// Of one proxy.
    Memory { private_mib: u64, sockets_mib: u64 },
    /// Of a large reply.
    RoundTrips { meshed: usize, direct: usize },
    /// With the times of the load.
    Rate { meshed: Duration, direct: Duration },
}

/// What one twin has needed.
struct Cost {
    /// For a large reply, or 0 where others decide them.
    round_trips: usize,
    /// For the load.
    time: Duration,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_does_as_well_as_a_direct_call() {
    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + setting("LICTOR_SEEDS").unwrap_or(sized(3, 100));

    let mut faults = Vec::new();
    for seed in seeds.clone() {
        let scenario = Scenario::draw(seed);
        println!("seed {seed}: {scenario:?}");
        if let Err(fault) = compare(&scenario).await {
            println!("{fault:?}");
            faults.push(format!("seed {seed}: {fault:?}"));
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    println!("summary: the twins of seeds {seeds:?} agree");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_long_link_and_unread_bodies_do_no_harm() {
    let plain = Scenario::PLAIN;

    assert_no_fault([
        Scenario { load: Load { calls: 500, download: 1_000_000, pause_ms: 50, ..Load::SMALL }, ..plain },
        Scenario { link: Shape::wide(300), ..plain },
        LONG_STREAM,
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
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: takes a minute"]
async fn uploads_keep_their_rate_and_fit_the_memory_limit() {
    let uploads = Load { calls: 500, upload: 1_000_000, hold_ms: 2000, ..Load::SMALL };
    let stream = Load { upload: LONG_STREAM.load.download, ..Load::SMALL };

    for path in [Path::Sidecars, Path::Gateway, Path::Peering] {
        let burst = Scenario { path, load: uploads, ..Scenario::PLAIN };
        assert_no_fault([burst, Scenario { path, load: stream, ..LONG_STREAM }]).await;
    }
}

/// A control: it shows that the bound on the rate can fail, and that the setting reaches the proxies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: takes a minute"]
async fn narrow_fixed_window_loses_the_rate_of_a_long_link() {
    let upload = Load { upload: LONG_STREAM.load.download, ..Load::SMALL };

    for scenario in [LONG_STREAM, Scenario { path: Path::Gateway, load: upload, ..LONG_STREAM }] {
        let result = compare(&Scenario { fixed_window_kb: Some(256), ..scenario }).await;
        assert!(matches!(result, Err(Fault::Rate { .. })), "{scenario:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn sidecar_of_0_5_0_works_on_either_side() {
    assert_works_beside(V0_5_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn sidecar_of_0_6_0_works_on_either_side() {
    assert_works_beside(V0_6_0).await;
}

async fn assert_works_beside(release: Release) {
    if !release.is_available() {
        return test_not_run(&format!("{} is not set", release.variable));
    }

    // The others show a release's own faults.
    let is_mild = |drawn: &Scenario| drawn.load.calls <= 100 && drawn.link.round_trip < Duration::from_millis(100);
    for drawn in (0..).map(Scenario::draw).filter(is_mild).take(8) {
        for services in [&["web"], &["api"]] {
            let released = Some((release, &services[..]));
            let scenario = Scenario { released, path: Path::Sidecars, neighbour: None, ..drawn };

            match compare(&scenario).await {
                // The fixed window of 0.5.0 limits a stream on a long link.
                Err(Fault::Rate { .. }) if release == V0_5_0 => {}
                result => assert_eq!(result, Ok(()), "{scenario:?}"),
            }
        }
    }
}

async fn assert_no_fault(scenarios: impl IntoIterator<Item = Scenario>) {
    let mut faults = Vec::new();
    for scenario in scenarios {
        println!("{scenario:?}");
        if let Err(fault) = compare(&scenario).await {
            faults.push(format!("{scenario:?}: {fault:?}"));
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

async fn compare(scenario: &Scenario) -> Result<(), Fault> {
    // The link has two sockets for each connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("the soft limit may be raised");

    let application = free_address();
    let server = scenario.server.serve(scenario.protocol, scenario.client, application).await;
    let link = Link::open(application, scenario.link);
    let direct = run(scenario, &server, link.address, &link).await.expect("the direct load succeeds");
    drop(link);

    for _ in 0..scenario.meshes {
        let mesh = Mesh::start(scenario, application).await;
        let probe = Program::Go.client(scenario.protocol, mesh.entry).await;
        eventually("a call passes the mesh", START_LIMIT, || call(probe.command(Load::SMALL))).await;

        let meshed = tokio::select! {
            cost = run(scenario, &server, mesh.entry, &mesh.link) => cost?,
            excess = memory_excess(&mesh) => return Err(excess),
        };
        check_cost(scenario, &meshed, &direct)?;
    }
    Ok(())
}

fn check_cost(scenario: &Scenario, meshed: &Cost, direct: &Cost) -> Result<(), Fault> {
    if meshed.round_trips > direct.round_trips.max(2) {
        return Err(Fault::RoundTrips { meshed: meshed.round_trips, direct: direct.round_trips });
    }

    let start = START_TIME + START_ROUND_TRIPS * scenario.link.round_trip;
    let allowed = 2 * direct.time + start + BYTE_TIME * scenario.load.bytes() as u32;
    println!("the load takes {:.1?} of {allowed:.1?}, and {:.1?} directly", meshed.time, direct.time);
    if meshed.time > allowed {
        return Err(Fault::Rate { meshed: meshed.time, direct: direct.time });
    }
    Ok(())
}

/// Runs the load beside its neighbour.
async fn run(scenario: &Scenario, server: &Server, entry: SocketAddr, link: &Link) -> Result<Cost, Fault> {
    let client = scenario.client.client(scenario.protocol, entry).await;

    let mut round_trips = 0;
    if scenario.link.round_trip > Duration::from_millis(100)
        && !scenario.link.is_narrow
        && scenario.client == Program::Go
    {
        link.take_largest_flight();
        call(client.command(REPLIES)).await.map_err(Fault::FailedCall)?;
        round_trips = REPLIES.download.div_ceil(link.take_largest_flight());
    }

    server.new_output();
    let neighbour = scenario.neighbour.map(|load| Process::start("the neighbour", &mut client.command(load)));
    if neighbour.is_some() {
        let has_arrived = || ready(if server.new_output().contains("request ") { Ok(()) } else { Err("it has none") });
        eventually("the server has the neighbour's calls", START_LIMIT, has_arrived).await;
    }

    let began = Instant::now();
    call(client.command(scenario.load)).await.map_err(Fault::FailedCall)?;
    Ok(Cost { round_trips, time: began.elapsed() })
}

async fn call(mut command: Command) -> Result<String, String> {
    tokio::task::spawn_blocking(move || tools::captured(&mut command, LOAD_TIMEOUT)).await.expect("it does not panic")
}

/// Completes when a proxy and its sockets exceed the memory limit, as cgroup v2 counts it.
async fn memory_excess(mesh: &Mesh) -> Fault {
    loop {
        sleep(SAMPLE_INTERVAL).await;

        for (private, sockets) in mesh.proxies().map(|proxy| (proxy.memory_mib(), proxy.socket_mib())) {
            if private + sockets > MEMORY_LIMIT_MIB {
                return Fault::Memory { private_mib: private, sockets_mib: sockets };
            }
        }
    }
}
