//! Transparent mode on a machine: the listener that `lictor connect redirect-traffic` sends outbound connections to.
//!
//! ```text
//! original destination ─┬─> a virtual IP ──────────────────> its upstream's routes, by mTLS
//!                       ├─> an instance, dialed directly ──> that address, by mTLS
//!                       └─> any other address ─────────────> as dialed, unless MeshDestinationsOnly
//! ```
//!
//! Invariant
//! - The listener is open only while there is a plan, so nothing leaves in plain text because the plan is late.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::TransparentPlan;
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::io::socket::{self, BindError, BoundPort, LOOPBACK};
use crate::io::workers::Workers;
use crate::outbound::{ConnectError, Dialer, Dialled, OnDemand, Remote, ServiceCall};

/// Connect timeout for an original destination, as Envoy's.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff before the port is bound again.
const BIND_RETRY: Duration = Duration::from_secs(1);
const PURPOSE: &str = "redirected calls";
const MESH_ONLY: &str = "the destination is no upstream that intentions allow, and MeshDestinationsOnly is set";

/// The current plan; `None` while the proxy is not transparent.
type Plans = watch::Receiver<Option<Arc<TransparentPlan>>>;

/// Routes the application's redirected connections.
pub(super) struct Transparent {
    pub(super) dialer: Dialer,
    pub(super) on_demand: OnDemand,
    pub(super) plans: Plans,
    pub(super) workers: Workers,
}

impl Transparent {
    /// Keeps the listener at the plan's port, until cancelled. Open connections outlast a change of port.
    pub(super) async fn run(self: Arc<Self>) {
        let mut plans = self.plans.clone();
        let port_of = |plan: &Option<Arc<TransparentPlan>>| plan.as_ref().map(|it| it.port);
        let mut failures = 0_u64;
        loop {
            let (port, listeners) = (port_of(&plans.borrow()), self.dialer.tasks.child());
            if let Some(Err(error)) = port.map(|port| self.listen(port, &listeners)) {
                listeners.cancel();
                // The first failure may be due to a listener that was just replaced.
                if failures == 1 {
                    tracing::warn!(%error, "failed to open the outbound listener; free its port or set OutboundListenerPort");
                }
                failures += 1;
                sleep(BIND_RETRY).await;
                continue;
            }
            failures = 0;
            if plans.wait_for(|plan| port_of(plan) != port).await.is_err() {
                // The last plan stays in effect.
                return;
            }
            listeners.cancel();
        }
    }

    fn listen(self: &Arc<Self>, port: u16, tasks: &Tasks) -> Result<(), BindError> {
        for bound in socket::bind_each_family(PURPOSE, LOOPBACK, port, BoundPort::bind_one_family)? {
            let (address, this) = (bound.address(), Arc::clone(self));
            let serve = |listener| async move {
                let proxy = |stream, caller, dialled| Arc::clone(&this).proxy(stream, caller, dialled);
                this.dialer.serve_redirected(listener, proxy).await;
            };
            let listening = bound.serve_on(&self.workers, tasks, serve);
            listening.map_err(|source| BindError { what: PURPOSE.into(), address, source })?;
        }
        tracing::info!(port, "listening for redirected connections");
        Ok(())
    }

    async fn proxy(self: Arc<Self>, application: TcpStream, caller: SocketAddr, dialled: SocketAddr) {
        let Some(plan) = self.plans.borrow().clone() else { return socket::reset_on_drop(&application) };
        match plan.virtual_ips.get(&dialled.ip()).cloned() {
            Some(service) => {
                // A long connection must not keep an old plan in memory.
                drop(plan);
                let dialled = Dialled::new(dialled, Box::new(|| None));
                self.on_demand.proxy(application, caller, ServiceCall::to(service), dialled).await;
            }
            None => self.dialer.proxy(application, caller, dialled, Box::pin(self.connect(plan, dialled))).await,
        }
    }

    /// Connects to an address that is not a virtual IP.
    async fn connect(&self, plan: Arc<TransparentPlan>, dialled: SocketAddr) -> Result<Remote, ConnectError> {
        let address = dialled.to_string();
        let connected = match plan.instances.get(&dialled.ip()) {
            // The instance's own rules redirect the connection to its proxy.
            Some(service) => {
                let expected = self.on_demand.identity_of(service)?;
                let handshake = timeout(CONNECT_TIMEOUT, self.dialer.handshake(&address, &expected, None)).await;
                handshake.unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into())))?.map(Remote::Mesh)
            }
            None if plan.mesh_destinations_only => return Err(ConnectError::Refused(MESH_ONLY)),
            None => socket::dial(dialled, CONNECT_TIMEOUT).await.map(Remote::Plain),
        };
        connected.map_err(|source| ConnectError::Unreachable { tries: 1, address, source })
    }
}
