//! Reads the `Expose.Paths` of a proxy's registration.

use lictor_types::NodeService;
use serde::{Deserialize, Serialize};

use crate::Settings;

/// An entry of `Expose.Paths`: one path on its own port, without mTLS or intentions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedPath {
    /// The port that the proxy listens on.
    pub listener_port: u16,
    /// The only path that is served.
    pub path: String,
    /// The application's protocol on that port, in lowercase: `http` or `http2`.
    pub protocol: String,
    /// The application's port, if it is not the service's.
    pub other_port: Option<u16>,
}

impl ExposedPath {
    /// The valid entries of `proxy`. Of several with one listener port, the first counts.
    pub fn all_of(proxy: &NodeService) -> Vec<Self> {
        let mut exposed: Vec<Self> = Vec::new();
        for entry in Settings::of(&proxy.proxy.expose).rows("Paths") {
            let is_free = |port: &u16| exposed.iter().all(|it| it.listener_port != *port);
            let port = entry.port("ListenerPort").filter(is_free);
            let Some(listener_port) = port.filter(|_| entry.text("Path").starts_with('/')) else { continue };
            let protocol = Some(entry.text("Protocol")).filter(|it| !it.is_empty()).unwrap_or("http");
            exposed.push(Self {
                listener_port,
                path: entry.text("Path").into(),
                protocol: protocol.to_ascii_lowercase(),
                other_port: entry.port("LocalPathPort").filter(|port| *port != proxy.proxy.local_service_port),
            });
        }
        exposed
    }
}
