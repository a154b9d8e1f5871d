//! Connection pool, keyed by server address. Connections are dialled lazily, shared, and discarded when they break.
//!
//! No lock is held across an await. A task that runs several requests, such as the xDS watcher, may not poll one of
//! them for a while, and a lock held by that future would block every other caller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lictor_runtime::Tasks;
use lictor_runtime::transport::{Boxed, SharedTransport};
use lictor_types::Credential;
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::{CONCURRENT_CALLS_MAX, ClientStream, RpcConnection, RpcError, Timeouts};
use crate::extension::{self, ExtendedRequest, ExtendedResponse, Inquiry, InquiryResponse};
use crate::forward::keepalive_batch::{BatchResponse, KeepaliveBatch};
use crate::login::LoginConnection;
use crate::relay::{RelayRequest, RelayResponse};
use crate::stream::wire;
use crate::traffic::{TrafficRequest, TrafficResponse};

/// Maximum blocking queries per connection. An eighth of its streams is reserved for other calls.
pub(super) const BLOCKING_CALLS_MAX: usize = (CONCURRENT_CALLS_MAX - CONCURRENT_CALLS_MAX / 8) as usize;
/// Maximum pooled addresses. The least recently used is evicted first.
const ADDRESSES_MAX: usize = 16;
/// Idle timeout of a connection; agents occasionally switch servers.
const IDLE_LIMIT: Duration = Duration::from_secs(300);
/// How long a call waits for a connection before it may fail over.
const DIAL_WAIT: Duration = Duration::from_secs(3);
/// The liveness probe's timeout is this multiple of the server's last latency, clamped to the bounds below. A server
/// that thousands of agents call at once is slow, and a mass failover would only make that worse.
const PRESENCE_PACES: u32 = 4;
const PRESENCE_LIMIT: Duration = Duration::from_millis(400);
const PRESENCE_LIMIT_LONGEST: Duration = Duration::from_secs(3);
/// How long a probe result is cached.
const PRESENCE_AGE_MAX: Duration = Duration::from_millis(300);

/// A pool of connections to servers, keyed by address.
pub struct RpcPool {
    transport: SharedTransport,
    tasks: Tasks,
    slots: Mutex<BTreeMap<String, Slot>>,
    tolerates_slowness: AtomicBool,
    /// Replaces the next dial, if that is to its address.
    adopted: Mutex<Option<LoginConnection>>,
}

struct Slot {
    last_used: Instant,
    connection: Arc<Mutex<Connection>>,
}

/// The result of a dial: the connection and its generation.
type Dialled = Result<(RpcConnection, u64), RpcError>;

/// Connection state of one address.
#[derive(Default)]
struct Connection {
    open: Option<RpcConnection>,
    /// Incremented on every successful dial, to distinguish a broken connection from its replacement.
    generation: u64,
    /// The dial in flight, shared by all concurrent callers.
    dialling: Option<watch::Receiver<Option<Dialled>>>,
    /// The server's last latency for a cheap exchange: a handshake, a keepalive or a probe.
    pace: Duration,
    /// Time and result of the last liveness probe.
    presence: Option<(Instant, bool)>,
    /// The liveness probe in flight, shared by all concurrent callers.
    probe: Option<watch::Receiver<Option<bool>>>,
    /// Each blocking query on this connection holds a clone.
    blocking_calls: Arc<()>,
    /// The connection for the blocking queries that do not fit on this one.
    overflow: Option<Arc<Mutex<Connection>>>,
}

/// Returns the first connection from `connection` on that has room for a blocking query, and the query's guard.
fn admit_blocking_call(mut connection: Arc<Mutex<Connection>>) -> (Arc<Mutex<Connection>>, Arc<()>) {
    loop {
        let mut state = connection.lock();
        if Arc::strong_count(&state.blocking_calls) <= BLOCKING_CALLS_MAX {
            return (Arc::clone(&connection), Arc::clone(&state.blocking_calls));
        }

        let overflow = Arc::clone(state.overflow.get_or_insert_default());
        drop(state);
        connection = overflow;
    }
}

/// A server that cannot read the message does not know the method or the variant.
fn extension_error(error: RpcError) -> lictor_types::ApiError {
    if matches!(error, RpcError::Message { .. }) { extension::unsupported() } else { error.into_refusal() }
}

