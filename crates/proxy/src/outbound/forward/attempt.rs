//! One attempt of a request: chooses an endpoint, takes or opens a connection, sends, and records the result.

use std::borrow::Cow;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lictor_identity::SpiffeId;
use tokio::time::{Instant, sleep, timeout};

use super::observation::{Observation, PendingStatus};
use super::{Choice, Forward};
use crate::head::{Head, Response};
use crate::http::failure::Failure;
use crate::http::hand_back::{self, HandBack};
use crate::http::message::{self, Hop};
use crate::http::pool::{Connection, Delivery, Link, Pool, SendError, SendErrorKind, UpstreamBody};
use crate::outbound::balance::{Backend, Endpoint, Load, Pick, Target};
use crate::outbound::connector::Destination;
use crate::outbound::dialer::ConnectError;
use crate::outbound::probe;
use crate::outbound::rejections::Symptom;

/// How often a request checks whether its instance's host has acknowledged it, until it has.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request that cannot move to another instance waits for that acknowledgement.
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(5);
const GRPC_PERMISSION_DENIED: &str = "7";

/// The response head of an attempt.
pub(super) struct UpstreamResponse {
    pub(super) response: Response<UpstreamBody>,
    pub(super) connection: Connection,
    pub(super) load: Load,
    pub(super) status: Option<PendingStatus>,
    /// Whether the request was handed back.
    pub(super) is_unprocessed: bool,
}

/// Why an attempt has no response.
#[derive(Clone, Copy)]
pub(super) enum AttemptError {
    Connect,
    Send(SendErrorKind),
    /// The instance's host does not acknowledge the request.
    Lost {
        can_move: bool,
    },
    /// The rule's timeout for one attempt has expired.
    Timeout,
}

impl AttemptError {
    /// What the client gets if this attempt is the last. `was_delivered` says that an earlier one may have arrived.
    pub(super) fn failure(self, was_delivered: bool) -> Failure {
        match self {
            Self::Connect => Failure::Connect,
            Self::Send(kind) => kind.failure(was_delivered),
            Self::Lost { .. } => Failure::Reset,
            Self::Timeout => Failure::RequestTimeout,
        }
    }
}

