//! Mesh gateways: routing cross-datacenter traffic through them, and what a gateway forwards.

use std::collections::BTreeMap;

use lictor_peering::federation::GATEWAY_TAG;
use lictor_peering::mesh::EGRESS_TAG;
use lictor_proxy_config::PassthroughSnapshot;
use lictor_types::config_entry::ConfigKind;
use lictor_types::discovery_chain::ChainTarget;
use lictor_types::gateway::KIND_MESH_GATEWAY;
use lictor_types::json::Opaque;
use lictor_types::policy::ServiceResolver;
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, CheckServiceNode, CheckStatus, Query, Selection, ServiceName};

use super::state::{ProxyState, connected};
use super::subscription::{Subscription, WatchSpec, WatchSpecs};

/// The datacenter whose gateways carry traffic to `target`, or `None` for direct connections.
fn detour<'a>(target: &'a ChainTarget, here: &'a str) -> Option<&'a str> {
    let is_remote = target.peer.is_empty() && !target.datacenter.eq_ignore_ascii_case(here);
    match target.mesh_gateway.as_str() {
        "local" if is_remote => Some(here),
        "remote" if is_remote => Some(&target.datacenter),
        _ => None,
    }
}

/// The names of all services with instances of this kind.
fn of_kind(kind: &str) -> Query {
    let filter = format!("ServiceKind == \"{kind}\"");
    Query::Selected(Box::new(Selection { query: Query::Services(BTreeMap::new()), filter, near: None, merge: None }))
}

/// The subscriptions that only a mesh gateway needs.
pub(super) fn about_mesh(here: &str) -> WatchSpecs {
    let read = |query| WatchSpec::Read { datacenter: here.to_owned(), query };
    WatchSpecs::from([
        (Subscription::Services, read(of_kind(""))),
        (Subscription::Resolvers, read(Query::ConfigEntries(ConfigKind::ServiceResolver))),
        (Subscription::Datacenters, WatchSpec::Datacenters),
    ])
}

impl ProxyState {
    fn names(&self, topic: &Subscription) -> Vec<ServiceName> {
        match self.reads.get(topic).map(|read| &read.answer) {
            Some(Answer::Services(names)) => names.keys().filter_map(|name| name.parse().ok()).collect(),
            _ => Vec::new(),
        }
    }

    /// The subscriptions that find a datacenter's gateways.
    fn of_gateways(&self, datacenter: &str) -> WatchSpecs {
        let read = |query| WatchSpec::Read { datacenter: datacenter.to_owned(), query };
        let all = Subscription::Gateways(datacenter.to_owned());
        let instances = self.names(&all).into_iter().map(|name| {
            let topic = Subscription::Gateway(datacenter.to_owned(), name.as_str().to_owned());
            (topic, read(Query::HealthService(ServiceQuery::all(name))))
        });
        let mut specs: WatchSpecs = instances.collect();
        specs.insert(all, read(of_kind(KIND_MESH_GATEWAY)));
        specs
    }

    /// The gateways of a datacenter; none while some of them are unknown.
    fn gateways(&self, datacenter: &str) -> Option<Vec<CheckServiceNode>> {
        let all = Subscription::Gateways(datacenter.to_owned());
        let names = self.has(&all).then(|| self.names(&all))?.into_iter();
        let topics = names.map(|name| Subscription::Gateway(datacenter.to_owned(), name.as_str().to_owned()));
        let instances: Option<Vec<_>> = topics.map(|topic| self.instances(&topic)).collect();
        let gateways = instances?.into_iter().flatten().filter(|it| it.service.kind == KIND_MESH_GATEWAY);
        // The built-in gateway is reached only by the addresses that its servers give to instances.
        Some(gateways.filter(|it| !it.service.tagged_addresses.contains_key(EGRESS_TAG)).collect())
    }

    /// Whether the target's datacenter has given its instances the addresses of its gateways, which any mode dials.
    fn is_behind_gateways(&self, target: &ChainTarget) -> bool {
        let read = self.reads.get(&Subscription::Instances(target.id.clone()));
        matches!(read.map(|it| &it.answer), Some(Answer::CheckServiceNodes(instances))
            if instances.first().is_some_and(|it| it.service.tagged_addresses.contains_key(GATEWAY_TAG)))
    }

