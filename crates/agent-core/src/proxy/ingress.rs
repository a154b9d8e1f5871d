//! Converts an ingress gateway's config entry to upstreams.

use lictor_types::config_entry::{ConfigEntry, DEFAULT_PROTOCOL};
use lictor_types::gateway::GatewayService;
use lictor_types::intention::WILDCARD;
use lictor_types::service::Upstream;
use serde_json::{Map, Value, json};

/// The config key that marks an upstream whose listener requires TLS.
const TLS: &str = "TLS";
const LIMITS: [&str; 3] = ["MaxConnections", "MaxPendingRequests", "MaxConcurrentRequests"];
/// Service settings copied unchanged from the entry.
const PASSED_ON: [&str; 3] = ["Hosts", "RequestHeaders", "ResponseHeaders"];

/// One upstream per service and listener port. `entry` lists the services, except those matched by a wildcard.
pub fn upstreams(entry: &ConfigEntry, services: &[GatewayService]) -> Vec<Upstream> {
    services.iter().filter_map(|service| upstream(entry, service)).collect()
}

fn upstream(entry: &ConfigEntry, service: &GatewayService) -> Option<Upstream> {
    let listener = entry.rows("Listeners").iter().find(|it| it["Port"] == service.port)?;
    let services = listener["Services"].as_array()?;
    let named =
        |name: &str| services.iter().find(|it| it["Name"].as_str().is_some_and(|it| it.eq_ignore_ascii_case(name)));
    let listed = named(&service.service).or_else(|| named(WILDCARD))?;
    let nearest = |name: &str| {
        let listed = [&listed[name], &entry.field("Defaults")[name]];
        listed.into_iter().find(|it| !it.is_null() && **it != 0).cloned()
    };
    let limits: Map<_, _> = LIMITS.into_iter().filter_map(|name| Some((name.into(), nearest(name)?))).collect();
    let protocol = listener["Protocol"].as_str().filter(|it| !it.is_empty()).unwrap_or(DEFAULT_PROTOCOL);
    let mut config = Map::from_iter([("protocol".into(), json!(protocol))]);
    config.extend(Some(("limits".into(), limits.into())).filter(|(_, limits): &(_, Value)| *limits != json!({})));
    config.extend(nearest("PassiveHealthCheck").map(|it| ("passive_health_check".into(), it)));
    config
        .extend(PASSED_ON.map(|name| (name.into(), listed[name].clone())).into_iter().filter(|(_, it)| !it.is_null()));
    let is_on = |tls: &Value| tls["Enabled"] == true || tls["SDS"].is_object();
    if [entry.field(TLS), &listener[TLS], &listed[TLS]].into_iter().any(is_on) {
        config.insert(TLS.into(), true.into());
    }
    Some(Upstream { local_bind_port: service.port, config: config.into(), ..Upstream::new(service.service.clone()) })
}

/// Whether the listener requires TLS, which only the built-in gateway supports.
pub(super) fn wants_tls(upstream: &Upstream) -> bool {
    upstream.config.get(TLS).is_some()
}

#[cfg(test)]
mod tests {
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
