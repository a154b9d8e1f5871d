//! A terminating gateway's listener: the inbound side of several services, whose applications are outside the mesh.
//!
//! ```text
//! listener ─> ClientHello ─ SNI ─> that service's certificate and intentions ─> its addresses, plain or TLS
//! ```
//!
//! Invariants
//! - The SNI only selects among the linked services. No address comes from the caller.
//! - Unlinking a service, or removing an address of a destination, closes its connections.

mod external;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use lictor_identity::Credentials;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{AcceptFailures, Resolver};
use lictor_types::{ServiceName, namespaced};
use parking_lot::RwLock;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::drain::Phase;
use super::handshake::HANDSHAKE_LIMIT;
use super::intention::Intentions;
use super::listener::{Acceptor, Inbound, Listener, MAX_UNAUTHENTICATED};
use super::opening::Opening;
use crate::io::connections::{ConnectionGuard, Connections};
use crate::io::memory;
use crate::telemetry::FailureCause;
use crate::telemetry::metrics::count;
use crate::telemetry::span::spawn_connection;
pub(crate) use external::External;
pub use external::{ExternalPlan, Origination};

/// Maximum length of a DNS label.
const LABEL_BYTES_MAX: usize = 63;
/// Every [`Inbound`] has a main port. Callers of a linked service never name one, and the plan has the real ones.
const MAIN_PORT: u16 = 1;

/// The listener of a terminating gateway.
pub struct Terminating {
    acceptor: Acceptor,
    resolver: Resolver,
    /// By the lower-case part of the SNI that precedes the namespace.
    services: RwLock<BTreeMap<String, Arc<Served>>>,
}

/// One service behind a gateway. Dropping it unlinks the service.
pub struct LinkedService {
    gateway: Arc<Terminating>,
    inbound: Inbound,
    served: BTreeMap<String, Arc<Served>>,
}

/// What one SNI leads to.
struct Served {
    inbound: Inbound,
    listener: Listener,
    external: Arc<External>,
}

/// What precedes a service's SNI in a call to `address`, one of its destination's: Consul's `destination.ADDRESS.`,
/// with dots and colons as hyphens. An address that does not make a DNS label is hashed.
pub fn destination_prefix(address: &str) -> String {
    let label = address.trim_end_matches('.').to_ascii_lowercase().replace(['.', ':'], "-");
    if label.len() > LABEL_BYTES_MAX || label.starts_with('-') || label.ends_with('-') {
        return format!("destination.{:016x}.", xxhash_rust::xxh64::xxh64(label.as_bytes(), 0));
    }
    format!("destination.{label}.")
}

impl Terminating {
    /// A gateway without services. `resolver` resolves their hostnames.
    pub fn new(acceptor: Acceptor, resolver: Resolver) -> Arc<Self> {
        Arc::new(Self { acceptor, resolver, services: RwLock::default() })
    }

    /// Links `service`. It accepts connections once it has a certificate, intentions and [`LinkedService::apply`].
    pub fn link(
        self: &Arc<Self>,
        service: ServiceName,
        credentials: Credentials,
        intentions: Intentions,
    ) -> LinkedService {
        let unused = SocketAddr::from((Ipv4Addr::UNSPECIFIED, MAIN_PORT));
        let mut inbound = self.acceptor.inbound(service, unused, credentials, intentions);
        // A tap would show the calls to the gateway's other services too.
        inbound.serves_taps = false;
        LinkedService { gateway: Arc::clone(self), inbound, served: BTreeMap::new() }
    }

