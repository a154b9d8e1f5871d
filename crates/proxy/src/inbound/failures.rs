//! Logs and records the inbound calls that fail.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use lictor_identity::SpiffeId;
use lictor_peering::mesh::{target_datacenter, target_key};
use lictor_types::traffic::{CalledPort, Direction, Edge};

use crate::telemetry::{Counters, EdgeMetrics, FailureCause};

/// One call to the application, as its failure is recorded.
#[derive(Clone, Copy)]
pub(super) struct InboundCall<'a> {
    pub(super) counters: &'a Counters,
    pub(super) caller: SocketAddr,
    /// `None` before the handshake, and without mTLS.
    pub(super) identity: Option<&'a SpiffeId>,
    /// The application's port.
    pub(super) port: u16,
}

impl InboundCall<'_> {
    pub(super) fn record(self, cause: FailureCause, error: &dyn Display) {
        let service = self.identity.map_or("", service_name);
        self.counters.failures.record(service, Some(self.caller.ip()), self.port, cause, error);
    }

    /// Logs and records a failed connect to the application.
    pub(super) fn report_unreachable(self, error: &io::Error) {
        tracing::warn!(port = self.port, caller = %self.caller, %error, "failed to connect to the application");
        let is_closed = error.kind() == io::ErrorKind::ConnectionRefused;
        self.record(if is_closed { FailureCause::ClosedPort } else { FailureCause::Unreachable }, error);
    }
}

/// The metrics of the calls of `caller` to `service`, at `port` if that is declared. A caller from a peered `cluster`
/// is `SERVICE.PEER.peer`.
pub(super) fn edge_of(
    counters: &Counters,
    service: &str,
    port: Option<CalledPort>,
    caller: &SpiffeId,
    cluster: Option<&str>,
) -> Arc<EdgeMetrics> {
    let name = service_name(caller);
    let of_peer =
        cluster.map(|cluster| target_key(if name.is_empty() { "*" } else { name }, &target_datacenter(cluster)));

    let mut edge = Edge::new(service, Direction::Inbound, of_peer.as_deref().unwrap_or(name), true);
    // A service without a main port has 0 for it.
    edge.port = port.filter(|port| port.number != 0);
    counters.edge(edge)
}

/// The service of `identity`; empty for an agent.
pub(super) fn service_name(identity: &SpiffeId) -> &str {
    if let SpiffeId::Service { service, .. } = identity { service.as_str() } else { "" }
}
