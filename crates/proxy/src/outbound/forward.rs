//! Sends a routed request: picks an instance, sends, and retries.

use std::borrow::Cow;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::SET_COOKIE;
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use lictor_identity::SpiffeId;
use lictor_proxy_config::{HashPolicy, Protocol};
use tokio::time::{Instant, sleep, timeout};

use super::balance::{Backend, Endpoint, Load, Pick, Target};
use super::connection::{OutboundConnection, Transit};
use super::connector::{Connector, Destination};
use super::dialer::{ConnectError, Dialer};
use super::filter::Chain;
use super::hash;
use super::limits::Permit;
use super::peer_failover::{self, HandBack};
use super::rejections::Symptom;
use super::retry::{self, AttemptResult, RetryBudget, RetryPolicy};
use super::upstream::CompiledPlan;
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::message::{self, Hop};
use crate::http::pool::{Connection, Delivery, Link, Pool, RESENDS_MAX, SendError, SendErrorKind, UpstreamBody};
use crate::http::request_body::Replay;
use crate::http::response::{self, ResponseBody};
use crate::http::server::Incoming;
use crate::telemetry::FailureCause;

/// The largest body that a retry policy can send again.
const RETRY_BODY_MAX: usize = 1024 * 1024;
/// How often a request checks whether its instance's host has acknowledged it, until it has.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request that cannot move to another instance waits for that acknowledgement.
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(5);
const GRPC_PERMISSION_DENIED: &str = "7";

/// A routed request, with the policies of its rules.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) exchange: &'a Arc<Exchange>,
    /// The head after the filters.
    pub(super) head: &'a Parts,
    /// What the backend speaks.
    pub(super) protocol: Protocol,
    pub(super) retry: Option<&'a RetryPolicy>,
    pub(super) hash_policies: &'a [HashPolicy],
    /// The [`hash::of_address`] of the endpoint that has the request's session.
    pub(super) session: Option<u64>,
    /// The filters of a route table's rule, and those of a router's.
    pub(super) filters: [Option<&'a Chain<'a>>; 2],
}

/// Where a request goes.
#[derive(Clone, Copy)]
pub(super) enum Next<'a> {
    /// The backend of this name in an upstream's plan.
    Upstream(&'a OutboundConnection, &'a CompiledPlan, &'a str),
    /// The endpoints of a route table's backend.
    Endpoints(&'a Dialer, &'a Arc<Backend>, &'a RetryBudget),
}

/// The attempts of one request.
struct Forward<'a> {
    request: &'a Request<'a>,
    connector: Connector<'a>,
    budget: &'a RetryBudget,
    hop: Hop,
    hash: Option<u64>,
    body: Replay,
    is_at_mesh_gateway: bool,
}

/// The response head of an attempt.
struct UpstreamResponse {
    response: Response<UpstreamBody>,
    connection: Connection,
    load: Load,
    /// Whether a peer's mesh gateway has reached no instance.
    is_unprocessed: bool,
}

/// Why an attempt has no response.
#[derive(Clone, Copy)]
enum AttemptError {
    Connect,
    Send(SendErrorKind),
    /// The instance's host does not acknowledge the request.
    Lost {
        can_move: bool,
    },
    /// The rule's timeout for one attempt has expired.
    Timeout,
}

impl<'a> Request<'a> {
    /// The request of `exchange` as it was received, without any policy.
    pub(super) fn new(exchange: &'a Arc<Exchange>, protocol: Protocol) -> Self {
        let head = &exchange.head;
        Self { exchange, head, protocol, retry: None, hash_policies: &[], session: None, filters: [None; 2] }
    }

