//! Three servers and many real agents, each with its own gossip, checks and listeners, hundreds per process.

mod convergence;
mod host;
mod many;
mod pool;
#[path = "../../crates/gossip/tests/pool/scheduler.rs"]
mod scheduler;
#[allow(dead_code, reason = "its faults are for the tests of gossip")]
#[path = "../../crates/gossip/tests/pool/simulation.rs"]
mod simulation;

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use lictor_client::{Client, ClientSettings};
use serde_json::Value;

/// Address of agent 0 and of its simulated member. No other test uses the addresses that follow it.
fn first_address() -> Ipv4Addr {
    static FIRST: LazyLock<Ipv4Addr> =
        LazyLock::new(|| Ipv4Addr::new(127, 192 + (std::process::id() % 64) as u8, 0, 1));
    *FIRST
}

/// A client of the HTTP API at this address.
fn client_of(address: &str) -> Client {
    let address = format!("http://{address}:8500");
    Client::new(ClientSettings { address, ..ClientSettings::default() }).expect("a client")
}

async fn get(client: &Client, path: &str, query: &[(&str, &str)]) -> Result<Value, String> {
    client.get_json::<Value>(path, query).await.map(|(value, _)| value).map_err(|error| error.to_string())
}
