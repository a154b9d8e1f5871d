//! The listeners of a gateway: clients from outside the mesh, in front of a [`RouteTable`].
//!
//! ```text
//! port ─> proxy_protocol ─┬─ HTTP ────────────────────────────────────> requests ─> forwarded ─> RouteTable::respond
//!                         ├─ TLS ─> client_hello ─> listeners ─> tls ─┬─^
//!                         │                             └─────────────┴─> RouteTable::relay
//!                         └─ TCP ─────────────────────────────────────────^
//! ```
//!
//! Invariants
//! - A name belongs to its most specific listener, even a broken one. It never falls back to a less specific one.
//! - A request is routed only by the listener whose client certificate check its connection has passed.
//! - Routes see the path that the backend receives.
//! - A change affects only the connections of the listeners that it changes.

mod client_check;
mod client_hello;
mod connection;
pub mod dry_run;
mod forwarded;
mod listeners;
#[doc(hidden)]
pub mod mesh;
mod port;
mod proxy_protocol;
mod requests;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use lictor_identity::KeyedChain;
pub use lictor_identity::MaterialError as CertificateError;
use lictor_proxy_config::{self as plan, LogFormat, LogSink};
use lictor_route_table::Header;
use rustix::process::{Resource, getrlimit};

use crate::inbound::{Drain, Phase};
use crate::io::workers::Workers;
use crate::outbound::{Dialer, RouteTable};
use crate::telemetry::DirectionMetrics;
use crate::telemetry::access_log::AccessLog;
use listeners::{ListenerError, Listeners, Settings};
use port::OpenPort;
use tls::Terminator;

/// File descriptors for everything but traffic: listeners, the servers' connection, probes and files.
const DESCRIPTORS_RESERVED: u64 = 256;

/// Runs the listeners of a [`Header`]. Dropping it closes their ports.
pub struct Edge {
    shared: Arc<Shared>,
    workers: Workers,
    /// The address to listen on; `None` is every address of both IP families.
    address: Option<IpAddr>,
    terminator: Terminator,
    /// What the route table presents to backends.
    backend_certificate: Option<KeyedChain>,
    log: Option<Arc<AccessLog>>,
    ports: BTreeMap<u16, OpenPort>,
}

/// A listener that does not serve.
#[derive(Debug, thiserror::Error)]
#[error("listener {listener}: {cause}")]
#[non_exhaustive]
pub struct ListenerFailure {
    /// The listener's name.
    pub listener: String,
    cause: ListenerError,
}

/// What all connections share.
struct Shared {
    table: Arc<RouteTable>,
    dialer: Dialer,
    metrics: DirectionMetrics,
    drain: Drain,
}

/// The most client connections for which the process has file descriptors, each with one connection to a backend.
/// The memory guard usually applies first.
pub fn connection_limit() -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from((descriptors - DESCRIPTORS_RESERVED.min(descriptors / 2)) / 2).unwrap_or(usize::MAX)
}

impl Edge {
    /// An edge without listeners. Its connections count in `metrics`, follow `drain`, and are tasks of `dialer`.
    pub fn new(
        table: Arc<RouteTable>,
        dialer: Dialer,
        metrics: DirectionMetrics,
        drain: Drain,
        workers: Workers,
    ) -> Self {
        Self {
            terminator: Terminator::new(dialer.tls.time()),
            shared: Arc::new(Shared { table, dialer, metrics, drain }),
            workers,
            address: None,
            backend_certificate: None,
            log: None,
            ports: BTreeMap::new(),
        }
    }

    /// Listens on `address` only.
    #[must_use]
    pub fn on_address(self, address: IpAddr) -> Self {
        Self { address: Some(address), ..self }
    }

    /// Adds or renews the certificate `id`, from the next [`Edge::apply`] on.
    ///
    /// # Errors
    /// The chain or the key is invalid. The previous certificate stays.
    pub fn set_certificate(&mut self, id: &str, chain_pem: &str, key_pem: &str) -> Result<(), CertificateError> {
        KeyedChain::from_pem(chain_pem, key_pem).map(|chain| self.set_keyed_certificate(id, &chain))
    }

    /// As [`Edge::set_certificate`], for a certificate that is parsed already.
    pub fn set_keyed_certificate(&mut self, id: &str, chain: &KeyedChain) {
        self.terminator.certificates.insert(id.to_owned(), chain.clone());
    }

    /// Removes the certificate `id`, from the next [`Edge::apply`] on.
    pub fn remove_certificate(&mut self, id: &str) {
        self.terminator.certificates.remove(id);
    }

    /// Opens, changes and closes ports so that they match `header`. Returns the listeners that do not serve; another
    /// call tries them again.
    pub fn apply(&mut self, header: &Header) -> Vec<ListenerFailure> {
        self.present_to_backends(header.backend_certificate.as_deref());
        let log = plan::AccessLog { sink: LogSink::Stdout, format: LogFormat::Default, logs_listeners: true };
        self.log = AccessLog::of(header.access_log.then_some(log), self.log.as_ref());
        let settings = Arc::new(Settings::of(header, self.log.clone()));
        let (desired, mut failures) = Listeners::by_port(header, &settings, &self.terminator);
        self.ports.retain(|number, _| desired.contains_key(number));
        for (number, listeners) in desired {
            match self.ports.entry(number) {
                Entry::Occupied(open) => open.get().update(listeners),
                Entry::Vacant(_) if self.shared.drain.phase() >= Phase::Refusing => {}
                Entry::Vacant(closed) => {
                    let listeners = Arc::new(listeners);
                    let open = || OpenPort::open(&self.shared, self.address, number, Arc::clone(&listeners));
                    match self.workers.run(open) {
                        Ok(port) => _ = closed.insert(port),
                        Err(error) => failures.extend(listeners.serving().map(|it| ListenerFailure {
                            listener: it.name.clone(),
                            cause: ListenerError::Bind(error.to_string()),
                        })),
                    }
                }
            }
        }
        failures
    }

    fn present_to_backends(&mut self, id: Option<&str>) {
        let chain = id.and_then(|id| self.terminator.certificates.get(id));
        if chain.map(KeyedChain::certificates) != self.backend_certificate.as_ref().map(KeyedChain::certificates) {
            self.backend_certificate = chain.cloned();
            self.shared.table.set_client_certificate(chain.cloned());
        }
    }
}
