//! A proxy's watched state, from which its next subscriptions and its snapshot are derived. No I/O or clock.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::leaf_certs::Leaf;
use lictor_proxy_config::{ProxySnapshot, UpstreamSnapshot};
use lictor_types::config_entry::{ConfigEntryKey, ConfigKind};
use lictor_types::discovery_chain::{ChainAnswer, ChainQuery, ChainTarget, CompiledChain};
use lictor_types::gateway::{
    GatewayService, KIND_INGRESS_GATEWAY, KIND_MESH_GATEWAY, KIND_TERMINATING_GATEWAY, is_gateway,
};
use lictor_types::json::Opaque;
use lictor_types::policy::proxy_config::{CONNECT_TIMEOUT_MS, PROTOCOL};
use lictor_types::policy::{Mesh, MeshGateway, Subset, View};
use lictor_types::query::IntentionMatch;
use lictor_types::service::{KIND_CONNECT_PROXY, Upstream};
use lictor_types::{
    Answer, ApiError, CaRoots, CheckServiceNode, Intention, NodeName, NodeService, Query, Read, ServiceName,
};

use super::mesh_gateway::about_mesh;
use super::plans::subset_query;
use super::subscription::{Subscription, WatchSpec, WatchSpecs};
use super::transparent::{self, IMPLIED_MAX};
use super::{ingress, prepared_query};

/// The latest result of each subscription.
#[derive(Default)]
pub(super) struct ProxyState {
    pub(super) reads: BTreeMap<Subscription, Read>,
    pub(super) certificates: BTreeMap<Subscription, Arc<Leaf>>,
    pub(super) peer_services: BTreeMap<Subscription, lictor_peering::mesh::PeerService>,
    pub(super) datacenters: Option<BTreeSet<String>>,
}

/// A sidecar's destination service, or a gateway's own name.
///
/// # Errors
/// The instance is neither a sidecar proxy nor a supported gateway.
pub(super) fn service_of(proxy: &NodeService) -> Result<ServiceName, ApiError> {
    let id = proxy.id_text();
    match proxy.kind.as_str() {
        KIND_CONNECT_PROXY => {}
        KIND_INGRESS_GATEWAY | KIND_TERMINATING_GATEWAY | KIND_MESH_GATEWAY => return Ok(proxy.name.clone()),
        "" => {
            let text = format!("{id:?} is a service, not a proxy: use its proxy's ID, usually \"{id}-sidecar-proxy\"");
            return Err(ApiError::bad_request(text));
        }
        kind => {
            let text = format!(
                "{id:?} is a {kind}: only sidecar proxies and ingress, terminating and mesh gateways are supported"
            );
            return Err(ApiError::bad_request(text));
        }
    }
    proxy
        .proxy
        .destination_service_name
        .parse()
        .map_err(|error| ApiError::bad_request(format!("proxy {id:?}: {error}")))
}

/// Why an upstream is unsupported, if it is.
fn obstacle(upstream: &Upstream) -> Option<&'static str> {
    if !matches!(upstream.destination_type.as_str(), "" | "service") && !upstream.is_query() {
        return Some("unknown DestinationType: use service or prepared_query");
    }
    if ingress::wants_tls(upstream) {
        return Some("TLS on ingress gateway listeners is not supported yet with Envoy: run `lictor connect gateway`");
    }
    let peer = upstream.destination_peer.as_ref().is_some_and(|peer| !peer.is_empty());
    peer.then_some("peered upstreams need the built-in proxy")
}

/// Whether an upstream has a local port or socket. Config entries also add upstreams that have neither.
pub(super) fn is_dialled(upstream: &Upstream) -> bool {
    upstream.local_bind_port != 0 || upstream.local_bind_socket_path.is_some()
}

/// The supported explicit upstreams, with their indexes.
pub(super) fn carried(proxy: &NodeService) -> impl Iterator<Item = (usize, &Upstream)> {
    proxy.proxy.upstreams.iter().enumerate().filter(|(_, it)| is_dialled(it) && obstacle(it).is_none())
}

