//! The `Datacenter` of a client agent: holds no state and forwards every request to a server.
//!
//! Invariants
//! - Watches and other background calls use the server that the keepalive task has chosen. A user's request leaves an
//!   unresponsive server within a second, while the retry budget lasts, and moves no other call.
//! - A request keeps its id across retries, so a write is applied at most once. It is not retried once the servers may
//!   have forgotten the id, for example after the agent was suspended for minutes.
//! - A stale read includes every write acknowledged to this agent, whichever server serves it: a lagging server
//!   forwards it to the leader or lets another server respond. It may be older only if no server has contact with a
//!   leader for the hold timeout.
//! - Blocking queries leave room on a connection for other calls. Beyond a few connections, they are rejected. One
//!   that a full server rejects goes to the other servers.
//! - A request that no server can serve fails after the hold timeout with the last server's error.

mod contact;
mod extension;
mod keepalive;
pub mod keepalive_batch;
mod leave;
mod link;
mod pool;
mod remote_dc;
mod reported;
mod retries;
mod servers;
mod stream;
mod traffic;
mod watches;
mod writes;

#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_runtime::metrics::{Counter, Metrics};
use lictor_runtime::transport::{Boxed, SharedTransport};
use lictor_runtime::{Rng, Tasks};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, ReadRequest, Report, RequestBody, Response};
use lictor_types::{ApiError, Command, Consistency, Credential, Index, Outcome, Query, QueryOptions, Read};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::connection::RpcError;
use crate::datacenter::{Datacenter, SharedDatacenter};
use crate::enrollment::is_not_found;
use crate::extension::{ExtendedCommand, ExtendedQuery, ExtendedResponse, InquiryResponse};
use crate::limits::blocking_limit::BlockingLimit;
use crate::limits::token_bucket::TokenBucket;
use crate::login::LoginConnection;
use crate::request_ids::RequestIds;
use crate::stream::subscriptions::Subscriptions;
use crate::stream::{Subscription, Topic};
use crate::traffic::{TrafficCall, TrafficResponse};
use crate::write_batcher::{self, WriteBatcher};
use contact::Contact;
use remote_dc::{DatacenterRoute, Others, RemoteDatacenter};
use reported::Reported;
use servers::Servers;

#[doc(hidden)]
pub use contact::in_background;
pub use keepalive::{KEEPALIVE_INTERVAL, retry_spread};
pub use pool::RpcPool;
pub use servers::FoundServer;

/// Margin that a call's timeout adds to the server's hold timeout.
const CALL_SLACK: Duration = Duration::from_secs(3);
/// Retry window for a write with an unknown outcome. Servers remember its id for at least 30 s. On top of this window,
/// the write may wait in the batcher and then at a server, each for the 7 s hold timeout.
const UNCERTAIN_RETRY_WINDOW: Duration = Duration::from_secs(12);
/// Maximum concurrent blocking queries: more than an agent has HTTP connections.
const BLOCKING_QUERIES_MAX: usize = 5 * pool::BLOCKING_CALLS_MAX;
/// Prefix of every error that originates on a server.
const PREFIX: &str = "rpc error making call: ";

/// Which of a call's credentials a server did not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    Token,
    Certificate,
}

/// Forwards requests to servers, with retries and failover.
pub struct Forwarder {
    pool: RpcPool,
    servers: Mutex<Servers>,
    rng: Arc<dyn Rng>,
    request_ids: RequestIds,
    hold: Duration,
    /// Timeout of a non-blocking call.
    call_timeout: Mutex<Duration>,
    tasks: Tasks,
    reconnections: watch::Sender<u64>,
    members: watch::Sender<usize>,
    /// Whether the last keepalive was acknowledged. Initially true.
    is_reachable: watch::Sender<bool>,
    contact: Contact,
    reported: watch::Sender<Reported>,
    /// The last rejection. The initial value is never read.
    rejections: watch::Sender<Rejection>,
    default_intention_allow: watch::Sender<Option<bool>>,
    /// Stopped by a leave.
    keepalive_tasks: Tasks,
    /// Leads to the keepalive task, while one runs.
    leave_requests: Mutex<Option<tokio::sync::mpsc::Sender<leave::LeaveRequest>>>,
    /// See [`Forwarder::set_keepalive_tag`].
    keepalive_tag: Mutex<Option<(String, String)>>,
    /// How often users' requests may leave a server that is only slow.
    retry_budget: TokenBucket,
    own: DatacenterRoute,
    others: Others,
    /// Read-locked while a keepalive is in flight.
    keepalive_lock: tokio::sync::RwLock<()>,
    metrics: Arc<Metrics>,
    calls: Counter,
    failed: Counter,
    exceeded: Counter,
    rate: TokenBucket,
    blocking_queries: BlockingLimit,
    /// Batches eligible writes, once enabled.
    batcher: OnceLock<WriteBatcher>,
    /// The datacenter through which the server relayed the last batch. Batches run outside their writers' tasks.
    batch_relayed_via: Mutex<Option<Arc<str>>>,
    /// The subscriptions on the update stream, once it is enabled.
    subscriptions: OnceLock<Arc<Subscriptions>>,
    /// See [`Forwarder::end_blocking_queries`].
    ends_blocking_queries: watch::Sender<bool>,
}

