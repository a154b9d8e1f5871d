//! One request from its head to the end of both bodies: its progress, timeouts, metrics and log line.

use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue};
use hyper::{StatusCode, Version};
use lictor_identity::SpiffeId;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Rng};
use lictor_types::traffic::CalledPort;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task;
use tokio::time::{Instant, sleep, sleep_until};

use super::failure::Failure;
use super::http1::expects_continue;
use super::message::{self, GRPC_SERVER_ERRORS};
use super::pool::PrivatePools;
use super::response::HeaderAction;
use super::server::{ClientLimits, Tunnel};
use crate::head::{Head, Headers, ResponseHead};
use crate::io::stream::Stream;
use crate::telemetry::access_log::{AccessLog, Record};
use crate::telemetry::metrics::edges::{CallResult, EdgeMetrics, FinishedRequest};
use crate::telemetry::otlp::OpenSpan;

/// How long an upload may stand still once its response is complete.
const LATE_UPLOAD_STALL: Duration = Duration::from_secs(60);

/// An accepted connection, as its requests see it.
pub(crate) struct Client {
    pub(crate) remote: SocketAddr,
    pub(crate) local: SocketAddr,
    /// The SNI of an inbound connection, or of one to a gateway.
    pub(crate) server_name: Option<String>,
    /// The caller of an inbound connection.
    pub(crate) identity: Option<SpiffeId>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) private_pools: PrivatePools,
    pub(crate) limits: &'static ClientLimits,
    /// How long the connection may have no request. Only a gateway's clients have one.
    pub(crate) idle_timeout: Option<Duration>,
    pub(super) activity: Activity,
}

/// What an exchange hands to the server of its connection, besides the response.
#[derive(Default)]
pub(super) struct Activity {
    /// Interim responses that are still to be sent. Each HTTP/2 stream has its own task, which identifies it here.
    interim: Mutex<Vec<(Option<task::Id>, ResponseHead)>>,
    /// Set when an upgrade has succeeded.
    pub(super) tunnel: Mutex<Option<Box<Tunnel>>>,
}

impl Activity {
    /// Takes the next interim response of the request that the current task has just polled.
    pub(super) fn next_interim(&self) -> Option<ResponseHead> {
        let mut queued = self.interim.lock();
        let at = queued.iter().position(|(owner, _)| *owner == task::try_id())?;
        Some(queued.remove(at).1)
    }
}

impl Client {
    /// Whether it has come through a listener of a gateway.
    pub(crate) fn is_at_edge(&self) -> bool {
        self.limits.timeouts.is_some()
    }

    /// Describes `stream`, which was accepted from `remote`.
    pub(crate) fn of(stream: &Stream, remote: SocketAddr, clock: &Arc<dyn Clock>, rng: &Arc<dyn Rng>) -> Self {
        // Fails only if the socket is closed, and then nothing is served.
        let local = stream.socket().local_addr().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        Self { server_name: stream.server_name().map(str::to_owned), ..Self::between(remote, local, clock, rng) }
    }

    /// A plain connection.
    pub(crate) fn between(remote: SocketAddr, local: SocketAddr, clock: &Arc<dyn Clock>, rng: &Arc<dyn Rng>) -> Self {
        let (clock, rng) = (Arc::clone(clock), Arc::clone(rng));
        Self {
            remote,
            local,
            server_name: None,
            identity: None,
            clock,
            rng,
            private_pools: PrivatePools::default(),
            limits: &ClientLimits::MESH,
            idle_timeout: None,
            activity: Activity::default(),
        }
    }
}

/// A request's timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Timeouts {
    pub(crate) request: Option<Duration>,
    pub(crate) idle: Option<Duration>,
    /// The names of the two settings, for the log.
    settings: [&'static str; 2],
}

impl Timeouts {
    /// Each timeout with its setting's name. Zero is no timeout.
    pub(crate) fn new(request: (Option<Duration>, &'static str), idle: (Option<Duration>, &'static str)) -> Self {
        let limit = |it: Option<Duration>| it.filter(|it| !it.is_zero());
        Self { request: limit(request.0), idle: limit(idle.0), settings: [request.1, idle.1] }
    }
}

/// Authorizes a request in progress again, after the rules have changed.
pub(crate) trait Reauthorize: Send + Sync {
    /// Whether `caller` may continue the request `head` at `port`.
    fn allows(&self, caller: &SpiffeId, port: CalledPort, head: &Head) -> bool;
}

