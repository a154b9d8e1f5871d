//! Sends a routed request, and decides after each [`attempt`] whether another follows.

mod attempt;
mod observation;

use std::sync::Arc;

use hyper::header::SET_COOKIE;
use lictor_proxy_config::{HashPolicy, Protocol};
use tokio::time::{Instant, sleep};

use super::balance::{Backend, Endpoint, Pick, Target};
use super::connection::{OutboundConnection, Transit};
use super::connector::{Connector, Destination};
use super::dialer::{ConnectError, Dialer};
use super::filter::Chain;
use super::hash;
use super::limits::Permit;
use super::retry::{self, AttemptResult, InFlight, RetryBudget, RetryPolicy};
use super::upstream::CompiledPlan;
use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::hand_back;
use crate::http::message::Hop;
use crate::http::pool::{RESENDS_MAX, SendErrorKind};
use crate::http::request_body::Replay;
use crate::http::response::{self, ResponseBody};
use crate::http::server::Incoming;
use crate::telemetry::FailureCause;
use attempt::{AttemptError, UpstreamResponse};

/// The largest body that a retry policy can send again.
const RETRY_BODY_MAX: usize = 1024 * 1024;

/// A routed request, with the policies of its rules.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) exchange: &'a Arc<Exchange>,
    /// The head after the filters.
    pub(super) head: &'a Head,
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

/// What the attempts so far have used up.
#[derive(Default)]
struct Progress {
    /// Attempts after an error that leaves the request safe to repeat. They need no policy.
    resends: u32,
    /// Attempts by the rule's retry policy.
    retries: u32,
    /// The request's slot in the retry budget, from its first retry on.
    budget_slot: Option<InFlight>,
    choice: Choice,
}

/// How the next attempt chooses its endpoint and connection.
#[derive(Default)]
struct Choice {
    /// The endpoints that have failed this request. They are used again only if there is no other.
    tried: Vec<Arc<Endpoint>>,
    /// The instances, and the gateways of the peers, that have handed the request back.
    skipped: Vec<Arc<Endpoint>>,
    needs_new_connection: bool,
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
        let exchange = self.exchange;
        let hop = Hop::of(self.protocol, self.head);
        let (hash, cookies) = hash::of_request(self.hash_policies, self.head, &exchange.client);

        // The body is buffered only as far as something could send it again.
        let retained = if self.retry.is_some() { RETRY_BODY_MAX } else { hand_back::BODY_MAX };
        let body = Replay::new(body, exchange, hop, retained);
        let is_at_mesh_gateway = matches!(next, Next::Upstream(outbound, ..) if outbound.transit.is_some());

        let in_flight = budget.request();
        let mut interrupt = exchange.interrupt();
        let mut was_delivered = false;
        let forward = Forward { request: self, connector, budget, hop, hash, body, is_at_mesh_gateway };
        let result = tokio::select! {
            biased;
            // Recorded before the attempt is dropped, which then counts a timeout against its instance.
            failure = async { exchange.fail(interrupt.wait().await) } => Err(failure),
            result = forward.run(next, &mut was_delivered) => result,
        };
        drop(forward);

        let mut response = match result {
            Ok((UpstreamResponse { response, connection, load, status, .. }, permit)) => {
                let held = Box::new((status, load, permit, in_flight));
                response::proxied(Arc::clone(exchange), (response, connection), interrupt, Some(held)).await
            }
            Err(failure) => self.fail(next, failure, was_delivered),
        };