impl Forwarder {
    /// Forwards to the servers at `addresses` (`host:port`) and to those that they report. A request waits up to `hold`
    /// for a server.
    pub fn new(
        transport: SharedTransport,
        addresses: Vec<String>,
        hold: Duration,
        rng: Arc<dyn Rng>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let tasks = tasks.child();
        let metrics = Arc::new(Metrics::default());
        Arc::new(Self {
            batcher: OnceLock::new(),
            batch_relayed_via: Mutex::default(),
            subscriptions: OnceLock::new(),
            ends_blocking_queries: watch::Sender::new(false),
            calls: metrics.counter("client.rpc", &[]),
            failed: metrics.counter("client.rpc.failed", &[]),
            exceeded: metrics.counter("client.rpc.exceeded", &[]),
            rate: TokenBucket::default(),
            blocking_queries: BlockingLimit::new(
                BLOCKING_QUERIES_MAX,
                metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", "parked")]),
            ),
            metrics,
            pool: RpcPool::new(transport, &tasks),
            servers: Mutex::new(Servers::new(addresses, &*rng)),
            rng,
            request_ids: RequestIds::default(),
            hold,
            call_timeout: Mutex::new(hold + CALL_SLACK),
            keepalive_tasks: tasks.child(),
            leave_requests: Mutex::default(),
            keepalive_tag: Mutex::default(),
            retry_budget: retries::budget(),
            tasks,
            reconnections: watch::channel(0).0,
            members: watch::channel(0).0,
            is_reachable: watch::channel(true).0,
            contact: Contact::default(),
            reported: watch::Sender::default(),
            rejections: watch::channel(Rejection::Token).0,
            default_intention_allow: watch::channel(None).0,
            own: DatacenterRoute::default(),
            others: Others::default(),
            keepalive_lock: tokio::sync::RwLock::default(),
        })
    }

    /// Adds a tag to the member in later keepalives. A heartbeat stream does not send it.
    #[doc(hidden)]
    pub fn set_keepalive_tag(&self, tag: Option<(String, String)>) {
        *self.keepalive_tag.lock() = tag;
    }

    /// Enables write batching. Writes to remote datacenters are never batched, because their servers accept only single
    /// writes.
    pub fn write_together(self: &Arc<Self>) {
        let (batcher, queue) = WriteBatcher::new();
        if self.batcher.set(batcher).is_err() {
            return;
        }

        let forwarder = Arc::clone(self);
        self.tasks
            .spawn(async move { write_batcher::run(queue, |batch, _deadline| forwarder.send_batch(batch)).await });
    }

    /// Begins at the server of the login, on its connection. Call it before any request.
    #[doc(hidden)]
    pub fn adopt(&self, connection: LoginConnection) {
        self.servers.lock().prefer(&connection.address);
        self.pool.adopt(connection);
    }

