//! Validation of service registrations. The messages are Consul's.
//!
//! These rules apply at registration, before the log. The state machine has its own, older rules, because the meaning
//! of a committed entry must never change.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{ConnectProxy, KIND_CONNECT_PROXY, NodeService, Upstream, Weights};
use crate::config_entry::check_exposed;
use crate::gateway::KIND_MESH_GATEWAY;
use crate::intention::WILDCARD;

/// The largest weight: that of a DNS record.
const WEIGHT_MAX: u32 = 65535;
/// Maximum number of meta pairs on a service or a node.
const META_PAIRS_MAX: usize = 64;
/// Maximum size in bytes of a meta key.
const META_KEY_BYTES_MAX: usize = 128;
/// Maximum size in bytes of a meta value.
const META_VALUE_BYTES_MAX: usize = 512;
/// The meta key that marks a mesh gateway used for WAN federation.
const META_WAN_FEDERATION: &str = "consul-wan-federation";

impl Weights {
    /// Validates the weights.
    ///
    /// # Errors
    /// A weight is out of range.
    pub fn validate(self) -> Result<(), String> {
        if self.passing == 0 {
            return Err("Passing must be greater than 0".into());
        }
        if self.passing > WEIGHT_MAX || self.warning > WEIGHT_MAX {
            return Err(format!("DNS Weight must be between 0 and {WEIGHT_MAX}"));
        }
        Ok(())
    }

    /// Replaces invalid weights with the defaults. Consul's client sends zeros when weights are unset.
    #[must_use]
    pub fn or_default(self) -> Self {
        if self.validate().is_ok() { self } else { Self::default() }
    }
}

/// Rejects unspecified (wildcard) addresses, which cannot be dialed.
///
/// # Errors
/// Consul's message for an invalid address.
pub fn check_address(address: &str) -> Result<(), &'static str> {
    match address {
        "0.0.0.0" | "::" | "[::]" => Err("Invalid service address"),
        _ => Ok(()),
    }
}

/// Validates user-supplied metadata for a service of `kind`, or for a node if `kind` is empty.
///
/// # Errors
/// There are too many pairs, or a key or value is invalid.
pub fn validate_meta(kind: &str, meta: &BTreeMap<String, String>) -> Result<(), String> {
    if meta.len() > META_PAIRS_MAX {
        return Err(format!("Node metadata cannot contain more than {META_PAIRS_MAX} key/value pairs"));
    }
    let pair = |key: &str, value: &str| {
        let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if key.is_empty() {
            return Err("Key cannot be blank".to_owned());
        }
        if !key.chars().all(allowed) {
            return Err("Key contains invalid characters".into());
        }
        if key.len() > META_KEY_BYTES_MAX {
            return Err(format!("Key is too long (limit: {META_KEY_BYTES_MAX} characters)"));
        }
        if key.starts_with("consul-") && !(kind == KIND_MESH_GATEWAY && key == META_WAN_FEDERATION) {
            return Err("Key prefix 'consul-' is reserved for internal use".into());
        }
        if value.len() > META_VALUE_BYTES_MAX {
            return Err(format!("Value is too long (limit: {META_VALUE_BYTES_MAX} characters)"));
        }
        Ok(())
    };
    meta.iter().try_for_each(|(key, value)| {
        pair(key, value).map_err(|problem| format!("Couldn't load metadata pair ('{key}', '{value}'): {problem}"))
    })
}

impl NodeService {
    /// Validates a registration: its fields must fit its kind and be servable.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn validate(&self) -> Result<(), String> {
        self.check_kind()?;
        let listens = self.settled_port()? != 0 || !self.socket_path.is_empty();
        if self.kind == KIND_CONNECT_PROXY {
            if !listens {
                return Err(format!("Port or SocketPath must be set for a {KIND_CONNECT_PROXY}"));
            }
            self.proxy.validate()?;
        }
        if self.connect.native && !listens {
            return Err("Port or SocketPath must be set for a Connect native service.".into());
        }
        Ok(())
    }
}