/// What applies to an exchange for its lifetime.
#[derive(Default)]
pub(crate) struct RequestPolicy {
    pub(crate) timeouts: Timeouts,
    /// The rules that replace those which allowed the request, and its port. It ends when one of them denies it.
    pub(crate) rule_updates: Option<(watch::Receiver<Arc<dyn Reauthorize>>, CalledPort)>,
    pub(crate) log: Option<Arc<AccessLog>>,
}

/// What has happened to a request or TCP connection so far.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// The response's status; 0 without one.
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<u8>,
    pub(crate) failure: Option<Failure>,
    /// The target's name and the address of the last attempt.
    pub(crate) upstream: Option<(Arc<str>, Arc<str>)>,
    /// `NAMESPACE/NAME` of the Gateway API route that has matched.
    pub(crate) route: Option<Arc<str>>,
    /// Retained only for an access log.
    pub(crate) response_headers: Option<Headers>,
    /// What an authorization service adds to the response.
    pub(crate) response_edits: Vec<(HeaderAction, HeaderName, HeaderValue)>,
    /// The time until the upstream's response head.
    pub(crate) upstream_time: Option<Duration>,
    pub(super) is_complete: bool,
    pub(crate) request_ended: Option<Instant>,
    /// When bytes last moved. Tracked only for an idle or stall timeout.
    last_active: Option<Instant>,
    edge: Option<Arc<EdgeMetrics>>,
    has_sent_continue: bool,
    /// The number of other interim responses.
    hints: u8,
    /// Whether only audit mode has allowed the request.
    pub(crate) is_audited: bool,
    /// Set if the request is sampled.
    pub(crate) span: Option<Box<OpenSpan>>,
}

impl Outcome {
    /// The outcome of a TCP connection.
    pub(crate) fn of_bytes(received: u64, sent: u64, upstream: (Arc<str>, Arc<str>)) -> Self {
        Self { received, sent, upstream: Some(upstream), ..Self::default() }
    }

    /// How a finished request counts. What the client itself got wrong is no failure of the service.
    fn result(&self, is_inbound: bool) -> CallResult {
        // A response head with such a status has made the call a failure at its destination.
        let has_upstream_error = self.upstream_time.is_some() && self.status >= 500;

        let has_failed = match self.failure {
            Some(failure) if failure.is_denial() => return CallResult::Denied,
            None | Some(Failure::Cancelled) => {
                self.status >= 500 || self.grpc_status.is_some_and(|status| GRPC_SERVER_ERRORS.contains(&status))
            }
            Some(_) if !is_inbound && self.upstream.is_none() => return CallResult::Unreached,
            Some(Failure::RequestTimeout | Failure::IdleTimeout) if !is_inbound && !has_upstream_error => {
                return CallResult::TimedOut;
            }
            Some(failure) => failure.describe().0.is_server_error(),
        };
        if has_failed { CallResult::Failed } else { CallResult::Succeeded }
    }

    /// The outcome as access logs and header templates see it. A TCP connection has no `head`.
    pub(crate) fn record<'a>(&'a self, client: &'a Client, head: Option<&'a Head>, duration: Duration) -> Record<'a> {
        Record {
            remote: client.remote,
            local: client.local,
            server_name: client.server_name.as_deref(),
            identity: client.identity.as_ref(),
            clock: &*client.clock,
            duration,
            head,
            received: self.received,
            sent: self.sent,
            status: self.status,
            grpc_status: self.grpc_status,
            response_headers: self.response_headers.as_ref(),
            failure: self.failure.map(Failure::for_access_log),
            upstream: self.upstream.as_ref().map(|(name, address)| (&**name, &**address)),
            upstream_time: self.upstream_time,
            route: self.route.as_deref(),
        }
    }
}

/// A request in progress. Both bodies share it, and dropping the last one records it.
pub(crate) struct Exchange {
    /// The head as it was routed or authorized.
    pub(crate) head: Head,
    pub(crate) client: Arc<Client>,
    pub(super) policy: RequestPolicy,
    /// Replaces the timeouts of `policy`.
    late_timeouts: OnceLock<Box<Timeouts>>,
    pub(crate) began: Instant,
    outcome: Mutex<Outcome>,
}

