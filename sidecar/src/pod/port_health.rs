//! Which ports the pod's application listens on, for its services' checks and for the proxy.
//!
//! Invariants
//! - The application gets no connection for this.
//! - An instance is healthy while any of its mesh ports listens. The proxy turns away the callers of the others.
//! - Where the kernel does not list its sockets, every port counts as open, and the pod's readiness alone decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_proxy::inbound::{ApplicationAddresses, Inbound, PortHealth};
use lictor_runtime::transport::Boxed;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::listeners;
use super::register::CHECK_INTERVAL;

/// The ports at which the proxy can reach a listener.
pub(crate) struct ListeningPorts {
    application: ApplicationAddresses,
    /// `None` while they are unknown.
    ports: watch::Sender<Option<BTreeSet<u16>>>,
    has_warned: AtomicBool,
    /// Until then, the sockets are listed for each new connection.
    exit_expected_until: Mutex<Option<Instant>>,
    /// Whether [`ListeningPorts::set`] stands in for the kernel's list.
    is_simulated: bool,
}

/// The mesh ports of one service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ServicePorts {
    open: BTreeSet<u16>,
    closed: BTreeSet<u16>,
}

impl ListeningPorts {
    pub(crate) fn new(application: ApplicationAddresses) -> Arc<Self> {
        let (ports, has_warned) = (watch::Sender::default(), AtomicBool::new(false));
        Arc::new(Self { application, ports, has_warned, exit_expected_until: Mutex::default(), is_simulated: false })
    }

    /// The ports of a simulated application, which listens on none at first.
    pub(crate) fn simulated(application: ApplicationAddresses) -> Arc<Self> {
        let (ports, has_warned) = (watch::Sender::new(Some(BTreeSet::new())), AtomicBool::new(false));
        Arc::new(Self { application, ports, has_warned, exit_expected_until: Mutex::default(), is_simulated: true })
    }

    /// Sets the ports of a simulated application.
    pub(crate) fn set(&self, ports: BTreeSet<u16>) {
        self.ports.send_replace(Some(ports));
    }

    /// Notices a closed port at once for this long, because a container is about to stop.
    pub(crate) fn expect_exit(&self, within: Duration) {
        *self.exit_expected_until.lock() = Instant::now().checked_add(within);
    }

    /// Publishes the current ports of each service.
    pub(crate) fn publish(&self, services: &[(Inbound, watch::Sender<ServicePorts>)]) {
        self.refresh();
        for (inbound, state) in services {
            let ports = inbound.ports.named().into_iter().chain([inbound.main_port]).filter(|port| *port != 0);
            let (closed, open) = ports.partition(|port| self.was_closed(*port));
            let current = ServicePorts { open, closed };
            if *state.borrow() != current {
                state.send_replace(current);
            }
        }
    }

    /// Publishes the ports of each service at every check interval, until cancelled.
    pub(crate) async fn follow(self: Arc<Self>, services: Vec<(Inbound, watch::Sender<ServicePorts>)>) {
        let mut changes = self.ports.subscribe();
        loop {
            self.publish(&services);
            if self.is_simulated {
                // Cannot fail: `self` owns the sender.
                let _ = changes.changed().await;
            } else {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }

    fn refresh(&self) {
        if self.is_simulated {
            return;
        }
        // Listing inside the update keeps an older list of another thread from replacing a newer one.
        self.ports.send_if_modified(|ports| {
            let listed = listeners::list().inspect_err(|error| {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "failed to list listening sockets; health follows only the pod's readiness");
                }
            });
            let current = listed.ok().map(|listeners| {
                let reachable = listeners.iter().filter(|it| self.application.includes(it.address.ip()));
                reachable.map(|listener| listener.address.port()).collect()
            });
            let has_changed = *ports != current;
            *ports = current;
            has_changed
        });
    }

    fn was_closed(&self, port: u16) -> bool {
        lacks(self.ports.borrow().as_ref(), port)
    }
}

impl PortHealth for ListeningPorts {
    fn is_closed(&self, port: u16) -> bool {
        let is_exit_expected = self.exit_expected_until.lock().is_some_and(|until| Instant::now() < until);
        if !is_exit_expected && !self.was_closed(port) {
            return false;
        }
        self.refresh();
        self.was_closed(port)
    }

    fn closed(&self, port: u16) -> Boxed<'_, ()> {
        Box::pin(async move {
            // Cannot fail: `self` owns the sender.
            let _ = self.ports.subscribe().wait_for(|ports| lacks(ports.as_ref(), port)).await;
        })
    }
}

impl ServicePorts {
    /// Whether the service has no mesh port.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.closed.is_empty()
    }

    /// The output of the service's check, which passes if any port is open.
    pub(crate) fn evaluate(&self) -> Result<String, String> {
        let list = |ports: &BTreeSet<u16>| ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        let (open, closed) = (list(&self.open), list(&self.closed));
        match (self.open.is_empty(), self.closed.is_empty()) {
            (true, true) => Err("the service has no port".into()),
            (true, false) => Err(format!("the application does not listen on port {closed}")),
            (false, true) => Ok(format!("the application listens on port {open}")),
            (false, false) => Ok(format!("the application listens on port {open}, but not on {closed}")),
        }
    }
}

fn lacks(ports: Option<&BTreeSet<u16>>, port: u16) -> bool {
    ports.is_some_and(|ports| !ports.contains(&port))
}