impl ConnectProxy {
    fn validate(&self) -> Result<(), String> {
        let (mut called, mut listened) = (BTreeSet::new(), BTreeSet::new());
        for upstream in &self.upstreams {
            upstream.validate()?;
            if !called.insert(upstream.key()) {
                return Err(format!("upstreams cannot contain duplicates of {}", upstream.key()));
            }
            let listen_address = upstream.place();
            // An upstream added by a config entry has no listener of its own.
            if !listened.insert(listen_address.clone()) && upstream.centrally_configured != Some(true) {
                return Err(format!(
                    "upstreams cannot contain duplicates by local bind address and port or unix path; {listen_address:?} is \
                     specified twice"
                ));
            }
        }
        let paths = loose(self.expose.iter(), "Paths").and_then(Value::as_array);
        let mut ports = BTreeSet::new();
        paths.into_iter().flatten().try_for_each(|path| expose_path(path, &mut ports))
    }
}

/// Validates an exposed path, whose listener port must not be in `ports` yet.
fn expose_path(path: &Value, ports: &mut BTreeSet<i64>) -> Result<(), String> {
    let field = |name| loose(path.as_object().into_iter().flatten(), name);
    let text = |name| field(name).and_then(Value::as_str).unwrap_or_default();
    let port = field("ListenerPort").and_then(Value::as_i64).unwrap_or_default();
    check_exposed(text("Path"), port)?;
    if !ports.insert(port) {
        return Err("expose.paths: duplicate listener ports exposed".into());
    }
    match text("Protocol").to_ascii_lowercase().as_str() {
        "" | "http" | "http2" => Ok(()),
        other => Err(format!("protocol '{other}' not supported for path: {}, must be in: [http http2]", text("Path"))),
    }
}