    /// Sends the request, and returns the response for the client.
    pub(super) async fn forward(&self, next: Next<'_>, body: Incoming) -> Response<ResponseBody> {
        let (connector, budget) = match next {
            Next::Upstream(outbound, ..) => (outbound.connector(), &outbound.upstream.retry_budget),
            Next::Endpoints(dialer, _, budget) => (Connector::new(dialer), budget),
        };
        let (exchange, hop) = (self.exchange, Hop::of(self.protocol, self.head));
        let (hash, cookies) = hash::of_request(self.hash_policies, self.head, &exchange.client);
        let retained = match next {
            _ if self.retry.is_some() => RETRY_BODY_MAX,
            Next::Upstream(_, plan, _) if plan.fails_over_from_peer => peer_failover::BODY_MAX,
            _ => 0,
        };
        let body = Replay::new(body, exchange, hop, retained);
        let is_at_mesh_gateway = matches!(next, Next::Upstream(outbound, ..) if outbound.transit.is_some());

        let in_flight = budget.request();
        let mut interrupt = exchange.interrupt();
        let mut was_delivered = false;
        let forward = Forward { request: self, connector, budget, hop, hash, body, is_at_mesh_gateway };
        let result = tokio::select! {
            biased;
            failure = interrupt.wait() => Err(failure),
            result = forward.run(next, &mut was_delivered) => result,
        };
        drop(forward);

        let mut response = match result {
            Ok((UpstreamResponse { response, connection, load, .. }, permit)) => {
                let held = Box::new((load, permit, in_flight));
                response::proxied(Arc::clone(exchange), (response, connection), interrupt, Some(held)).await
            }
            Err(failure) => {
                next.record(failure);
                let mut response = response::local_reply(Arc::clone(exchange), failure);
                let may_move = !was_delivered || self.head.method.is_idempotent();
                if let Next::Upstream(outbound, ..) = next
                    && let Some(Transit::Terminated { secret, .. }) = &outbound.transit
                    && may_move
                {
                    peer_failover::hand_back(response.headers_mut(), failure, secret);
                }
                response
            }
        };
        for cookie in cookies {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        response
    }
}

impl Next<'_> {
    /// Adds a request that reached no instance to the recent failures.
    fn record(self, failure: Failure) {
        let cause = match failure {
            Failure::NoInstance => FailureCause::NoEndpoint,
            Failure::Connect => FailureCause::Unreachable,
            Failure::Overflow => FailureCause::Other,
            _ => return,
        };
        match self {
            Self::Upstream(outbound, ..) => {
                let error = match (failure, outbound.upstream.no_instance()) {
                    (Failure::NoInstance, ConnectError::Missing(reason)) => reason,
                    _ => failure.to_string(),
                };
                outbound.dialer.record(Some(outbound.upstream.service()), outbound.dialled, cause, &error);
            }
            Self::Endpoints(dialer, backend, _) => {
                dialer.counters.failures.record(&backend.targets[0].name, None, 0, cause, &failure);
            }
        }
    }
}