    /// Returns the agent's metrics registry, which includes the RPC metrics.
    pub fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.metrics)
    }

    /// Limits requests to `per_second` with bursts of `burst`; `None` removes the limit. Keepalives are exempt.
    pub fn limit_rate(&self, per_second: Option<f64>, burst: u32) {
        self.rate.set(per_second, burst);
    }

    /// Sets the call timeout. `None` selects the hold timeout plus a margin.
    pub fn limit_answers(&self, limit: Option<Duration>) {
        *self.call_timeout.lock() = limit.unwrap_or(self.hold + CALL_SLACK);
    }

    /// Returns a counter that increments whenever the agent connects, reconnects or switches to another server.
    pub fn reconnections(&self) -> watch::Receiver<u64> {
        self.reconnections.subscribe()
    }

    /// Returns the cluster size as last reported by the servers; 0 until then.
    pub fn members(&self) -> watch::Receiver<usize> {
        self.members.subscribe()
    }

    /// Reports a reconnection, because the servers' state may have been replaced. That starts a full anti-entropy sync,
    /// and ends the backoff of failing watches.
    pub fn resync(&self) {
        self.set_reported(Reported::Nothing);
        self.reconnections.send_modify(|count| *count += 1);
    }

    /// Returns whether the servers allow calls that match no intention, as of the last keepalive. It is `None` until
    /// then, and with servers of 0.2.0 or older.
    pub fn default_intention_allow(&self) -> watch::Receiver<Option<bool>> {
        self.default_intention_allow.subscribe()
    }

    /// Returns a channel that changes at every later rejection.
    pub(crate) fn rejections(&self) -> watch::Receiver<Rejection> {
        self.rejections.subscribe()
    }

    fn record_rejection(&self, result: &Result<Response, RpcError>) {
        let rejection = match result {
            Ok(Response::Refused(error)) if is_not_found(&error.text) => Rejection::Token,
            Err(error) if error.is_tls_alert() => Rejection::Certificate,
            _ => return,
        };
        self.rejections.send_replace(rejection);
    }

    /// Makes a sidecar's blocking queries return the current result, as if their wait time had passed. A lock's holder
    /// takes an error of its query for the loss of the lock.
    #[doc(hidden)]
    pub fn end_blocking_queries(&self) {
        self.ends_blocking_queries.send_replace(true);
    }

    /// Whether the last keepalive was acknowledged, or none has failed yet.
    #[doc(hidden)]
    pub fn may_be_reachable(&self) -> bool {
        *self.is_reachable.borrow()
    }

    /// Returns the known servers, the preferred one first.
    pub fn servers(&self) -> Vec<String> {
        self.servers.lock().all()
    }

    /// Updates the servers from gossip. With `rebalance`, also picks a new preferred server.
    pub fn found(&self, servers: &[FoundServer], rebalance: bool) {
        let mut known = self.servers.lock();
        let previous = known.first();
        known.found(servers, rebalance, &*self.rng);

        if let Some(preferred) = known.first()
            && Some(&preferred) != previous.as_ref()
        {
            self.contact.advise(&preferred);
        }
    }

    fn jitter(&self, around: Duration) -> Duration {
        Duration::from_millis(self.rng.below(around.as_millis() as u64))
    }

    /// Forwards another agent's request unchanged, preserving its request id and minimum index.
    ///
    /// # Errors
    /// The request was rejected, or no server was reachable within the hold timeout.
    pub async fn pass_on(&self, credential: &Credential, body: RequestBody) -> Result<Response, ApiError> {
        let wait = body.wait();
        let _permit = if wait.is_zero() { None } else { Some(self.blocking_queries.park()?) };
        self.call_with_retries(&self.own, credential, wait, |elapsed| body.clone().after(elapsed)).await
    }

    async fn is_reachable_within(&self, limit: Duration) -> bool {
        let mut is_reachable = self.is_reachable.subscribe();
        tokio::time::timeout(limit, is_reachable.wait_for(|is_reachable| *is_reachable)).await.is_ok()
    }

    async fn read_until_ended(
        &self,
        credential: &Credential,
        query: Query,
        options: QueryOptions,
    ) -> Result<Read, ApiError> {
        let mut has_ended = self.ends_blocking_queries.subscribe();
        tokio::select! {
            biased;
            _ended = has_ended.wait_for(|has_ended| *has_ended) => {}
            result = self.read_of(&self.own, credential, query.clone(), options) => return result,
        }

        self.read_of(&self.own, credential, query, QueryOptions { block: None, ..options }).await
    }

    async fn read_of(
        &self,
        datacenter: &DatacenterRoute,
        credential: &Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Result<Read, ApiError> {
        let wait = freshness.block.map(|block| block.wait()).unwrap_or_default();
        let _permit = if wait.is_zero() { None } else { Some(self.blocking_queries.park()?) };

        // A stale read must still include this agent's own writes.
        let last_write = Index(datacenter.acknowledged.load(Ordering::Acquire));
        let at_least = (freshness.consistency == Consistency::Stale && last_write.0 > 0).then_some(last_write);
        let body = |elapsed: Duration, at_least| {
            RequestBody::Read(ReadRequest { query: query.clone(), freshness, at_least }).after(elapsed)
        };

        let result = match self.call_with_retries(datacenter, credential, wait, |elapsed| body(elapsed, at_least)).await
        {
            // No server can reach the minimum index because none has a leader. An older stale result is better than an
            // error.
            Err(error) if at_least.is_some() && freshness.block.is_none() && error.may_retry() => {
                self.call_with_retries(datacenter, credential, Duration::ZERO, |elapsed| body(elapsed, None)).await?
            }
            result => result?,
        };

        match result {
            Response::Read(read) => Ok(read),
            other => Err(prefixed(other.unexpected())),
        }
    }

    async fn operate_in(
        &self,
        datacenter: &DatacenterRoute,
        credential: &Credential,
        operation: Operation,
    ) -> Result<Report, ApiError> {
        if let (Operation::FollowEvents(request), None) = (&operation, &datacenter.name)
            && let Some(batch) = self.follow_events_locally(request).await
        {
            return Ok(Report::Events(batch));
        }

        let wait = operation.wait();
        if needs_live_server(&operation) && !self.is_reachable_within(wait).await {
            return Err(ApiError::no_leader());
        }

        match self.call_with_retries(datacenter, credential, wait, |_| RequestBody::Operate(operation.clone())).await? {
            Response::Report(report) => Ok(report),
            other => Err(prefixed(other.unexpected())),
        }
    }
}

