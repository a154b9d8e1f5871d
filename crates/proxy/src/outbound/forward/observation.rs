//! Follows one attempt for the balancer and for outlier detection: its wait, its response head, and its gRPC status.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep};

use crate::head::ResponseHead;
use crate::http::exchange::{Exchange, Outcome};
use crate::http::failure::Failure;
use crate::http::message::{self, GRPC_SERVER_ERRORS};
use crate::outbound::balance::{Backend, Endpoint, Scoring, Symptom, Target, Wait, Waiting};

const GRPC_DEADLINE_EXCEEDED: u8 = 4;
/// After this time without a response head, a request counts as a stream and no longer as load.
const WAIT_MAX: Duration = Duration::from_secs(16);
/// Until this time it is checked for a hang.
const CHECK_MAX: Duration = Duration::from_secs(64);

/// An attempt without a response head. Dropping it counts a timeout or a late cancellation.
pub(super) struct Observation<'a> {
    call: Call<'a>,
    waiting: Option<Waiting<'a>>,
    is_finished: bool,
}

/// A gRPC call whose status will be in its trailers. Dropping it counts that status.
pub(super) struct PendingStatus {
    backend: Arc<Backend>,
    endpoint: Arc<Endpoint>,
    exchange: Arc<Exchange>,
    scoring: Option<Scoring>,
    is_at_main_port: bool,
}

struct Call<'a> {
    target: &'a Target,
    endpoint: &'a Arc<Endpoint>,
    exchange: &'a Arc<Exchange>,
    /// Set under the default balancer.
    scoring: Option<Scoring>,
    /// Outlier detection counts no other call.
    is_at_main_port: bool,
}

/// How an attempt has failed.
#[derive(Clone, Copy)]
enum Fault {
    /// A server error.
    Status,
    /// The instance reports that its own time limit has expired.
    DeadlineStatus,
    Reset,
    /// The route's timeout has expired.
    Timeout,
}

impl<'a> Observation<'a> {
    /// `port` is the application's, unless it is the main port.
    pub(super) fn begin(
        target: &'a Target,
        endpoint: &'a Arc<Endpoint>,
        exchange: &'a Arc<Exchange>,
        port: Option<u16>,
    ) -> Self {
        let (scoring, waiting) = Scoring::begin(target, endpoint, port, Instant::now).unzip();
        let call = Call { target, endpoint, exchange, scoring, is_at_main_port: port.is_none() };

        Self { call, waiting, is_finished: false }
    }

    /// Counts the attempt as soon as it hangs, because it may never have a result. It has `waited` already.
    pub(super) async fn follow(&mut self, mut waited: Duration) {
        while self.call.scoring.is_some() && waited <= CHECK_MAX {
            // Until the request has ended, the instance may be waiting for the client.
            let request_ended = self.call.exchange.outcome().request_ended;
            if request_ended.is_some() {
                self.call.check_for_hang(request_ended, Wait::Open);
            }
            if waited >= WAIT_MAX {
                self.waiting = None;
            }

            sleep(waited).await;
            waited *= 2;
        }
        self.waiting = None;
    }

    /// Counts a response of the application, unless its status is still to come.
    pub(super) fn responded(
        mut self,
        head: &ResponseHead,
        is_http2: bool,
        backend: &Arc<Backend>,
    ) -> Option<PendingStatus> {
        self.is_finished = true;
        let Call { target, endpoint, exchange, scoring, is_at_main_port } = self.call;
        let is_grpc = is_http2 && head.status == StatusCode::OK && message::is_grpc(&head.headers);
        let grpc_status = if is_grpc { message::grpc_status(&head.headers) } else { None };

        let fault = match head.status {
            StatusCode::GATEWAY_TIMEOUT => Some(Fault::DeadlineStatus),
            status if status.is_server_error() => Some(Fault::Status),
            _ => grpc_status.and_then(grpc_fault),
        };
        if let Some(scoring) = scoring.filter(|_| fault.is_none()) {
            let is_rejection = head.status.as_u16() >= 300 || grpc_status.is_some_and(|status| status != 0);
            let request_ended = exchange.outcome().request_ended;
            scoring.responded(target, endpoint, is_rejection, awaited_since(scoring, request_ended), Instant::now());
        }

        if !is_grpc || grpc_status.is_some() {
            self.call.count(fault);
            return None;
        }

        Some(PendingStatus {
            backend: Arc::clone(backend),
            endpoint: Arc::clone(endpoint),
            exchange: Arc::clone(exchange),
            scoring,
            is_at_main_port,
        })
    }

