//! `EnvoyExtensions`. Only `builtin/lua` is supported.
//!
//! Invariants
//! - Only extensions from `proxy-defaults` and the proxy's own service apply, never those of an upstream. Otherwise its
//!   owner could modify other services' proxies (CVE-2023-2816).
//! - Envoy never gets a listener that lacks a required extension.

use envoy_types::pb::envoy::config::core::v3::DataSource;
use envoy_types::pb::envoy::config::core::v3::data_source::Specifier;
use envoy_types::pb::envoy::config::listener::v3::{Listener, filter};
use envoy_types::pb::envoy::extensions::filters::http::lua::v3::Lua;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::{
    HttpConnectionManager, HttpFilter,
};
use envoy_types::util::pack_any;
use lictor_types::gateway::KIND_API_GATEWAY;
use lictor_types::policy::EnvoyExtension;
use lictor_types::service::KIND_CONNECT_PROXY;
use prost::{Message, Name};

use crate::{ProxySnapshot, listeners};
use lictor_proxy_config::Settings;
use lictor_proxy_config::guards::extensions;

const LUA: &str = "builtin/lua";

/// The traffic that a script applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// Requests to the service.
    Inbound,
    /// Requests from the service.
    Outbound,
}

/// An extension's direction and Lua script.
fn program(extension: &EnvoyExtension) -> Result<(Direction, &str), &'static str> {
    if extension.name != LUA {
        return Err("it is not supported");
    }
    let arguments = Settings::from_json(&extension.arguments);
    let direction = match arguments.text("Listener") {
        "inbound" => Direction::Inbound,
        "outbound" => Direction::Outbound,
        _ => return Err("its Listener must be inbound or outbound"),
    };
    match (arguments.text("ProxyType"), arguments.text("Script")) {
        (_, "") => Err("it has no Script"),
        ("" | KIND_CONNECT_PROXY, script) => Ok((direction, script)),
        _ => Err("its ProxyType must be connect-proxy"),
    }
}

/// The required extensions that cannot be applied: the traffic that each was meant for, and the reason.
pub(crate) fn unusable(snapshot: &ProxySnapshot) -> Vec<(Direction, String)> {
    if snapshot.proxy.kind != KIND_CONNECT_PROXY {
        return Vec::new();
    }

    let mut unusable = Vec::new();
    for extension in extensions(&snapshot.proxy).iter().filter(|extension| extension.required) {
        let Err(why) = program(extension) else { continue };
        let arguments = Settings::from_json(&extension.arguments);
        // It guards no sidecar, although `proxy-defaults` reaches them too.
        if arguments.text("ProxyType") == KIND_API_GATEWAY {
            continue;
        }

        let is_outbound = ["Listener", "ListenerType"].iter().any(|key| arguments.text(key) == "outbound");
        let (direction, traffic) =
            if is_outbound { (Direction::Outbound, "outbound") } else { (Direction::Inbound, "inbound") };

        let name = &extension.name;
        let problem = format!("EnvoyExtensions: {name} is required, but {why}, so {traffic} calls are rejected");
        unusable.push((direction, problem));
    }

    unusable
}

/// Adds the scripts for `direction` to `listener`, after RBAC and just before the router.
pub(crate) fn extended(snapshot: &ProxySnapshot, direction: Direction, mut listener: Listener) -> Listener {
    let extensions = extensions(&snapshot.proxy);
    let programs = extensions.iter().flat_map(program).filter(|(of, _)| *of == direction);
    let programs: Vec<HttpFilter> = programs.map(|(_, script)| lua(script)).collect();
    if programs.is_empty() {
        return listener;
    }
    let chains = listener.filter_chains.iter_mut().chain(&mut listener.default_filter_chain);
    for filter in chains.filter_map(|chain| chain.filters.last_mut()) {
        let Some(filter::ConfigType::TypedConfig(config)) = &mut filter.config_type else { continue };
        if config.type_url != HttpConnectionManager::type_url() {
            continue;
        }
        // This crate just encoded it.
        let Ok(mut manager) = HttpConnectionManager::decode(&*config.value) else { continue };
        let router = manager.http_filters.len().saturating_sub(1);
        drop(manager.http_filters.splice(router..router, programs.iter().cloned()));
        *config = pack_any(manager);
    }
    listener
}

