//! Services behind a terminating gateway. The gateway acts as the sidecar of each.

use lictor_proxy_config::LinkedServiceSnapshot;
use lictor_types::gateway::{GatewayService, KIND_TERMINATING_GATEWAY};
use lictor_types::query::ServiceQuery;
use lictor_types::service::{ConnectProxy, KIND_CONNECT_PROXY};
use lictor_types::{Answer, ApiError, NodeService, Query, ServiceName};

use super::state::{ProxyState, about};
use super::subscription::{Subscription, WatchSpec, WatchSpecs};

/// Scopes a subscription to one linked service.
fn of(link: &GatewayService) -> impl Fn(Subscription) -> Subscription {
    move |topic| Subscription::Linked(link.service.clone(), Box::new(topic))
}

fn instances() -> Subscription {
    Subscription::Instances(String::new())
}

impl ProxyState {
    fn links(&self) -> impl Iterator<Item = &GatewayService> {
        let links = self.behind().unwrap_or_default();
        links.iter().filter(|link| link.gateway_kind == KIND_TERMINATING_GATEWAY)
    }

    /// The subscriptions for the services behind `gateway`.
    pub(super) fn of_linked(&self, gateway: &NodeService, here: &str) -> WatchSpecs {
        let mut specs = WatchSpecs::new();
        for link in self.links() {
            // Names in the catalog always parse.
            let Ok(service) = link.service.parse::<ServiceName>() else { continue };
            let proxy = ConnectProxy { destination_service_name: link.service.clone(), ..ConnectProxy::default() };
            let sidecar = NodeService {
                kind: KIND_CONNECT_PROXY.into(),
                proxy: proxy.into(),
                ..NodeService::new(gateway.name.clone())
            };
            let mut of_it = about(sidecar, &service, here);
            let query = Query::HealthService(ServiceQuery::all(service));
            of_it.insert(instances(), WatchSpec::Read { datacenter: here.to_owned(), query });
            specs.extend(of_it.into_iter().map(|(topic, spec)| (of(link)(topic), spec)));
        }
        specs
    }

    /// The services behind a terminating gateway, as far as they are known.
    pub(super) fn linked(&self, here: &str, default_allow: bool) -> Vec<LinkedServiceSnapshot> {
        let snapshot = |link: &GatewayService| {
            let Answer::Completed(sidecar) = &self.reads.get(&of(link)(Subscription::Completed))?.answer else {
                return None;
            };
            // Fail closed: omit a service whose intentions cannot be read.
            let sidecar = self.plain(sidecar, of(link), here, default_allow).ok()??;
            let instances = self.instances(&of(link)(instances())).unwrap_or_default();
            Some(LinkedServiceSnapshot { sidecar, link: link.clone(), instances })
        };
        self.links().filter_map(snapshot).collect()
    }

    /// The linked services that were omitted, with reasons.
    pub(super) fn unlinked(&self) -> impl Iterator<Item = (String, String)> {
        self.links().filter_map(|link| {
            let Answer::Completed(sidecar) = &self.reads.get(&of(link)(Subscription::Completed))?.answer else {
                return None;
            };
            let ApiError { text, .. } = self.intentions(sidecar, &of(link)(Subscription::Intentions)).err()?;
            Some((link.service.clone(), text))
        })
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::{CaRoots, CheckServiceNode};

    use super::*;
    use crate::proxy::testing::{edge, leaf, read};

    #[test]
    fn linked_service_is_watched_like_sidecar_and_fails_closed() {
        let exit: ServiceName = "exit".parse().unwrap();
        let gateway = NodeService { kind: KIND_TERMINATING_GATEWAY.into(), ..NodeService::new(exit.clone()) };
        let entry = serde_json::json!({"Kind": "ingress-gateway", "Name": "exit"});
        let mut services = edge(&entry, &["shop"]).1;
        services[0].gateway_kind = KIND_TERMINATING_GATEWAY.into();
        let of_shop = of(&services[0]);
        let mut state = ProxyState::default();
        state.reads.insert(Subscription::Completed, read(Answer::Completed(Box::new(gateway.clone()))));
        assert_eq!(state.specs(gateway.clone(), &exit, "dc1", true).1, None);
        state.reads.insert(Subscription::Behind, read(Answer::GatewayServices(services.clone())));
        let subscribed = state.specs(gateway, &exit, "dc1", true).1.unwrap();
        let topics = [Subscription::Completed, Subscription::Leaf, Subscription::Intentions, instances()];
        assert_eq!(subscribed.keys().cloned().collect::<Vec<_>>(), topics.map(&of_shop));
        let WatchSpec::Read { query: Query::Completed(sidecar), .. } = &subscribed[&of_shop(Subscription::Completed)]
        else {
            panic!("{subscribed:?}")
        };
        assert_eq!(
            (sidecar.kind.as_str(), sidecar.proxy.destination_service_name.as_str()),
            (KIND_CONNECT_PROXY, "shop")
        );

        let roots = CaRoots { active_root_id: "r1".into(), trust_domain: "t".into(), roots: Vec::new() };
        state.certificates.extend([Subscription::Leaf, of_shop(Subscription::Leaf)].map(|topic| (topic, leaf())));
        for (topic, answer) in [
            (Subscription::Roots, Answer::CaRoots(Some(roots))),
            (Subscription::Mesh, Answer::ConfigEntry(None)),
            (of_shop(Subscription::Completed), Answer::Completed(sidecar.clone())),
            (of_shop(instances()), Answer::CheckServiceNodes(Vec::<CheckServiceNode>::new().into())),
            (of_shop(Subscription::Intentions), Answer::Intentions(Vec::new())),
        ] {
            assert_eq!(state.linked("dc1", true), [], "before {topic}");
            state.reads.insert(topic, read(answer));
        }
        let snapshot = state.snapshot("dc1", true).unwrap().unwrap();
        assert_eq!(snapshot.linked[0].sidecar.proxy, **sidecar);
        assert_eq!(state.left_out("dc1", true).len(), 0);
        state.reads.get_mut(&of_shop(Subscription::Intentions)).unwrap().filtered_by_acls = true;
        assert_eq!(state.snapshot("dc1", true).unwrap().unwrap().linked, []);
        assert!(state.left_out("dc1", true)["shop"].contains("'intention:read'"));
    }
}
