//! Compatibility tests: unmodified clients against real processes, and responses compared with a real Consul's.

mod alerts;
mod clients;
mod compare;
mod comparison;
mod consul;
mod dns;
mod envoy;
mod formation;
mod http;
mod http_mesh;
mod locks_script;
mod migration;
mod proxies;
mod resolvers;
mod response_bytes;
mod script;
mod script_access;
mod script_config;
mod script_queries;
mod selections;
mod transparent;
mod twin;
mod web_ui;

use std::path::PathBuf;

use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::released::{V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use lictor_tests::{TestCluster, eventually, tools};
use serde_json::Value;

use crate::clients::{GoSuite, NodeSuite, PythonSuite};
use crate::consul::DevelopmentAgent;
use crate::web_ui::WebUi;

/// Returns the directory that caches tools between runs.
fn cache() -> PathBuf {
    PathBuf::from(std::env::var_os("LICTOR_CACHE").expect("LICTOR_CACHE names a directory; `cargo xtask test` sets it"))
}

/// Unwraps `result`, or panics with `what` and the error.
#[track_caller]
fn must_succeed<T>(what: &str, result: Result<T, String>) -> T {
    result.unwrap_or_else(|error| panic!("{what}: {error}"))
}

/// Starts three servers and a client agent, and waits until all are healthy nodes and members and the CA exists.
async fn settled_cluster() -> TestCluster {
    /// Selects the response rows to count.
    type Counted = fn(&Value) -> bool;
    let cluster = TestCluster::start(3).await;
    let (client, everybody) = (cluster.client.client(), cluster.servers.len() + 1);
    let checks: [(&str, Counted, usize); 3] = [
        ("/v1/health/state/passing", |check| check["CheckID"] == "serfHealth", everybody),
        ("/v1/agent/members", |member| member["Status"] == 1, everybody),
        ("/v1/connect/ca/roots", |root| root["Active"] == true, 1),
    ];
    for (path, is_counted, expected) in checks {
        eventually(path, START_LIMIT, async || {
            let (response, _) = client.get_json::<Value>(path, &[]).await.map_err(|error| error.to_string())?;
            let entries = response.get("Roots").unwrap_or(&response).as_array();
            let count = entries.into_iter().flatten().filter(|entry| is_counted(entry)).count();
            if count == expected { Ok(()) } else { Err(response.to_string()) }
        })
        .await;
    }
    cluster
}

#[test]
fn responses_match_consul_field_by_field() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("the comparison", comparison::run(&cache(), directory.path(), &comparison::WITHOUT_ACCESS));
}

#[test]
fn acl_responses_match_consul() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("the comparison", comparison::run(&cache(), directory.path(), &script_access::SCRIPT));
}

#[test]
fn responses_match_a_newer_consul() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("the comparison", comparison::run_with_newer(directory.path(), &comparison::WITHOUT_ACCESS));
}

#[test]
fn acl_responses_match_a_newer_consul() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("the comparison", comparison::run_with_newer(directory.path(), &script_access::SCRIPT));
}

#[test]
fn restored_consul_snapshot_gives_same_responses() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("the restore", migration::run(&cache(), directory.path()));
}

#[test]
fn dig_gets_expected_answers_for_every_query_form() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    must_succeed("DNS", dns::run(&cache(), directory.path()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_client_works_with_cluster_and_dev_agent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let suite = must_succeed("the Go suite", GoSuite::build(&cache()));
    let cluster = settled_cluster().await;
    let with_cluster = must_succeed("Go and a client agent", suite.run(&cluster.client.address));
    drop(cluster);
    let agent = must_succeed("agent -dev", DevelopmentAgent::start(&lictor(), &next_address(), directory.path()));
    let with_agent = must_succeed("Go and agent -dev", suite.run(&agent.address.ip().to_string()));
    let as_data_plane = must_succeed("Go and gRPC", suite.run_as_data_plane(&agent.address.ip().to_string()));
    let own = must_succeed("Go and its own server", suite.run_with_own_server(&lictor(), directory.path()));
    println!(
        "\nsummary: Go hashicorp/consul/api: {with_cluster} tests pass against a client agent of three servers, {with_agent} \
         against `agent -dev`, {as_data_plane} of its gRPC services, {own} with the server that sdk/testutil starts as `consul`"
    );
}

#[test]
#[ignore = "left to --full: builds the client library's tests and starts seven servers"]
fn peering_tests_of_the_go_client_pass_unmodified() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let passed = must_succeed("the Go client's tests", GoSuite::run_peering_tests(&lictor(), directory.path()));
    println!("\nsummary: Go hashicorp/consul/api: {passed} of its own tests of peering pass");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_client_works_with_cluster_and_dev_agent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let suite = must_succeed("the Python suite", PythonSuite::prepare(&cache()));
    let cluster = settled_cluster().await;
    let with_cluster = must_succeed("Python and a client agent", suite.run(&cluster.client.address));
    drop(cluster);
    let agent = must_succeed("agent -dev", DevelopmentAgent::start(&lictor(), &next_address(), directory.path()));
    let with_agent = must_succeed("Python and agent -dev", suite.run(&agent.address.ip().to_string()));
    println!(
        "\nsummary: py-consul: {with_cluster} tests pass against a client agent of three servers, {with_agent} against `agent -dev`"
    );
}