    /// Counts a connection that has broken, or that the instance's host does not acknowledge.
    pub(super) fn reset(mut self) {
        self.is_finished = true;
        self.call.count(Some(Fault::Reset));
    }

    /// Counts that the instance's proxy cannot reach the application.
    pub(super) fn unreachable(mut self) {
        self.is_finished = true;
        self.call.count(Some(Fault::Status));
    }
}

impl Drop for Observation<'_> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }

        let failure = self.call.exchange.outcome().failure;
        if matches!(failure, Some(Failure::RequestTimeout | Failure::IdleTimeout)) {
            self.call.count(Some(Fault::Timeout));
        } else {
            // A client with a deadline of its own cancels the request, and some end it just before that.
            self.call.check_for_hang(None, Wait::Cancelled);
        }
    }
}

impl Drop for PendingStatus {
    fn drop(&mut self) {
        let Self { ref backend, ref endpoint, ref exchange, scoring, is_at_main_port } = *self;
        let Outcome { grpc_status, failure, sent, .. } = *exchange.outcome();
        let fault = match failure {
            Some(Failure::Reset) => Some(Fault::Status),
            Some(Failure::RequestTimeout | Failure::IdleTimeout) if sent == 0 => Some(Fault::Timeout),
            // A quiet watch ends like this, and so does a call that hangs.
            _ if sent == 0 && grpc_status.is_none() => return,
            // Without a status, the client or the proxy has ended a stream that the instance was serving.
            _ => grpc_status.and_then(grpc_fault),
        };

        if let Some(scoring) = scoring.filter(|_| fault.is_some()) {
            scoring.fails_late(endpoint);
        }
        let target = backend.target_of(endpoint);
        Call { target, endpoint, exchange, scoring, is_at_main_port }.count(fault);
    }
}

impl Call<'_> {
    fn check_for_hang(&mut self, request_ended: Option<Instant>, wait: Wait) {
        let Some(scoring) = &mut self.scoring else { return };

        let since = awaited_since(*scoring, request_ended);
        if scoring.check_for_hang(self.target, self.endpoint, since, wait, Instant::now()) {
            self.exchange.count_avoidance(Symptom::Hang.reason());
        }
    }

    fn count(&self, fault: Option<Fault>) {
        let Self { target, endpoint, exchange, scoring, is_at_main_port } = *self;
        if let Some(symptom) = scoring.and_then(|scoring| self.score(scoring, fault)) {
            exchange.count_avoidance(symptom.reason());
        }

        if !is_at_main_port {
            return;
        }
        let Some(fault) = fault else { return target.observe_success(endpoint) };
        if target.observe_failure(endpoint, Instant::now(), &*exchange.client.rng) {
            exchange.count_ejection(fault.label());
        }
    }

    /// Reports the result to the default balancer. Returns why the instance is avoided, if that follows.
    fn score(&self, scoring: Scoring, fault: Option<Fault>) -> Option<Symptom> {
        let Self { target, endpoint, .. } = *self;
        let now = Instant::now();

        match fault {
            None => {
                scoring.succeeded(target, endpoint, now);
                None
            }
            Some(Fault::Timeout) => scoring.timed_out(target, endpoint, now).then_some(Symptom::Hang),
            Some(Fault::DeadlineStatus) if scoring.is_overtaken(endpoint) => None,
            Some(_) => scoring.failed(target, endpoint, now).then_some(Symptom::Failure),
        }
    }
}

impl Fault {
    /// The `reason` of an ejection, in the metrics.
    fn label(self) -> &'static str {
        match self {
            Self::Status | Self::DeadlineStatus => "5xx",
            Self::Reset => "reset",
            Self::Timeout => "timeout",
        }
    }
}

/// Since when the instance has owed its response. The time of an upload is the client's.
fn awaited_since(scoring: Scoring, request_ended: Option<Instant>) -> Instant {
    request_ended.map_or(scoring.sent(), |ended| ended.max(scoring.sent()))
}

fn grpc_fault(status: u8) -> Option<Fault> {
    match status {
        GRPC_DEADLINE_EXCEEDED => Some(Fault::DeadlineStatus),
        _ => GRPC_SERVER_ERRORS.contains(&status).then_some(Fault::Status),
    }
}
