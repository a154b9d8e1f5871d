//! Implied upstreams of a transparent proxy: every service that intentions allow its service to call. Traffic to them
//! is redirected to the proxy.

use lictor_types::intention::{WILDCARD, decide};
use lictor_types::policy::proxy_config::PROTOCOL;
use lictor_types::query::IntentionMatch;
use lictor_types::service::Upstream;
use lictor_types::{Action, Answer, Intention, NodeService, Query};

use super::state::{ProxyState, carried, is_dialled};
use super::subscription::Subscription;

/// Maximum implied upstreams. Each holds two blocking queries on a server.
pub(super) const IMPLIED_MAX: usize = 500;

/// The subscriptions that find the implied upstreams.
pub(super) fn specs(proxy: &NodeService) -> Vec<(Subscription, Query)> {
    if !proxy.is_transparent() {
        return Vec::new();
    }
    let calls = IntentionMatch { by_source: true, name: proxy.proxy.destination_service_name.clone() };
    vec![(Subscription::Callable, Query::VirtualAddresses), (Subscription::Calls, Query::IntentionMatch(calls))]
}

impl ProxyState {
    /// The implied upstreams of `proxy` in this datacenter, sorted by name.
    ///
    /// Only services with a virtual IP are in the mesh, and only they can be dialed without an explicit upstream.
    pub(super) fn implied<'a>(
        &'a self,
        proxy: &'a NodeService,
        here: &'a str,
        default_allow: bool,
    ) -> impl Iterator<Item = Upstream> + 'a {
        let answer = |topic| self.reads.get(&topic).filter(|_| proxy.is_transparent()).map(|read| &read.answer);
        let (services, intentions) = match (answer(Subscription::Callable), answer(Subscription::Calls)) {
            (Some(Answer::VirtualAddresses(services)), Some(Answer::Intentions(intentions))) => {
                (services.as_slice(), intentions.as_slice())
            }
            _ => (&[][..], &[][..]),
        };
        let own = proxy.proxy.destination_service_name.as_str();
        let may_call = move |service: &str| match decide(intentions, own, service) {
            // An L7 intention may allow some requests, and one with ports some calls.
            Some(Intention { source, .. }) => source.rule().action() != Some(Action::Deny),
            None => default_allow,
        };
        let is_named = move |service: &str| {
            let is_near = |it: &Upstream| ["", here].contains(&it.datacenter.as_str());
            let is_it = |it: &Upstream| it.destination_name == service && is_near(it) && !it.is_query();
            carried(proxy).any(|(_, upstream)| is_it(upstream))
        };
        let names = services.iter().map(|entry| entry.service.as_str());
        let names = names.filter(move |name| !name.eq_ignore_ascii_case(own) && may_call(name) && !is_named(name));
        names.map(|name| configured(proxy, name))
    }

    /// The warning to log if there are too many implied upstreams.
    pub(super) fn beyond_limit(
        &self,
        proxy: &NodeService,
        here: &str,
        default_allow: bool,
    ) -> Option<(String, String)> {
        self.implied(proxy, here, default_allow).nth(IMPLIED_MAX)?;
        let why = format!(
            "its service may call more than {IMPLIED_MAX} others; only the first by name are configured: allow \
             fewer in intentions, or declare the rest as explicit upstreams"
        );
        Some((WILDCARD.into(), why))
    }

    /// The mesh's `MeshDestinationsOnly` setting, or `None` while unknown.
    pub(super) fn mesh_destinations_only(&self) -> Option<bool> {
        Some(self.mesh()?.transparent_proxy.mesh_destinations_only)
    }
}

