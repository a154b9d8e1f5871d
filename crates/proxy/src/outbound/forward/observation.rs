//! Follows one attempt for the balancer and for outlier detection: its wait, its response head, and its gRPC status.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep};

use crate::head::ResponseHead;
use crate::http::exchange::{Exchange, Outcome};
use crate::http::failure::Failure;
use crate::http::message::{self, GRPC_SERVER_ERRORS};
use crate::outbound::balance::{Backend, Endpoint, Symptom, Target, Waiting};

const GRPC_RESOURCE_EXHAUSTED: u8 = 8;
/// After this time without a response head, a request counts as a stream and no longer as load.
const WAIT_MAX: Duration = Duration::from_secs(16);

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
    timing: Option<Timing>,
}

struct Call<'a> {
    target: &'a Target,
    endpoint: &'a Arc<Endpoint>,
    exchange: &'a Arc<Exchange>,
    /// Only the default balancer needs it.
    timing: Option<Timing>,
    /// An instance's health is that of its main port, so no other call counts.
    is_at_main_port: bool,
}

#[derive(Clone, Copy)]
struct Timing {
    sent: Instant,
    /// Whether the balancer has its result already, because it was slow.
    is_counted: bool,
}

/// When an attempt is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Moment {
    Waiting,
    Responded,
    Cancelled,
}

impl<'a> Observation<'a> {
    pub(super) fn begin(
        target: &'a Target,
        endpoint: &'a Arc<Endpoint>,
        exchange: &'a Arc<Exchange>,
        is_at_main_port: bool,
    ) -> Self {
        let timing =
            (is_at_main_port && target.is_adaptive()).then(|| Timing { sent: Instant::now(), is_counted: false });
        let waiting = timing.map(|_| endpoint.wait());

        Self { call: Call { target, endpoint, exchange, timing, is_at_main_port }, waiting, is_finished: false }
    }

    /// Counts the attempt as soon as it is slow, because a hanging instance yields no result. It has `waited` already.
    pub(super) async fn follow(&mut self, mut waited: Duration) {
        while self.waiting.is_some() && waited < WAIT_MAX {
            self.call.measure(Moment::Waiting);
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
        let is_grpc = is_http2 && head.status == StatusCode::OK && message::is_grpc(&head.headers);
        let grpc_status = if is_grpc { message::grpc_status(&head.headers) } else { None };

        let symptom = match head.status {
            StatusCode::TOO_MANY_REQUESTS => Some(Symptom::Overload),
            status if status.is_server_error() => Some(Symptom::Failure),
            _ => grpc_status.and_then(grpc_symptom),
        };
        // The speed of an error says nothing about the instance's work.
        if symptom.is_none() && self.call.timing.is_some() {
            if head.status.is_client_error() || grpc_status.is_some_and(|status| status != 0) {
                self.call.endpoint.observe_rejection();
            } else {
                self.call.measure(Moment::Responded);
            }
        }

        if is_grpc && grpc_status.is_none() && self.call.is_at_main_port {
            if self.call.timing.is_some() && self.call.endpoint.recovers_by_head() {
                self.call.count(None, "");
            }

            let Call { endpoint, exchange, timing, .. } = self.call;
            return Some(PendingStatus {
                backend: Arc::clone(backend),
                endpoint: Arc::clone(endpoint),
                exchange: Arc::clone(exchange),
                timing,
            });
        }
        self.call.count(symptom, "5xx");
        None
    }

    /// Counts a failure. `reason` is the label of an ejection that follows.
    pub(super) fn failed(mut self, reason: &'static str) {
        self.is_finished = true;
        self.call.count(Some(Symptom::Failure), reason);
    }
}

impl Drop for Observation<'_> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }

        let failure = self.call.exchange.outcome().failure;
        if matches!(failure, Some(Failure::RequestTimeout | Failure::IdleTimeout)) {
            self.call.count(Some(Symptom::Failure), "timeout");
        } else {
            // A client with a deadline of its own cancels the request.
            self.call.measure(Moment::Cancelled);
        }
    }
}

impl Drop for PendingStatus {
    fn drop(&mut self) {
        let Self { backend, endpoint, exchange, timing } = &*self;
        let Outcome { grpc_status, failure, sent, .. } = *exchange.outcome();
        let (symptom, reason) = match failure {
            Some(Failure::Reset) => (Some(Symptom::Failure), "5xx"),
            Some(Failure::RequestTimeout | Failure::IdleTimeout) if sent == 0 => (Some(Symptom::Failure), "timeout"),
            // A quiet watch ends like this, and so does a call that hangs.
            _ if sent == 0 && grpc_status.is_none() => return,
            // Without a status, the client or the proxy has ended a stream that the instance was serving.
            _ => (grpc_status.and_then(grpc_symptom), "5xx"),
        };

        if symptom.is_some() {
            endpoint.observe_late_failure();
        }
        let target = backend.target_of(endpoint);
        Call { target, endpoint, exchange, timing: *timing, is_at_main_port: true }.count(symptom, reason);
    }
}

impl Call<'_> {
    /// Compares the time so far with the other instances' latency.
    fn measure(&mut self, moment: Moment) {
        let Some(timing) = &mut self.timing else { return };
        let request_ended = match (moment, self.exchange.outcome().request_ended) {
            // The instance may be waiting for the client.
            (Moment::Waiting, None) => return,
            // Some clients end a request just before they cancel it.
            (Moment::Cancelled, _) | (Moment::Responded, None) => timing.sent,
            (_, Some(ended)) => ended,
        };

        let now = Instant::now();
        let latency = now.duration_since(timing.sent.max(request_ended));
        let is_slow = !timing.is_counted && self.target.is_slow(self.endpoint, latency, now);
        if moment == Moment::Responded || is_slow {
            self.endpoint.observe_latency(latency);
        }
        if is_slow {
            timing.is_counted = true;
            self.target.observe_result(self.endpoint, Some(Symptom::Slowness), timing.sent, now);
        }
    }

    fn count(&self, symptom: Option<Symptom>, reason: &'static str) {
        let Self { target, endpoint, exchange, timing, is_at_main_port: true } = *self else { return };
        if let Some(Timing { sent, is_counted: false }) = timing {
            target.observe_result(endpoint, symptom, sent, Instant::now());
        }

        if symptom != Some(Symptom::Failure) {
            target.observe_success(endpoint);
        } else if target.observe_failure(endpoint, Instant::now(), &*exchange.client.rng) {
            exchange.count_ejection(reason);
        }
    }
}

fn grpc_symptom(status: u8) -> Option<Symptom> {
    match status {
        GRPC_RESOURCE_EXHAUSTED => Some(Symptom::Overload),
        _ => GRPC_SERVER_ERRORS.contains(&status).then_some(Symptom::Failure),
    }
}
