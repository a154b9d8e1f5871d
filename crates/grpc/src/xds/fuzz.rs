//! Checks that any configuration the servers accept yields valid Envoy resources.
//!
//! Each input line is a config entry, a service's intentions or a registration; rejected lines are skipped. The
//! snapshot of each proxy and gateway is then built from that state, as for a stream, and converted to resources.

use std::collections::BTreeSet;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use envoy_types::pb::google::protobuf::Any;
use lictor_agent_core::proxy::testing::settled;
use lictor_config::config_entry;
use lictor_envoy::{Kind, Resources, resources};
use lictor_fuzz::{Target, outcome};
use lictor_proxy_config::{InboundPlan, ProxySnapshot, UpstreamPlan};
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::command::Effect;
use lictor_types::{ApiError, CaRecord, CaRoot, Command, Envelope, NodeService, Timestamp};
use prost::Message;
use serde_json::Value;

/// Input lines beyond this are ignored.
const LINES_MAX: usize = 50;
/// Maximum total size of one proxy's resources.
const BYTES_MAX: usize = 64 * 1024 * 1024;
const SEEDS: [&str; 2] = [
    include_str!("../../../../fuzz/corpus/envoy-configurations/gateways.jsonl"),
    include_str!("../../../../fuzz/corpus/envoy-configurations/routes-splits-and-failover.jsonl"),
];

/// A state store and its registered proxies and gateways.
#[derive(Default)]
struct Fixture {
    store: Store,
    proxies: Vec<NodeService>,
    errors: Vec<ApiError>,
}

impl Fixture {
    fn of(text: &str) -> Self {
        let mut fixture = Self::default();
        fixture.apply(&Command::AuthorityInitialize(Box::new(ca_record()))).expect("the first one counts");
        for line in text.lines().take(LINES_MAX) {
            let applied = command(line).and_then(|command| fixture.apply(&command));
            fixture.errors.extend(applied.err());
        }
        fixture
    }

    fn apply(&mut self, command: &Command) -> Result<(), ApiError> {
        let mut request_id = [0; 16];
        request_id[..8].copy_from_slice(&self.store.index().0.to_be_bytes());
        let envelope = Envelope { request_id, leader_time: Timestamp(0), command: command.clone(), ahead: None };
        if let Effect::Refused(error) = self.store.apply(&envelope).outcome.effect {
            return Err(error);
        }
        if let Command::Register(registration) = command {
            self.proxies.extend(registration.service.clone().filter(|service| !service.kind.is_empty()));
        }
        Ok(())
    }
}

fn command(line: &str) -> Result<Command, ApiError> {
    let written: Value = serde_json::from_str(line).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if written.get("Kind").is_some() {
        return config_entry::set(written, None);
    }
    let registration = serde_json::from_value(written).map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(Command::Register(Box::new(registration)))
}

/// A placeholder CA. Its certificates are never parsed.
fn ca_record() -> CaRecord {
    CaRecord {
        trust_domain: "11111111-2222-3333-4444-555555555555.consul".into(),
        root: CaRoot {
            id: "r1".into(),
            serial_number: 1,
            not_before: "2026-01-01T00:00:00Z".into(),
            not_after: "2036-01-01T00:00:00Z".into(),
            root_cert: "the root\n".into(),
            active: true,
            private_key_type: "ec".into(),
            private_key_bits: 256,
            ..CaRoot::default()
        },
        intermediate_pem: String::new(),
        sealed_root_key: Vec::new(),
        sealed_intermediate_key: Vec::new(),
        settings: None,
        retired: None,
    }
}

/// The name in a resource, read as Envoy reads it.
fn name_in(kind: Kind, resource: &Any) -> Result<String, prost::DecodeError> {
    let bytes = &resource.value[..];
    match kind {
        Kind::Secret => Secret::decode(bytes).map(|it| it.name),
        Kind::Cluster => Cluster::decode(bytes).map(|it| it.name),
        Kind::Endpoint => ClusterLoadAssignment::decode(bytes).map(|it| it.cluster_name),
        Kind::Listener => Listener::decode(bytes).map(|it| it.name),
        Kind::Route => RouteConfiguration::decode(bytes).map(|it| it.name),
    }
}