/// The upstream with its central config, falling back to the wildcard's.
fn configured(proxy: &NodeService, service: &str) -> Upstream {
    let of = |name: &str| proxy.proxy.upstreams.iter().find(|it| !is_dialled(it) && it.destination_name == name);
    let Some(configured) = of(service).or_else(|| of(WILDCARD)) else { return Upstream::new(service.into()) };
    let mut upstream = Upstream { destination_name: service.into(), datacenter: String::new(), ..configured.clone() };
    if configured.destination_name == WILDCARD {
        // The service's own protocol overrides the global default.
        upstream.config.remove(PROTOCOL);
    }
    upstream
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lictor_types::config_entry::ConfigKind;
    use lictor_types::gateway::VirtualAddress;
    use lictor_types::intention::precedence;
    use lictor_types::{ConfigEntry, Index, Intention, SourceIntention};
    use serde_json::json;

    use super::*;
    use crate::proxy::testing::{proxy, read};

    fn transparent(upstreams: Vec<Upstream>) -> NodeService {
        let mut proxy = proxy(upstreams);
        proxy.proxy.mode = "transparent".into();
        proxy
    }

    fn intention(destination: &str, source: serde_json::Value) -> Intention {
        let mut source: SourceIntention = serde_json::from_value(source).unwrap();
        source.precedence = precedence(&source.name, destination);
        let (create_index, modify_index) = (Index(1), Index(1));
        Intention { destination: destination.into(), source, create_index, modify_index, meta: BTreeMap::new() }
    }

    /// A state with these mesh services and these intentions for source `web`.
    fn state(services: &[&str], intentions: Vec<Intention>) -> ProxyState {
        let address = |(service, index): (&&str, u32)| VirtualAddress {
            service: (*service).into(),
            place: index,
            manual: Vec::new(),
            create_index: Index(1),
            modify_index: Index(1),
        };
        let mut state = ProxyState::default();
        let services = services.iter().zip(1..).map(address).collect();
        state.reads.insert(Subscription::Callable, read(Answer::VirtualAddresses(services)));
        state.reads.insert(Subscription::Calls, read(Answer::Intentions(intentions)));
        state
    }

    fn names(state: &ProxyState, proxy: &NodeService, default_allow: bool) -> Vec<String> {
        state.implied(proxy, "dc1", default_allow).map(|it| it.destination_name).collect()
    }

    #[test]
    fn implied_upstreams_follow_intentions() {
        let permission = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/open"}}]);
        let state = state(
            &["api", "db", "pay", "web"],
            vec![
                intention("api", json!({"Name": "web", "Permissions": permission})),
                intention("db", json!({"Name": "web", "Action": "deny"})),
            ],
        );
        let proxy = transparent(Vec::new());
        assert_eq!(names(&state, &proxy, true), ["api", "pay"]);
        assert_eq!(names(&state, &proxy, false), ["api"]);
        assert!(names(&state, &super::tests::proxy(Vec::new()), true).is_empty(), "of another mode");
    }

    #[test]
    fn explicit_upstream_is_not_also_implied() {
        let state = state(&["api", "db"], Vec::new());
        let named = |datacenter: &str| Upstream {
            local_bind_port: 9191,
            datacenter: datacenter.into(),
            ..Upstream::new("api".into())
        };
        assert_eq!(names(&state, &transparent(vec![named("")]), true), ["db"]);
        assert_eq!(names(&state, &transparent(vec![named("dc1")]), true), ["db"]);
        assert_eq!(names(&state, &transparent(vec![named("dc2")]), true), ["api", "db"]);
    }

    #[test]
    fn wildcard_config_applies_except_protocol() {
        let state = state(&["api", "db"], Vec::new());
        let configured = |name: &str, timeout: u32| Upstream {
            config: json!({"protocol": "http", "connect_timeout_ms": timeout}).as_object().unwrap().clone().into(),
            ..Upstream::new(name.into())
        };
        let proxy = transparent(vec![configured(WILDCARD, 1), configured("db", 2)]);
        let implied: Vec<Upstream> = state.implied(&proxy, "dc1", true).collect();
        let config = json!({"connect_timeout_ms": 1}).as_object().unwrap().clone().into();
        assert_eq!(implied, [Upstream { config, ..Upstream::new("api".into()) }, configured("db", 2)]);
    }

    #[test]
    fn mesh_destinations_only_is_unknown_until_read() {
        let mut state = ProxyState::default();
        assert_eq!(state.mesh_destinations_only(), None);
        for (only, expected) in [(None, false), (Some(false), false), (Some(true), true)] {
            let written = only.map(|only| json!({"Kind": "mesh", "TransparentProxy": {"MeshDestinationsOnly": only}}));
            let mesh = written.map(|it| Box::new(ConfigEntry::parse(ConfigKind::Mesh, &it).unwrap()));
            state.reads.insert(Subscription::Mesh, read(Answer::ConfigEntry(mesh)));
            assert_eq!(state.mesh_destinations_only(), Some(expected));
        }
    }

    #[test]
    fn excess_implied_upstreams_are_reported() {
        let services: Vec<String> = (0..=IMPLIED_MAX).map(|number| format!("s{number:04}")).collect();
        let services: Vec<&str> = services.iter().map(String::as_str).collect();
        for (count, is_too_much) in [(IMPLIED_MAX, false), (IMPLIED_MAX + 1, true)] {
            let mut state = state(&services[..count], Vec::new());
            let proxy = Box::new(transparent(Vec::new()));
            state.reads.insert(Subscription::Completed, read(Answer::Completed(proxy.clone())));
            let (_, specs) = state.specs(*proxy, &"web".parse().unwrap(), "dc1", true);
            let chains = specs.unwrap().into_keys().filter(|topic| matches!(topic, Subscription::Implied(_)));
            assert_eq!(chains.count(), IMPLIED_MAX);
            assert_eq!(state.left_out("dc1", true).contains_key(WILDCARD), is_too_much);
        }
    }
}
