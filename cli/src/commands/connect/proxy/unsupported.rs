//! Settings of a registration that the agent accepts and the built-in proxy ignores.

use lictor_proxy_config::Settings;
use lictor_types::json::Opaque;
use lictor_types::service::ConnectProxy;

/// Logs a warning for each ignored setting of `proxy`.
pub(super) fn warn(proxy: &ConnectProxy) {
    for setting in settings(proxy) {
        tracing::warn!(setting, "the built-in proxy ignores this setting; remove it, or run `lictor connect envoy`");
    }
}

fn settings(proxy: &ConnectProxy) -> Vec<String> {
    let has_inbound = proxy.local_service_port > 0 || proxy.local_service_socket_path.is_some();
    let fields = [
        ("Expose.Checks without LocalServicePort", !has_inbound && Settings::of(&proxy.expose).truth("checks")),
        // Only those of config entries apply.
        ("EnvoyExtensions", proxy.envoy_extensions.as_ref().is_some_and(|it| !it.0.is_empty())),
    ];
    let fields = fields.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned());
    let of_upstreams = proxy.upstreams.iter().flat_map(|upstream| {
        config_keys(&upstream.config).map(|key| format!("Upstreams[{}].{key}", upstream.destination_name))
    });
    fields.chain(config_keys(&proxy.config)).chain(of_upstreams).collect()
}

/// Envoy's escape hatches, and its balancing of connections over threads.
fn config_keys(config: &Opaque) -> impl Iterator<Item = String> {
    let is_ignored = |key: &&String| {
        let key = key.replace('_', "").to_ascii_lowercase();
        key.starts_with("envoy") && (key.ends_with("json") || key.ends_with("jsontpl"))
            || key.starts_with("balance") && key.ends_with("connections")
    };
    config.iter().map(|(key, _)| key).filter(is_ignored).map(|key| format!("Config.{key}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ignored_settings_are_named_and_supported_ones_are_not() {
        let named = |proxy| settings(&serde_json::from_value(proxy).unwrap()).join(" ");
        let supported = json!({
            "LocalServicePort": 8080,
            "Mode": "transparent",
            "Expose": {"Checks": true},
            "Config": {"protocol": "http", "envoy_prometheus_bind_addr": ":9102"},
        });
        assert_eq!(named(supported), "");
        let ignored = json!({
            "Expose": {"Checks": true},
            "Config": {"envoy_tracing_json": "{}"},
            "Upstreams": [{"DestinationName": "db", "Config": {"balance_outbound_connections": "exact_balance"}}],
        });
        assert_eq!(
            named(ignored),
            "Expose.Checks without LocalServicePort Config.envoy_tracing_json \
             Upstreams[db].Config.balance_outbound_connections"
        );
    }
}