fn lua(script: &str) -> HttpFilter {
    let source = DataSource { specifier: Some(Specifier::InlineString(script.into())), ..DataSource::default() };
    listeners::request_filter("envoy.filters.http.lua", Lua { default_source_code: Some(source), ..Lua::default() })
}

#[cfg(test)]
mod tests {
    use lictor_types::json::OpaqueList;
    use serde_json::{Value, json};

    use super::*;
    use crate::resources;
    use crate::testing::{settings, with_upstream};

    fn with(extension: Value) -> ProxySnapshot {
        let mut snapshot = with_upstream("api", "http");
        snapshot.proxy.proxy.config = settings(&json!({"protocol": "http"}));
        snapshot.proxy.proxy.envoy_extensions = Some(OpaqueList(vec![extension]));
        snapshot
    }

    /// The filters that requests pass.
    fn filters(listener: &Listener) -> String {
        let Some(filter::ConfigType::TypedConfig(config)) =
            &listener.filter_chains[0].filters.last().unwrap().config_type
        else {
            panic!("no typed config")
        };
        let manager = HttpConnectionManager::decode(&*config.value).unwrap();
        let names: Vec<String> = manager.http_filters.into_iter().map(|it| it.name).collect();
        names.join(" ").replace("envoy.filters.http.", "")
    }

    #[test]
    fn script_runs_after_rbac_in_its_direction() {
        for (direction, inbound, outbound) in
            [("inbound", "rbac lua router", "router"), ("outbound", "rbac router", "lua router")]
        {
            let arguments = json!({"ProxyType": "connect-proxy", "Listener": direction, "Script": "-- nothing"});
            let snapshot = with(json!({"Name": "builtin/lua", "Required": true, "Arguments": arguments}));
            assert_eq!(unusable(&snapshot).len(), 0);
            let listeners = listeners::listeners(&snapshot);
            assert_eq!(filters(&listeners[0]), inbound);
            assert_eq!(filters(&listeners[1]), outbound);
        }
    }

    #[test]
    fn script_is_for_sidecars_unless_it_names_a_gateway() {
        for (proxy_type, expected) in [(Value::Null, "rbac lua router"), ("api-gateway".into(), "rbac router")] {
            let arguments = json!({"ProxyType": proxy_type, "Listener": "inbound", "Script": "-- nothing"});
            let snapshot = with(json!({"Name": "builtin/lua", "Required": true, "Arguments": arguments}));

            assert_eq!(unusable(&snapshot).len(), 0);
            assert_eq!(filters(&listeners::listeners(&snapshot)[0]), expected);
        }
    }

    #[test]
    fn upstream_extensions_are_ignored() {
        let arguments = json!({"ProxyType": "connect-proxy", "Listener": "outbound", "Script": "-- nothing"});
        let mut snapshot = with_upstream("api", "http");
        let before = listeners::listeners(&snapshot);
        snapshot.upstreams[0].chain.envoy_extensions =
            OpaqueList(vec![json!({"Name": "builtin/lua", "Arguments": arguments})]);
        assert_eq!(listeners::listeners(&snapshot), before);
    }

    #[test]
    fn unusable_required_extension_closes_the_listeners_of_its_direction() {
        for (direction, remaining) in [("inbound", "api:"), ("outbound", "public_listener:")] {
            let extension = json!({"Name": "builtin/wasm", "Required": true, "Arguments": {"ListenerType": direction}});
            let (resources, problems) = crate::applicable_resources(&with(extension));

            let names = Vec::from_iter(resources[&crate::Kind::Listener].keys());
            assert!(names.len() == 1 && names[0].starts_with(remaining), "{direction}: {names:?}");
            assert!(problems[0].ends_with(&format!("so {direction} calls are rejected")), "{problems:?}");
        }
    }

    #[test]
    fn unusable_required_extension_is_an_error() {
        for (name, why) in [("builtin/ext-authz", "it is not supported"), ("builtin/lua", "its Listener must be")] {
            assert!(resources(&with(json!({"Name": name}))).is_ok());
            let problem = resources(&with(json!({"Name": name, "Required": true}))).unwrap_err();
            assert!(problem.starts_with(&format!("EnvoyExtensions: {name} is required, but {why}")), "{problem}");
        }
    }
}
