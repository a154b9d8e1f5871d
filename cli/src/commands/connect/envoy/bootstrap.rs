//! Envoy's bootstrap configuration: the proxy's identity and the address of the agent's xDS server.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::tags;
use crate::commands::connect::proxy::listened;
use crate::output::Failure;

/// Cluster name of the agent.
const AGENT: &str = "local_agent";
/// Cluster name of Envoy's admin API, parts of which public listeners expose.
const ADMIN: &str = "self_admin";
/// Admin API path of Envoy's metrics in Prometheus format.
const PROMETHEUS_PAGE: &str = "/stats/prometheus";

/// Bootstrap inputs from the flags and the agent.
pub(super) struct Start {
    /// The proxy's service ID.
    pub(super) id: String,
    /// The proxy's node, if not the agent's.
    pub(super) node: Option<String>,
    /// The proxied service, or the gateway's own name.
    pub(super) service: String,
    /// The proxy's datacenter.
    pub(super) datacenter: String,
    /// The agent's gRPC address, in Envoy's format.
    pub(super) agent: Value,
    /// PEM CA certificates that verify the agent, or `None` for plaintext.
    pub(super) agent_authorities: Option<String>,
    /// Secret of the ACL token sent to the agent.
    pub(super) token: Option<String>,
    /// Bind address of the admin API.
    pub(super) admin: SocketAddr,
    /// Access log path of the admin API.
    pub(super) admin_log: String,
    /// Bind address of the `/ready` listener.
    pub(super) ready: Option<SocketAddr>,
    /// Settings of the Prometheus listener.
    pub(super) prometheus: Prometheus,
    /// Also emit the tags that Consul 1.9 deprecated.
    pub(super) with_old_tags: bool,
}

/// Settings of the Prometheus listener, used if the registration sets its address.
pub(super) struct Prometheus {
    /// The scrape path.
    pub(super) path: String,
    /// Local port that serves the metrics instead of Envoy.
    pub(super) backend: Option<u16>,
    /// TLS transport socket in Envoy's format, or `None` for plain HTTP.
    pub(super) tls: Option<Value>,
}

/// The bootstrap keys of a proxy's `Config`. The agent reads the other keys.
pub(super) struct Settings<'a> {
    config: &'a Value,
    variable: &'a dyn Fn(&str) -> Option<String>,
}

impl<'a> Settings<'a> {
    /// Wraps `config`, with a lookup for the environment variables that it may reference.
    pub(super) fn new(config: &'a Value, variable: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Self { config, variable }
    }

    /// Returns a string value, or `None` if it is unset or empty.
    fn text(&self, key: &str) -> Result<Option<&'a str>, Failure> {
        match &self.config[key] {
            Value::Null => Ok(None),
            Value::String(text) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
            other => Err(Failure::new(format!("{key} in the proxy's configuration must be a string, not {other}"))),
        }
    }

    fn address(&self, key: &str) -> Result<Option<SocketAddr>, Failure> {
        let parsed = self.text(key)?.map(listened).transpose();
        parsed.map_err(Failure::because(format!("{key} in the proxy's configuration")))
    }

    /// Parses a string value as JSON.
    fn json(&self, key: &str) -> Result<Option<Value>, Failure> {
        let parsed = self.text(key)?.map(serde_json::from_str).transpose();
        parsed.map_err(Failure::because(format!("{key} in the proxy's configuration")))
    }

    /// Parses a string value as comma-separated JSON objects.
    fn objects(&self, key: &str) -> Result<Vec<Value>, Failure> {
        let text = format!("[{}]", self.text(key)?.unwrap_or_default());
        serde_json::from_str(&text).map_err(Failure::because(format!("{key} in the proxy's configuration")))
    }

    /// Builds a stats sink from `udp://IP:PORT` or `unix:///PATH`. Expands `${HOST_IP}`, or a value of the form
    /// `$NAME`.
    fn sink(&self, key: &str, name: &str, kind: &str) -> Result<Option<Value>, Failure> {
        let Some(text) = self.text(key)? else { return Ok(None) };
        let url = match text.strip_prefix('$').filter(|name| !name.starts_with('{')) {
            Some(name) => (self.variable)(name).unwrap_or_default(),
            None => text.replace("${HOST_IP}", &(self.variable)("HOST_IP").unwrap_or_default()),
        };
        let address = match (url.strip_prefix("unix://"), url.strip_prefix("udp://").map(str::parse::<SocketAddr>)) {
            (Some(path), _) => pipe(path),
            (_, Some(Ok(address))) => socket(address),
            _ => {
                let expected =
                    "expected udp://IP:PORT, unix:///PATH, or $NAME of an environment variable set to either";
                return Err(Failure::new(format!(
                    "{key} in the proxy's configuration resolves to {url:?}: {expected}"
                )));
            }
        };
        Ok(Some(json!({ "name": name, "typed_config": typed(kind, json!({ "address": address })) })))
    }
}