#[test]
fn builtin_proxy_interoperates_with_consul() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let ways = must_succeed("proxies", proxies::run(&cache(), directory.path()));
    println!("\nsummary: a call and its denial: {ways}");
}

#[test]
fn envoy_enforces_intentions_and_routes() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let ways = must_succeed("Envoy", envoy::run(&cache(), directory.path()));
    println!("\nsummary: a call and its denial: {ways}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builtin_proxy_and_envoy_treat_requests_alike() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    println!("\nsummary: HTTP in the mesh: {}", http_mesh::run(&cache(), directory.path()).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.1.0"]
async fn proxies_of_0_1_0_and_current_ones_carry_each_others_traffic() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed_unrouted(&V0_1_0.binary(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.2.0"]
async fn proxies_of_0_2_0_and_current_ones_route_each_others_requests() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed(&V0_2_0.binary(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.3.0"]
async fn proxies_of_0_3_0_and_current_ones_route_each_others_requests() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed(&V0_3_0.binary(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.4.0"]
async fn proxies_of_0_4_0_and_current_ones_route_each_others_requests() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed(&V0_4_0.binary(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn proxies_of_0_5_0_and_current_ones_route_each_others_requests() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed(&V0_5_0.binary(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn proxies_of_0_6_0_and_current_ones_route_each_others_requests() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    http_mesh::run_mixed(&V0_6_0.binary(), directory.path()).await;
}

#[test]
fn redirected_calls_reach_a_service_at_its_virtual_address() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let own_name = "redirected_calls_reach_a_service_at_its_virtual_address";
    must_succeed("transparent redirection", transparent::run(own_name, &cache(), directory.path()));
}

#[test]
fn third_party_resolvers_resolve_small_and_large_services() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let summary = must_succeed("resolvers", resolvers::run(&cache(), directory.path()));
    println!("\nsummary: {summary}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_client_works_with_cluster_and_dev_agent() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let suite = must_succeed("the Node suite", NodeSuite::prepare(&cache()));
    let cluster = settled_cluster().await;
    let with_cluster = must_succeed("Node and a client agent", suite.run(&cluster.client.address));
    drop(cluster);
    let agent = must_succeed("agent -dev", DevelopmentAgent::start(&lictor(), &next_address(), directory.path()));
    let with_agent = must_succeed("Node and agent -dev", suite.run(&agent.address.ip().to_string()));
    println!(
        "\nsummary: Node's consul: {with_cluster} tests pass against a client agent of three servers, {with_agent} against \
         `agent -dev`"
    );
}

#[test]
fn embedded_web_ui_matches_its_sources() {
    let ui = must_succeed("the web UI", WebUi::prepare(&cache()));
    must_succeed("the web UI", ui.check());
}

#[test]
fn web_ui_works_in_browser_with_acls_enabled() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let ui = must_succeed("the web UI", WebUi::prepare(&cache()));
    let agent = DevelopmentAgent::configured(&lictor(), &next_address(), directory.path(), &web_ui::configuration());
    let passed = must_succeed("a browser", ui.run_browser(&must_succeed("agent -dev", agent).address.to_string()));
    println!("\nsummary: web UI: {passed} tests pass in Chromium against `agent -dev`");
}
