//! Escape hatches: user-supplied listeners and clusters, in Envoy's JSON, that replace the generated ones.
//!
//! | setting | set on | replaces |
//! |---|---|---|
//! | `envoy_public_listener_json` | the proxy | the public listener |
//! | `envoy_local_cluster_json` | the proxy | the local application's cluster |
//! | `envoy_listener_json` | an upstream | its listener |
//! | `envoy_cluster_json` | an upstream with a default discovery chain | its cluster |
//!
//! Invariants
//! - Every user-supplied inbound filter chain gets mTLS and intentions, and upstreams must still present their
//!   service's certificate.

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::listener::v3::{FilterChain, Listener};
use envoy_types::pb::google::protobuf::Any;
use lictor_types::policy::proxy_config::{ENVOY_CLUSTER_JSON, ENVOY_LISTENER_JSON, PROTOCOL};
use lictor_types::service::KIND_CONNECT_PROXY;
use prost::{Message, Name};
use serde_json::{Map, Value};

use crate::extensions::Direction;
use crate::protobuf::field;
use crate::{Kind, ProxySnapshot, Resources, UpstreamSnapshot, clusters, listeners, names, tls};
use lictor_proxy_config::Settings;

mod json;

/// Applies the escape hatches to `resources`, but for the listeners of the `closed` directions. Describes the invalid ones.
///
/// In place of an invalid cluster, the generated one stays. An invalid listener is left out, because its filters may
/// have been meant to restrict calls.
pub(crate) fn replace(snapshot: &ProxySnapshot, closed: &[Direction], resources: &mut Resources) -> Vec<String> {
    if snapshot.proxy.kind != KIND_CONNECT_PROXY {
        return Vec::new();
    }

    let settings = Settings::of(&snapshot.proxy.proxy.config);
    let own = Cluster { name: names::LOCAL_APP.into(), ..Cluster::default() };
    let local = read(&settings, "envoy_local_cluster_json", |written| put_cluster(resources, &own, written));
    let mut problems = Vec::from_iter(local.err());

    if !closed.contains(&Direction::Inbound) {
        let ours = listeners::for_callers(snapshot);
        let encode = |written: &Map<String, Value>| guarded(snapshot, written.clone());
        problems.extend(replace_listener(&settings, "envoy_public_listener_json", &ours, encode, resources).err());
    }

    for upstream in &snapshot.upstreams {
        let of_upstream = |problem: String| format!("upstream {:?}: {problem}", names::upstream(&upstream.upstream));
        let settings = Settings::of(&upstream.upstream.config);

        // An upstream without a local port or socket has no listener.
        if let Some(ours) = listeners::for_upstream(upstream).filter(|_| !closed.contains(&Direction::Outbound)) {
            let replaced = replace_listener(&settings, ENVOY_LISTENER_JSON, &ours, encoded::<Listener>, resources);
            problems.extend(replaced.err().map(of_upstream));
        }
        if upstream.chain.is_default {
            problems.extend(replace_clusters(snapshot, upstream, resources).err().map(of_upstream));
        }
    }

    problems
}

fn replace_listener(
    settings: &Settings<'_>,
    key: &str,
    ours: &Listener,
    encode: impl FnOnce(&Map<String, Value>) -> Result<Vec<u8>, String>,
    resources: &mut Resources,
) -> Result<(), String> {
    let replaced = read(settings, key, |written| put_listener(resources, ours, written, encode(written)?));
    if replaced.is_err() {
        resources.entry(Kind::Listener).or_default().remove(&ours.name);
    }

    replaced.map_err(|problem| format!("{problem}; the listener is closed"))
}

fn replace_clusters(
    snapshot: &ProxySnapshot,
    upstream: &UpstreamSnapshot,
    resources: &mut Resources,
) -> Result<(), String> {
    read(&Settings::of(&upstream.upstream.config), ENVOY_CLUSTER_JSON, |written| {
        for Cluster { name, transport_socket, .. } in clusters::of_upstream(snapshot, upstream) {
            put_cluster(resources, &Cluster { name, transport_socket, ..Cluster::default() }, written)?;
        }
        Ok(())
    })
}

