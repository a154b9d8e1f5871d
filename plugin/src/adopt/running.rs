//! What a running agent of Consul reports of itself. The names are those of Consul 1.8 and of later releases.

use std::net::SocketAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The `Status` of a member that is alive.
const ALIVE: u8 = 1;

/// The part of `DebugConfig` in `/v1/agent/self` that decides an adoption. It hides every secret.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Running {
    pub version: String,
    pub node_name: String,
    pub datacenter: String,
    pub data_dir: String,
    #[serde(rename = "DNSDomain")]
    pub domain: String,
    #[serde(rename = "AdvertiseAddrLAN")]
    pub address: String,
    #[serde(rename = "SerfPortLAN")]
    pub gossip_port: i32,

    #[serde(rename = "HTTPAddrs")]
    pub http: Listener,
    #[serde(rename = "HTTPSAddrs")]
    pub https: Listener,
    #[serde(rename = "DNSAddrs")]
    pub dns: Listener,
    #[serde(rename = "GRPCAddrs")]
    pub grpc: Listener,
    /// `None` in a release without that listener.
    #[serde(rename = "GRPCTLSAddrs")]
    pub grpc_tls: Option<Listener>,
    #[serde(rename = "AutoEncryptTLS")]
    pub has_auto_encrypt: bool,

    #[serde(rename = "ACLEnableKeyListPolicy")]
    pub has_key_list_policy: bool,
    #[serde(rename = "HTTPBlockEndpoints")]
    pub blocked_endpoints: Vec<String>,
    #[serde(rename = "AllowWriteHTTPFrom")]
    pub writer_networks: Vec<IgnoredAny>,

    #[serde(rename = "ACLsEnabled")]
    acls_enabled: Option<bool>,
    #[serde(rename = "ACLDefaultPolicy")]
    default_policy: String,
    /// Consul 1.11 moved the default policy here.
    #[serde(rename = "ACLResolverSettings")]
    resolver: Resolver,

    verify_incoming: bool,
    #[serde(rename = "VerifyIncomingHTTPS")]
    verify_incoming_https: bool,
    /// Consul 1.12 moved those two here.
    #[serde(rename = "TLS")]
    tls: Tls,
}

/// Its addresses, as URLs.
#[derive(Default, Deserialize)]
pub(super) struct Listener(Vec<String>);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Resolver {
    #[serde(rename = "ACLDefaultPolicy")]
    default_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "UPPERCASE", default)]
struct Tls {
    https: TlsListener,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TlsListener {
    verify_incoming: bool,
}

/// An item of `/v1/agent/members`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member {
    pub name: String,
    pub addr: String,
    status: u8,
}

impl Running {
    /// What cannot be read counts as the stricter setting, here and below.
    pub(super) fn has_acls(&self) -> bool {
        self.acls_enabled != Some(false)
    }

    pub(super) fn allows_by_default(&self) -> bool {
        !self.has_acls() || self.default_policy == "allow" || self.resolver.default_policy == "allow"
    }

    pub(super) fn requires_client_certificates(&self) -> bool {
        self.https.is_open() && (self.verify_incoming || self.verify_incoming_https || self.tls.https.verify_incoming)
    }

    /// The listeners at which clients can write, each with its key in `addresses`.
    pub(super) fn listeners(&self) -> impl Iterator<Item = (&'static str, &Listener)> {
        let grpc_tls = self.grpc_tls.as_ref().map(|listener| ("grpc_tls", listener));
        let all = [("http", &self.http), ("https", &self.https), ("grpc", &self.grpc)].into_iter().chain(grpc_tls);

        all.filter(|(_, listener)| !listener.0.is_empty())
    }

    /// Whether it accepts clients only on loopback.
    pub(super) fn is_fenced(&self) -> bool {
        self.listeners().next().is_some() && !self.listeners().any(|(_, listener)| listener.is_open())
    }
}

impl Listener {
    /// An address that cannot be read counts as open.
    pub(super) fn is_open(&self) -> bool {
        let is_loopback = |url: &String| {
            let address = url.split_once("://").and_then(|(_, address)| address.parse::<SocketAddr>().ok());
            address.is_some_and(|address| address.ip().is_loopback())
        };

        !self.0.iter().all(is_loopback)
    }
}

impl Member {
    pub(super) fn is_alive(&self) -> bool {
        self.status == ALIVE
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn running(config: Value) -> Running {
        serde_json::from_value(config).unwrap()
    }

    #[test]
    fn one_open_or_unknown_listener_is_no_fence() {
        let local = json!(["tcp://127.0.0.1:8500"]);
        assert!(running(json!({"HTTPAddrs": local, "HTTPSAddrs": []})).is_fenced());

        for config in [
            json!({"HTTPAddrs": local, "GRPCTLSAddrs": ["tcp://0.0.0.0:8502"]}),
            json!({"HTTPAddrs": local, "HTTPSAddrs": ["unix:///consul.sock"]}),
            json!({}),
        ] {
            assert!(!running(config.clone()).is_fenced(), "{config}");
        }
    }

    #[test]
    fn fields_of_later_releases_are_read() {
        let later = running(json!({
            "ACLsEnabled": true, "ACLResolverSettings": {"ACLDefaultPolicy": "allow"},
            "HTTPSAddrs": ["tcp://0.0.0.0:8501"], "TLS": {"HTTPS": {"VerifyIncoming": true}},
        }));

        assert!(later.allows_by_default() && later.requires_client_certificates());
        assert!(!running(json!({})).allows_by_default());
    }
}