impl Datacenter for Forwarder {
    fn write<'a>(&'a self, credential: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(self.write_to(&self.own, credential, command))
    }

    fn read<'a>(
        &'a self,
        credential: &'a Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Boxed<'a, Result<Read, ApiError>> {
        // Only a sidecar has subscriptions. A client agent's many watches stay as small as they are.
        if freshness.block.is_some() && self.subscriptions.get().is_some() {
            return Box::pin(self.read_until_ended(credential, query, freshness));
        }
        Box::pin(self.read_of(&self.own, credential, query, freshness))
    }

    fn operate<'a>(&'a self, credential: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(self.operate_in(&self.own, credential, operation))
    }

    fn execute<'a>(&'a self, credential: &'a Credential, command: ExtendedCommand) -> Boxed<'a, ExtendedResponse> {
        Box::pin(self.execute_in(&self.own, credential, command))
    }

    fn inquire<'a>(
        &'a self,
        credential: &'a Credential,
        query: ExtendedQuery,
        options: QueryOptions,
    ) -> Boxed<'a, InquiryResponse> {
        Box::pin(self.inquire_in(&self.own, credential, query, options))
    }

    fn elsewhere(self: Arc<Self>, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        let route = self.others.get(datacenter);
        Ok(Arc::new(RemoteDatacenter { forwarder: self, route }))
    }

    fn subscribe(&self, token: &Arc<arc_swap::ArcSwap<Credential>>, topic: &Topic) -> Option<Subscription> {
        self.subscription(token, topic)
    }

    fn traffic<'a>(&'a self, credential: &'a Credential, call: TrafficCall) -> Boxed<'a, TrafficResponse> {
        Box::pin(self.forward_traffic(credential, call))
    }

    fn removals(&self) -> u64 {
        self.own.removed.load(Ordering::Acquire)
    }

    fn next_reconnection(&self) -> Boxed<'static, ()> {
        let mut reconnections = self.reconnections();
        Box::pin(async move {
            if reconnections.changed().await.is_err() {
                std::future::pending().await
            }
        })
    }
}

/// Whether the operation goes only to a server that acknowledges keepalives, without failover. Every agent runs it
/// constantly in the background, so thousands would otherwise dial during an outage and when the servers return.
fn needs_live_server(operation: &Operation) -> bool {
    matches!(operation, Operation::FollowEvents(_))
}

fn no_servers() -> ApiError {
    ApiError::new(ErrorKind::NoLeader, "No known Consul servers")
}

/// Adds Consul's RPC prefix to a server's error, unless it is already there.
fn prefixed(error: ApiError) -> ApiError {
    if error.text.starts_with(PREFIX) {
        return error;
    }
    ApiError { text: format!("{PREFIX}{}", error.text), ..error }
}

/// Awaits `future`; never completes without one.
async fn completion<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
