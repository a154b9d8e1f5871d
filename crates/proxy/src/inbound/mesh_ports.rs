//! Several ports under one service name: a caller names any port but the main one by ALPN, `lictor-port/<number>`.
//!
//! Invariant
//! - A caller reaches only the service's own mesh ports: never another service's port, and never the proxy's.

use std::future::Future;
use std::sync::Arc;

use lictor_runtime::transport::Boxed;
use rustls::server::ClientHello;

use crate::io::alpn::named_port;

/// The ports of one service besides its main port. The default has none.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct MeshPorts {
    /// The ports that were declared at startup.
    pub declared: Arc<[u16]>,
    /// The ports that are added later.
    pub published: Option<Arc<dyn PublishedPorts>>,
    /// The ports that no caller may name, even if they are declared or published.
    pub reserved: Arc<[u16]>,
}

/// The ports that a service gains while its proxy runs.
pub trait PublishedPorts: Send + Sync {
    /// Whether `port` is one of them. The handshake waits for the result.
    fn contains(&self, port: u16) -> Boxed<'_, bool>;
}

impl MeshPorts {
    /// The port that `hello` names, if it is a mesh port.
    pub(crate) fn agree<'a>(&'a self, hello: &ClientHello<'_>) -> impl Future<Output = Option<u16>> + use<'a> {
        let port = hello.alpn().and_then(|mut offered| offered.find_map(named_port));
        async move {
            let port = port.filter(|port| !self.reserved.contains(port))?;
            (self.declared.contains(&port) || self.published.as_deref()?.contains(port).await).then_some(port)
        }
    }
}