/// Completes when the proxy must end an exchange early.
#[derive(Default)]
pub(crate) struct Interrupt(Option<Boxed<'static, Failure>>);

impl Interrupt {
    /// Ready at most once.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Failure> {
        let polled = self.0.as_mut().map_or(Poll::Pending, |future| future.as_mut().poll(cx));
        if polled.is_ready() {
            self.0 = None;
        }
        polled
    }

    /// Waits for the interruption. Cancel-safe.
    pub(crate) async fn wait(&mut self) -> Failure {
        std::future::poll_fn(|cx| self.poll(cx)).await
    }
}

impl Exchange {
    pub(crate) fn begin(head: Head, client: Arc<Client>, policy: RequestPolicy) -> Arc<Self> {
        Arc::new(Self {
            head,
            client,
            policy,
            late_timeouts: OnceLock::new(),
            began: Instant::now(),
            outcome: Mutex::default(),
        })
    }

    pub(crate) fn outcome(&self) -> MutexGuard<'_, Outcome> {
        self.outcome.lock()
    }

    /// Replaces the timeouts, for a second routing stage. Only the first call counts, and it must precede
    /// [`Exchange::interrupt`].
    pub(crate) fn set_timeouts(&self, timeouts: Timeouts) {
        self.late_timeouts.get_or_init(|| Box::new(timeouts));
    }

    pub(super) fn timeouts(&self) -> &Timeouts {
        self.late_timeouts.get().map_or(&self.policy.timeouts, |late| late)
    }

    /// Counts the request for `edge`, instead of for an earlier one.
    pub(crate) fn count_for(&self, edge: &Arc<EdgeMetrics>) {
        let mut outcome = self.outcome();
        if outcome.edge.as_ref().is_none_or(|before| !Arc::ptr_eq(before, edge)) {
            edge.requests().opened();
            if let Some(before) = outcome.edge.replace(Arc::clone(edge)) {
                before.requests().moved();
            }
        }
    }

    /// Counts that the request's failure has ejected its instance.
    pub(crate) fn count_ejection(&self, reason: &'static str) {
        if let Some(edge) = &self.outcome().edge {
            edge.requests().ejected(reason);
        }
    }

    /// Counts that the request's result has made the default balancer avoid its instance.
    pub(crate) fn count_avoidance(&self, reason: &'static str) {
        if let Some(edge) = &self.outcome().edge {
            edge.requests().avoided(reason);
        }
    }

    /// Counts body bytes, which also restarts the idle timeout.
    pub(super) fn moved(&self, received: usize, sent: usize) {
        let mut outcome = self.outcome();
        outcome.received += received as u64;
        outcome.sent += sent as u64;
        if self.timeouts().idle.is_some() || self.client.limits.timeouts.is_some() && outcome.request_ended.is_none() {
            outcome.last_active = Some(Instant::now());
        }
    }

    /// Passes an interim response other than 100 on to the client.
    pub(super) fn inform(&self, mut head: ResponseHead) {
        /// They are hints, and flow control does not hold them back.
        const HINTS_MAX: u8 = 64;
        let mut outcome = self.outcome();
        if outcome.hints < HINTS_MAX {
            outcome.hints += 1;
            message::remove_hop_by_hop(&mut head.headers);
            head.headers.remove(CONTENT_LENGTH);
            self.queue_interim(head);
        }
    }

    /// Sends `100 Continue`, once, if the client expects it.
    pub(crate) fn send_continue(&self) {
        if expects_continue(&self.head.headers) && !std::mem::replace(&mut self.outcome().has_sent_continue, true) {
            self.queue_interim(ResponseHead { status: StatusCode::CONTINUE, ..ResponseHead::default() });
        }
    }

    /// The client's server is polling this exchange, so it needs no wake-up.
    fn queue_interim(&self, head: ResponseHead) {
        if self.head.version != Version::HTTP_10 {
            self.client.activity.interim.lock().push((task::try_id(), head));
        }
    }

    /// Completes when an upload that outlives its response has not moved for [`LATE_UPLOAD_STALL`].
    pub(super) async fn upload_stalled(self: Arc<Self>) {
        let mut silence = Duration::ZERO;
        while silence < LATE_UPLOAD_STALL {
            let before = self.outcome().received;
            sleep(LATE_UPLOAD_STALL / 4).await;
            silence = if self.outcome().received == before { silence + LATE_UPLOAD_STALL / 4 } else { Duration::ZERO };
        }
        self.fail(Failure::SlowRequest);
    }

    /// Records why the exchange ends. The first reason counts, and is returned.
    pub(crate) fn fail(&self, failure: Failure) -> Failure {
        *self.outcome().failure.get_or_insert(failure)
    }

    /// Passes the current state to `read`.
    pub(crate) fn record<T>(&self, read: impl FnOnce(&Record<'_>) -> T) -> T {
        read(&self.outcome().record(&self.client, Some(&self.head), self.began.elapsed()))
    }

    /// Fires on a timeout or a denial.
    pub(crate) fn interrupt(self: &Arc<Self>) -> Interrupt {
        let Timeouts { request, idle, .. } = *self.timeouts();
        if request.is_none() && idle.is_none() && self.stall_timeout().is_none() {
            return self.denial();
        }
        let (exchange, mut denial) = (Arc::clone(self), self.denial());
        Interrupt(Some(Box::pin(async move {
            tokio::select! {
                biased;
                failure = denial.wait() => failure,
                failure = exchange.timed_out() => failure,
            }
        })))
    }

    /// Fires when a change of the rules denies the request.
    pub(crate) fn denial(self: &Arc<Self>) -> Interrupt {
        let Some((mut updates, port)) = self.policy.rule_updates.clone() else { return Interrupt(None) };
        let exchange = Arc::clone(self);
        Interrupt(Some(Box::pin(async move {
            let Some(caller) = &exchange.client.identity else { return pending().await };
            while updates.changed().await.is_ok() {
                let rules = Arc::clone(&updates.borrow_and_update());
                if !rules.allows(caller, port, &exchange.head) {
                    tracing::info!(peer = %caller, "ended request that is now denied");
                    return Failure::Denied;
                }
            }
            // The proxy is shutting down and closes connections itself.
            pending().await
        })))
    }

    /// How long nothing may move, if the client has such a limit and its request is still arriving.
    fn stall_timeout(&self) -> Option<Duration> {
        let timeouts = self.client.limits.timeouts.as_ref().filter(|_| self.outcome().request_ended.is_none())?;
        let is_grpc = self.head.version == Version::HTTP_2 && message::is_grpc(&self.head.headers);
        Some(if is_grpc { timeouts.grpc_silence } else { timeouts.stall })
    }

    async fn timed_out(&self) -> Failure {
        let Timeouts { request, idle, settings } = *self.timeouts();
        loop {
            let now = Instant::now();
            let (ended, active) = {
                let outcome = self.outcome();
                (outcome.request_ended, outcome.last_active.unwrap_or(self.began))
            };
            let silent = if ended.is_some() { Failure::IdleTimeout } else { Failure::SlowRequest };
            // While the request is still arriving, its deadline is at least one timeout away.
            let deadlines = [
                request.map(|limit| (ended.unwrap_or(now), limit, Failure::RequestTimeout, settings[0])),
                idle.map(|limit| (active, limit, silent, settings[1])),
                self.stall_timeout().map(|limit| (active, limit, Failure::SlowRequest, "stalled request body")),
            ];
            let deadlines = deadlines.into_iter().flatten();
            let first = deadlines
                .filter_map(|(from, limit, failure, setting)| Some((from.checked_add(limit)?, limit, failure, setting)))
                .min_by_key(|(at, ..)| *at);
            let Some((at, limit, failure, setting)) = first else { return pending().await };
            if at <= now {
                let upstream = self.outcome().upstream.clone();
                let upstream = upstream.as_ref().map(|(name, _)| &**name);
                tracing::info!(upstream, setting, ?limit, "request timed out");
                return failure;
            }
            sleep_until(at).await;
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let outcome = self.outcome.get_mut();
        if !outcome.is_complete {
            outcome.failure.get_or_insert(Failure::Cancelled);
        }
        if let Some(edge) = outcome.edge.take() {
            let (span, is_inbound) = (outcome.span.take(), self.client.identity.is_some());
            let instance = outcome.upstream.as_ref().map_or("", |(_, address)| address);
            let request = FinishedRequest {
                head: &self.head,
                peer_address: if is_inbound { &self.client.remote } else { &instance },
                class: (outcome.status, outcome.grpc_status, outcome.failure.map_or("", |it| it.describe().1)),
                result: outcome.result(is_inbound),
                is_audited: outcome.is_audited,
                route: outcome.route.as_ref(),
                duration: self.began.elapsed(),
                bytes: (outcome.received, outcome.sent),
            };
            edge.finish_request(&request, span);
        }
        if let Some(log) = &self.policy.log {
            self.record(|record| log.write(record));
        }
    }
}
