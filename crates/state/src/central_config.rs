//! Merges config entries into a proxy or gateway registration, for `?merge-central-config`.
//!
//! Precedence: the registration, then `service-defaults`, then `proxy-defaults`. Envoy extensions come only from config
//! entries.

use std::collections::BTreeMap;

use lictor_types::config_entry::{ConfigEntry, ConfigKind, PROXY_DEFAULTS_NAME};
use lictor_types::gateway::is_gateway;
use lictor_types::intention::WILDCARD;
use lictor_types::json::{Opaque, OpaqueList};
use lictor_types::service::{ConnectProxy, KIND_CONNECT_PROXY, Upstream};
use lictor_types::{Index, NodeService};
use serde_json::{Map, Value, json};

use crate::store::Store;

type Config = Map<String, Value>;

/// Maps `service-defaults` fields to proxy config keys.
const PROXY_KEYS: [(&str, &str); 6] = [
    ("RateLimits", "rate_limits"),
    ("MaxRequestHeadersKB", "max_request_headers_kb"),
    ("BalanceInboundConnections", "balance_inbound_connections"),
    ("MaxInboundConnections", "max_inbound_connections"),
    ("LocalConnectTimeoutMs", "local_connect_timeout_ms"),
    ("LocalRequestTimeoutMs", "local_request_timeout_ms"),
];

/// Maps upstream fields to upstream config keys.
const UPSTREAM_KEYS: [(&str, &str); 7] = [
    ("EnvoyListenerJSON", "envoy_listener_json"),
    ("EnvoyClusterJSON", "envoy_cluster_json"),
    ("Protocol", "protocol"),
    ("ConnectTimeoutMs", "connect_timeout_ms"),
    ("Limits", "limits"),
    ("PassiveHealthCheck", "passive_health_check"),
    ("BalanceOutboundConnections", "balance_outbound_connections"),
];

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(it) => !it,
        Value::Number(it) => it.as_f64() == Some(0.0),
        Value::String(it) => it.is_empty(),
        Value::Array(it) => it.is_empty(),
        Value::Object(it) => it.is_empty(),
    }
}

/// Recursively fills in the keys that `into` leaves unset.
fn fill(into: &mut Config, from: &Config) {
    for (key, value) in from {
        match (into.get_mut(key), value) {
            (Some(Value::Object(into)), Value::Object(from)) => fill(into, from),
            (Some(there), _) if !is_empty(there) => {}
            _ => drop(into.insert(key.clone(), value.clone())),
        }
    }
}

fn fill_opaque(into: &mut Opaque, from: &Value) {
    let Some(from) = from.as_object() else { return };
    let mut config = into.to_map();
    fill(&mut config, from);
    *into = config.into();
}

/// The service whose config entries apply to an instance. `None` unless it is a proxy or gateway.
fn subject(service: &NodeService) -> Option<&str> {
    if service.kind == KIND_CONNECT_PROXY {
        return Some(&service.proxy.destination_service_name);
    }
    is_gateway(&service.kind).then_some(service.name.as_str())
}

fn is_service(upstream: &Upstream) -> bool {
    matches!(upstream.destination_type.as_str(), "" | "service")
}

fn mode(object: &Value) -> &str {
    object["Mode"].as_str().unwrap_or_default()
}

/// The `service-defaults` and `proxy-defaults` that apply to an instance.
struct Defaults<'a> {
    all: Option<&'a ConfigEntry>,
    own: Option<&'a ConfigEntry>,
}

impl<'a> Defaults<'a> {
    fn field(&self, name: &str) -> [&'a Value; 2] {
        [self.own, self.all].map(|entry| entry.map_or(&Value::Null, |entry| entry.field(name)))
    }