/// The discovery chain query for an upstream, with its overrides.
fn chain_of(upstream: &Upstream, here: &str) -> Option<WatchSpec> {
    if upstream.is_query() {
        return Some(prepared_query::spec(upstream, here));
    }
    let timeout = upstream.config.get(CONNECT_TIMEOUT_MS).and_then(serde_json::Value::as_f64).unwrap_or_default();
    let query = Query::DiscoveryChain(ChainQuery {
        service: upstream.destination_name.parse().ok()?,
        datacenter: if upstream.datacenter.is_empty() { here } else { &upstream.datacenter }.to_owned(),
        protocol: upstream.config.text(PROTOCOL).to_lowercase(),
        connect_timeout_nanos: timeout as u64 * 1_000_000,
        mesh_gateway: MeshGateway::mode_in(&upstream.mesh_gateway),
    });
    Some(WatchSpec::Read { datacenter: here.to_owned(), query })
}

/// The query for a target's mesh instances. `None` for peered targets.
fn instances_of(target: &ChainTarget) -> Option<WatchSpec> {
    let service = target.service.parse().ok().filter(|_| target.peer.is_empty())?;
    Some(connected(service, &target.subset, &target.datacenter))
}

/// The query for the mesh instances in a service subset.
pub(super) fn connected(service: ServiceName, subset: &Opaque, datacenter: &str) -> WatchSpec {
    let Subset { filter, only_passing, .. } = Subset::from_opaque(subset).unwrap_or_default();

    WatchSpec::Read { datacenter: datacenter.to_owned(), query: subset_query(service, &filter, only_passing) }
}

impl ProxyState {
    /// The proxy `id`, if its node runs it.
    pub(super) fn registered(&self, id: &str) -> Option<NodeService> {
        match &self.reads.get(&Subscription::Node)?.answer {
            Answer::NodeServices(Some(node)) => node.services.get(id).cloned(),
            _ => None,
        }
    }