/// Looks up a field of an opaque object, ignoring case and underscores.
fn loose<'a>(fields: impl IntoIterator<Item = (&'a String, &'a Value)>, name: &str) -> Option<&'a Value> {
    fields.into_iter().find(|(key, _)| key.replace('_', "").eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

impl Upstream {
    fn validate(&self) -> Result<(), String> {
        if !matches!(self.destination_type.as_str(), "" | "service" | "prepared_query") {
            return Err(format!("unknown upstream destination type: {:?}", self.destination_type));
        }
        if self.destination_name.is_empty() {
            return Err("upstream destination name cannot be empty".into());
        }
        if self.destination_peer.is_some() && !self.datacenter.is_empty() {
            return Err("upstream cannot specify both destination peer and datacenter".into());
        }
        if self.centrally_configured == Some(true) {
            return Ok(());
        }
        if self.destination_name == WILDCARD {
            return Err("upstream destination name cannot be a wildcard".into());
        }
        match (self.local_bind_port != 0, self.local_bind_socket_path.is_some()) {
            (false, false) => Err("upstream local bind port or local socket path must be defined and nonzero".into()),
            (true, true) => {
                Err("only one of upstream local bind port or local socket path can be defined and nonzero".into())
            }
            _ => Ok(()),
        }
    }

    /// The destination, formatted as Consul does.
    fn key(&self) -> String {
        format!(
            "[type={:?}, name={:?}, partition=\"\", namespace=\"\", peer={:?}, datacenter={:?}]",
            self.destination_type,
            self.destination_name,
            self.destination_peer.as_deref().unwrap_or_default(),
            self.datacenter
        )
    }

    /// The local address that the application dials.
    fn place(&self) -> String {
        match (&self.local_bind_socket_path, self.local_bind_address.as_str()) {
            (Some(path), "") if self.local_bind_port == 0 => path.clone(),
            (_, "") => format!("127.0.0.1:{}", self.local_bind_port),
            (_, address) if address.contains(':') => format!("[{address}]:{}", self.local_bind_port),
            (_, address) => format!("{address}:{}", self.local_bind_port),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validation_error(written: Value) -> String {
        serde_json::from_value::<NodeService>(written).unwrap().validate().unwrap_err()
    }

    #[test]
    fn invalid_weights_fall_back_to_defaults() {
        let settled = |passing, warning| {
            let Weights { passing, warning } = Weights { passing, warning }.or_default();
            (passing, warning)
        };
        assert_eq!((settled(0, 0), settled(65536, 1), settled(1, 65536)), ((1, 1), (1, 1), (1, 1)));
        assert_eq!((settled(3, 0), settled(65535, 65535)), ((3, 0), (65535, 65535)));
    }

    #[test]
    fn mesh_instance_requires_port_or_socket() {
        let proxy = json!({"Service": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}});
        assert_eq!(validation_error(proxy), "Port or SocketPath must be set for a connect-proxy");
        let native = json!({"Service": "web", "Connect": {"Native": true}});
        assert_eq!(validation_error(native), "Port or SocketPath must be set for a Connect native service.");
        let socket = json!({"Service": "web", "SocketPath": "/run/web", "Connect": {"Native": true}});
        assert_eq!(serde_json::from_value::<NodeService>(socket).unwrap().validate(), Ok(()));
    }

    #[test]
    fn proxy_rejects_duplicate_and_unservable_settings() {
        let proxy = |field: &str, rows: &Value| {
            let proxy = json!({"DestinationServiceName": "web", field: rows});
            json!({"Service": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy})
        };
        let db = |port: u16| json!({"DestinationName": "db", "LocalBindPort": port});
        for (upstreams, text) in [
            (json!([db(0)]), "upstream local bind port or local socket path must be defined and nonzero"),
            (
                json!([db(1), db(2)]),
                "upstreams cannot contain duplicates of [type=\"service\", name=\"db\", partition=\"\", namespace=\"\", \
                 peer=\"\", datacenter=\"\"]",
            ),
            (
                json!([db(1), {"DestinationName": "api", "LocalBindPort": 1, "LocalBindAddress": "127.0.0.1"}]),
                "upstreams cannot contain duplicates by local bind address and port or unix path; \"127.0.0.1:1\" is \
                 specified twice",
            ),
            (json!([{"DestinationName": "*", "LocalBindPort": 1}]), "upstream destination name cannot be a wildcard"),
        ] {
            assert_eq!(validation_error(proxy("Upstreams", &upstreams)), text);
        }
        let central = json!([db(1), {"DestinationName": "*", "CentrallyConfigured": true}]);
        let central = serde_json::from_value::<NodeService>(proxy("Upstreams", &central)).unwrap();
        assert_eq!(central.validate(), Ok(()));

        let path = |port: u16| json!({"path": "/metrics", "listener_port": port});
        for (paths, text) in [
            (json!([path(1), path(1)]), "expose.paths: duplicate listener ports exposed"),
            (json!([path(0)]), "expose.paths: invalid listener port: 0"),
            (json!([{"ListenerPort": 1}]), "expose.paths: empty path exposed"),
        ] {
            assert_eq!(validation_error(proxy("Expose", &json!({"Paths": paths}))), text);
        }
    }

    #[test]
    fn reserved_meta_keys_are_rejected() {
        let meta = |key: &str| BTreeMap::from([(key.to_owned(), "1".to_owned())]);
        let reserved =
            "Couldn't load metadata pair ('consul-x', '1'): Key prefix 'consul-' is reserved for internal use";
        assert_eq!(validate_meta("", &meta("consul-x")), Err(reserved.into()));
        assert_eq!(validate_meta(KIND_MESH_GATEWAY, &meta(META_WAN_FEDERATION)), Ok(()));
        assert!(validate_meta("", &meta(META_WAN_FEDERATION)).is_err());
        assert!(validate_meta("", &meta("a b")).unwrap_err().ends_with("Key contains invalid characters"));
    }
}
