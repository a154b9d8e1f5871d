//! Connects to an endpoint of a backend, for a connection or a request.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::transport::Boxed;
use tokio::time::Instant;

use super::affinity::Affinity;
use super::balance::{Backend, Endpoint, Load, Pick, Silence, Target};
use super::dialer::{ConnectError, Dialer};
use super::hedge::{Attempt, Pacing, hedge};
use super::limits::Permit;
use super::{dials, probe};
use crate::io::stream::Stream;
use crate::telemetry::EdgeMetrics;

/// How one call reaches endpoints.
#[derive(Clone, Copy)]
pub(super) struct Connector<'a> {
    pub(super) dialer: &'a Dialer,
    /// The application's port on an upstream's instances, unless it is the main port.
    pub(super) port: Option<u16>,
    pub(super) affinity: Option<&'a Affinity>,
    /// The caller's ClientHello, if it does the handshake itself through a mesh gateway.
    pub(super) client_hello: Option<&'a [u8]>,
    /// Whether the call is a TCP connection that may [reuse](super::reuse) an mTLS connection.
    pub(super) may_reuse: bool,
}

/// A backend, and the addresses that a connection is confined to.
pub(crate) struct Destination {
    pub(crate) backend: Arc<Backend>,
    pub(crate) within: Option<Arc<[SocketAddr]>>,
    pub(crate) preferred: Option<Arc<[SocketAddr]>>,
}

impl Destination {
    pub(crate) fn any_of(backend: Arc<Backend>) -> Self {
        Self { backend, within: None, preferred: None }
    }

    pub(super) fn has_endpoint(&self) -> bool {
        self.backend.has_endpoint(self.within.as_deref())
    }
}

/// What a TCP connection to an instance holds besides its stream.
pub(crate) struct Connected {
    /// Counts it for the balancer.
    pub(crate) load: Load,
    /// Counts it for the upstream's `MaxConnections`.
    pub(crate) permit: Permit,
    /// The name of the instance's target.
    pub(crate) target: Arc<str>,
    pub(crate) edge: Arc<EdgeMetrics>,
    /// See [`Connector::port`].
    pub(crate) port: Option<u16>,
}

/// A connection attempt.
pub(crate) type Dial<'a, T> = Boxed<'a, io::Result<T>>;

impl<'a> Connector<'a> {
    /// For a call without a port or a session of its own.
    pub(super) fn new(dialer: &'a Dialer) -> Self {
        Self { dialer, port: None, affinity: None, client_hello: None, may_reuse: false }
    }