impl RpcPool {
    /// Creates an empty pool whose background tasks run in `tasks`.
    pub fn new(transport: SharedTransport, tasks: &Tasks) -> Self {
        Self {
            transport,
            tasks: tasks.child(),
            slots: Mutex::new(BTreeMap::new()),
            tolerates_slowness: AtomicBool::new(false),
            adopted: Mutex::default(),
        }
    }

    pub(super) fn adopt(&self, connection: LoginConnection) {
        *self.adopted.lock() = Some(connection);
    }

    /// From now on, a deadline discards no connection, and new connections have long timeouts.
    pub(super) fn tolerate_slowness(&self) {
        self.tolerates_slowness.store(true, Ordering::Relaxed);
    }

    /// Returns the connection to `address`. Unlike a call, it waits as long as a dial takes.
    pub(super) async fn connect(&self, address: &str) -> Result<RpcConnection, RpcError> {
        Ok(self.open(address, &self.slot(address, Instant::now())).await?.0)
    }

    /// Resolves `addresses` to a deduplicated list of servers.
    pub async fn all_behind(&self, addresses: &[String]) -> Vec<String> {
        let each = addresses.iter().map(|address| self.transport.all_behind(address));
        let all: BTreeSet<String> = join_all(each).await.into_iter().flatten().collect();
        all.into_iter().collect()
    }

