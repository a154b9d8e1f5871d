//! The twins of other people's HTTP/2 stacks, which differ in how they follow a window.

use lictor_tests::released::V0_6_0;
use lictor_tests::skip::test_not_run;

use super::link::Shape;
use super::programs::Program::{self, Go, GrpcCore, Httpx, Jetty, Netty, Nghttp2, Nginx, OkHttp, Tomcat};
use super::scenario::{Load, Path, Scenario};
use super::{Fault, assert_no_fault, compare};

const HTTP2: Scenario = Scenario { protocol: "http2", ..Scenario::PLAIN };

/// Tomcat uses a wider initial window before it acknowledges it.
const TOMCAT_DOWNLOADS: Scenario =
    Scenario { server: Tomcat, load: Load { download: 4_000_000, ..Load::SMALL }, meshes: 25, ..HTTP2 };
/// httpx fails once its window is negative, and can overlook an update.
const HTTPX_UPLOADS: Scenario = Scenario {
    client: Httpx,
    load: Load { warm_ups: 3, calls: 8, upload: 8_000_000, hold_ms: 1000, ..Load::SMALL },
    meshes: 3,
    ..HTTP2
};
/// OkHttp goes on using a window after it has acknowledged a narrower one. The warm-up lets it learn a gateway's limit
/// of streams.
const OKHTTP_UPLOADS: Scenario = Scenario {
    client: OkHttp,
    load: Load { warm_ups: 1, calls: 150, upload: 1_000_000, hold_ms: 4000, ..Load::SMALL },
    meshes: 3,
    ..HTTP2
};
/// Each is cut by a proxy that changes its windows by SETTINGS frames, though not in every mesh.
const SENSITIVE: [Scenario; 3] = [TOMCAT_DOWNLOADS, HTTPX_UPLOADS, OKHTTP_UPLOADS];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs Java and Python's packages"]
async fn stacks_that_mishandle_a_changed_window_complete_their_transfers() {
    let at_gateway = |scenario| Scenario { path: Path::Gateway, meshes: 1, ..scenario };

    assert_no_fault(SENSITIVE.into_iter().chain([HTTPX_UPLOADS, OKHTTP_UPLOADS].map(at_gateway))).await;
}

/// A control: the same twins find the faults of a release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs Java, Python's packages and the binary of release 0.6.0"]
async fn release_0_6_0_cuts_those_transfers() {
    if !V0_6_0.is_available() {
        return test_not_run(&format!("{} is not set", V0_6_0.variable));
    }

    for scenario in SENSITIVE {
        // The faults are races, and the first one ends the comparison.
        let meshes = 4 * scenario.meshes;
        let result = compare(&Scenario { released: Some((V0_6_0, &["web", "api"])), meshes, ..scenario }).await;

        println!("{result:?}");
        assert!(matches!(result, Err(Fault::FailedCall(_))), "{scenario:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs Java and Python's packages"]
async fn each_stack_does_as_well_as_a_client() {
    for client in [Jetty, Netty, OkHttp, Httpx, GrpcCore, Nghttp2, Nginx] {
        assert_no_fault(loads(Scenario { protocol: protocol(client), client, server: Go, ..HTTP2 })).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs Java and Python's packages"]
async fn each_stack_does_as_well_as_a_server() {
    for server in [Tomcat, Jetty, Netty, GrpcCore, Nghttp2, Nginx] {
        assert_no_fault(loads(Scenario { protocol: protocol(server), client: Go, server, ..HTTP2 })).await;
    }
}

/// nginx speaks HTTP/2 to a backend only for gRPC.
fn protocol(program: Program) -> &'static str {
    if matches!(program, GrpcCore | Nginx) { "grpc" } else { "http2" }
}

/// Windows that widen and then meet readers that wait, in each direction. Then the same over a long link to a gateway.
fn loads(stack: Scenario) -> [Scenario; 3] {
    let burst = Load { warm_ups: 3, calls: 60, ..Load::SMALL };
    let both = Load { calls: 4, upload: 2_000_000, download: 2_000_000, hold_ms: 500, ..burst };

    [
        Scenario { load: Load { upload: 2_000_000, hold_ms: 1000, ..burst }, ..stack },
        Scenario { load: Load { download: 2_000_000, pause_ms: 20, ..burst }, ..stack },
        Scenario { path: Path::Gateway, link: Shape::wide(30), load: both, ..stack },
    ]
}
