//! Translates an `ingress-gateway` config entry into the rows of a route table. Pure.

use std::collections::{BTreeMap, BTreeSet};

use lictor_agent_core::proxy::ingress_upstreams;
use lictor_proxy_config::{HeaderChanges, Protocol};
use lictor_route_table::{
    Attachment, Backend, BackendRef, BackendTarget, Filter, Header, Listener, ListenerProtocol, Route, RouteKind, Row,
    Rule,
};
use lictor_types::ConfigEntry;
use lictor_types::gateway::GatewayService;
use lictor_types::intention::WILDCARD;
use lictor_types::json::Opaque;
use lictor_types::policy::proxy_config::{LIMITS, PASSIVE_HEALTH_CHECK};
use lictor_types::policy::{GatewayTls, IngressGateway, IngressListener, IngressService, TlsVersion};
use lictor_types::service::Upstream;
use serde_json::Map;

use super::plans::UpstreamConfigs;

/// The id of the gateway's one certificate.
pub(super) const CERTIFICATE: &str = "mesh";

/// What an entry means.
#[derive(Default)]
pub(super) struct Translation {
    pub(super) header: Header,
    /// All rows, including the header.
    pub(super) rows: Vec<Row>,
    pub(super) configs: UpstreamConfigs,
    /// The settings that are not enforced, and what happens instead.
    pub(super) warnings: Vec<String>,
}

/// `services` are those of the entry, with its wildcards expanded.
pub(super) fn translate(entry: &ConfigEntry, services: &[GatewayService]) -> Translation {
    let mut translation = Translation::default();
    let Translation { header, rows, configs, warnings } = &mut translation;
    let gateway = entry.view::<IngressGateway>().unwrap_or_else(|error| {
        warnings.push(format!("the entry cannot be decoded, so every listener stays closed: {error}"));
        IngressGateway::default()
    });
    header.listeners =
        gateway.listeners.iter().filter_map(|written| listener(&gateway.tls, written, warnings)).collect();

    let mut backends = BTreeMap::new();
    for upstream in ingress_upstreams(entry, services) {
        let Some(listener) = header.listeners.iter().find(|it| it.port == upstream.local_bind_port) else { continue };
        let Ok(listed) = IngressService::from_upstream_config(upstream.config.as_map()) else { continue };
        let service = upstream.destination_name.to_ascii_lowercase();
        let mut backend = Backend::default();
        (backend.id, backend.target) = (format!("MeshService//{service}/0"), BackendTarget::Catalog);
        backend.chain = Some(upstream.destination_name.clone());
        rows.push(Row::Route(route(listener, &upstream, &listed, &backend.id)));
        let config = limits(&upstream.config);
        if *configs.entry(service.clone()).or_insert_with(|| config.clone()) != config {
            warnings.push(format!("{service} has different limits on several listeners; the lowest port's apply"));
        }
        backends.insert(service, backend);
    }
    rows.extend(backends.into_values().map(Row::Backend));
    rows.push(Row::Header(header.clone()));
    translation
}