    /// Calls the server at `address`. The timeout `limit` includes dialling.
    ///
    /// # Errors
    /// No response was received; the next call dials again.
    pub fn call<'a>(
        &'a self,
        address: &'a str,
        request: Request,
        limit: Duration,
    ) -> Boxed<'a, Result<Response, RpcError>> {
        let is_blocking = !request.body.wait().is_zero();
        // Boxed so that this future does not inflate callers that rarely need to call a server.
        Box::pin(self.on_fitting_connection(address, is_blocking, limit, |open, left| async move {
            open.call(request, left).await
        }))
    }

    /// Like [`Self::call`], for an extended command.
    #[doc(hidden)]
    pub fn execute<'a>(
        &'a self,
        address: &'a str,
        request: ExtendedRequest,
        limit: Duration,
    ) -> Boxed<'a, ExtendedResponse> {
        Box::pin(async move {
            let call =
                self.on_connection(address, limit, |open, left| async move { open.execute(request, left).await });
            call.await.map_err(extension_error)?
        })
    }

    /// Like [`Self::call`], for an extended query.
    pub(super) async fn inquire(&self, address: &str, request: Inquiry, limit: Duration) -> InquiryResponse {
        let is_blocking = request.2.block.is_some();
        let call = self.on_fitting_connection(address, is_blocking, limit, |open, left| async move {
            open.inquire(request, left).await
        });
        call.await.map_err(extension_error)?
    }

    /// Like [`Self::call`], for recent traffic.
    ///
    /// # Errors
    /// No response was received, or the server does not know the method.
    pub fn traffic<'a>(
        &'a self,
        address: &'a str,
        request: TrafficRequest,
        limit: Duration,
    ) -> Boxed<'a, Result<TrafficResponse, RpcError>> {
        Box::pin(self.on_connection(address, limit, |open, left| async move { open.traffic(request, left).await }))
    }

    /// Like [`Self::call`], for a message of the relay.
    ///
    /// # Errors
    /// No response was received, or the server does not know the relay.
    pub fn relay<'a>(
        &'a self,
        address: &'a str,
        request: RelayRequest,
        limit: Duration,
    ) -> Boxed<'a, Result<RelayResponse, RpcError>> {
        Box::pin(self.on_connection(address, limit, |open, left| async move { open.relay(request, left).await }))
    }

    /// Like [`Self::call`], for a follower's keepalives.
    ///
    /// # Errors
    /// No response was received, or the server does not know batches of keepalives.
    pub fn keepalives<'a>(
        &'a self,
        address: &'a str,
        batch: KeepaliveBatch,
        limit: Duration,
    ) -> Boxed<'a, Result<BatchResponse, RpcError>> {
        Box::pin(self.on_connection(address, limit, |open, left| async move { open.keepalives(batch, left).await }))
    }

    /// Takes the address to which the server at `address` has advised this sidecar to move.
    pub(super) fn take_move_target(&self, address: &str) -> Option<String> {
        let slot = self.slots.lock().get(address).map(|slot| Arc::clone(&slot.connection))?;
        slot.lock().open.as_ref()?.take_move_target()
    }

    /// Closes the connection to `address` once its calls in flight have completed.
    pub(super) fn close(&self, address: &str) {
        self.slots.lock().remove(address);
    }

    /// Like [`Self::close`], for all other servers that have had no call for `idle`. Otherwise each failover would leave
    /// a server with thousands of idle connections.
    pub(super) fn close_others(&self, address: &str, idle: Duration) {
        self.slots.lock().retain(|other, slot| other == address || slot.last_used.elapsed() < idle);
    }

    /// Opens an update stream to `address`, as [`RpcConnection::open_stream`] does. `limit` includes dialling.
    pub(super) async fn open_stream(
        &self,
        address: &str,
        request: wire::Request,
        limit: Duration,
    ) -> Result<Option<(ClientStream, wire::Response)>, RpcError> {
        self.on_connection(address, limit, |open, left| async move { open.open_stream(request, left).await }).await
    }

    /// Like [`Self::on_fitting_connection`], for a call that does not block.
    fn on_connection<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        address: &str,
        limit: Duration,
        call: impl FnOnce(RpcConnection, Duration) -> F,
    ) -> impl Future<Output = Result<T, RpcError>> {
        self.on_fitting_connection(address, false, limit, call)
    }

    /// Runs `call` with a connection to `address` and the time that the dial left of `limit`.
    async fn on_fitting_connection<T, F: Future<Output = Result<T, RpcError>>>(
        &self,
        address: &str,
        is_blocking: bool,
        limit: Duration,
        call: impl FnOnce(RpcConnection, Duration) -> F,
    ) -> Result<T, RpcError> {
        let start = Instant::now();
        let mut slot = self.slot(address, start);
        let _guard;
        if is_blocking {
            (slot, _guard) = admit_blocking_call(slot);
        }

        let dial_wait = limit.min(DIAL_WAIT);
        let opened = tokio::time::timeout(dial_wait, self.open(address, &slot)).await;
        let (connection, generation) = opened.unwrap_or_else(|_| {
            let reason = format!("dial {address}: timed out after {} ms", dial_wait.as_millis());
            Err(RpcError::Dial { address: address.into(), reason })
        })?;
        let result = call(connection, limit.saturating_sub(start.elapsed())).await;
        let is_tolerant = self.tolerates_slowness.load(Ordering::Relaxed);
        if result.as_ref().is_err_and(if is_tolerant {
            RpcError::is_disconnection
        } else {
            RpcError::breaks_connection
        }) {
            let mut slot = slot.lock();
            if slot.generation == generation {
                slot.open = None;
            }
        }
        result
    }

    /// Probes whether the server at `address` responds on the existing connection within its usual latency. A failed
    /// probe keeps the connection, so a briefly slow server is not redialled by every agent at once. Returns true if
    /// there is no connection, because a dial has its own timeout.
    pub(super) fn is_alive<'a>(&'a self, address: &'a str) -> Boxed<'a, bool> {
        Box::pin(async move {
            let now = Instant::now();
            let slot = self.slot(address, now);
            let mut probe = {
                let mut state = slot.lock();
                let is_new = |at: Instant| now.duration_since(at) < PRESENCE_AGE_MAX;
                if let Some((_, is_alive)) = state.presence.filter(|(at, _)| is_new(*at)) {
                    return is_alive;
                }
                let Some(connection) = state.open.clone() else { return true };
                // Share the probe in flight, as with dials.
                let under_way = state.probe.clone().filter(|probe| probe.has_changed().is_ok());
                under_way.unwrap_or_else(|| {
                    let (done, probe) = watch::channel(None);
                    state.probe = Some(probe.clone());
                    self.probe_liveness(connection, state.pace, Arc::clone(&slot), done);
                    probe
                })
            };
            let result = probe.wait_for(Option::is_some).await.ok().and_then(|result| *result);
            result.unwrap_or(true)
        })
    }

    /// Probes the server behind `connection` and publishes the result to `done`.
    fn probe_liveness(
        &self,
        connection: RpcConnection,
        pace: Duration,
        slot: Arc<Mutex<Connection>>,
        done: watch::Sender<Option<bool>>,
    ) {
        self.tasks.spawn(async move {
            let limit = (pace * PRESENCE_PACES).clamp(PRESENCE_LIMIT, PRESENCE_LIMIT_LONGEST);
            let request = Request::new(Credential::anonymous(), RequestBody::Operate(Operation::Status));
            let started = Instant::now();
            let is_alive = connection.call(request, limit).await.is_ok();
            {
                let mut slot = slot.lock();
                slot.pace = started.elapsed();
                slot.presence = Some((Instant::now(), is_alive));
                slot.probe = None;
            }
            done.send_replace(Some(is_alive));
        });
    }

    /// Counts the connection to `address` as used now.
    pub(super) fn retain(&self, address: &str) {
        self.slot(address, Instant::now());
    }

    /// Records the latency of a cheap exchange with the server at `address`.
    pub(super) fn set_pace(&self, address: &str, took: Duration) {
        self.slot(address, Instant::now()).lock().pace = took;
    }

    /// What the server at `address` reported with its last keepalive response.
    pub(super) fn default_intention_allow(&self, address: &str) -> Option<bool> {
        let slot = self.slots.lock().get(address).map(|slot| Arc::clone(&slot.connection))?;
        slot.lock().open.as_ref()?.default_intention_allow()
    }

    fn slot(&self, address: &str, now: Instant) -> Arc<Mutex<Connection>> {
        let mut slots = self.slots.lock();
        slots.retain(|other, slot| other == address || now.duration_since(slot.last_used) < IDLE_LIMIT);
        if !slots.contains_key(address) && slots.len() >= ADDRESSES_MAX {
            let oldest = slots.iter().min_by_key(|(_, slot)| slot.last_used).map(|(address, _)| address.clone());
            if let Some(oldest) = oldest {
                // In-flight calls continue, because they hold their own handle to the connection.
                slots.remove(&oldest);
            }
        }
        let slot =
            slots.entry(address.to_owned()).or_insert_with(|| Slot { last_used: now, connection: Arc::default() });
        slot.last_used = now;
        Arc::clone(&slot.connection)
    }

    /// Returns the connection to `address`, dialling if needed. A dial continues after its callers give up: the server
    /// pays for the handshake either way, and the next caller can use the result. Otherwise thousands of agents that
    /// time out and redial would keep a slow server from completing any handshake.
    async fn open(&self, address: &str, slot: &Arc<Mutex<Connection>>) -> Dialled {
        let mut dialling = {
            let mut state = slot.lock();
            if let Some(connection) = &state.open {
                return Ok((connection.clone(), state.generation));
            }
            // A closed channel means that the dial task was cancelled.
            let under_way = state.dialling.clone().filter(|dialling| dialling.has_changed().is_ok());
            under_way.unwrap_or_else(|| {
                let (done, dialling) = watch::channel(None);
                state.dialling = Some(dialling.clone());
                self.dial(address.to_owned(), Arc::clone(slot), done);
                dialling
            })
        };
        let dialled = dialling.wait_for(Option::is_some).await.ok().and_then(|dialled| dialled.clone());
        dialled.unwrap_or_else(|| Err(RpcError::Dial { address: address.into(), reason: "stopping".into() }))
    }

    /// Dials `address` and publishes the result to `done`.
    fn dial(&self, address: String, slot: Arc<Mutex<Connection>>, done: watch::Sender<Option<Dialled>>) {
        let (transport, tasks) = (Arc::clone(&self.transport), self.tasks.clone());
        let timeouts = if self.tolerates_slowness.load(Ordering::Relaxed) { Timeouts::LONG } else { Timeouts::SHORT };
        let adopted = self.adopted.lock().take().filter(|it| it.address == address).map(|it| it.stream);
        self.tasks.spawn(async move {
            let begun = Instant::now();
            let opened = RpcConnection::connect_with(&transport, &address, &tasks, timeouts, adopted).await;
            let dialled = {
                let mut slot = slot.lock();
                slot.dialling = None;
                opened.map(|connection| {
                    slot.pace = begun.elapsed();
                    slot.generation += 1;
                    slot.open = Some(connection.clone());
                    (connection, slot.generation)
                })
            };
            done.send_replace(Some(dialled));
        });
    }
}