impl Forward<'_> {
    /// Makes attempts until one has a final result. Sets `was_delivered` once an instance may have the request.
    async fn run(&self, next: Next<'_>, was_delivered: &mut bool) -> Result<(UpstreamResponse, Permit), Failure> {
        let destination = match next {
            Next::Upstream(outbound, plan, name) => {
                outbound.destination(plan, name).await.ok_or(Failure::NoInstance)?
            }
            Next::Endpoints(_, backend, _) => Destination::any_of(Arc::clone(backend)),
        };
        let permit = destination.backend.limiter.request(self.hop == Hop::Http1).await.ok_or(Failure::Overflow)?;
        let (mut retries, mut resends, mut retrying) = (0, 0, None);
        let (mut tried, mut may_reuse) = (Vec::new(), true);
        // The gateways of the peers that have handed the request back.
        let mut skipped = Vec::new();
        loop {
            let (target, result) = self.attempt(&destination, &mut tried, &skipped, may_reuse).await?;
            let result = match result {
                Ok(handed_back) if handed_back.is_unprocessed && self.skip(&destination, target, &mut skipped) => {
                    response::discard(handed_back.response, handed_back.connection);
                    continue;
                }
                result => result,
            };

            let (attempt, failure, may_resend) = match &result {
                Ok(UpstreamResponse { response, .. }) => {
                    (AttemptResult::Response(response.status(), response.headers()), Failure::Reset, false)
                }
                Err(AttemptError::Connect) => (AttemptResult::ConnectFailure, Failure::Connect, false),
                Err(AttemptError::Lost { can_move }) => (AttemptResult::Reset, Failure::Reset, *can_move),
                Err(AttemptError::Timeout) => (AttemptResult::Reset, Failure::RequestTimeout, false),
                Err(AttemptError::Send(kind)) => (
                    if *kind == SendErrorKind::Unprocessed { AttemptResult::Refused } else { AttemptResult::Reset },
                    kind.failure(*was_delivered),
                    kind.allows_resend(&self.request.head.method),
                ),
            };
            let is_unprocessed = matches!(attempt, AttemptResult::Refused | AttemptResult::ConnectFailure);
            *was_delivered |= !is_unprocessed;
            if may_resend && resends < RESENDS_MAX && self.body.rewind() {
                resends += 1;
                // The instance may be closing the other idle connections too.
                may_reuse &= !matches!(result, Err(AttemptError::Send(SendErrorKind::Stale)));
                let reason = if is_unprocessed { "unprocessed" } else { "idempotent" };
                self.connector.edge(target).requests().retried(reason);
                continue;
            }
            let policy = self.request.retry.filter(|policy| retries < policy.retry.count.unwrap_or(1));
            let reason = policy.and_then(|policy| Some((policy, retry::reason(&policy.retry, attempt)?)));
            if let (Some((policy, _)), None) = (reason, &retrying) {
                retrying = self.budget.retry(policy.budget_min);
            }
            let Some((policy, reason)) = reason.filter(|_| retrying.is_some() && self.body.rewind()) else {
                return result.map(|response| (response, permit)).map_err(|_| failure);
            };
            self.connector.edge(target).requests().retried(reason);
            if let Ok(UpstreamResponse { response, connection, load, .. }) = result {
                tried.push(Arc::clone(load.endpoint()));
                response::discard(response, connection);
            }
            Box::pin(sleep(policy.backoff.saturating_add(retry::backoff(retries, &*self.connector.dialer.rng)))).await;
            retries += 1;
        }
    }

    /// Adds the gateways of `target` to `skipped`, if another target can take the request.
    fn skip(&self, destination: &Destination, target: &Target, skipped: &mut Vec<Arc<Endpoint>>) -> bool {
        let excluded = Vec::from_iter(skipped.iter().chain(target.endpoints()).cloned());
        let others = Pick { excluded: &excluded, ..self.connector.pick(destination) };
        let has_other = destination.backend.pick(others, Instant::now(), &*self.connector.dialer.rng).is_some();
        if !has_other || !self.body.rewind() {
            return false;
        }

        self.connector.edge(target).requests().retried("unprocessed");
        *skipped = excluded;
        true
    }

    /// One attempt. The outer error ends the request. Adds an endpoint that gave no response to `tried`.
    async fn attempt<'d>(
        &self,
        destination: &'d Destination,
        tried: &mut Vec<Arc<Endpoint>>,
        skipped: &[Arc<Endpoint>],
        may_reuse: bool,
    ) -> Result<(&'d Target, Result<UpstreamResponse, AttemptError>), Failure> {
        let (connector, exchange, hop) = (self.connector, self.request.exchange, self.hop);
        let backend = &*destination.backend;
        let pick = Pick { avoided: tried, excluded: skipped, hash: self.hash, ..connector.pick(destination) };
        let (mut target, endpoint) = self.choose(backend, pick).ok_or(Failure::NoInstance)?;
        let pooled = may_reuse.then(|| self.pool(&endpoint).take(hop, self.is_repeatable())).flatten();
        if target.id.peer.is_some() {
            // A load balancer or our own gateway may spread the connections over the peer's gateways.
            endpoint.pool().close_unverified();
        }

        let (mut connection, load) = match pooled {
            Some(connection) => (connection, endpoint.take()),
            None => match Box::pin(self.connect(destination, pick, &endpoint, may_reuse)).await {
                Ok(connected) => {
                    target = backend.target_of(connected.1.endpoint());
                    connected
                }
                Err(error) => {
                    tracing::warn!(service = %target.name, %error, "failed to connect to upstream");
                    // So that no plain attempt follows one by mTLS.
                    tried.extend(target.is_mixed.then_some(endpoint));
                    return Ok((target, Err(AttemptError::Connect)));
                }
            },
        };
        let endpoint = load.endpoint();
        exchange.count_for(connector.edge_to(target, endpoint));
        exchange.outcome().upstream = Some((Arc::clone(&target.name), Arc::clone(endpoint.shared_address())));
        let mut head = Cow::Borrowed(self.request.head);
        for filters in self.request.filters.into_iter().flatten() {
            filters.on_attempt(&mut head, exchange);
        }
        message::for_hop(&mut head, hop, endpoint.access().is_some_and(|it| it.tls.is_some()))?;
        let link = connection.link().clone();
        let sent = tokio::select! {
            biased;
            sent = connection.send(head, self.body.attempt(hop), exchange) => sent,
            error = self.abandoned(&link, endpoint, backend, pick) => {
                connector.observe_failure(target, endpoint, "reset");
                tried.push(Arc::clone(endpoint));
                return Ok((target, Err(error)));
            }
        };
        match sent {
            Ok(mut response) => {
                let hand_back = match target.id.peer {
                    Some(_) => peer_failover::take_hand_back(response.headers_mut(), &link),
                    None => None,
                };
                let is_unprocessed = hand_back.is_some();

                match hand_back {
                    // One empty route must not eject the gateway for the others.
                    Some(HandBack::Empty) => {}
                    Some(HandBack::Unreachable) => connector.observe_failure(target, endpoint, "5xx"),
                    None if response.status().is_server_error() => connector.observe_failure(target, endpoint, "5xx"),
                    None => target.observe_success(endpoint),
                }
                if self.is_forbidden(&response) && !target.id.service.is_empty() {
                    connector.dialer.log_rejection(&target.id.service, target.id.peer.is_none(), Symptom::Forbidden);
                }
                Ok((target, Ok(UpstreamResponse { response, connection, load, is_unprocessed })))
            }
            Err(sent) => {
                self.observe(&sent, connection.is_reused, (target, endpoint), tried)?;
                Ok((target, Err(AttemptError::Send(sent.kind))))
            }
        }
    }

    /// Whether `response` has the status with which a destination's proxy denies a request.
    fn is_forbidden(&self, response: &Response<UpstreamBody>) -> bool {
        let is_grpc_denial =
            || response.headers().get("grpc-status").is_some_and(|code| code == GRPC_PERMISSION_DENIED);
        response.status() == StatusCode::FORBIDDEN || self.hop == Hop::Http2 && is_grpc_denial()
    }

    fn is_repeatable(&self) -> bool {
        self.request.head.method.is_idempotent() && self.body.is_empty()
    }

    /// Counts an attempt that got no response. An error ends the request.
    fn observe(
        &self,
        sent: &SendError,
        is_reused: bool,
        (target, endpoint): (&Target, &Arc<Endpoint>),
        tried: &mut Vec<Arc<Endpoint>>,
    ) -> Result<(), Failure> {
        // A request body that broke off is not the instance's fault.
        let failure = self.request.exchange.outcome().failure;
        failure.map_or(Ok(()), Err)?;
        tracing::debug!(service = %target.name, address = endpoint.address(), error = ?sent.error, "request failed");
        let is_expected = is_reused && sent.kind.allows_resend(&self.request.head.method);
        if !is_expected {
            self.connector.observe_failure(target, endpoint, "reset");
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
            let is_it = |other: &Arc<Endpoint>| Arc::ptr_eq(other, endpoint);
            !pick.avoided.iter().chain(pick.excluded).any(is_it)
                && backend.targets.iter().flat_map(Target::endpoints).any(is_it)
        };
        if let Some(endpoint) = self.request.exchange.client.private_pools.server(is_usable) {
            return Some((backend.target_of(&endpoint), endpoint));
        }
        let now = Instant::now();
        let of_session = self.request.session.and_then(|it| backend.with_session(it));
        if let Some(endpoint) = of_session.filter(|it| is_usable(it) && it.is_available(now)) {
            return Some((backend.target_of(endpoint), Arc::clone(endpoint)));
        }
        let (target, endpoint) = backend.pick(pick, now, &*self.connector.dialer.rng)?;
        Some((target, Arc::clone(endpoint)))
    }

    /// The client's own connections to `endpoint` if it logs in there, or else the shared ones.
    fn pool(&self, endpoint: &Arc<Endpoint>) -> Arc<Pool> {
        let private = self.request.exchange.client.private_pools.get(endpoint, &self.request.head.headers);
        private.unwrap_or_else(|| Arc::clone(endpoint.pool()))
    }

    /// Completes when the attempt must end without its response.
    async fn abandoned(
        &self,
        link: &Link,
        endpoint: &Arc<Endpoint>,
        backend: &Backend,
        pick: Pick<'_>,
    ) -> AttemptError {
        let lost = || self.lost(link, endpoint, backend, pick);
        let can_move = match self.request.retry.and_then(|policy| policy.attempt_timeout) {
            Some(limit) => Box::pin(timeout(limit, lost())).await.ok(),
            None => Some(lost().await),
        };
        can_move.map_or(AttemptError::Timeout, |can_move| AttemptError::Lost { can_move })
    }

    /// Completes if the host of `endpoint` does not acknowledge the request, with whether another instance can take it.
    /// The connection's other streams go on, because the network may come back.
    async fn lost(&self, link: &Link, endpoint: &Arc<Endpoint>, backend: &Backend, pick: Pick<'_>) -> bool {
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
                        endpoint.pool().renew();
                    }
                    return pending().await;
                }
                Delivery::InFlight => continue,
                Delivery::Silent => {}
            }
            let now = Instant::now();
            endpoint.failed(now);
            endpoint.pool().clear();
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

    /// Whether the request has come from another cluster, or may go to one.
    fn crosses_clusters(&self, backend: &Backend) -> bool {
        let own = self.connector.dialer.credentials.current();
        let Some(SpiffeId::Service { datacenter, .. }) = own.as_ref().map(|own| own.id()) else { return false };
        let is_remote = |target: &Target| {
            !target.id.datacenter.is_empty() && !target.id.datacenter.eq_ignore_ascii_case(datacenter.as_str())
        };

        self.is_at_mesh_gateway || backend.targets.iter().any(is_remote)
    }

    async fn connect(
        &self,
        destination: &Destination,
        pick: Pick<'_>,
        first: &Arc<Endpoint>,
        may_reuse: bool,
    ) -> Result<(Connection, Load), ConnectError> {
        let (hop, tasks) = (self.hop, &self.connector.dialer.tasks);
        self.connector
            .connect(&destination.backend, pick, Some(Arc::clone(first)), Some(hop.alpn()), &|endpoint, dial| {
                let pool = self.pool(&endpoint);
                Box::pin(async move {
                    match may_reuse.then(|| pool.take(hop, self.is_repeatable())).flatten() {
                        Some(connection) => Ok(connection),
                        None => pool.connect(hop, dial, tasks).await,
                    }
                })
            })
            .await
    }
}
