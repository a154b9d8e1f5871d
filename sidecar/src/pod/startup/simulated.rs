//! A sidecar whose only socket is its connection to a server, so that a benchmark can run thousands in one process.
//!
//! It starts, follows the servers and stops by the code of [`Sidecar`]. Its driver stands in for the application.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_identity::SpiffeId;
use lictor_proxy::inbound::Inbound;
use lictor_proxy::outbound::Upstream;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::traffic::{Direction, Edge};

use super::{BoundPorts, Prepared, Shared, Sidecar, SidecarAddresses, StartError};
use crate::pod::port_health::ListeningPorts;
use crate::pod::settings::PodSettings;
use crate::settings::SidecarSettings;
use crate::transparent::{Redirected, Transparent};

/// A running simulated sidecar. Not a stable interface: it exists for `lictor-bench fleet`.
pub struct SimulatedSidecar {
    shared: Arc<Shared>,
    simulation: Arc<Simulation>,
}

/// What replaces the sockets of a simulated sidecar.
pub(super) struct Simulation {
    pub(super) listening: Arc<ListeningPorts>,
    /// What the listeners would hand their connections to. Set at the end of the start.
    pub(super) handlers: OnceLock<Handlers>,
}

pub(super) struct Handlers {
    /// One per service.
    pub(super) inbounds: Vec<Inbound>,
    /// Only in transparent mode.
    pub(super) redirected: Option<Arc<Redirected>>,
}

impl SimulatedSidecar {
    /// Starts in the background. It dials from the advertised address, which must be local.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn start(mut settings: SidecarSettings, pod: PodSettings, deps: ClientDeps) -> Result<Self, StartError> {
        let mut prepared = Prepared::new(&mut settings, &pod, &deps)?;
        let listening = ListeningPorts::simulated(prepared.application.clone());
        let simulation = Arc::new(Simulation { listening, handlers: OnceLock::new() });
        prepared.simulation = Some(Arc::clone(&simulation));
        prepared.transport = prepared.transport.with_source(settings.address);

        let transparent = pod.redirect.as_ref().map(|rules| Transparent::without_ports(rules, &settings));
        let ports = BoundPorts { transparent, ..BoundPorts::default() };
        let (shared, _) = Shared::start(settings, pod, deps, prepared, ports);
        Ok(Self { shared, simulation })
    }

    /// See [`Sidecar::started`].
    ///
    /// # Errors
    /// Startup failed permanently.
    pub fn started(&self) -> Boxed<'_, Result<(), String>> {
        Box::pin(async { self.sidecar().started().await })
    }

    /// Sets whether the application listens on its services' ports. At first it does not.
    pub fn set_listening(&self, is_listening: bool) {
        let ports = self.shared.settings.services.iter().map(|service| service.port);
        self.simulation.listening.set(ports.filter(|_| is_listening).collect());
    }

    /// Does what a redirected connection to `dialled` causes before an instance is dialled, and returns its upstream.
    pub fn call(&self, dialled: SocketAddr) -> Boxed<'_, Option<Arc<Upstream>>> {
        Box::pin(async move { self.simulation.handlers.get()?.redirected.as_ref()?.upstream_at(dialled).await })
    }

    /// The upstream at `position` of the settings.
    pub fn declared_upstream(&self, position: usize) -> Option<Arc<Upstream>> {
        self.shared.upstreams.get()?.get(position).cloned()
    }

    /// Waits until the intentions of every service allow `caller`, or until they deny it.
    pub async fn until_decision(&self, caller: &SpiffeId, is_allowed: bool) {
        // A sidecar that fails to start has no handlers, and never decides.
        let _ = self.started().await;
        let Some(Handlers { inbounds, .. }) = self.simulation.handlers.get() else {
            return std::future::pending().await;
        };
        for inbound in inbounds {
            inbound.until_decision(caller, is_allowed).await;
        }
    }

    /// Counts a request for the next traffic summary.
    pub fn record_request(&self, edge: Edge, latency: Duration) {
        let metrics = &self.shared.metrics;
        let half = if edge.direction == Direction::Inbound { &metrics.inbound } else { &metrics.outbound };
        half.counters.edge(edge).summarize_request(latency);
    }

    /// The RPCs sent so far, without the login and the keepalives.
    pub fn rpcs(&self) -> u64 {
        self.shared.member.get().map_or(0, |member| member.forwarder.metrics().counter("client.rpc", &[]).total())
    }

    /// See [`Sidecar::stop`].
    pub fn stop(&self) -> Boxed<'_, ()> {
        Box::pin(self.sidecar().stop(self.shared.settings.drain_limit))
    }

    fn sidecar(&self) -> Sidecar {
        let addresses = SidecarAddresses { inbound: Vec::new(), upstreams: Vec::new(), health: None };
        Sidecar { shared: Arc::clone(&self.shared), addresses, health_tasks: Tasks::new() }
    }
}
