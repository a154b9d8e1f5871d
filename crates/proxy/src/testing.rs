//! Certificates, intentions and instances for tests of the proxy, and of what runs it.

#![allow(missing_docs, clippy::unwrap_used, reason = "only tests use this module")]

pub mod loopback;

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_identity::{Credential as Certificate, MeshCa, SigningRequest, SpiffeId, TrustDomain};
use lictor_runtime::{Clock, SystemClock, SystemRng};
use lictor_types::{Action, CheckServiceNode, Index, Intention, Node, SourceIntention, intention};

use crate::inbound::Intentions;
use crate::inbound::intention::Rules;

/// Test timeout, long enough for a busy machine.
pub const LIMIT: Duration = Duration::from_secs(20);

pub fn trust_domain() -> TrustDomain {
    "11111111-2222-3333-4444-555555555555.consul".parse().unwrap()
}

pub fn spiffe_id(service: &str) -> SpiffeId {
    SpiffeId::service(&trust_domain(), "dc1", service).unwrap()
}

pub fn mesh_ca() -> MeshCa {
    MeshCa::create(trust_domain(), "dc1", SystemClock.now(), &SystemRng).unwrap()
}

/// A certificate for `service`, issued by `ca` and trusting its roots.
pub fn certificate(ca: &MeshCa, service: &str) -> Certificate {
    let (id, now) = (spiffe_id(service), SystemClock.now());
    let request = SigningRequest::create(&id).unwrap();
    let leaf = ca.sign_leaf(&request.csr_pem, &id, Duration::from_secs(3600), now, &SystemRng).unwrap();
    Certificate::from_pem(&leaf.chain_pem, &request.key_pem, ca.root_pem(), now).unwrap()
}

pub fn intention(source: &str, destination: &str, action: Action) -> Intention {
    Intention {
        destination: destination.into(),
        source: SourceIntention {
            precedence: intention::precedence(source, destination),
            ..SourceIntention::new(source, action)
        },
        create_index: Index(1),
        modify_index: Index(1),
        meta: BTreeMap::new(),
    }
}

/// A healthy proxy of `service` at `address`.
pub fn instance(service: &str, address: &str) -> CheckServiceNode {
    let (host, port) = address.rsplit_once(':').unwrap();
    let service = serde_json::from_value(serde_json::json!({
        "Kind": "connect-proxy",
        "Service": format!("{service}-sidecar-proxy"),
        "Address": host,
        "Port": port.parse::<u16>().unwrap(),
        "Proxy": { "DestinationServiceName": service },
    }));
    CheckServiceNode {
        node: Node {
            id: String::new(),
            name: "pod.apps".parse().unwrap(),
            address: host.into(),
            datacenter: "dc1".into(),
            tagged_addresses: BTreeMap::new(),
            meta: BTreeMap::new(),
            create_index: Index(1),
            modify_index: Index(1),
            locality: None,
        },
        service: service.unwrap(),
        checks: Vec::new(),
    }
}

/// Fixed intentions of the TCP service `destination`, which deny by default.
pub fn intentions_of(destination: &str, intentions: Vec<Intention>) -> Intentions {
    let (publisher, active) = Intentions::closed();
    publisher.publish(Rules::of_tcp(destination, intentions, false));
    active
}

/// A request head from `METHOD TARGET` and lines of `name: value`, as HTTP/1 keeps it.
#[cfg(test)]
pub(crate) fn head(text: &str) -> crate::head::Head {
    let mut lines = text.lines();
    let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
    let mut headers = crate::head::Headers::parsed(b"", &[], 0).unwrap();
    for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
        headers.append(name.parse::<hyper::header::HeaderName>().unwrap(), value.parse().unwrap());
    }
    crate::head::Head { method: method.parse().unwrap(), uri: target.parse().unwrap(), headers, ..Default::default() }
}

/// `head` as the `http` crate keeps it.
#[cfg(test)]
pub(crate) fn parts(head: crate::head::Head) -> hyper::http::request::Parts {
    hyper::Request::from(head).into_parts().0
}

/// A plain connection over loopback.
#[cfg(test)]
pub(crate) fn client() -> crate::http::exchange::Client {
    let (clock, rng): (std::sync::Arc<dyn Clock>, std::sync::Arc<dyn lictor_runtime::Rng>) =
        (std::sync::Arc::new(SystemClock), std::sync::Arc::new(SystemRng));
    crate::http::exchange::Client::between(([127, 0, 0, 1], 50_000).into(), ([127, 0, 0, 1], 9191).into(), &clock, &rng)
}

/// The log record of a loopback connection on which nothing has happened.
#[cfg(test)]
pub(crate) fn record(head: Option<&crate::head::Head>) -> crate::telemetry::access_log::Record<'_> {
    crate::telemetry::access_log::Record {
        remote: ([127, 0, 0, 1], 50_000).into(),
        local: ([127, 0, 0, 1], 9191).into(),
        server_name: None,
        identity: None,
        clock: &SystemClock,
        duration: Duration::ZERO,
        head,
        received: 0,
        sent: 0,
        status: 0,
        grpc_status: None,
        response_headers: None,
        failure: None,
        upstream: None,
        upstream_time: None,
        route: None,
    }
}

/// Sends on `stream` until the buffers on its way are full.
#[cfg(test)]
pub(crate) async fn fill(stream: &mut h2::SendStream<bytes::Bytes>) {
    let mut idle_turns = 0;

    while idle_turns < 1000 {
        stream.reserve_capacity(64 * 1024);
        match stream.capacity() {
            0 => idle_turns += 1,
            capacity => {
                stream.send_data(vec![0; capacity].into(), false).unwrap();
                idle_turns = 0;
            }
        }
        tokio::task::yield_now().await;
    }
}