/// A socket address in Envoy's format.
pub(super) fn socket(address: SocketAddr) -> Value {
    json!({ "socket_address": { "address": address.ip().to_string(), "port_value": address.port() } })
}

/// A Unix socket address in Envoy's format.
pub(super) fn pipe(path: &str) -> Value {
    json!({ "pipe": { "path": path } })
}

/// A TLS transport socket. `kind` selects the downstream or upstream context.
pub(super) fn tls(kind: &str, context: Value) -> Value {
    let kind = format!("envoy.extensions.transport_sockets.tls.v3.{kind}");
    json!({ "name": "envoy.transport_sockets.tls", "typed_config": typed(&kind, context) })
}

/// Adds the protobuf `@type` to `fields`.
fn typed(kind: &str, mut fields: Value) -> Value {
    fields["@type"] = format!("type.googleapis.com/{kind}").into();
    fields
}

/// Builds the complete bootstrap configuration.
///
/// # Errors
/// A setting is invalid. The error names its key.
pub(super) fn bootstrap(start: &Start, settings: &Settings<'_>) -> Result<Value, Failure> {
    if settings.text("envoy_bootstrap_json_tpl")?.is_some() {
        return Err(Failure::new(
            "envoy_bootstrap_json_tpl in the proxy's configuration is not supported (Go template): remove it, or \
             start Envoy manually from the output of -bootstrap",
        ));
    }
    let source = json!({ "ads": {}, "initial_fetch_timeout": "0s", "resource_api_version": "V3" });
    let token: Vec<Value> = start.token.iter().map(|it| json!({ "key": "x-consul-token", "value": it })).collect();
    let mut built = json!({
        "node": {
            "id": start.id,
            "cluster": start.service,
            "metadata": { "namespace": "default", "partition": "default" },
        },
        "admin": { "address": socket(start.admin), "access_log": [log(&start.admin_log)] },
        // The same RE2 program size limit for route patterns as Consul sets.
        "layered_runtime": {
            "layers": [{ "name": "base", "static_layer": { "re2.max_program_size.error_level": 1_048_576 } }],
        },
        "static_resources": resources(start, settings)?,
        "stats_config": match settings.json("envoy_stats_config_json")? {
            Some(given) => given,
            None => json!({ "stats_tags": stats_tags(start, settings)?, "use_all_default_tags": true }),
        },
        "stats_sinks": sinks(settings)?,
        "dynamic_resources": {
            "lds_config": source,
            "cds_config": source,
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "transport_api_version": "V3",
                "grpc_services": [{ "envoy_grpc": { "cluster_name": AGENT }, "initial_metadata": token }],
            },
        },
    });
    if let Some(node) = &start.node {
        built["node"]["metadata"]["node_name"] = node.as_str().into();
    }
    if let Some(interval) = settings.text("envoy_stats_flush_interval")? {
        built["stats_flush_interval"] = interval.into();
    }
    if let Some(tracing) = settings.json("envoy_tracing_json")? {
        built["tracing"] = tracing;
    }
    Ok(built)
}

fn log(path: &str) -> Value {
    let file = typed("envoy.extensions.access_loggers.file.v3.FileAccessLog", json!({ "path": path }));
    json!({ "name": "envoy.access_loggers.file", "typed_config": file })
}