    /// Accepts until the drain reaches [`Phase::Refusing`], then closes the listener. Open connections continue.
    pub fn serve(self: Arc<Self>, listener: TcpListener) -> Boxed<'static, ()> {
        Box::pin(async move {
            let mut failures = AcceptFailures::new("a connection for the terminating gateway");
            let unauthenticated = Connections::limited_to(MAX_UNAUTHENTICATED);
            loop {
                let accepting = async { (unauthenticated.acquire().await, listener.accept().await) };
                let (permit, accepted) = tokio::select! {
                    biased;
                    () = self.acceptor.drain.reached(Phase::Refusing) => return,
                    accepted = accepting => accepted,
                };
                match accepted {
                    Ok((stream, caller)) => {
                        let task = Arc::clone(&self).take(Opening::new(stream), caller, permit);
                        spawn_connection(&self.acceptor.tasks, "terminating", caller, task);
                    }
                    Err(error) => failures.rest(&error).await,
                }
            }
        })
    }

    async fn take(self: Arc<Self>, opening: Opening, caller: SocketAddr, permit: ConnectionGuard) {
        let counters = &self.acceptor.metrics.counters;
        if !memory::has_room() {
            return count(&counters.full);
        }
        let hello = tokio::select! {
            biased;
            () = self.acceptor.tasks.stopping() => return,
            hello = Box::pin(timeout(HANDSHAKE_LIMIT, async { opening.hello().await.map(Box::new) })) => hello,
        };
        let Ok(Ok(start)) = hello else {
            count(&counters.handshake_failed);
            // TCP health checks do this every few seconds.
            return tracing::debug!(%caller, "peer sent no ClientHello");
        };
        let server_name = start.client_hello().server_name().unwrap_or_default().to_ascii_lowercase();
        let Some(served) = self.select(&server_name) else {
            count(&counters.denied);
            tracing::info!(%caller, server_name, "rejected connection: no linked service has this SNI");
            let error = format_args!("the gateway has no linked service for the SNI {server_name:?}");
            return counters.failures.record("", Some(caller.ip()), 0, FailureCause::Other, &error);
        };
        served.inbound.clone().proxy(Opening::Read(start), caller, &served.listener, permit).await;
    }

    /// The service of `NAME.NAMESPACE.DATACENTER.internal.TRUST_DOMAIN`; see [`lictor_identity::mesh_server_name`].
    fn select(&self, server_name: &str) -> Option<Arc<Served>> {
        if let Some(exported) = lictor_peering::names::ExportedName::parse(server_name) {
            return self.services.read().get(&exported.service).cloned();
        }
        let (scoped, _datacenter) = server_name.rsplit_once(".internal.")?.0.rsplit_once('.')?;
        let (name, namespace) = scoped.rsplit_once('.')?;
        let services = self.services.read();
        let of_long_name = || {
            let (prefix, short) = name.split_at(name.rfind('.').map_or(0, |dot| dot + 1));
            services.get(&format!("{prefix}{}", namespaced::join(namespace, short)))
        };
        services.get(name).filter(|_| namespace == "default").or_else(of_long_name).cloned()
    }
}

impl LinkedService {
    /// Waits for the certificate and the intentions.
    pub async fn ready(&self) {
        self.inbound.ready().await;
    }

    /// Sets where calls go. Each plan comes with what precedes the service's name in its SNI: nothing, or a
    /// [`destination_prefix`].
    pub fn apply(&mut self, plans: BTreeMap<String, ExternalPlan>) {
        let mut before = std::mem::take(&mut self.served);
        for (prefix, plan) in plans {
            let name = format!("{prefix}{}", self.inbound.service).to_ascii_lowercase();
            let served = before.remove(&name).unwrap_or_else(|| self.serve());
            served.external.apply(plan);
            self.gateway.services.write().insert(name.clone(), Arc::clone(&served));
            self.served.insert(name, served);
        }
        for (name, served) in before {
            let mut services = self.gateway.services.write();
            // The service may have been linked again already.
            if services.get(&name).is_some_and(|current| Arc::ptr_eq(current, &served)) {
                services.remove(&name);
            }
            served.inbound.tasks.cancel();
        }
    }

    fn serve(&self) -> Arc<Served> {
        let external = Arc::new(External::new(self.gateway.resolver.clone()));
        let tasks = self.inbound.tasks.child();
        let inbound = Inbound { external: Some(Arc::clone(&external)), tasks, ..self.inbound.clone() };
        Arc::new(Served { listener: inbound.listener(), inbound, external })
    }
}

impl Drop for LinkedService {
    fn drop(&mut self) {
        self.apply(BTreeMap::new());
    }
}
