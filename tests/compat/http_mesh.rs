//! One table of behaviour for the built-in proxy and for Envoy, with each as the caller's and as the service's sidecar.
//!
//! One agent configures all proxies. Each kind of proxy `K` runs a caller `web-K`, and the services `api-K` (HTTP, in the
//! subsets `v1` and `v2`), `rpc-K` (gRPC) and `db-K` (TCP). Every caller has every service as an upstream.

mod application;
mod rotation;
mod streams;
mod table;
mod topology;

use std::path::Path;

use lictor_tests::process::lictor;

use crate::envoy;
use crate::proxies::Carrier;
use topology::{Kind, Mesh};

/// Runs the table for the four pairs of proxies, and then rotates the root under load.
pub(crate) async fn run(cache: &Path, directory: &Path) -> String {
    let (ours, envoy) = (lictor(), envoy::binary(cache).expect("Envoy is installed"));
    let mesh =
        Mesh::start(&[(Kind::Lictor, Carrier::BuiltIn(&ours)), (Kind::Envoy, Carrier::Envoy(&envoy))], directory);
    let mut failures = Vec::new();
    for pair in mesh.pairs() {
        pair.ready().await;
        let errors = [table::check(&pair).await, streams::check(&pair).await].concat();
        failures
            .extend(errors.into_iter().map(|failure| format!("{:?} calls {:?}: {failure}", pair.caller, pair.service)));
    }
    failures.extend(table::check_hashing(&mesh).await);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(mesh.application.forbidden(), Vec::<String>::new(), "refused requests reached the application");
    table::check_observability(&mesh).await;
    let requests = rotation::check(&mesh).await;
    format!(
        "{} cases and gRPC and WebSocket clients for 4 pairs of proxies; {requests} requests across a root rotation",
        table::CASES.len()
    )
}

/// Routing, retries and L7 intentions work with the proxy of release 0.2.0 at either end, or at both.
pub(crate) async fn run_mixed(old: &Path, directory: &Path) {
    let ours = lictor();
    let mesh =
        Mesh::start(&[(Kind::Lictor, Carrier::BuiltIn(&ours)), (Kind::Released, Carrier::BuiltIn(old))], directory);
    for pair in mesh.pairs() {
        pair.ready().await;
        let failures = [table::check(&pair).await, streams::check(&pair).await].concat();
        assert!(failures.is_empty(), "{:?} calls {:?}: {failures:#?}", pair.caller, pair.service);
    }
    assert_eq!(mesh.application.forbidden(), Vec::<String>::new(), "refused requests reached the application");
}

/// The proxy of release 0.1.0 carries only TCP. What works through it must work with a current proxy at either end.
pub(crate) async fn run_mixed_unrouted(old: &Path, directory: &Path) {
    let ours = lictor();
    let mesh =
        Mesh::unrouted(&[(Kind::Lictor, Carrier::BuiltIn(&ours)), (Kind::Released, Carrier::BuiltIn(old))], directory);
    for pair in mesh.pairs() {
        pair.ready().await;
        let failures = [table::check_unrouted(&pair).await, streams::check_transport(&pair).await].concat();
        assert!(failures.is_empty(), "{:?} calls {:?}: {failures:#?}", pair.caller, pair.service);
    }
}