/// Static resources: the agent's cluster, and listeners that expose parts of the admin API.
fn resources(start: &Start, settings: &Settings<'_>) -> Result<Value, Failure> {
    let mut agent = cluster(AGENT, &start.agent, "http2_protocol_options");
    if let Some(authorities) = &start.agent_authorities {
        let trusted = json!({ "trusted_ca": { "inline_string": authorities } });
        let context = json!({ "common_tls_context": { "alpn_protocols": ["h2"], "validation_context": trusted } });
        agent["transport_socket"] = tls("UpstreamTlsContext", context);
    }
    let mut clusters = vec![agent];
    clusters.extend(settings.objects("envoy_extra_static_clusters_json")?);
    let mut listeners = settings.objects("envoy_extra_static_listeners_json")?;
    let mut show = |name: &str, at: SocketAddr, path: Value, page: &str, (shown, port): (&str, u16)| {
        if !clusters.iter().any(|cluster| cluster["name"] == shown) {
            let address = socket(SocketAddr::new(start.admin.ip(), port));
            clusters.push(cluster(shown, &address, "http_protocol_options"));
        }
        listeners.push(listener(name, at, &path, page, shown));
    };
    let admin = (ADMIN, start.admin.port());
    if let Some(at) = settings.address("envoy_stats_bind_addr")? {
        show("envoy_metrics", at, json!({ "prefix": "/stats" }), "/stats", admin);
    }
    if let Some(at) = start.ready {
        show("envoy_ready", at, json!({ "path": "/ready" }), "/ready", admin);
    }
    if let Some(at) = settings.address("envoy_prometheus_bind_addr")? {
        let shown = start.prometheus.backend.map_or(admin, |port| ("prometheus_backend", port));
        show("envoy_prometheus_metrics", at, json!({ "path": start.prometheus.path }), PROMETHEUS_PAGE, shown);
        if let (Some(tls), Some(listener)) = (&start.prometheus.tls, listeners.last_mut()) {
            listener["filter_chains"][0]["transport_socket"] = tls.clone();
        }
    }
    Ok(json!({ "clusters": clusters, "listeners": listeners }))
}

/// A static cluster with one endpoint and an explicit HTTP version.
fn cluster(name: &str, address: &Value, protocol: &str) -> Value {
    const OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    let spoken = typed(OPTIONS, json!({ "explicit_http_config": { protocol: {} } }));
    let instances = json!([{ "lb_endpoints": [{ "endpoint": { "address": address } }] }]);
    json!({
        "name": name,
        "type": "STATIC",
        "connect_timeout": "5s",
        "load_assignment": { "cluster_name": name, "endpoints": instances },
        "typed_extension_protocol_options": { OPTIONS: spoken },
    })
}

/// A listener that routes only `path`, rewritten to `page`, to `cluster`.
fn listener(name: &str, at: SocketAddr, path: &Value, page: &str, cluster: &str) -> Value {
    let route = json!({ "match": path, "route": { "cluster": cluster, "prefix_rewrite": page } });
    let router = typed("envoy.extensions.filters.http.router.v3.Router", json!({}));
    let manager = json!({
        "stat_prefix": name,
        "codec_type": "HTTP1",
        // Otherwise `/stats/../config_dump` would match and leak the ACL token.
        "normalize_path": true,
        "route_config": { "virtual_hosts": [{ "name": cluster, "domains": ["*"], "routes": [route] }] },
        "http_filters": [{ "name": "envoy.filters.http.router", "typed_config": router }],
    });
    let filter = json!({
        "name": "envoy.filters.network.http_connection_manager",
        "typed_config": typed("envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager", manager),
    });
    json!({ "name": format!("{name}_listener"), "address": socket(at), "filter_chains": [{ "filters": [filter] }] })
}

/// Builds the stats sinks.
fn sinks(settings: &Settings<'_>) -> Result<Vec<Value>, Failure> {
    let statsd = settings.sink("envoy_statsd_url", "envoy.stat_sinks.statsd", "envoy.config.metrics.v3.StatsdSink")?;
    let tagged =
        settings.sink("envoy_dogstatsd_url", "envoy.stat_sinks.dog_statsd", "envoy.config.metrics.v3.DogStatsdSink")?;
    let others = settings.objects("envoy_extra_stats_sinks_json")?;
    Ok(statsd.into_iter().chain(tagged).chain(others).collect())
}