    /// The merged registration with all upstreams, once known. An ingress gateway's upstreams come from its config
    /// entry.
    pub(super) fn completed(&self) -> Option<Cow<'_, NodeService>> {
        let Answer::Completed(proxy) = &self.reads.get(&Subscription::Completed)?.answer else { return None };
        if !is_gateway(&proxy.kind) {
            return Some(Cow::Borrowed(proxy));
        }
        let services = self.behind()?;
        if proxy.kind != KIND_INGRESS_GATEWAY {
            return Some(Cow::Borrowed(proxy));
        }
        let Answer::ConfigEntry(entry) = &self.reads.get(&Subscription::Entry)?.answer else { return None };
        let mut gateway = NodeService::clone(proxy);
        gateway.proxy.upstreams = entry.iter().flat_map(|entry| ingress::upstreams(entry, services)).collect();
        Some(Cow::Owned(gateway))
    }

    /// The services behind a gateway.
    pub(super) fn behind(&self) -> Option<&[GatewayService]> {
        match &self.reads.get(&Subscription::Behind)?.answer {
            Answer::GatewayServices(services) => Some(services),
            _ => None,
        }
    }

    pub(super) fn roots(&self) -> Option<&CaRoots> {
        match &self.reads.get(&Subscription::Roots)?.answer {
            Answer::CaRoots(roots) => roots.as_ref(),
            _ => None,
        }
    }

    /// The config entry `mesh`, or its defaults; `None` while that is not known.
    pub(super) fn mesh(&self) -> Option<Mesh> {
        match &self.reads.get(&Subscription::Mesh)?.answer {
            Answer::ConfigEntry(Some(mesh)) => Some(mesh.view().unwrap_or_else(|_| Mesh::closed())),
            _ => Some(Mesh::default()),
        }
    }

    /// The intentions for `proxy`'s service, from the subscription `topic`. Gateways have none of their own.
    pub(super) fn intentions(
        &self,
        proxy: &NodeService,
        topic: &Subscription,
    ) -> Result<Option<Vec<Intention>>, ApiError> {
        if is_gateway(&proxy.kind) {
            return Ok(Some(Vec::new()));
        }
        let Some(read) = self.reads.get(topic) else { return Ok(None) };
        if read.filtered_by_acls {
            let service = &proxy.proxy.destination_service_name;
            return Err(ApiError::permission_denied(format!("'intention:read' on {service:?} is needed")));
        }
        Ok(match &read.answer {
            Answer::Intentions(intentions) => Some(intentions.clone()),
            _ => None,
        })
    }

    pub(super) fn chain(&self, topic: &Subscription) -> Option<&ChainAnswer> {
        match &self.reads.get(topic)?.answer {
            Answer::DiscoveryChain(chain) => chain.as_ref(),
            _ => None,
        }
    }

    pub(super) fn compiled(&self, topic: &Subscription) -> Option<&CompiledChain> {
        match self.chain(topic)? {
            ChainAnswer::Compiled(chain) => Some(chain),
            ChainAnswer::Broken(_) => None,
        }
    }

    /// The proxy's explicit and implied upstreams, each with the subscription for its chain.
    pub(super) fn upstreams(
        &self,
        proxy: &NodeService,
        here: &str,
        default_allow: bool,
    ) -> Vec<(Subscription, Upstream)> {
        let named = carried(proxy).map(|(at, upstream)| (Subscription::Chain(at), upstream.clone()));
        let implied = self.implied(proxy, here, default_allow).take(IMPLIED_MAX);
        named
            .chain(implied.map(|upstream| (Subscription::Implied(upstream.destination_name.clone()), upstream)))
            .collect()
    }

    /// A subscription's instances, or `None` until the first result.
    pub(super) fn instances(&self, topic: &Subscription) -> Option<Vec<CheckServiceNode>> {
        match &self.reads.get(topic)?.answer {
            Answer::CheckServiceNodes(instances) => Some(instances.to_vec()),
            _ => None,
        }
    }

    /// Whether a subscription has a result.
    pub(super) fn has(&self, topic: &Subscription) -> bool {
        let are_datacenters = *topic == Subscription::Datacenters && self.datacenters.is_some();
        are_datacenters
            || self.certificates.contains_key(topic)
            || self.reads.contains_key(topic)
            || self.peer_services.contains_key(topic)
    }

    /// Drops a subscription's result.
    pub(super) fn forget(&mut self, topic: &Subscription) {
        self.certificates.remove(topic);
        self.reads.remove(topic);
        self.peer_services.remove(topic);
    }

    /// The subscriptions that `proxy`, serving `service` in the datacenter `here`, needs now: its own, and its
    /// upstreams' once those are known. `default_allow` is as in [`ProxySnapshot`].
    pub(super) fn specs(
        &self,
        proxy: NodeService,
        service: &ServiceName,
        here: &str,
        default_allow: bool,
    ) -> (WatchSpecs, Option<WatchSpecs>) {
        let read = |query| WatchSpec::Read { datacenter: here.to_owned(), query };
        let mut of_itself =
            WatchSpecs::from([(Subscription::Roots, read(Query::CaRoots)), (Subscription::Mesh, of_mesh_entry(here))]);
        if is_gateway(&proxy.kind) {
            of_itself.insert(Subscription::Behind, read(Query::GatewayServices(service.clone())));
        }
        if proxy.kind == KIND_INGRESS_GATEWAY {
            let entry = ConfigEntryKey { kind: ConfigKind::IngressGateway, name: service.as_str().to_owned() };
            of_itself.insert(Subscription::Entry, read(Query::ConfigEntry(entry)));
        }
        if proxy.kind == KIND_MESH_GATEWAY {
            of_itself.extend(about_mesh(here));
        }
        of_itself.extend(about(proxy, service, here));
        let of_upstreams = self.completed().map(|proxy| {
            let around = transparent::specs(&proxy).into_iter().map(|(topic, query)| (topic, read(query)));
            let mut specs: WatchSpecs = around.collect();
            for (topic, upstream) in self.upstreams(&proxy, here, default_allow) {
                specs.extend(self.of_upstream(topic, &upstream, here));
            }
            specs.extend(self.of_linked(&proxy, here));
            specs.extend(self.of_passed_on(here));
            specs
        });
        (of_itself, of_upstreams)
    }

    /// The subscriptions of one upstream: `topic` for its chain, and once that is known, those for its targets.
    pub(super) fn of_upstream(&self, topic: Subscription, upstream: &Upstream, here: &str) -> WatchSpecs {
        let mut specs = WatchSpecs::new();
        for target in self.compiled(&topic).into_iter().flat_map(|chain| chain.targets.values()) {
            specs.extend(instances_of(target).map(|it| (Subscription::Instances(target.id.clone()), it)));
            specs.extend(self.of_detour(target, here));
        }
        specs.extend(chain_of(upstream, here).map(|spec| (topic, spec)));
        specs
    }

    /// The snapshot of the upstream whose chain is under `topic`; `None` until there is a valid one.
    pub(super) fn upstream(
        &self,
        topic: &Subscription,
        upstream: Upstream,
        here: &str,
        trust_domain: &str,
    ) -> Option<UpstreamSnapshot> {
        if let Answer::PreparedQueryFound(result) = &self.reads.get(topic)?.answer {
            return prepared_query::snapshot(upstream, result, here, trust_domain);
        }
        let chain = self.compiled(topic)?.clone();
        let targets = chain.targets.iter();
        let instances = targets.filter_map(|(key, target)| Some((key.clone(), self.reached(target, here)?))).collect();
        Some(UpstreamSnapshot { upstream, chain, instances })
    }

    /// The snapshot, with the upstreams known so far. `None` until everything else is known.
    ///
    /// # Errors
    /// ACLs filtered some intentions. Applying the rest could admit denied callers.
    pub(super) fn snapshot(&self, here: &str, default_allow: bool) -> Result<Option<ProxySnapshot>, ApiError> {
        let Some(proxy) = self.completed() else { return Ok(None) };
        let Some(snapshot) = self.plain(&proxy, |topic| topic, here, default_allow)? else { return Ok(None) };
        let upstream =
            |(topic, upstream): (Subscription, Upstream)| self.upstream(&topic, upstream, here, &snapshot.trust_domain);
        Ok(Some(ProxySnapshot {
            upstreams: self.upstreams(&proxy, here, default_allow).into_iter().filter_map(upstream).collect(),
            linked: self.linked(here, default_allow),
            passed_on: self.passed_on(here),
            ..snapshot
        }))
    }

    /// The snapshot of a proxy without upstreams. `of` maps its subscription keys.
    pub(super) fn plain(
        &self,
        proxy: &NodeService,
        of: impl Fn(Subscription) -> Subscription,
        here: &str,
        default_allow: bool,
    ) -> Result<Option<ProxySnapshot>, ApiError> {
        let (Some(roots), Some(leaf)) = (self.roots(), self.certificates.get(&of(Subscription::Leaf))) else {
            return Ok(None);
        };
        let Some(intentions) = self.intentions(proxy, &of(Subscription::Intentions))? else { return Ok(None) };
        let Some(mesh) = self.mesh() else { return Ok(None) };

        Ok(Some(ProxySnapshot {
            proxy: proxy.clone(),
            datacenter: here.to_owned(),
            trust_domain: roots.trust_domain.clone(),
            leaf: lictor_proxy_config::Leaf {
                chain_pem: leaf.certificate.chain_pem.clone(),
                key_pem: leaf.key_pem.clone(),
            },
            roots_pem: roots.pem(),
            intentions,
            default_allow,
            upstreams: Vec::new(),
            linked: Vec::new(),
            passed_on: Vec::new(),
            checks: Vec::new(),
            agent: String::new(),
            mesh_destinations_only: mesh.transparent_proxy.mesh_destinations_only,
            mesh_http: mesh.http.json().clone(),
            mesh_tls: mesh.tls.json().clone(),
        }))
    }

    /// The skipped upstreams, with reasons.
    pub(super) fn left_out(&self, here: &str, default_allow: bool) -> BTreeMap<String, String> {
        let Some(proxy) = self.completed() else { return BTreeMap::new() };
        let obstacles = proxy.proxy.upstreams.iter().filter_map(|it| Some((it, obstacle(it)?.to_owned())));
        let mut left_out: BTreeMap<_, _> = obstacles.map(|(it, why)| (it.destination_name.clone(), why)).collect();
        for (topic, upstream) in self.upstreams(&proxy, here, default_allow) {
            if let Some(ChainAnswer::Broken(problem)) = self.chain(&topic) {
                left_out.insert(upstream.destination_name, problem.clone());
            }
        }
        left_out.extend(self.beyond_limit(&proxy, here, default_allow));
        left_out.extend(self.unlinked());
        left_out
    }
}