/// `None` if the listener must stay closed.
fn listener(gateway: &GatewayTls, written: &IngressListener, warnings: &mut Vec<String>) -> Option<Listener> {
    let port = u16::try_from(written.port).ok()?;
    let mut warn = |warning: &str| warnings.push(format!("port {port}: {warning}"));
    let levels = [&written.tls, gateway];
    if levels.iter().any(|tls| tls.sds.is_some()) || written.services.iter().any(|service| service.tls.sds.is_some()) {
        warn("TLS.SDS is not supported, so the listener stays closed; use a Gateway with a certificate Secret");
        return None;
    }

    let has_tls = levels.iter().any(|tls| tls.enabled);
    let min_version = levels.iter().map(|tls| &tls.min_version).find(|version| version.is_set());
    let max_version = levels.iter().map(|tls| &tls.max_version).find(|version| version.is_set());
    if has_tls && matches!(min_version, Some(TlsVersion::V1_0 | TlsVersion::V1_1)) {
        warn("TLSMinVersion: versions before TLS 1.2 are not offered");
    }
    if has_tls && matches!(max_version, Some(TlsVersion::V1_0 | TlsVersion::V1_1 | TlsVersion::V1_2)) {
        warn("TLSMaxVersion has no effect; TLS 1.3 is offered");
    }

    let mut listener = Listener::default();
    listener.cipher_suites = levels.iter().map(|tls| &tls.cipher_suites).find(|names| !names.is_empty()).cloned();
    (listener.name, listener.port) = (port.to_string(), port);
    listener.protocol = match (Protocol::named(&written.protocol).is_http(), has_tls) {
        (true, false) => ListenerProtocol::Http,
        (true, true) => ListenerProtocol::Https,
        (false, false) => ListenerProtocol::Tcp,
        (false, true) => ListenerProtocol::TlsTerminate,
    };
    listener.certificates.extend(has_tls.then(|| CERTIFICATE.to_owned()));
    listener.requires_tls13 = min_version == Some(&TlsVersion::V1_3);
    Some(listener)
}

fn route(listener: &Listener, upstream: &Upstream, listed: &IngressService, backend: &str) -> Route {
    let (mut route, mut attachment) = (Route::default(), Attachment::default());
    let (mut rule, mut reference) = (Rule::default(), BackendRef::default());
    route.id = format!("IngressGateway/{}/{}", listener.port, upstream.destination_name);
    route.kind = match listener.protocol {
        ListenerProtocol::Tcp => RouteKind::Tcp,
        ListenerProtocol::TlsTerminate => RouteKind::Tls,
        _ => RouteKind::Router,
    };
    attachment.listener.clone_from(&listener.name);
    if route.kind == RouteKind::Router {
        attachment.hostnames = hostnames(&upstream.destination_name, &listed.hosts);
        let changes = |modifiers| HeaderChanges::from_view(Some(modifiers));
        rule.filters.extend(listed.request_headers.as_ref().map(changes).map(Filter::RequestHeaders));
        rule.filters.extend(listed.response_headers.as_ref().map(changes).map(Filter::ResponseHeaders));
    }
    (reference.backend, reference.weight) = (Some(backend.to_owned()), 1);
    rule.backends = vec![reference];
    (route.attachments, route.rules) = (vec![attachment], vec![rule]);
    route
}

/// The service's hosts without their ports; none if it takes every host.
fn hostnames(service: &str, hosts: &[String]) -> Vec<String> {
    let names = hosts.iter().filter_map(|host| host.split(':').next());
    let names: BTreeSet<String> = names.map(|name| name.trim_end_matches('.').to_ascii_lowercase()).collect();
    if names.is_empty() {
        vec![format!("{}.ingress.*", service.to_ascii_lowercase())]
    } else if names.contains(WILDCARD) {
        Vec::new()
    } else {
        names.into_iter().collect()
    }
}