/// Calls `then` with the JSON object in the setting `key`, if it is set.
fn read(
    settings: &Settings<'_>,
    key: &str,
    then: impl FnOnce(&Map<String, Value>) -> Result<(), String>,
) -> Result<(), String> {
    let text = settings.text(key);
    if text.trim().is_empty() {
        return Ok(());
    }
    let written: Result<Map<String, Value>, _> = serde_json::from_str(text);
    let taken = written.map_err(|error| format!("it must be a JSON object: {error}")).and_then(|it| then(&it));
    taken.map_err(|problem| format!("{key}: {problem}"))
}

/// Encodes user JSON as a `T`. An `@type` field must match.
fn encoded<T: Name>(written: &Map<String, Value>) -> Result<Vec<u8>, String> {
    let mut fields = written.clone();
    if let Some(kind) = fields.remove("@type").filter(|kind| *kind != T::type_url()) {
        return Err(format!("it must be a {:?}, not a {kind}", T::type_url()));
    }
    json::message(&T::full_name(), &fields.into()).map_err(|wrong| wrong.to_string())
}

/// Replaces the cluster named like `own`. Concatenated protobuf messages decode as one, so the fields of `own` win.
fn put_cluster(resources: &mut Resources, own: &Cluster, written: &Map<String, Value>) -> Result<(), String> {
    let value = [encoded::<Cluster>(written)?, own.encode_to_vec()].concat();
    let resource = Any { type_url: Cluster::type_url(), value };
    resources.entry(Kind::Cluster).or_default().insert(own.name.clone(), resource);
    Ok(())
}

/// Replaces the listener `ours`. It keeps the user's name, because Envoy cannot change a listener's address.
fn put_listener(
    resources: &mut Resources,
    ours: &Listener,
    written: &Map<String, Value>,
    value: Vec<u8>,
) -> Result<(), String> {
    let listeners = resources.entry(Kind::Listener).or_default();
    listeners.remove(&ours.name);
    let name = written.get("name").and_then(Value::as_str).unwrap_or_default();
    if name.is_empty() || listeners.contains_key(name) {
        return Err(format!("its name must be one that no other listener has, not {name:?}"));
    }
    listeners.insert(name.to_owned(), Any { type_url: Listener::type_url(), value });
    Ok(())
}