    /// The string value from the most specific entry that sets it.
    fn text(&self, name: &str) -> &'a str {
        let values = self.field(name).into_iter().filter_map(Value::as_str);
        values.into_iter().find(|text| !text.is_empty()).unwrap_or_default()
    }

    fn mesh_gateway(&self) -> &'a str {
        let modes = self.field("MeshGateway").into_iter().map(mode);
        modes.into_iter().find(|mode| !mode.is_empty()).unwrap_or_default()
    }

    fn proxy_config(&self) -> Config {
        let mut config = self.all.and_then(|entry| entry.field("Config").as_object()).cloned().unwrap_or_default();
        let Some(own) = self.own else { return config };
        let keys = PROXY_KEYS.into_iter().chain([("Protocol", "protocol")]);
        for (name, key) in keys.filter(|(name, _)| !is_empty(own.field(name))) {
            config.insert(key.into(), own.field(name).clone());
        }
        config
    }

    fn expose(&self) -> Value {
        let [own, all] = self.field("Expose");
        let mut expose = all.as_object().cloned().unwrap_or_default();
        for (key, value) in own.as_object().into_iter().flatten().filter(|(_, value)| !is_empty(value)) {
            expose.insert(key.clone(), value.clone());
        }
        Value::Object(expose)
    }

    fn transparent_proxy(&self) -> Config {
        let [own, all] = self.field("TransparentProxy");
        let mut settings = own.as_object().cloned().unwrap_or_default();
        if let Some(all) = all.as_object() {
            fill(&mut settings, all);
        }
        settings
    }

    fn extensions(&self) -> Vec<Value> {
        let [own, all] = self.field("EnvoyExtensions").map(|it| it.as_array().map_or(&[][..], Vec::as_slice));
        all.iter().chain(own).cloned().collect()
    }
}

fn merge_upstream(from: &Value, into: &mut Config) {
    for (name, key) in UPSTREAM_KEYS.into_iter().filter(|(name, _)| !is_empty(&from[*name])) {
        into.insert(key.into(), from[name].clone());
    }
    if !mode(&from["MeshGateway"]).is_empty() {
        into.insert("mesh_gateway".into(), from["MeshGateway"].clone());
    }
}

impl Store {
    /// The highest modify index of the entries merged into an instance.
    pub(crate) fn central_index(&self, service: &NodeService) -> Index {
        let entries = self.merged_entries(service).into_iter();
        entries.map(|(kind, name)| self.config_entries.index_of(kind, &name, &self.indexes)).max().unwrap_or_default()
    }

    /// The entries that are merged into an instance, including missing ones.
    pub(crate) fn merged_entries(&self, service: &NodeService) -> Vec<(ConfigKind, String)> {
        let Some(subject) = subject(service) else { return Vec::new() };
        let local = service.proxy.upstreams.iter().map(|it| it.destination_name.clone());
        let services = self.overrides(subject).into_keys().chain(local).chain([subject.to_owned()]);
        let general = (ConfigKind::ProxyDefaults, PROXY_DEFAULTS_NAME.to_owned());
        services.map(|name| (ConfigKind::ServiceDefaults, name)).chain([general]).collect()
    }

    /// The upstream overrides in a service's defaults, by name.
    fn overrides(&self, service: &str) -> BTreeMap<String, &Value> {
        let entry = self.config_entries.service_defaults(service);
        let rows = entry.and_then(|entry| entry.field("UpstreamConfig")["Overrides"].as_array());
        let rows = rows.into_iter().flatten().filter(|row| row["Peer"].as_str().unwrap_or_default().is_empty());
        rows.filter_map(|row| Some((row["Name"].as_str()?.to_owned(), row))).collect()
    }

    /// Merges the config entries into an instance.
    pub(crate) fn complete(&self, service: &mut NodeService) {
        let Some(subject) = subject(service).map(str::to_owned) else { return };
        let defaults = Defaults {
            all: self.config_entries.proxy_defaults().map(|entry| &**entry),
            own: self.config_entries.service_defaults(&subject).map(|entry| &**entry),
        };
        // Extensions can contain code and require the mesh permission, so registrations cannot set them.
        service.proxy.envoy_extensions = Some(OpaqueList(defaults.extensions())).filter(|list| !list.0.is_empty());
        if defaults.all.is_none() && defaults.own.is_none() && service.proxy.upstreams.is_empty() {
            return;
        }
        let upstreams = self.upstream_configs(&defaults, &subject, &service.proxy);
        let proxy = &mut service.proxy;
        fill_opaque(&mut proxy.config, &Value::Object(defaults.proxy_config()));
        fill_opaque(&mut proxy.expose, &defaults.expose());
        let transparent = defaults.transparent_proxy();
        if !transparent.is_empty() {
            fill_opaque(proxy.transparent_proxy.get_or_insert_default(), &Value::Object(transparent));
        }
        let [_, logs] = defaults.field("AccessLogs");
        if !is_empty(logs) {
            fill_opaque(proxy.access_logs.get_or_insert_default(), logs);
        }
        if proxy.mesh_gateway.text("Mode").is_empty() && !defaults.mesh_gateway().is_empty() {
            proxy.mesh_gateway.set("Mode", defaults.mesh_gateway().into());
        }
        if proxy.mode.is_empty() {
            proxy.mode = defaults.text("Mode").to_owned();
        }
        if proxy.mutual_tls_mode.is_none() && !defaults.text("MutualTLSMode").is_empty() {
            proxy.mutual_tls_mode = Some(defaults.text("MutualTLSMode").to_owned());
        }
        complete_upstreams(proxy, upstreams);
    }