        for cookie in cookies {
            response.head.headers.append(SET_COOKIE, cookie);
        }
        response
    }

    /// The response to a request that got none from an instance.
    fn fail(&self, next: Next<'_>, failure: Failure, was_delivered: bool) -> Response<ResponseBody> {
        next.record(failure);
        let mut response = response::local_reply(Arc::clone(self.exchange), failure);

        // A mesh gateway lets the caller's proxy try another cluster, unless that could apply a write twice.
        let may_move = !was_delivered || self.head.method.is_idempotent();
        if let Next::Upstream(outbound, ..) = next
            && let Some(Transit::Terminated { secret, .. }) = &outbound.transit
            && may_move
        {
            hand_back::mark(&mut response.head.headers, failure, secret);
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

        let mut progress = Progress::default();
        loop {
            let (target, result) = self.attempt(&destination, &mut progress.choice).await?;
            let result = match result {
                Ok(handed_back) if self.prepare_move(&handed_back, &destination, target, &mut progress) => {
                    response::discard(handed_back.response, handed_back.connection);
                    continue;
                }
                result => result,
            };

            let outcome = outcome_of(&result);
            let is_unprocessed = matches!(outcome, AttemptResult::Refused | AttemptResult::ConnectFailure);
            let had_delivered = *was_delivered;
            *was_delivered |= !is_unprocessed;

            if let Err(error) = &result
                && self.prepare_resend(*error, &mut progress)
            {
                let reason = if is_unprocessed { "unprocessed" } else { "idempotent" };
                self.connector.edge(target).requests().retried(reason);
                continue;
            }

            // A first retry that leaves a failing instance for a sound one multiplies no outage.
            let is_first = progress.retries == 0;
            let is_exempt = |choice: &Choice| {
                let failed = result.as_ref().map_or(choice.tried.last(), |response| Some(response.load.endpoint()));
                is_first && failed.is_some_and(|failed| target.fails_alone(failed, Instant::now()))
            };
            let Some((policy, reason)) = self.prepare_retry(outcome, is_exempt, &mut progress) else {
                return result.map(|response| (response, permit)).map_err(|error| error.failure(had_delivered));
            };
            self.connector.edge(target).requests().retried(reason);
            if let Ok(UpstreamResponse { response, connection, load, .. }) = result {
                progress.choice.tried.push(Arc::clone(load.endpoint()));
                response::discard(response, connection);
            }

            let backoff = policy.backoff.saturating_add(retry::backoff(progress.retries, &*self.connector.dialer.rng));
            Box::pin(sleep(backoff)).await;
            progress.retries += 1;
        }
    }

    /// Rewinds the body if `error` lets the request be sent again without a retry policy.
    fn prepare_resend(&self, error: AttemptError, progress: &mut Progress) -> bool {
        let is_safe = match error {
            AttemptError::Connect | AttemptError::Timeout => false,
            AttemptError::Lost { can_move } => can_move,
            AttemptError::Send(kind) => kind.allows_resend(&self.request.head.method),
        };
        if !is_safe || progress.resends >= RESENDS_MAX || !self.body.rewind() {
            return false;
        }

        progress.resends += 1;
        // The instance may be closing the other idle connections too.
        progress.choice.needs_new_connection |= matches!(error, AttemptError::Send(SendErrorKind::Stale));
        true
    }

    /// Rewinds the body if the rule's policy and the budget allow a retry. Returns the policy and the retry's reason.
    fn prepare_retry(
        &self,
        outcome: AttemptResult<'_>,
        is_exempt: impl FnOnce(&Choice) -> bool,
        progress: &mut Progress,
    ) -> Option<(&RetryPolicy, &'static str)> {
        let policy = self.request.retry.filter(|policy| progress.retries < policy.retry.count.unwrap_or(1))?;
        let reason = retry::reason(&policy.retry, outcome)?;

        if progress.budget_slot.is_none() && !is_exempt(&progress.choice) {
            progress.budget_slot = Some(self.budget.retry(policy.budget_min)?);
        }

        self.body.rewind().then_some((policy, reason))
    }

    /// Rewinds the body if `response` hands the request back, and another instance may take it.
    fn prepare_move(
        &self,
        response: &UpstreamResponse,
        destination: &Destination,
        target: &Target,
        progress: &mut Progress,
    ) -> bool {
        if !response.is_unprocessed {
            return false;
        }
        if target.id.peer.is_some() {
            return self.skip(destination, target, &mut progress.choice.skipped);
        }

        let excluded = Vec::from_iter(progress.choice.skipped.iter().chain([response.load.endpoint()]).cloned());
        let others = Pick { excluded: &excluded, ..self.connector.pick(destination) };
        let has_other = destination.backend.pick(others, Instant::now(), &*self.connector.dialer.rng).is_some();
        if !has_other || !self.prepare_resend(AttemptError::Send(SendErrorKind::Unprocessed), progress) {
            return false;
        }

        progress.choice.skipped = excluded;
        self.connector.edge(target).requests().retried("unprocessed");
        true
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
}

/// The result of an attempt, as retry policies see it.
fn outcome_of(result: &Result<UpstreamResponse, AttemptError>) -> AttemptResult<'_> {
    match result {
        Ok(UpstreamResponse { response, .. }) => AttemptResult::Response(response.head.status, &response.head.headers),
        Err(AttemptError::Connect) => AttemptResult::ConnectFailure,
        Err(AttemptError::Send(SendErrorKind::Unprocessed)) => AttemptResult::Refused,
        Err(AttemptError::Send(_) | AttemptError::Lost { .. } | AttemptError::Timeout) => AttemptResult::Reset,
    }
}