/// Validates a proxy's resources and returns their count per kind.
fn check_resources(generated: &Resources) -> Vec<usize> {
    let mut bytes = 0;
    for (kind, named) in generated {
        for (name, resource) in named {
            assert_eq!(name_in(*kind, resource).as_ref(), Ok(name), "a {kind:?} cannot be read again");
            bytes += resource.value.len();
        }
    }
    assert!(bytes <= BYTES_MAX, "a proxy is sent {bytes} bytes");
    generated.values().map(|named| named.len()).collect()
}

/// Checks that the built-in proxy's plans survive their way from the agent to `connect proxy`.
fn check_plans(snapshot: &ProxySnapshot) {
    for upstream in &snapshot.upstreams {
        let plan = UpstreamPlan::of(&snapshot.proxy, &snapshot.datacenter, upstream);
        assert_eq!(serde_json::from_value::<UpstreamPlan>(serde_json::to_value(&plan).unwrap()).unwrap(), plan);
    }
    let plan =
        InboundPlan::of(&snapshot.proxy, &snapshot.mesh_http, snapshot.intentions.clone(), snapshot.default_allow);
    let sent = serde_json::to_value(&plan).unwrap();
    assert_eq!(serde_json::to_value(serde_json::from_value::<InboundPlan>(sent.clone()).unwrap()).unwrap(), sent);
}

/// For every proxy, the resource count per kind and the number of skipped upstreams. Empty if conversion fails.
fn check_all_proxies(fixture: &Fixture) -> Vec<Vec<usize>> {
    let mut counts = Vec::new();
    for (proxy, default_allow) in fixture.proxies.iter().flat_map(|proxy| [(proxy, false), (proxy, true)]) {
        let read = |query| fixture.store.answer(&Authorized::system(LeaderTask::Reconcile, query)).answer;
        let Some((snapshot, left_out)) = settled(proxy, default_allow, &read) else { continue };
        check_plans(&snapshot);
        let generated = resources(&snapshot);
        assert!(generated == resources(&snapshot), "the same snapshot gives other bytes");
        // An escape hatch may be invalid.
        let Ok(generated) = generated else {
            counts.push(Vec::new());
            continue;
        };
        counts.push([check_resources(&generated), vec![left_out]].concat());
    }
    counts
}

#[test]
fn fuzz_envoy_configurations() {
    for seed in SEEDS {
        let fixture = Fixture::of(seed);
        assert_eq!(fixture.errors, Vec::<ApiError>::new(), "a seed leads nowhere");
        assert_eq!(
            check_all_proxies(&fixture).iter().filter(|counts| !counts.is_empty()).count(),
            2 * fixture.proxies.len()
        );
    }
    let dictionary: &[&[u8]] = &[
        b"\n",
        b",",
        b"{",
        b"}",
        b"[",
        b"]",
        b"\"\"",
        b"\"*\"",
        b"\"web\"",
        b"\"api\"",
        b"\"mail\"",
        b"\"http\"",
        b"\"grpc\"",
        b"\"tcp\"",
        b"\"v1\"",
        b"\"dc2\"",
        b"\"remote\"",
        b"\"local\"",
        b"\"transparent\"",
        b"null",
        b"true",
        b"0",
        b"-1",
        b"65536",
        b"1e300",
        b"\"10s\"",
        b"\"PathRegex\":\"(\"",
        b"\"Redirect\":{\"Service\":\"api\"}",
        b"\"Failover\":{\"*\":{\"Service\":\"web\"}}",
        b"\"LocalBindPort\":9191",
        b"\"DestinationType\":\"prepared_query\"",
        b"\\u0000",
        "\u{fc}".as_bytes(),
    ];
    // The seeds are in the corpus.
    let target = Target { name: "envoy-configurations", seeds: Vec::new(), words: dictionary, cases: 600 };
    target.run(|bytes| {
        let fixture = Fixture::of(&String::from_utf8_lossy(bytes));
        let counts = check_all_proxies(&fixture);
        // An error's prefix identifies its kind; the rest names the rejected object.
        let letters =
            |error: &ApiError| error.text.chars().filter(char::is_ascii_alphabetic).take(30).collect::<String>();
        let errors: BTreeSet<String> = fixture.errors.iter().map(letters).collect();
        outcome((counts, errors))
    });
}