    /// The configuration of each upstream by name, with the default for all others under the wildcard.
    fn upstream_configs(
        &self,
        defaults: &Defaults<'_>,
        subject: &str,
        proxy: &ConnectProxy,
    ) -> BTreeMap<String, Config> {
        let is_transparent = [proxy.mode.as_str(), defaults.text("Mode")].contains(&"transparent");
        let local = proxy.upstreams.iter().filter(|it| is_service(it)).map(|it| it.destination_name.clone());
        let mut names: Vec<String> = local.collect();
        if names.is_empty() && !is_transparent {
            return BTreeMap::new();
        }
        let overrides = self.overrides(subject);
        names.extend(overrides.keys().cloned());
        let own_mode = proxy.mesh_gateway.text("Mode");
        let mut general = Config::new();
        if !defaults.mesh_gateway().is_empty() {
            general.insert("mesh_gateway".into(), json!({"Mode": defaults.mesh_gateway()}));
        }
        let protocol = defaults.all.and_then(|entry| entry.field("Config").get("protocol"));
        if let Some(protocol) = protocol.filter(|protocol| !is_empty(protocol)) {
            general.insert("protocol".into(), protocol.clone());
        }
        let upstream_defaults = defaults.own.map_or(&Value::Null, |entry| &entry.field("UpstreamConfig")["Defaults"]);
        let put_own_mode = |config: &mut Config| {
            if !own_mode.is_empty() {
                config.insert("mesh_gateway".into(), json!({"Mode": own_mode}));
            }
        };
        let mut configs = BTreeMap::new();
        for name in names {
            let mut config = general.clone();
            let protocol_field = self.config_entries.service_defaults(&name).map(|entry| entry.field("Protocol"));
            if let Some(protocol) = protocol_field.filter(|protocol| !is_empty(protocol)) {
                config.insert("protocol".into(), protocol.clone());
            }
            merge_upstream(upstream_defaults, &mut config);
            put_own_mode(&mut config);
            if let Some(own) = overrides.get(&name) {
                merge_upstream(own, &mut config);
            }
            if !config.is_empty() {
                configs.insert(name, config);
            }
        }
        merge_upstream(upstream_defaults, &mut general);
        put_own_mode(&mut general);
        if !general.is_empty() {
            configs.insert(WILDCARD.into(), general);
        }
        configs
    }
}

fn complete_upstreams(proxy: &mut ConnectProxy, mut configs: BTreeMap<String, Config>) {
    for upstream in proxy.upstreams.iter_mut().filter(|it| is_service(it)) {
        let Some(mut config) = configs.remove(&upstream.destination_name) else { continue };
        let gateway = config.remove("mesh_gateway").unwrap_or_default();
        if upstream.mesh_gateway.text("Mode").is_empty() && !mode(&gateway).is_empty() {
            upstream.mesh_gateway.set("Mode", gateway["Mode"].clone());
        }
        fill_opaque(&mut upstream.config, &Value::Object(config));
        upstream.config.remove("mesh_gateway");
    }
    if proxy.mode != "transparent" {
        return;
    }
    let named: Vec<&str> = proxy.upstreams.iter().map(|it| it.destination_name.as_str()).collect();
    let others: Vec<(String, Config)> =
        configs.into_iter().filter(|(name, _)| !named.contains(&name.as_str())).collect();
    for (name, config) in others {
        let gateway = config.get("mesh_gateway").and_then(Value::as_object).cloned().unwrap_or_default();
        proxy.upstreams.push(Upstream {
            config: config.into(),
            mesh_gateway: gateway.into(),
            centrally_configured: Some(true),
            ..Upstream::new(name)
        });
    }
}
