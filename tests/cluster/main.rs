//! Cluster tests with real processes on loopback: no kill loses an acknowledged write, and blocking queries miss no
//! change.

mod address_change;
mod age;
mod audit;
mod blocking;
mod ca_configuration;
mod certificates;
mod changes;
mod cli;
mod configuration;
mod corruption;
mod cves;
mod data_directories;
mod datacenters;
mod descriptors;
mod disk;
mod disk_use;
mod dns;
mod durability;
mod events;
mod failover;
mod first_start;
mod full_disk;
mod half_open;
mod https;
mod identities;
mod journal;
mod leaders;
mod leave;
mod locks;
mod membership;
mod metrics;
mod out_of_memory;
mod overload;
mod peer_intentions;
mod peering;
mod peers_file;
mod power_cut;
mod pressure;
mod primary;
mod printed_commands;
mod programs;
mod proxies;
mod recovery;
mod registrations;
mod relay;
mod released_data;
mod scaling;
mod sign_on;
mod sizes;
mod snapshot;
mod startup_errors;
mod strangers;
mod sync_error;
mod systemd;
mod unsynced;
mod upgrade;
mod wan_pool;
mod watches;
mod zones;

use std::path::Path;

use lictor_tests::http::{self, Response};
use lictor_tests::process::START_LIMIT;
use lictor_tests::{Agent, eventually};

/// Creates a standalone server with its data under `directory` and the extra arguments `more`.
fn server(directory: &Path, name: &str, address: &str, more: &[String]) -> Agent {
    let mut arguments = vec!["-server".to_owned(), format!("-data-dir={}", directory.join(name).display())];
    arguments.extend_from_slice(more);
    Agent::new(directory, name, address.to_owned(), &arguments)
}

/// Sends `request`, such as `GET /v1/kv/a`, to `agent` once that listens.
async fn call(agent: &Agent, request: &str, body: &str) -> Response {
    let address = format!("{}:8500", agent.address);
    eventually("the agent listens", START_LIMIT, || tokio::net::TcpStream::connect(&address)).await;

    http::send(&address, "", request, body).await.unwrap_or_else(|error| panic!("{request:.100}: {error}"))
}

/// Like [`call`], for a request that must succeed. Returns the body.
async fn succeed(agent: &Agent, request: &str, body: &str) -> String {
    let response = call(agent, request, body).await;
    assert_eq!(response.status, 200, "{request:.100} at {}: {:.300}", agent.name, response.body);
    response.body
}