fn limits(config: &Opaque) -> Opaque {
    let setting = |name: &str| Some((name.to_owned(), config.get(name)?.clone()));
    [LIMITS, PASSIVE_HEALTH_CHECK].into_iter().filter_map(setting).collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use lictor_proxy_config::UpstreamSettings;
    use lictor_types::ConfigKind;
    use serde_json::Value;
    use serde_json::json;

    use super::*;

    fn translated(mut written: Value, services: &[(&str, u16)]) -> Translation {
        written["Name"] = "edge".into();
        let service = |(name, port): &(&str, u16)| GatewayService {
            service: (*name).to_owned(),
            port: *port,
            ..GatewayService::default()
        };
        let services: Vec<_> = services.iter().map(service).collect();
        translate(&ConfigEntry::parse(ConfigKind::IngressGateway, &written).unwrap(), &services)
    }

    fn routes(translation: &Translation) -> Vec<&Route> {
        translation.rows.iter().filter_map(|row| if let Row::Route(route) = row { Some(route) } else { None }).collect()
    }

    #[test]
    fn services_get_their_hosts_or_consuls_default_name() {
        let listed = json!([{"Name": "*"}, {"Name": "any", "Hosts": ["*"]},
            {"Name": "shop", "Hosts": ["Shop.example.com:80", "shop.example.com", "*.shop.example.com"],
                "RequestHeaders": {"Set": {"x-from": "edge"}}, "ResponseHeaders": {"Remove": ["server"]}}]);
        let written = json!({"Listeners": [{"Port": 80, "Protocol": "http", "Services": listed}]});
        let translation = translated(written, &[("any", 80), ("shop", 80), ("Web", 80)]);
        let routes = routes(&translation);
        let hosts: Vec<_> = routes.iter().map(|route| route.attachments[0].hostnames.join(" ")).collect();
        assert_eq!(hosts, ["", "*.shop.example.com shop.example.com", "web.ingress.*"]);
        let [Filter::RequestHeaders(request), Filter::ResponseHeaders(response)] = &routes[1].rules[0].filters[..]
        else {
            panic!("{routes:?}")
        };
        assert_eq!((request.set["x-from"].as_str(), response.remove.concat().as_str()), ("edge", "server"));
        assert_eq!(routes[2].rules[0].filters, []);
    }

    #[test]
    fn protocol_and_tls_select_the_kind_of_listener_and_route() {
        let listener = |port: u16, protocol: &str, tls: Value| json!({"Port": port, "Protocol": protocol, "TLS": tls, "Services": [{"Name": "web"}]});
        let listeners = [
            listener(1, "grpc", json!({})),
            listener(2, "http", json!({"Enabled": true})),
            listener(3, "tcp", json!({})),
            listener(4, "tcp", json!({"Enabled": true, "TLSMinVersion": "TLSv1_3"})),
        ];
        let translation = translated(json!({"Listeners": listeners}), &[1, 2, 3, 4].map(|port| ("web", port)));
        let describe = |(listener, route): (&Listener, &Route)| {
            let Listener { protocol, certificates, requires_tls13, .. } = listener;
            format!("{protocol:?} {:?} {} {requires_tls13}", route.kind, certificates.len())
        };
        let actual: Vec<_> = translation.header.listeners.iter().zip(routes(&translation)).map(describe).collect();
        assert_eq!(
            actual,
            ["Http Router 0 false", "Https Router 1 false", "Tcp Tcp 0 false", "TlsTerminate Tls 1 true"]
        );
        assert_eq!(translation.warnings, [""; 0]);
    }

    #[test]
    fn listener_with_sds_stays_closed_and_ignored_settings_are_reported() {
        let sds = json!({"SDS": {"ClusterName": "sds", "CertResource": "shop"}});
        let written = json!({"Listeners": [
            {"Port": 1, "Protocol": "http", "Services": [{"Name": "web", "Hosts": ["a.example"], "TLS": sds}]},
            {"Port": 2, "TLS": {"Enabled": true, "TLSMaxVersion": "TLSv1_2"}, "Services": [{"Name": "db"}]},
        ]});
        let translation = translated(written, &[("db", 2), ("web", 1)]);
        assert_eq!(Vec::from_iter(translation.header.listeners.iter().map(|it| it.port)), [2]);
        assert_eq!(routes(&translation).len(), 1);
        let [closed, ignored] = &translation.warnings[..] else { panic!("{:?}", translation.warnings) };
        assert!(closed.starts_with("port 1: TLS.SDS") && ignored.starts_with("port 2: TLSMaxVersion"));
    }

    #[test]
    fn limits_of_a_service_override_the_defaults() {
        let written = json!({"Defaults": {"MaxConnections": 9, "MaxPendingRequests": 8},
            "Listeners": [{"Port": 1, "Services": [{"Name": "Db", "MaxConnections": 3}]}]});
        let config = translated(written, &[("Db", 1)]).configs.remove("db").unwrap();
        let limits = UpstreamSettings::of(&Upstream { config, ..Upstream::new("db".into()) }).limits.unwrap();
        assert_eq!((limits.connections, limits.pending_requests), (Some(3), Some(8)));
    }
}