    /// The subscriptions for the gateways on the path to `target`.
    pub(super) fn of_detour(&self, target: &ChainTarget, here: &str) -> WatchSpecs {
        let datacenter = detour(target, here).filter(|_| !self.is_behind_gateways(target));
        datacenter.map(|datacenter| self.of_gateways(datacenter)).unwrap_or_default()
    }

    /// The endpoints for `target`: its instances, or the gateways as long as one instance is healthy. `None` while
    /// unknown.
    pub(super) fn reached(&self, target: &ChainTarget, here: &str) -> Option<Vec<CheckServiceNode>> {
        let instances = self.instances(&Subscription::Instances(target.id.clone()))?;
        let Some(datacenter) = detour(target, here).filter(|_| !self.is_behind_gateways(target)) else {
            return Some(instances);
        };
        let is_healthy = |it: &CheckServiceNode| it.checks.iter().all(|check| check.status != CheckStatus::Critical);
        if instances.iter().any(is_healthy) { self.gateways(datacenter) } else { Some(Vec::new()) }
    }

    /// Local services and subsets: the name that callers use, the service, and the subset definition.
    fn local_targets(&self) -> Vec<(String, ServiceName, Opaque)> {
        let without_subset = |name: ServiceName| (name.as_str().to_owned(), name, Opaque::default());
        let mut all: Vec<_> = self.names(&Subscription::Services).into_iter().map(without_subset).collect();
        let Some(Answer::ConfigEntries(resolvers)) = self.reads.get(&Subscription::Resolvers).map(|read| &read.answer)
        else {
            return all;
        };
        for resolver in resolvers {
            // Without its subsets the gateway forwards no call to them.
            let view: ServiceResolver = resolver.view().unwrap_or_default();
            all.extend(view.each_subset().filter_map(|(subset, definition)| {
                Some((format!("{subset}.{}", resolver.name), resolver.name.parse().ok()?, definition.json().clone()))
            }));
        }
        all
    }

    fn others(&self, here: &str) -> impl Iterator<Item = &String> {
        self.datacenters.iter().flatten().filter(move |it| !it.eq_ignore_ascii_case(here))
    }

    /// The subscriptions for a mesh gateway's destinations.
    pub(super) fn of_passed_on(&self, here: &str) -> WatchSpecs {
        let local = self.local_targets().into_iter();
        let mut specs: WatchSpecs = local
            .map(|(name, service, subset)| (Subscription::Instances(name), connected(service, &subset, here)))
            .collect();
        self.others(here).for_each(|datacenter| specs.extend(self.of_gateways(datacenter)));
        specs
    }

