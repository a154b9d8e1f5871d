//! Merges config entries into a proxy or gateway registration, for `?merge-central-config`.
//!
//! Precedence: the registration, then `service-defaults`, then `proxy-defaults`. Envoy extensions come only from config
//! entries.

use std::collections::BTreeMap;

use lictor_types::config_entry::{ConfigKind, PROXY_DEFAULTS_NAME};
use lictor_types::gateway::is_gateway;
use lictor_types::intention::WILDCARD;
use lictor_types::json::{Opaque, OpaqueList};
use lictor_types::policy::proxy_config::{MESH_GATEWAY, PROTOCOL};
use lictor_types::policy::{
    EnvoyExtension, MeshGateway, MutualTlsMode, ProxyDefaults, ProxyMode, ServiceDefaults, UpstreamDefaults, Verbatim,
    View,
};
use lictor_types::service::{ConnectProxy, KIND_CONNECT_PROXY, Upstream};
use lictor_types::{Index, NodeService};
use serde_json::{Map, Value, json};

use crate::store::Store;

type Config = Map<String, Value>;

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

fn fill_opaque(into: &mut Opaque, from: &Config) {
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

/// Sets the mode in a registration's `MeshGateway`, unless it has one.
fn fill_gateway_mode(settings: &mut Opaque, mode: &str) {
    if MeshGateway::mode_in(settings).is_empty() && !mode.is_empty() {
        settings.set("Mode", mode.into());
    }
}

/// The `service-defaults` and `proxy-defaults` that apply to an instance. A missing one has its defaults.
struct Defaults<'a> {
    all: &'a ProxyDefaults,
    own: &'a ServiceDefaults,
}

impl<'a> Defaults<'a> {
    fn mode(&self) -> &'a ProxyMode {
        if self.own.mode.is_set() { &self.own.mode } else { &self.all.mode }
    }

    fn mesh_gateway(&self) -> &'a str {
        let modes = [&self.own.mesh_gateway.mode, &self.all.mesh_gateway.mode];
        modes.into_iter().find(|mode| !mode.is_empty()).map_or("", String::as_str)
    }

    fn proxy_config(&self) -> Config {
        let mut config = self.all.config.as_object().cloned().unwrap_or_default();
        config.extend(self.own.proxy_config());
        config
    }

    fn expose(&self) -> Config {
        let mut expose = self.all.expose.json().to_map();
        expose.extend(self.own.expose.json().to_map().into_iter().filter(|(_, value)| !is_empty(value)));
        expose
    }

    fn transparent_proxy(&self) -> Config {
        let mut settings = self.own.transparent_proxy.json().to_map();
        fill(&mut settings, self.all.transparent_proxy.json().as_map());
        settings
    }

    fn extensions(&self) -> Vec<Value> {
        self.all.envoy_extensions.iter().chain(&self.own.envoy_extensions).map(Verbatim::to_value).collect()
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
    fn overrides(&self, service: &str) -> BTreeMap<String, &UpstreamDefaults> {
        let upstreams =
            self.config_entries.view::<ServiceDefaults>(service).and_then(|own| own.upstream_config.as_ref());
        let local = upstreams.into_iter().flat_map(|all| &all.overrides).filter(|upstream| upstream.peer.is_empty());

        local.map(|upstream| (upstream.name.clone(), upstream)).collect()
    }

    /// Merges the config entries into an instance.
    pub(crate) fn complete(&self, service: &mut NodeService) {
        let Some(subject) = subject(service).map(str::to_owned) else { return };
        let entries = &self.config_entries;
        let all = entries.proxy_defaults();
        let own = entries.view::<ServiceDefaults>(&subject);
        let no_proxy_defaults = ProxyDefaults::default();
        let no_service_defaults = ServiceDefaults::default();
        let defaults = Defaults { all: all.unwrap_or(&no_proxy_defaults), own: own.unwrap_or(&no_service_defaults) };

        // Extensions can contain code and require the mesh permission, so registrations cannot set them.
        let proxy = &mut service.proxy;
        proxy.envoy_extensions = Some(OpaqueList(defaults.extensions())).filter(|list| !list.0.is_empty());
        if all.is_some() || own.is_some() || !proxy.upstreams.is_empty() {
            let upstreams = self.upstream_configs(&defaults, &subject, proxy);
            complete_proxy(proxy, &defaults);
            complete_upstreams(proxy, upstreams);
        }

        // The field that cannot be decoded may be a guard.
        let keys = [(ConfigKind::ProxyDefaults, PROXY_DEFAULTS_NAME), (ConfigKind::ServiceDefaults, &subject)];
        if keys.into_iter().any(|(kind, name)| entries.problem(kind, name).is_some()) {
            proxy.envoy_extensions.get_or_insert_default().0.push(EnvoyExtension::closed().to_value());
            proxy.mutual_tls_mode = Some(MutualTlsMode::Strict.as_str().to_owned());
        }
    }

    /// The configuration of each upstream by name, with the default for all others under the wildcard.
    fn upstream_configs(
        &self,
        defaults: &Defaults<'_>,
        subject: &str,
        proxy: &ConnectProxy,
    ) -> BTreeMap<String, Config> {
        let is_transparent =
            proxy.mode == ProxyMode::Transparent.as_str() || *defaults.mode() == ProxyMode::Transparent;
        let local = proxy.upstreams.iter().filter(|it| is_service(it)).map(|it| it.destination_name.clone());
        let mut names: Vec<String> = local.collect();
        if names.is_empty() && !is_transparent {
            return BTreeMap::new();
        }
        let overrides = self.overrides(subject);
        names.extend(overrides.keys().cloned());

        let set_gateway_mode = |config: &mut Config, mode: &str| {
            if !mode.is_empty() {
                config.insert(MESH_GATEWAY.into(), json!({"Mode": mode}));
            }
        };
        let mut general = Config::new();
        set_gateway_mode(&mut general, defaults.mesh_gateway());
        if let Some(protocol) = defaults.all.config.get(PROTOCOL).filter(|protocol| !is_empty(protocol)) {
            general.insert(PROTOCOL.into(), protocol.clone());
        }

        // The caller's own settings for all of its upstreams override those of each upstream's service.
        let upstream_defaults = defaults.own.upstream_config.as_ref().and_then(|all| all.defaults.as_ref());
        let mut of_caller = upstream_defaults.map(UpstreamDefaults::upstream_config).unwrap_or_default();
        set_gateway_mode(&mut of_caller, &MeshGateway::mode_in(&proxy.mesh_gateway));

        let mut configs = BTreeMap::new();
        for name in names {
            let mut config = general.clone();
            let of_service = self.config_entries.view::<ServiceDefaults>(&name);
            if let Some(of_service) = of_service.filter(|of_service| !of_service.protocol.is_empty()) {
                config.insert(PROTOCOL.into(), json!(of_service.protocol));
            }
            config.extend(of_caller.clone());
            config.extend(overrides.get(&name).into_iter().flat_map(|own| own.upstream_config()));
            if !config.is_empty() {
                configs.insert(name, config);
            }
        }

        general.extend(of_caller);
        if !general.is_empty() {
            configs.insert(WILDCARD.into(), general);
        }
        configs
    }
}

