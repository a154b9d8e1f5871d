//! Fixtures for tests of proxy watches.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "only tests use this module")]

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_proxy_config::ProxySnapshot;
use lictor_types::config_entry::ConfigKind;
use lictor_types::discovery_chain::{ChainTarget, CompiledChain};
use lictor_types::gateway::GatewayService;
use lictor_types::json::OpaqueList;
use lictor_types::service::{KIND_CONNECT_PROXY, Upstream};
use lictor_types::{Answer, ConfigEntry, Index, LeafCertificate, NodeService, Query, Read, Timestamp};
use serde_json::{Value, json};

use super::state::{ProxyState, service_of};
use super::subscription::WatchSpec;
use crate::leaf_certs::Leaf;

/// Each round of queries depends on the previous one: registration, chains, instances, gateway names, gateways.
const ROUNDS_MAX: usize = 8;

/// The snapshot of `proxy` in `dc1` once `answer` has served all its subscriptions, and the number of skipped upstreams.
/// `None` if `proxy` is not a supported proxy. Remote datacenters have the same state.
pub fn settled(
    proxy: &NodeService,
    default_allow: bool,
    answer: &dyn Fn(Query) -> Answer,
) -> Option<(ProxySnapshot, usize)> {
    let service = service_of(proxy).ok()?;
    let mut state = ProxyState::default();
    for _ in 0..ROUNDS_MAX {
        let (mut specs, of_upstreams) = state.specs(proxy.clone(), &service, "dc1", default_allow);
        specs.extend(of_upstreams.unwrap_or_default());
        specs.retain(|topic, _| !state.has(topic));
        if specs.is_empty() {
            break;
        }
        for (topic, spec) in specs {
            match spec {
                WatchSpec::Leaf(_) => drop(state.certificates.insert(topic, leaf())),
                WatchSpec::Peer(_) => drop(state.peer_services.insert(topic, Default::default())),
                WatchSpec::Datacenters => state.datacenters = Some(["dc1", "dc2"].map(str::to_owned).into()),
                WatchSpec::Read { query, .. } => drop(state.reads.insert(topic, read(answer(query)))),
            }
        }
    }
    let snapshot = state.snapshot("dc1", default_allow).unwrap();
    let snapshot = snapshot.unwrap_or_else(|| panic!("{} has no snapshot after all results", proxy.id_text()));
    Some((snapshot, state.left_out("dc1", default_allow).len()))
}

/// A result.
pub fn read(answer: Answer) -> Read {
    Read { index: Index(1), answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true }
}

/// A leaf certificate that is never parsed.
pub fn leaf() -> Arc<Leaf> {
    let certificate = LeafCertificate {
        serial_number: "01".into(),
        chain_pem: "chain".into(),
        uri: String::new(),
        valid_after: Timestamp(0),
        valid_before: Timestamp(1),
        roots_index: Index(1),
    };
    Arc::new(Leaf {
        certificate,
        key_pem: "key".into(),
        index: Index(1),
        root_id: "r1".into(),
        made_at: Timestamp(0),
        renew_at: Timestamp(1),
    })
}

/// A proxy of `web` with these upstreams.
pub fn proxy(upstreams: Vec<Upstream>) -> NodeService {
    let mut proxy = NodeService::new("web-sidecar-proxy".parse().unwrap());
    proxy.kind = KIND_CONNECT_PROXY.into();
    proxy.proxy.destination_service_name = "web".into();
    proxy.proxy.upstreams = upstreams;
    proxy
}

/// A chain that ends at `db` in `dc2`, in the subset `v1`.
pub fn chain() -> CompiledChain {
    let subset = json!({"Filter": "Service.Meta.version == v1", "OnlyPassing": true});
    let target = ChainTarget {
        id: "v1.db".into(),
        service: "db".into(),
        subset_name: "v1".into(),
        datacenter: "dc2".into(),
        peer: String::new(),
        mesh_gateway: String::new(),
        subset: subset.as_object().unwrap().clone().into(),
        dialed_directly: false,
        connect_timeout_nanos: 0,
        is_external: false,
        sni: String::new(),
        name: "v1.db".into(),
    };
    CompiledChain {
        service: "db".into(),
        datacenter: "dc1".into(),
        customization_hash: String::new(),
        is_default: false,
        protocol: "tcp".into(),
        meta: BTreeMap::new(),
        envoy_extensions: OpaqueList::default(),
        start: String::new(),
        nodes: BTreeMap::new(),
        targets: BTreeMap::from([(target.id.clone(), target)]),
        automatic_addresses: Vec::new(),
        manual_addresses: None,
    }
}

/// The entry of a gateway, and `names` as the services on its port 8080.
pub fn edge(written: &Value, names: &[&str]) -> (ConfigEntry, Vec<GatewayService>) {
    let service = |name: &&str| GatewayService {
        gateway: "edge".into(),
        service: (*name).to_owned(),
        gateway_kind: "ingress-gateway".into(),
        port: 8080,
        protocol: "http".into(),
        create_index: Index(1),
        modify_index: Index(1),
        ..GatewayService::default()
    };
    (ConfigEntry::parse(ConfigKind::IngressGateway, written).unwrap(), names.iter().map(service).collect())
}