/// The subscriptions of every proxy for `service`. Gateways need no intentions.
pub(super) fn about(proxy: NodeService, service: &ServiceName, here: &str) -> WatchSpecs {
    let read = |query| WatchSpec::Read { datacenter: here.to_owned(), query };
    let mut specs = WatchSpecs::from([(Subscription::Leaf, WatchSpec::Leaf(service.clone()))]);
    if !is_gateway(&proxy.kind) {
        let intentions = IntentionMatch { by_source: false, name: service.as_str().to_owned() };
        specs.insert(Subscription::Intentions, read(Query::IntentionMatch(intentions)));
    }
    specs.insert(Subscription::Completed, read(Query::Completed(Box::new(proxy))));
    specs
}

/// The query for the `mesh` config entry.
pub(super) fn of_mesh_entry(here: &str) -> WatchSpec {
    let mesh = ConfigEntryKey { kind: ConfigKind::Mesh, name: "mesh".into() };
    WatchSpec::Read { datacenter: here.to_owned(), query: Query::ConfigEntry(mesh) }
}

/// The query that finds a proxy on `node`.
pub(super) fn of_node(node: &NodeName, here: &str) -> WatchSpec {
    WatchSpec::Read { datacenter: here.to_owned(), query: Query::NodeServices(node.clone()) }
}