/// Builds the metric tags. Tags from the registration (`name=value`, or `name` for 1) override the built-in ones.
fn stats_tags(start: &Start, settings: &Settings<'_>) -> Result<Vec<Value>, Failure> {
    const KEY: &str = "envoy_stats_tags";
    let wrong = || Failure::new(format!("{KEY} in the proxy's configuration must be a list of strings"));
    let given = match &settings.config[KEY] {
        Value::Null => &[],
        given => given.as_array().ok_or_else(wrong)?.as_slice(),
    };
    let mut fixed = Vec::new();
    for tag in given {
        let (name, value) = tag.as_str().map(|tag| tag.split_once('=').unwrap_or((tag, "1"))).ok_or_else(wrong)?;
        fixed.push((name.to_lowercase(), value));
    }
    for (name, value) in [
        ("local_cluster", start.service.as_str()),
        ("consul.source.service", &start.service),
        ("consul.source.namespace", "default"),
        ("consul.source.partition", "default"),
        ("consul.source.datacenter", &start.datacenter),
    ] {
        if !fixed.iter().any(|(given, _)| given == name) {
            fixed.push((name.to_owned(), value));
        }
    }
    let mut all = tags::of_names(start.with_old_tags);
    all.extend(fixed.iter().map(|(name, value)| tags::fixed(name, value)));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start() -> Start {
        Start {
            id: "web-proxy".into(),
            node: None,
            service: "web".into(),
            datacenter: "dc1".into(),
            agent: socket("127.0.0.1:8502".parse().unwrap()),
            agent_authorities: None,
            token: None,
            admin: "127.0.0.1:19000".parse().unwrap(),
            admin_log: "/dev/null".into(),
            ready: None,
            prometheus: Prometheus { path: "/metrics".into(), backend: None, tls: None },
            with_old_tags: false,
        }
    }

    fn made(start: &Start, config: &Value) -> Result<Value, Failure> {
        let variable = |name: &str| match name {
            "HOST_IP" => Some("10.0.0.9".to_owned()),
            "SINK" => Some("unix:///run/statsd".to_owned()),
            _ => None,
        };
        bootstrap(start, &Settings::new(config, &variable))
    }

    #[test]
    fn metrics_listeners_expose_no_other_admin_paths() {
        let config = json!({ "envoy_stats_bind_addr": "10.0.0.1:9101", "envoy_prometheus_bind_addr": ":9102" });
        let ready = Some("10.0.0.1:9103".parse().unwrap());
        let prometheus = Prometheus { path: "/scrape".into(), backend: Some(20_100), tls: Some(json!("its TLS")) };
        let built = made(&Start { ready, prometheus, ..start() }, &config).unwrap();
        let resources = &built["static_resources"];
        let shown = resources["listeners"].as_array().unwrap().iter().map(|listener| {
            let chain = &listener["filter_chains"][0];
            let manager = &chain["filters"][0]["typed_config"];
            assert_eq!(manager["normalize_path"], true, "`/stats/../config_dump` begins with /stats");
            let routes = &manager["route_config"]["virtual_hosts"][0]["routes"];
            assert_eq!(routes.as_array().unwrap().len(), 1);
            let (path, to) = (&routes[0]["match"], &routes[0]["route"]);
            let port = &listener["address"]["socket_address"]["port_value"];
            json!([port, path, to["prefix_rewrite"], to["cluster"], chain["transport_socket"]])
        });
        let expected = json!([
            [9101, { "prefix": "/stats" }, "/stats", "self_admin", null],
            [9103, { "path": "/ready" }, "/ready", "self_admin", null],
            [9102, { "path": "/scrape" }, "/stats/prometheus", "prometheus_backend", "its TLS"],
        ]);
        assert_eq!(Value::from_iter(shown), expected);
        // Envoy rejects duplicate cluster names.
        let clusters = resources["clusters"].as_array().unwrap().iter().map(|cluster| cluster["name"].clone());
        assert_eq!(Value::from_iter(clusters), json!(["local_agent", "self_admin", "prometheus_backend"]));
    }

    #[test]
    fn agent_cluster_trusts_configured_ca() {
        let built = made(&Start { agent_authorities: Some("the CA".into()), ..start() }, &Value::Null).unwrap();
        let context =
            &built["static_resources"]["clusters"][0]["transport_socket"]["typed_config"]["common_tls_context"];
        assert_eq!(context["validation_context"]["trusted_ca"]["inline_string"], "the CA");
    }

    #[test]
    fn stats_sink_address_expands_variables() {
        let sent = |text: &str| {
            let built = made(&start(), &json!({ "envoy_dogstatsd_url": text }));
            built.map(|built| built["stats_sinks"][0]["typed_config"]["address"].clone())
        };
        let at = |address: &str| socket(address.parse().unwrap());
        assert_eq!(sent("udp://10.0.0.1:8125").unwrap(), at("10.0.0.1:8125"));
        assert_eq!(sent("udp://${HOST_IP}:8125").unwrap(), at("10.0.0.9:8125"));
        assert_eq!(sent("$SINK").unwrap(), pipe("/run/statsd"));
        for wrong in ["$NOTHING", "tcp://10.0.0.1:8125", "udp://10.0.0.1"] {
            let error = sent(wrong).unwrap_err().to_string();
            assert!(error.contains("envoy_dogstatsd_url") && error.contains("udp://IP:PORT"), "{wrong}: {error}");
        }
    }

    #[test]
    fn registration_tags_override_builtin_tags() {
        let built = made(&start(), &json!({ "envoy_stats_tags": ["canary", "Local_Cluster=mine"] })).unwrap();
        let tags = built["stats_config"]["stats_tags"].as_array().unwrap().iter();
        let fixed: Vec<_> =
            tags.filter_map(|it| Some((it["tag_name"].as_str()?, it["fixed_value"].as_str()?))).collect();
        let expected = [
            ("canary", "1"),
            ("local_cluster", "mine"),
            ("consul.source.service", "web"),
            ("consul.source.namespace", "default"),
            ("consul.source.partition", "default"),
            ("consul.source.datacenter", "dc1"),
        ];
        assert_eq!(fixed, expected);
    }

    #[test]
    fn escape_hatch_settings_are_passed_through() {
        let config = json!({
            "envoy_extra_static_clusters_json": r#"{"name":"a"},{"name":"b"}"#,
            "envoy_extra_static_listeners_json": r#"{"name":"c"}"#,
            "envoy_extra_stats_sinks_json": r#"{"name":"d"}"#,
            "envoy_stats_config_json": r#"{"use_all_default_tags":false}"#,
            "envoy_stats_flush_interval": "1s",
            "envoy_tracing_json": r#"{"http":{}}"#,
        });
        let built = made(&start(), &config).unwrap();
        let resources = &built["static_resources"];
        assert_eq!((&resources["clusters"][2]["name"], &resources["listeners"][0]["name"]), (&json!("b"), &json!("c")));
        assert_eq!(built["stats_sinks"], json!([{ "name": "d" }]));
        assert_eq!(built["stats_config"], json!({ "use_all_default_tags": false }));
        assert_eq!((&built["stats_flush_interval"], &built["tracing"]), (&json!("1s"), &json!({ "http": {} })));
    }

    #[test]
    fn invalid_setting_error_names_key() {
        for (key, value) in [
            ("envoy_bootstrap_json_tpl", json!("{{ .ProxyID }}")),
            ("envoy_stats_bind_addr", json!("everywhere")),
            ("envoy_prometheus_bind_addr", json!(9102)),
            ("envoy_extra_static_clusters_json", json!("{")),
            ("envoy_tracing_json", json!("{")),
            ("envoy_stats_tags", json!("canary")),
        ] {
            let error = made(&start(), &json!({ key: value })).unwrap_err().to_string();
            assert!(error.contains(key), "{key}: {error}");
        }
    }
}
