//! Converts an ingress gateway's config entry to upstreams.

use lictor_types::config_entry::{ConfigEntry, DEFAULT_PROTOCOL};
use lictor_types::gateway::GatewayService;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::proxy_config::{PROTOCOL, REQUIRES_TLS};
use lictor_types::policy::{GatewayTls, IngressGateway};
use lictor_types::service::Upstream;

/// One upstream per service and listener port. `entry` lists the services, except those matched by a wildcard.
///
/// An entry that cannot be decoded has none.
pub fn upstreams(entry: &ConfigEntry, services: &[GatewayService]) -> Vec<Upstream> {
    let gateway: IngressGateway = entry.view().unwrap_or_default();

    services.iter().filter_map(|service| upstream(&gateway, service)).collect()
}

fn upstream(gateway: &IngressGateway, service: &GatewayService) -> Option<Upstream> {
    let listener = gateway.listeners.iter().find(|listener| listener.port == service.port.into())?;
    let named = |name: &str| listener.services.iter().find(|listed| listed.name.eq_ignore_ascii_case(name));
    let listed = named(&service.service).or_else(|| named(WILDCARD))?;

    let mut config = listed.upstream_config(&gateway.defaults);
    let protocol = if listener.protocol.is_empty() { DEFAULT_PROTOCOL } else { &listener.protocol };
    config.insert(PROTOCOL.into(), protocol.into());

    let is_on = |tls: &GatewayTls| tls.enabled || tls.sds.is_some();
    if is_on(&gateway.tls) || is_on(&listener.tls) || listed.tls.sds.is_some() {
        config.insert(REQUIRES_TLS.into(), true.into());
    }

    Some(Upstream { local_bind_port: service.port, config: config.into(), ..Upstream::new(service.service.clone()) })
}

/// Whether the listener requires TLS, which only the built-in gateway supports.
pub(super) fn wants_tls(upstream: &Upstream) -> bool {
    upstream.config.get(REQUIRES_TLS).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::proxy::testing::edge;

    #[test]
    fn service_settings_override_gateway_defaults() {
        let (entry, services) = edge(
            &json!({
                "Kind": "ingress-gateway", "Name": "edge",
                "Defaults": {"MaxConnections": 9, "MaxPendingRequests": 8},
                "Listeners": [
                    {"Port": 80, "Services": [{"Name": "api"}]},
                    {"Port": 8080, "Protocol": "http", "Services": [
                        {"Name": "*"}, {"Name": "api", "Hosts": ["api.example.com"], "MaxConnections": 3},
                    ]},
                ],
            }),
            &["api", "web"],
        );
        let upstreams = upstreams(&entry, &services);
        let [api, web] = &upstreams[..] else { panic!("{upstreams:?}") };
        assert_eq!((api.local_bind_port, api.config.text("protocol")), (8080, "http"));
        assert_eq!(api.config.get("Hosts"), Some(&json!(["api.example.com"])));
        assert_eq!(api.config.get("limits"), Some(&json!({"MaxConnections": 3, "MaxPendingRequests": 8})));
        assert_eq!(web.config.get("limits"), Some(&json!({"MaxConnections": 9, "MaxPendingRequests": 8})));
        assert!(!wants_tls(api) && !wants_tls(web));
    }

    #[test]
    fn gateway_or_listener_tls_marks_upstream() {
        let tls = json!({"Enabled": true});
        let listener = json!({"Port": 8080, "Protocol": "http", "Services": [{"Name": "api"}]});
        let mut with_tls = listener.clone();
        with_tls["TLS"] = tls.clone();
        for written in [
            json!({"Kind": "ingress-gateway", "Name": "edge", "TLS": tls, "Listeners": [listener]}),
            json!({"Kind": "ingress-gateway", "Name": "edge", "Listeners": [with_tls]}),
        ] {
            let (entry, services) = edge(&written, &["api"]);
            assert!(wants_tls(&upstreams(&entry, &services)[0]), "{written}");
        }
    }
}