    /// A mesh gateway's destinations, omitting those known to have no instances.
    pub(super) fn passed_on(&self, here: &str) -> Vec<PassthroughSnapshot> {
        let to_services = self.local_targets().into_iter().map(|(name, ..)| PassthroughSnapshot {
            instances: self.instances(&Subscription::Instances(name.clone())),
            service: Some(name),
            datacenter: here.to_owned(),
        });
        let to_others = self.others(here).map(|datacenter| PassthroughSnapshot {
            service: None,
            datacenter: datacenter.clone(),
            instances: self.gateways(datacenter),
        });
        let has_no_instances = |it: &PassthroughSnapshot| it.instances.as_ref().is_some_and(Vec::is_empty);
        to_services.chain(to_others).filter(|it| !has_no_instances(it)).collect()
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::config_entry::ConfigEntry;
    use lictor_types::{CheckId, HealthCheck, Index, Node, NodeService};
    use serde_json::json;

    use super::*;
    use crate::proxy::testing::{chain, read};

    fn instance(name: &str, kind: &str, status: CheckStatus) -> CheckServiceNode {
        CheckServiceNode {
            node: Node {
                id: String::new(),
                name: "n1".parse().unwrap(),
                address: "10.0.0.1".into(),
                datacenter: "dc2".into(),
                tagged_addresses: BTreeMap::new(),
                meta: BTreeMap::new(),
                create_index: Index(1),
                modify_index: Index(1),
                locality: None,
            },
            service: NodeService { kind: kind.into(), ..NodeService::new(name.parse().unwrap()) },
            checks: vec![HealthCheck::new(CheckId::try_from("alive".to_owned()).unwrap(), "alive", status, "")],
        }
    }

    fn names(names: &[&str]) -> Answer {
        Answer::Services(names.iter().map(|name| ((*name).to_owned(), Vec::new())).collect())
    }

    /// A state in which `dc2` has the mesh gateway `gate`.
    fn with_gateway() -> ProxyState {
        let mut state = ProxyState::default();
        let gate = instance("gate", KIND_MESH_GATEWAY, CheckStatus::Passing);
        let other = instance("gate", "", CheckStatus::Passing);
        state.reads.insert(Subscription::Gateways("dc2".into()), read(names(&["gate"])));
        let mut built_in = gate.clone();
        built_in.service.tagged_addresses.insert(EGRESS_TAG.into(), Default::default());
        let instances = read(Answer::CheckServiceNodes(vec![gate, other, built_in].into()));
        state.reads.insert(Subscription::Gateway("dc2".into(), "gate".into()), instances);
        state
    }

    #[test]
    fn remote_target_uses_gateways_by_mode_while_healthy() {
        let mut target = chain().targets.into_values().next().unwrap();
        let mut state = with_gateway();
        for (status, through_gateways) in [(CheckStatus::Passing, 1), (CheckStatus::Critical, 0)] {
            let there = instance("db-sidecar-proxy", "connect-proxy", status);
            let instances = read(Answer::CheckServiceNodes(vec![there.clone()].into()));
            state.reads.insert(Subscription::Instances(target.id.clone()), instances);
            for (mode, here, expected) in
                [("none", "dc1", None), ("remote", "dc2", None), ("remote", "dc1", Some("dc2"))]
            {
                target.mesh_gateway = mode.into();
                assert_eq!(detour(&target, here), expected);
                let reached = state.reached(&target, here).unwrap();
                if expected.is_none() {
                    assert_eq!(reached, std::slice::from_ref(&there));
                    assert_eq!(state.of_detour(&target, here), WatchSpecs::new());
                } else {
                    assert_eq!(reached.len(), through_gateways);
                    assert!(reached.iter().all(|it| it.service.kind == KIND_MESH_GATEWAY));
                    assert_eq!(state.of_detour(&target, here).len(), 2);
                }
            }
        }
        target.mesh_gateway = "local".into();
        assert_eq!(detour(&target, "dc1"), Some("dc1"));
        state.reads.clear();
        assert_eq!(state.reached(&target, "dc1"), None, "the result is still unknown");
    }

    #[test]
    fn gateway_forwards_to_nonempty_services_subsets_and_datacenters() {
        let mut state = with_gateway();
        let written =
            json!({"Kind": "service-resolver", "Name": "web", "Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}}});
        let resolver = ConfigEntry::parse(ConfigKind::ServiceResolver, &written).unwrap();
        state.datacenters = Some(["dc1", "dc2", "out of reach"].map(str::to_owned).into());
        state.reads.insert(Subscription::Services, read(names(&["idle", "web"])));
        state.reads.insert(Subscription::Resolvers, read(Answer::ConfigEntries(vec![resolver])));
        let subscribed = state.of_passed_on("dc1");
        let instances = ["idle", "v1.web", "web"].map(|name| Subscription::Instances(name.into()));
        let all_gateways = ["dc2", "out of reach"].map(|datacenter| Subscription::Gateways(datacenter.into()));
        let of_gateways = [&all_gateways[..], &[Subscription::Gateway("dc2".into(), "gate".into())]].concat();
        assert_eq!(subscribed.into_keys().collect::<Vec<_>>(), [&instances[..], &of_gateways].concat());
        for (topic, count) in instances.iter().zip([0, 1, 1]) {
            let sidecar = instance("web-sidecar-proxy", "connect-proxy", CheckStatus::Passing);
            state.reads.insert(topic.clone(), read(Answer::CheckServiceNodes(vec![sidecar; count].into())));
        }
        let passed_on = state.passed_on("dc1");
        let count = |it: &PassthroughSnapshot| it.instances.as_ref().map(Vec::len);
        let actual = passed_on.iter().map(|it| (it.service.as_deref(), it.datacenter.as_str(), count(it)));
        let expected = [
            (Some("web"), "dc1", Some(1)),
            (Some("v1.web"), "dc1", Some(1)),
            (None, "dc2", Some(1)),
            (None, "out of reach", None),
        ];
        assert_eq!(actual.collect::<Vec<_>>(), expected);
    }
}