#[cfg(test)]
mod tests {
    use lictor_types::query::ServiceQuery;
    use lictor_types::{ConfigEntry, Selection};
    use serde_json::json;

    use super::*;
    use crate::proxy::testing::{chain, edge as edge_of, leaf, proxy, read};

    fn upstream(name: &str) -> Upstream {
        Upstream { local_bind_port: 9191, ..Upstream::new(name.into()) }
    }

    #[test]
    fn subscriptions_follow_registration_then_chains() {
        let web: ServiceName = "web".parse().unwrap();
        let with_settings = Upstream {
            datacenter: "dc2".into(),
            config: json!({"protocol": "HTTP", "connect_timeout_ms": 250}).as_object().unwrap().clone().into(),
            ..upstream("api")
        };
        let nearest = Upstream { destination_type: "prepared_query".into(), ..upstream("nearest") };
        let of_peer = Upstream { destination_peer: Some("east".into()), ..upstream("far") };
        let of_query = prepared_query::spec(&nearest, "dc1");
        let all = vec![upstream("db"), nearest, of_peer, Upstream::new("unheard".into()), with_settings];
        let proxy = proxy(all);
        let mut state = ProxyState::default();
        let subscribed = |state: &ProxyState| {
            let (of_itself, of_upstreams) = state.specs(proxy.clone(), &web, "dc1", true);
            assert_eq!(
                of_itself.into_keys().collect::<Vec<_>>(),
                [
                    Subscription::Completed,
                    Subscription::Leaf,
                    Subscription::Roots,
                    Subscription::Intentions,
                    Subscription::Mesh
                ]
            );
            of_upstreams
        };
        assert_eq!(subscribed(&state), None);
        state.reads.insert(Subscription::Completed, read(Answer::Completed(Box::new(proxy.clone()))));
        let of_upstreams = subscribed(&state).unwrap();
        let plain = ChainQuery {
            service: "db".parse().unwrap(),
            datacenter: "dc1".into(),
            protocol: String::new(),
            connect_timeout_nanos: 0,
            mesh_gateway: String::new(),
        };
        let set = ChainQuery {
            service: "api".parse().unwrap(),
            datacenter: "dc2".into(),
            protocol: "http".into(),
            connect_timeout_nanos: 250_000_000,
            mesh_gateway: String::new(),
        };
        let here = |query| WatchSpec::Read { datacenter: "dc1".into(), query: Query::DiscoveryChain(query) };
        let expected = [(0, here(plain)), (1, of_query), (4, here(set))].map(|(at, it)| (Subscription::Chain(at), it));
        assert_eq!(of_upstreams, WatchSpecs::from(expected));

        let compiled = ChainAnswer::Compiled(Box::new(chain()));
        state.reads.insert(Subscription::Chain(0), read(Answer::DiscoveryChain(Some(compiled))));
        state
            .reads
            .insert(Subscription::Chain(4), read(Answer::DiscoveryChain(Some(ChainAnswer::Broken("no way".into())))));
        let service = ServiceQuery { connect: true, passing: true, ..ServiceQuery::all("db".parse().unwrap()) };
        let selection = Selection {
            query: Query::HealthService(service),
            filter: "Service.Meta.version == v1".into(),
            near: None,
            merge: None,
        };
        let instances = WatchSpec::Read { datacenter: "dc2".into(), query: Query::Selected(Box::new(selection)) };
        assert_eq!(subscribed(&state).unwrap().get(&Subscription::Instances("v1.db".into())), Some(&instances));
        let left_out = state.left_out("dc1", true);
        assert_eq!(left_out.keys().collect::<Vec<_>>(), ["api", "far"]);
        assert_eq!(left_out["api"], "no way");
    }

