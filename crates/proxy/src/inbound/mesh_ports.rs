//! Several ports under one service name: a caller names any port but the main one by ALPN, `lictor-port/<number>`.
//!
//! Invariants
//! - A caller never reaches another service's port, or the proxy's.
//! - A port that is neither declared nor published is never dialled on loopback.

use std::sync::Arc;

use lictor_runtime::transport::Boxed;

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
    /// Whether the service also takes the ports that no service has.
    pub accepts_any: bool,
    /// Which ports are closed, if that is known without connecting.
    pub health: Option<Arc<dyn PortHealth>>,
}

/// The ports that a service gains while its proxy runs.
pub trait PublishedPorts: Send + Sync {
    /// The service's current ones.
    fn current(&self) -> Vec<u16>;

    /// Whether another service of the application has `port`.
    fn is_foreign(&self, port: u16) -> bool;

    /// Whether `port` is one of them, after a short wait for a port that the caller has learned of first.
    fn contains(&self, port: u16) -> Boxed<'_, bool>;
}

/// Whether the application listens on a port.
pub trait PortHealth: Send + Sync {
    /// Whether `port` is closed right now. A closed port may be noticed late, an open one never.
    fn is_closed(&self, port: u16) -> bool;

    /// Completes once `port` is closed.
    fn closed(&self, port: u16) -> Boxed<'_, ()>;
}

/// The port that a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// The service's main port, which has its protocol.
    Main,
    /// A declared or published port. It has HTTP if a Service declares that.
    Named(u16),
    /// A port that no service has. It carries TCP.
    Unnamed(u16),
    /// A port that the service does not take.
    Refused(u16),
}

impl MeshPorts {
    /// The declared and published ports.
    pub fn named(&self) -> Vec<u16> {
        let published = self.published.iter().flat_map(|published| published.current());
        self.declared.iter().copied().chain(published).filter(|port| !self.reserved.contains(port)).collect()
    }

    /// Classifies a port other than the main one.
    pub(crate) async fn classify(&self, port: u16) -> Port {
        let published = self.published.as_deref();
        if port == 0 || self.reserved.contains(&port) {
            Port::Refused(port)
        } else if self.declared.contains(&port) || published.is_some_and(|it| it.current().contains(&port)) {
            Port::Named(port)
        } else if self.accepts_any && !published.is_some_and(|it| it.is_foreign(port)) {
            Port::Unnamed(port)
        } else if self.is_published_soon(port).await {
            Port::Named(port)
        } else {
            Port::Refused(port)
        }
    }

    /// See [`PublishedPorts::contains`].
    pub(crate) async fn is_published_soon(&self, port: u16) -> bool {
        let Some(published) = &self.published else { return false };
        published.contains(port).await
    }

    /// Whether `port` is known to be closed. A service without a main port has 0 for it.
    pub(crate) fn is_closed(&self, port: u16) -> bool {
        port == 0 || self.health.as_ref().is_some_and(|health| health.is_closed(port))
    }

    /// Completes once `port` is known to be closed.
    pub(crate) async fn closed(&self, port: u16) {
        match &self.health {
            Some(health) => health.closed(port).await,
            None => std::future::pending().await,
        }
    }
}