    /// The constraints on every choice of an endpoint of `destination`. Also probes those that are newly unheard.
    pub(super) fn pick(self, destination: &'a Destination) -> Pick<'a> {
        probe::start_for_unheard(self.dialer, &destination.backend);
        let (within, affinity) = (destination.within.as_deref(), self.affinity);
        let preferred = destination.preferred.as_deref();
        Pick { within, preferred, affinity, port: self.port, ignores_ejection: self.port.is_some(), ..Pick::default() }
    }

    /// Connects to an endpoint for a TCP connection.
    pub(super) async fn connect_bytes(self, destination: &'a Destination) -> Result<(Stream, Connected), ConnectError> {
        let backend = &*destination.backend;
        let permit = backend.limiter.connection().ok_or(ConnectError::Overflow)?;
        let (stream, load) = self.connect(backend, self.pick(destination), None, None, &|_, dial| dial).await?;

        let target = backend.target_of(load.endpoint());
        // Outlier detection is about the main port.
        if self.port.is_none() {
            target.observe_success(load.endpoint());
        }

        let edge = Arc::clone(self.edge_to(target, load.endpoint()));
        Ok((stream, Connected { load, permit, target: Arc::clone(&target.name), edge, port: self.port }))
    }

    /// Connects to `first`, or to an endpoint that `pick` allows, and to others if that fails or is slow. `establish`
    /// gets each attempt's endpoint and its dial, which it need not use.
    ///
    /// Attempts overlap only within one target, and never for a call with affinity: only a failure moves a call to a
    /// failover target, or away from the instance of its key or session.
    pub(super) async fn connect<T>(
        self,
        backend: &'a Backend,
        pick: Pick<'a>,
        first: Option<Arc<Endpoint>>,
        alpn: Option<&'static [u8]>,
        establish: &(dyn Fn(Arc<Endpoint>, Dial<'a, Stream>) -> Dial<'a, T> + Sync),
    ) -> Result<(T, Load), ConnectError> {
        let rng = &*self.dialer.rng;
        let choose = |excluded: &[Arc<Endpoint>]| backend.pick(Pick { excluded, ..pick }, Instant::now(), rng);
        let probe = |endpoint: &Arc<Endpoint>, silence| {
            // Only a sidecar responds to a probe without its application noticing.
            if let Some(id) = endpoint.access().map_or(Some(&backend.target_of(endpoint).id), |it| it.mesh_id()) {
                probe::start(self.dialer, id, endpoint, silence, backend.connect_timeout);
            }
        };
        let attempt = |endpoint: Arc<Endpoint>| async move {
            let target = backend.target_of(&endpoint);
            let dial = self.dial(target, Arc::clone(&endpoint), alpn, backend.connect_timeout)?;
            let establishing = async { establish(Arc::clone(&endpoint), dial).await };
            let established = dials::queued(endpoint.address(), backend.connect_timeout, establishing).await;
            if established.is_ok() {
                endpoint.admitted_at(self.port);
            } else if established.as_ref().is_err_and(probe::is_silence) {
                probe(&endpoint, Silence::Lost);
            } else if endpoint.is_unheard() {
                // No check will take it out, so a probe must.
                probe(&endpoint, Silence::Slow);
            }
            if established.is_err() && self.port.is_none() {
                self.observe_failure(target, &endpoint);
            }
            Attempt::Ok(established)
        };
        let overtaken = |endpoint: &Arc<Endpoint>| {
            // If a firewall has lost one idle connection, each of the others would delay a call too.
            if self.may_reuse {
                endpoint.pool().clear_tcp();
            }
            probe(endpoint, Silence::Slow);
        };
        let pacing = if pick.has_affinity() { Pacing::Sequential } else { Pacing::Hedged };
        // The endpoints of the targets that have failed.
        let mut failed = pick.excluded.to_vec();
        let mut next = first.or_else(|| Some(Arc::clone(choose(&failed)?.1)));
        loop {
            let target = backend.target_of(next.as_ref().ok_or(ConnectError::NoInstance)?);
            let in_target = |tried: &[Arc<Endpoint>]| {
                next.take().or_else(|| {
                    let (of, endpoint) = choose(&[&failed, tried].concat())?;
                    std::ptr::eq(of, target).then(|| Arc::clone(endpoint))
                })
            };
            let error = match hedge(pacing, in_target, attempt, overtaken).await {
                Err(error @ ConnectError::Unreachable { .. }) => error,
                result => return result,
            };
            failed.extend(target.endpoints().cloned());
            next = Some(Arc::clone(choose(&failed).ok_or(error)?.1));
        }
    }

    fn dial(
        self,
        target: &'a Target,
        endpoint: Arc<Endpoint>,
        alpn: Option<&'static [u8]>,
        limit: Duration,
    ) -> Result<Dial<'a, Stream>, ConnectError> {
        let dialer = self.dialer;
        if let Some(access) = endpoint.access().cloned() {
            return Ok(Box::pin(async move { access.dial(dialer, endpoint.address(), alpn, limit).await }));
        }
        if let Some(client_hello) = self.client_hello {
            return Ok(Box::pin(async move {
                Ok(dialer.send_hello(endpoint.address(), client_hello, limit).await?.into())
            }));
        }
        if self.may_reuse && endpoint.is_offered_reuse() && dialer.is_in_own_datacenter(&target.id) {
            return dialer.reuse_or_dial(&target.id, endpoint, self.port, limit);
        }
        let hello = dialer.hello_to(&target.id, self.port, alpn)?.or_at(endpoint.direct_port(self.port));
        Ok(Box::pin(async move { dialer.dial(endpoint.address(), hello, limit).await }))
    }

    /// Counts a failed connect to `endpoint` for outlier detection.
    fn observe_failure(self, target: &Target, endpoint: &Endpoint) {
        if target.observe_failure(endpoint, Instant::now(), &*self.dialer.rng) {
            self.edge(target).requests().ejected("connect");
        }
    }

    /// The metrics of `target`.
    pub(super) fn edge(self, target: &Target) -> &Arc<EdgeMetrics> {
        let service = if target.id.peer.is_some() { &*target.name } else { &target.id.service };
        target.edge.get_or_init(|| self.dialer.edge(service, &target.name, !service.is_empty()))
    }

    /// The metrics of a call to `endpoint`, which is one of `target`.
    pub(super) fn edge_to<'t>(self, target: &'t Target, endpoint: &'t Endpoint) -> &'t Arc<EdgeMetrics> {
        let own = endpoint.access().filter(|_| target.is_mixed).and_then(|access| access.mesh_edge(self.dialer));
        own.unwrap_or_else(|| self.edge(target))
    }
}
