//! What is redirected. The injector writes this document; the init container, the CNI plugin and the sidecar read it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::rules::Rules;

/// The environment variable that holds a [`RedirectConfig`] as JSON.
pub const CONFIG_VARIABLE: &str = "LICTOR_REDIRECT";
/// The pod annotation that holds a [`RedirectConfig`] as JSON, for the CNI plugin.
pub const CONFIG_ANNOTATION: &str = "lictor.dev/redirect-config";
/// The sidecar's user. Many application images run as 65532, and would bypass rules that exempt it.
pub const PROXY_UID: u32 = 13370;
/// The sidecar's listener for the application's connections.
pub const OUTBOUND_PORT: u16 = 15001;
/// The sidecar's listener for connections that arrive without mTLS.
pub const PLAIN_INBOUND_PORT: u16 = 15006;
/// The sidecar's DNS listener.
pub const DNS_PORT: u16 = 8600;

/// The redirection of one pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct RedirectConfig {
    /// The sidecar's user, whose connections leave as dialled.
    pub proxy_uid: u32,
    /// Receives outbound TCP.
    pub outbound_port: u16,
    /// Receives inbound TCP, except for `sidecar_ports` and `exclude_inbound_ports`.
    pub plain_inbound_port: u16,
    /// Receives outbound UDP and TCP for port 53. `None` leaves DNS alone.
    pub dns_port: Option<u16>,
    /// The pod's name servers, which the init container or the CNI plugin adds. Queries to other servers leave as
    /// addressed. If it is empty, `dns_port` receives all queries.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<IpAddr>,
    /// The sidecar's own inbound ports: mTLS, health and metrics.
    pub sidecar_ports: Vec<u16>,
    /// Application ports that stay reachable without mTLS.
    pub exclude_inbound_ports: Vec<u16>,
    /// Destination ports that bypass the sidecar.
    pub exclude_outbound_ports: Vec<u16>,
    /// Destination addresses or CIDR blocks that bypass the sidecar.
    pub exclude_outbound_cidrs: Vec<String>,
    /// Users whose connections bypass the sidecar.
    pub exclude_uids: Vec<u32>,
    /// Interfaces within the pod, such as `docker0`, whose connections to other hosts go through the sidecar.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub virtual_interfaces: Vec<String>,
    /// Further TCP ports of the sidecar whose callers wait while it restarts, as those of `outbound_port` and `dns_port` do.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_ports: Vec<u16>,
    /// Whether the application sees its callers' addresses in place of the pod's own.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restores_callers: bool,
}

impl RedirectConfig {
    /// Parses and validates the document.
    ///
    /// # Errors
    /// The text is not such a document, or [`validate`](Self::validate) rejects it.
    pub fn from_json(text: &str) -> Result<Self, Error> {
        let config: Self = serde_json::from_str(text).map_err(|error| Error::InvalidConfig(error.to_string()))?;
        config.validate()?;
        Ok(config)
    }

    /// Checks that the configuration translates into rules.
    ///
    /// # Errors
    /// A listener's port is 0, an excluded destination is neither an address nor a CIDR block, or there are too many
    /// exclusions.
    pub fn validate(&self) -> Result<(), Error> {
        Rules::new(self).map(drop)
    }
}

impl Default for RedirectConfig {
    fn default() -> Self {
        Self {
            proxy_uid: PROXY_UID,
            outbound_port: OUTBOUND_PORT,
            plain_inbound_port: PLAIN_INBOUND_PORT,
            dns_port: Some(DNS_PORT),
            name_servers: Vec::new(),
            sidecar_ports: Vec::new(),
            exclude_inbound_ports: Vec::new(),
            exclude_outbound_ports: Vec::new(),
            exclude_outbound_cidrs: Vec::new(),
            exclude_uids: Vec::new(),
            virtual_interfaces: Vec::new(),
            held_ports: Vec::new(),
            restores_callers: false,
        }
    }
}

/// The name servers in the content of a `resolv.conf`.
pub fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    resolv_conf.lines().filter_map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_read_without_comments() {
        let listed = name_servers("# nameserver 1.1.1.1\nsearch a\nnameserver 10.96.0.10\nnameserver\tfd00::a # x\n");
        assert_eq!(listed, ["10.96.0.10", "fd00::a"].map(|it| it.parse::<IpAddr>().unwrap()));
    }
}