fn complete_proxy(proxy: &mut ConnectProxy, defaults: &Defaults<'_>) {
    fill_opaque(&mut proxy.config, &defaults.proxy_config());
    fill_opaque(&mut proxy.expose, &defaults.expose());
    fill_gateway_mode(&mut proxy.mesh_gateway, defaults.mesh_gateway());

    let transparent = defaults.transparent_proxy();
    if !transparent.is_empty() {
        fill_opaque(proxy.transparent_proxy.get_or_insert_default(), &transparent);
    }
    let logs = defaults.all.access_logs.json();
    if !logs.is_empty() {
        fill_opaque(proxy.access_logs.get_or_insert_default(), logs.as_map());
    }

    if proxy.mode.is_empty() {
        proxy.mode = defaults.mode().as_str().to_owned();
    }
    let mutual_tls = defaults.own.mutual_tls_mode.or(&defaults.all.mutual_tls_mode);
    if proxy.mutual_tls_mode.is_none() && mutual_tls.is_set() {
        proxy.mutual_tls_mode = Some(mutual_tls.as_str().to_owned());
    }
}

fn complete_upstreams(proxy: &mut ConnectProxy, mut configs: BTreeMap<String, Config>) {
    for upstream in proxy.upstreams.iter_mut().filter(|it| is_service(it)) {
        let Some(mut config) = configs.remove(&upstream.destination_name) else { continue };
        let gateway = MeshGateway::from_json(&config.remove(MESH_GATEWAY).unwrap_or_default()).unwrap_or_default();
        fill_gateway_mode(&mut upstream.mesh_gateway, &gateway.mode);
        fill_opaque(&mut upstream.config, &config);
        upstream.config.remove(MESH_GATEWAY);
    }
    if proxy.mode != "transparent" {
        return;
    }
    let named: Vec<&str> = proxy.upstreams.iter().map(|it| it.destination_name.as_str()).collect();
    let others: Vec<(String, Config)> =
        configs.into_iter().filter(|(name, _)| !named.contains(&name.as_str())).collect();
    for (name, config) in others {
        let gateway = config.get(MESH_GATEWAY).and_then(Value::as_object).cloned().unwrap_or_default();
        proxy.upstreams.push(Upstream {
            config: config.into(),
            mesh_gateway: gateway.into(),
            centrally_configured: Some(true),
            ..Upstream::new(name)
        });
    }
}