/// Encodes a public listener, adding mTLS and RBAC to each filter chain. L7 intentions cannot be evaluated here, so
/// they deny, as for a TCP service.
fn guarded(snapshot: &ProxySnapshot, mut written: Map<String, Value>) -> Result<Vec<u8>, String> {
    let mut snapshot = snapshot.clone();
    snapshot.proxy.proxy.config.set(PROTOCOL, "tcp".into());
    let first = FilterChain { filters: listeners::guards(&snapshot), ..FilterChain::default() }.encode_to_vec();
    let last = FilterChain { transport_socket: Some(tls::for_callers(&snapshot)), ..FilterChain::default() };
    let last = last.encode_to_vec();
    let way = |path: String, way: &Value| {
        let way = json::message(&FilterChain::full_name(), way).map_err(|wrong| wrong.within(&path).to_string())?;
        Ok::<_, String>([&first[..], &way, &last].concat())
    };
    let mut ways = Vec::new();
    for name in ["filter_chains", "filterChains"] {
        let Some(chains) = written.remove(name) else { continue };
        let chains = chains.as_array().ok_or_else(|| format!("{name}: it must be a list"))?;
        for (at, chain) in chains.iter().enumerate() {
            ways.extend(field(3, &way(format!("{name}[{at}]"), chain)?));
        }
    }
    for name in ["default_filter_chain", "defaultFilterChain"] {
        let Some(chain) = written.remove(name) else { continue };
        ways.extend(field(25, &way(name.to_owned(), &chain)?));
    }
    Ok([encoded::<Listener>(&written)?, ways].concat())
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::cluster::v3::cluster::{ClusterDiscoveryType, DiscoveryType};
    use serde_json::json;

    use super::*;
    use crate::resources;
    use crate::testing::{settings, snapshot, target, with_upstream};

    fn configured(snapshot: ProxySnapshot, config: &Value) -> Result<Resources, String> {
        let mut snapshot = snapshot;
        snapshot.proxy.proxy.config = settings(config);
        resources(&snapshot)
    }

    fn of_upstream(config: &Value) -> Result<Resources, String> {
        let mut snapshot = with_upstream("api", "tcp");
        snapshot.upstreams[0].upstream.config = settings(config);
        resources(&snapshot)
    }

    fn listener(resources: &Resources, name: &str) -> Listener {
        Listener::decode(&*resources[&Kind::Listener][name].value).unwrap()
    }

    fn cluster(resources: &Resources, name: &str) -> Cluster {
        Cluster::decode(&*resources[&Kind::Cluster][name].value).unwrap()
    }

    #[test]
    fn custom_public_listener_keeps_mtls_and_intentions() {
        let echo = json!({"name": "echo"});
        let own = json!({
            "@type": "type.googleapis.com/envoy.config.listener.v3.Listener", "name": "own",
            "filter_chains": [{"filters": [echo], "transport_socket": {"name": "envoy.transport_sockets.raw_buffer"}}, {}],
            "defaultFilterChain": {"filters": [echo]},
        });
        for protocol in ["tcp", "http"] {
            let config = json!({"protocol": protocol, "envoy_public_listener_json": own.to_string()});
            let resources = configured(snapshot(), &config).unwrap();
            assert_eq!(resources[&Kind::Listener].keys().collect::<Vec<_>>(), ["own"]);
            let listener = listener(&resources, "own");
            let ways: Vec<_> = listener.filter_chains.iter().chain(&listener.default_filter_chain).collect();
            assert_eq!(ways.iter().map(|way| way.filters.len()).collect::<Vec<_>>(), [2, 1, 2]);
            let connections = snapshot();
            for way in ways {
                assert_eq!(way.transport_socket, Some(tls::for_callers(&connections)));
                assert_eq!(way.filters[..1], listeners::guards(&connections));
            }
        }
    }

    #[test]
    fn custom_cluster_keeps_name_and_peer_verification() {
        let own = json!({"name": "own", "type": "STATIC", "transport_socket": {"name": "envoy.transport_sockets.raw_buffer"}});
        let local = configured(snapshot(), &json!({"envoy_local_cluster_json": own.to_string()})).unwrap();
        let is_static = Some(ClusterDiscoveryType::Type(DiscoveryType::Static.into()));
        assert_eq!(cluster(&local, names::LOCAL_APP).cluster_discovery_type, is_static);
        let api = target("api", "dc1");
        let overridden = cluster(&of_upstream(&json!({"envoy_cluster_json": own.to_string()})).unwrap(), &api.name);
        assert_eq!((overridden.name, overridden.cluster_discovery_type), (api.name.clone(), is_static));
        assert_eq!(overridden.transport_socket, Some(tls::toward(&snapshot(), &api)));
    }

    #[test]
    fn custom_upstream_listener_replaces_generated_one() {
        let resources = of_upstream(&json!({"EnvoyListenerJSON": r#"{"name": "own", "stat_prefix": "x"}"#})).unwrap();
        let names: Vec<_> = resources[&Kind::Listener].keys().collect();
        assert_eq!(names, ["own", "public_listener:10.0.0.1:20000"]);
        assert_eq!(listener(&resources, "own").stat_prefix, "x");
    }

    #[test]
    fn invalid_escape_hatch_fails_with_its_name() {
        for (config, expected) in [
            (json!({"envoy_local_cluster_json": "{"}), "envoy_local_cluster_json: it must be a JSON object: "),
            (
                json!({"envoy_local_cluster_json": r#"{"hosts": []}"#}),
                "envoy_local_cluster_json: hosts: envoy.config.cluster.v3.Cluster has no such field",
            ),
            (
                json!({"envoy_public_listener_json": r#"{"name": "a", "filter_chains": [{"filters": [{"nme": "b"}]}]}"#}),
                "envoy_public_listener_json: filter_chains[0].filters[0].nme: envoy.config.listener.v3.Filter has no such field",
            ),
            (
                json!({"envoy_public_listener_json": "{}"}),
                "envoy_public_listener_json: its name must be one that no other",
            ),
            (
                json!({"envoy_public_listener_json": r#"{"@type": "type.googleapis.com/envoy.api.v2.Listener"}"#}),
                "envoy_public_listener_json: it must be a \"type.googleapis.com/envoy.config.listener.v3.Listener\", not a ",
            ),
        ] {
            let problem = configured(snapshot(), &config).unwrap_err();
            assert!(problem.starts_with(expected), "{problem}");
        }
        let problem = of_upstream(&json!({"envoy_cluster_json": "[]"})).unwrap_err();
        assert!(problem.starts_with("upstream \"api\": envoy_cluster_json: it must be a JSON object: "), "{problem}");
    }
}