impl Forward<'_> {
    /// The outer error ends the request. Adds an endpoint that gave no response to those that `choice` has tried.
    pub(super) async fn attempt<'d>(
        &self,
        destination: &'d Destination,
        choice: &mut Choice,
    ) -> Result<(&'d Target, Result<UpstreamResponse, AttemptError>), Failure> {
        let Choice { tried, skipped, needs_new_connection } = choice;
        let may_reuse = !*needs_new_connection;
        let connector = self.connector;
        let exchange = self.request.exchange;
        let backend = &*destination.backend;

        let pick = Pick { avoided: tried, excluded: skipped, hash: self.hash, ..connector.pick(destination) };
        let (mut target, endpoint) = self.choose(backend, pick).ok_or(Failure::NoInstance)?;
        let pooled =
            if may_reuse { self.pool(&endpoint).take(self.hop, &exchange.client, self.is_repeatable()) } else { None };
        if target.id.peer.is_some() {
            // A load balancer or our own gateway may spread the connections over the peer's gateways.
            endpoint.pool().close_unverified();
        }

        let (mut connection, load) = match pooled {
            Some(connection) => (connection, endpoint.take()),
            None => match Box::pin(self.connect(destination, pick, &endpoint, may_reuse)).await {
                Ok(connected) => {
                    // The connect may have failed over to another target.
                    target = backend.target_of(connected.1.endpoint());
                    connected
                }
                Err(error) => {
                    tracing::warn!(service = %target.name, %error, "failed to connect to upstream");
                    // So that no plain attempt follows one by mTLS.
                    if target.is_mixed {
                        tried.push(endpoint);
                    }
                    return Ok((target, Err(AttemptError::Connect)));
                }
            },
        };

        let endpoint = load.endpoint();
        exchange.count_for(connector.edge_to(target, endpoint));
        exchange.outcome().upstream = Some((Arc::clone(&target.name), Arc::clone(endpoint.shared_address())));

        let head = self.head_for(endpoint)?;
        let link = connection.link().clone();
        let mut observation = Observation::begin(target, endpoint, exchange, connector.port);
        let sent = tokio::select! {
            biased;
            sent = connection.send(head, self.body.attempt(self.hop), exchange) => sent,
            error = self.abandoned(&link, endpoint, backend, pick, &mut observation) => {
                observation.reset();
                tried.push(Arc::clone(endpoint));
                return Ok((target, Err(error)));
            }
        };

        match sent {
            Ok(mut response) => {
                let hand_back = self.inspect(&mut response, &link, target);
                let mut status = None;
                match hand_back {
                    // One empty route must not eject the gateway for the others.
                    Some(HandBack::Empty) => drop(observation),
                    Some(HandBack::Unreachable) => observation.unreachable(),
                    None => {
                        status = observation.responded(&response.head, self.hop == Hop::Http2, &destination.backend)
                    }
                }

                let is_unprocessed = hand_back.is_some();
                Ok((target, Ok(UpstreamResponse { response, connection, load, status, is_unprocessed })))
            }
            Err(sent) => {
                self.observe_error(&sent, connection.is_reused, (target, endpoint), observation, tried)?;
                Ok((target, Err(AttemptError::Send(sent.kind))))
            }
        }
    }

    /// The head as `endpoint` gets it. Filters may write the endpoint's address into it.
    fn head_for(&self, endpoint: &Endpoint) -> Result<Cow<'_, Head>, Failure> {
        let mut head = Cow::Borrowed(self.request.head);
        for filters in self.request.filters.into_iter().flatten() {
            filters.on_attempt(&mut head, self.request.exchange);
        }

        let is_https = endpoint.access().is_some_and(|access| access.tls.is_some());
        message::for_hop(&mut head, self.hop, is_https)?;

        Ok(head)
    }

    /// Logs a denial. Returns why the request was handed back, if it was.
    fn inspect(&self, response: &mut Response<UpstreamBody>, link: &Link, target: &Target) -> Option<HandBack> {
        let is_peer = target.id.peer.is_some();
        // A gRPC error has the status 200.
        let may_be_error = self.hop == Hop::Http2 || response.head.status.is_server_error();
        let hand_back = if is_peer || may_be_error { hand_back::take(&mut response.head.headers, link) } else { None };

        if self.is_forbidden(response) && !target.id.service.is_empty() {
            self.connector.dialer.log_rejection(&target.id.service, !is_peer, Symptom::Forbidden);
        }

        hand_back
    }

    /// Whether `response` has the status with which a destination's proxy denies a request.
    fn is_forbidden(&self, response: &Response<UpstreamBody>) -> bool {
        let is_grpc_denial =
            || response.head.headers.get("grpc-status").is_some_and(|code| code == GRPC_PERMISSION_DENIED);
        response.head.status == StatusCode::FORBIDDEN || self.hop == Hop::Http2 && is_grpc_denial()
    }

    fn is_repeatable(&self) -> bool {
        self.request.head.method.is_idempotent() && self.body.is_empty()
    }

    /// Counts an attempt that got no response. An error ends the request.
    fn observe_error(
        &self,
        sent: &SendError,
        is_reused: bool,
        (target, endpoint): (&Target, &Arc<Endpoint>),
        observation: Observation<'_>,
        tried: &mut Vec<Arc<Endpoint>>,
    ) -> Result<(), Failure> {
        // A request body that broke off is not the instance's fault.
        let failure = self.request.exchange.outcome().failure;
        if let Some(failure) = failure {
            return Err(failure);
        }
        tracing::debug!(service = %target.name, address = endpoint.address(), error = ?sent.error, "request failed");

        // A server may close an idle connection at any time.
        let is_expected = is_reused && sent.kind.allows_resend(&self.request.head.method);
        if !is_expected {
            observation.reset();
        }

        // A closed connection is no reason to take a key from its instance.
        if !(is_expected && sent.kind == SendErrorKind::Stale) {
            tried.push(Arc::clone(endpoint));
        }
        Ok(())
    }

    /// The instance to which the client has logged in, or that of its session, or else the balancer's choice.
    fn choose<'b>(&self, backend: &'b Backend, pick: Pick<'_>) -> Option<(&'b Target, Arc<Endpoint>)> {
        let is_usable = |endpoint: &Arc<Endpoint>| {
            let is_same = |other: &Arc<Endpoint>| Arc::ptr_eq(other, endpoint);
            !pick.avoided.iter().chain(pick.excluded).any(is_same)
                && backend.targets.iter().flat_map(Target::endpoints).any(is_same)
        };

        if let Some(endpoint) = self.request.exchange.client.private_pools.server(is_usable) {
            return Some((backend.target_of(&endpoint), endpoint));
        }

        let now = Instant::now();
        if let Some(endpoint) = self.request.session.and_then(|session| backend.with_session(session))
            && is_usable(endpoint)
            && endpoint.is_available(now)
        {
            return Some((backend.target_of(endpoint), Arc::clone(endpoint)));
        }

        let (target, endpoint) = backend.pick(pick, now, &*self.connector.dialer.rng)?;
        Some((target, Arc::clone(endpoint)))
    }

    /// The client's own connections to `endpoint` if it logs in there, or else the shared ones.
    fn pool(&self, endpoint: &Arc<Endpoint>) -> Arc<Pool> {
        let private = self.request.exchange.client.private_pools.get(endpoint, &self.request.head.headers);
        private.unwrap_or_else(|| endpoint.http_pool(self.connector.port))
    }

    /// Completes when the attempt must end without its response.
    async fn abandoned(
        &self,
        link: &Link,
        endpoint: &Arc<Endpoint>,
        backend: &Backend,
        pick: Pick<'_>,
        observation: &mut Observation<'_>,
    ) -> AttemptError {
        let can_move = match self.request.retry.and_then(|policy| policy.attempt_timeout) {
            Some(limit) => Box::pin(timeout(limit, self.lost(link, endpoint, backend, pick, observation))).await.ok(),
            None => Some(self.lost(link, endpoint, backend, pick, observation).await),
        };

        can_move.map_or(AttemptError::Timeout, |can_move| AttemptError::Lost { can_move })
    }

    /// Completes if the host of `endpoint` does not acknowledge the request, with whether another instance can take it.
    /// The connection's other streams go on, because the network may come back.
    async fn lost(
        &self,
        link: &Link,
        endpoint: &Arc<Endpoint>,
        backend: &Backend,
        pick: Pick<'_>,
        observation: &mut Observation<'_>,
    ) -> bool {
        // The host may have received the request. In HTTP/2 it may also still get it after the outage, and a late write
        // would undo newer ones.
        let method = &self.request.head.method;
        let may_repeat = if self.hop == Hop::Http1 { method.is_idempotent() } else { method.is_safe() };

        let mut waited = Duration::ZERO;
        loop {
            sleep(DELIVERY_INTERVAL).await;
            waited += DELIVERY_INTERVAL;
            match link.delivery() {
                Delivery::Acknowledged => {
                    // A frozen proxy's kernel acknowledges too, and so does a load balancer before a lost gateway.
                    if self.crosses_clusters(backend) && !link.is_receiving() {
                        self.suspect_freeze(endpoint, backend);
                    }
                    Box::pin(observation.follow(waited)).await;
                    return pending().await;
                }
                Delivery::InFlight => continue,
                Delivery::Silent => {}
            }

            let now = Instant::now();
            endpoint.failed(now);
            endpoint.http_pool(self.connector.port).clear();
            self.pool(endpoint).clear();

            let others = Pick { excluded: std::slice::from_ref(endpoint), ..pick };
            let can_move =
                may_repeat && backend.pick(others, now, &*self.connector.dialer.rng).is_some() && self.body.rewind();
            if can_move || waited >= UNACKNOWLEDGED_LIMIT {
                if self.hop == Hop::Http1 {
                    link.reset_on_drop();
                }
                tracing::debug!(address = endpoint.address(), can_move, "instance does not acknowledge a request");
                return can_move;
            }
        }
    }

    /// Makes the next requests to `endpoint` begin with a handshake, unless it is only slow.
    fn suspect_freeze(&self, endpoint: &Arc<Endpoint>, backend: &Backend) {
        let target = backend.target_of(endpoint);
        if self.is_remote(target) {
            // Behind a load balancer, a probe may reach another gateway than the pooled connections do.
            endpoint.http_pool(self.connector.port).renew();
        } else {
            probe::renew_unless_responsive(self.connector.dialer, &target.id, endpoint, self.connector.port);
        }
    }

    /// Whether the request has come from another cluster, or may go to one.
    fn crosses_clusters(&self, backend: &Backend) -> bool {
        self.is_at_mesh_gateway || backend.targets.iter().any(|target| self.is_remote(target))
    }

    fn is_remote(&self, target: &Target) -> bool {
        let own = self.connector.dialer.credentials.current();
        let Some(SpiffeId::Service { datacenter, .. }) = own.as_ref().map(|own| own.id()) else { return false };

        !target.id.datacenter.is_empty() && !target.id.datacenter.eq_ignore_ascii_case(datacenter.as_str())
    }

    async fn connect(
        &self,
        destination: &Destination,
        pick: Pick<'_>,
        first: &Arc<Endpoint>,
        may_reuse: bool,
    ) -> Result<(Connection, Load), ConnectError> {
        let hop = self.hop;
        let client = &self.request.exchange.client;
        let tasks = &self.connector.dialer.tasks;

        self.connector
            .connect(&destination.backend, pick, Some(Arc::clone(first)), Some(hop.alpn()), &|endpoint, dial| {
                let pool = self.pool(&endpoint);
                Box::pin(async move {
                    // After a failure this is another endpoint, which may have an idle connection.
                    if may_reuse && let Some(connection) = pool.take(hop, client, self.is_repeatable()) {
                        return Ok(connection);
                    }
                    pool.connect(hop, client, dial, tasks).await
                })
            })
            .await
    }
}