    #[test]
    fn ingress_gateway_uses_its_entry_and_no_intentions() {
        let edge: ServiceName = "edge".parse().unwrap();
        let mut gateway = NodeService::new(edge.clone());
        gateway.kind = KIND_INGRESS_GATEWAY.into();
        assert_eq!(service_of(&gateway), Ok(edge.clone()));
        let mut state = ProxyState::default();
        let (of_itself, of_upstreams) = state.specs(gateway.clone(), &edge, "dc1", true);
        let topics = [
            Subscription::Completed,
            Subscription::Leaf,
            Subscription::Roots,
            Subscription::Entry,
            Subscription::Behind,
            Subscription::Mesh,
        ];
        assert_eq!((of_itself.into_keys().collect::<Vec<_>>(), of_upstreams), (topics.into(), None));
        let written = |tls| {
            let services = json!([{"Name": "db"}]);
            let listener = json!({"Port": 8080, "Protocol": "http", "Services": services, "TLS": {"Enabled": tls}});
            json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]})
        };
        for (tls, subscriptions) in [(false, 1), (true, 0)] {
            let (entry, services) = edge_of(&written(tls), &["db"]);
            state.reads = BTreeMap::from([
                (Subscription::Completed, read(Answer::Completed(Box::new(gateway.clone())))),
                (Subscription::Entry, read(Answer::ConfigEntry(Some(Box::new(entry))))),
                (Subscription::Behind, read(Answer::GatewayServices(services))),
            ]);
            let (_, of_upstreams) = state.specs(gateway.clone(), &edge, "dc1", true);
            assert_eq!(
                (of_upstreams.unwrap().len(), state.left_out("dc1", true).len()),
                (subscriptions, 1 - subscriptions)
            );
        }
    }

    #[test]
    fn snapshot_requires_leaf_roots_and_unfiltered_intentions() {
        let mut state = ProxyState::default();
        state.certificates.insert(Subscription::Leaf, leaf());
        let roots = CaRoots { active_root_id: "r1".into(), trust_domain: "t".into(), roots: Vec::new() };
        let http = json!({"HTTP": {"SanitizeXForwardedClientCert": true}});
        let mesh = ConfigEntry::parse(ConfigKind::Mesh, &http).unwrap();
        for (topic, answer) in [
            (Subscription::Completed, Answer::Completed(Box::new(proxy(vec![upstream("db"), upstream("api")])))),
            (Subscription::Chain(0), Answer::DiscoveryChain(Some(ChainAnswer::Compiled(Box::new(chain()))))),
            (Subscription::Roots, Answer::CaRoots(Some(roots))),
            (Subscription::Mesh, Answer::ConfigEntry(Some(Box::new(mesh)))),
            (Subscription::Intentions, Answer::Intentions(Vec::new())),
        ] {
            assert_eq!(state.snapshot("dc1", true), Ok(None), "before {topic}");
            state.reads.insert(topic, read(answer));
        }
        let snapshot = state.snapshot("dc1", true).unwrap().unwrap();
        assert_eq!((snapshot.leaf.key_pem.as_str(), snapshot.trust_domain.as_str()), ("key", "t"));
        assert_eq!(snapshot.mesh_http.get("SanitizeXForwardedClientCert"), Some(&json!(true)));
        let [db] = &snapshot.upstreams[..] else { panic!("{:?}", snapshot.upstreams) };
        assert_eq!(
            db.instances,
            BTreeMap::new(),
            "its instances are not loaded yet, nor is the other upstream's chain"
        );
        state.reads.insert(Subscription::Instances("v1.db".into()), read(Answer::CheckServiceNodes(Vec::new().into())));
        let snapshot = state.snapshot("dc1", true).unwrap().unwrap();
        assert_eq!(snapshot.upstreams[0].instances, BTreeMap::from([("v1.db".to_owned(), Vec::new())]));
        state.reads.get_mut(&Subscription::Intentions).unwrap().filtered_by_acls = true;
        assert!(state.snapshot("dc1", true).unwrap_err().text.contains("'intention:read' on \"web\""));
    }
}
