//! RPC between agents and servers: a unary gRPC method that carries the `Datacenter` trait's messages as CBOR, further
//! ones such as [`crate::relay`], and the bidirectional [`crate::stream`].
//!
//! [`RpcConnection`] is the client, [`serve_connection`] the server. The `login/1` protocol is in [`crate::login`].
//!
//! Invariants
//! - The server takes the caller's identity from the connection, never from the message.
//! - Every unary call has a deadline, every message has a size limit, and both sides detect a dead peer.

mod response;
mod stream;

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut};
use http::uri::PathAndQuery;
use hyper_util::rt::{TokioIo, TokioTimer};
use lictor_runtime::transport::{ALPN_RPC, Boxed, SharedTransport};
use lictor_runtime::{PeerIdentity, Stream, Tasks};
use lictor_types::error::ErrorKind;
use lictor_types::history::Origin;
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use lictor_types::{ApiError, encoding};
use minicbor::Decode;
use parking_lot::Mutex;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tracing::{Instrument, Span};

use crate::extension::{self, ExtendedRequest, ExtendedResponse, Inquiry, InquiryResponse};
use crate::forward::keepalive_batch::{self, BatchResponse, KeepaliveBatch, MOVE_HEADER};
use crate::heartbeats::{self, Heartbeats, Notices};
use crate::limits::fair_queue::Source;
use crate::origin::{self, Received};
use crate::relay::{self, RelayRequest, RelayResponse};
use crate::stream::wire;
use crate::traffic::{self, TrafficRequest, TrafficResponse};
use response::ResponseBody;
pub(crate) use stream::ClientStream;

/// Path of the gRPC method for requests.
pub const METHOD: &str = "/lictor.Rpc/Call";
/// The header of a keepalive's response that carries the server's `default_intention_policy`: `allow` or `deny`.
const DEFAULT_INTENTION_HEADER: &str = "lictor-default-intention";
/// Maximum request size: a large KV value plus overhead.
pub const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum response size: a long list.
const RESPONSE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum concurrent calls per connection. Most of them are blocking queries.
pub const CONCURRENT_CALLS_MAX: u32 = 4096;
/// The least flow-control window of a connection. h2 charges each unread frame up to 256 bytes, and closes the
/// connection when the charges exceed half of the window. This one has room for two frames of every call. hyper's
/// adaptive window starts at 64 KiB, which about 130 simultaneous requests or responses exceed.
const CONNECTION_WINDOW: u32 = 4 * 256 * CONCURRENT_CALLS_MAX;
/// Interval and timeout of the server's pings. They are longer: nothing waits on a dead client, and dropping a slow one
/// costs a new handshake.
const CALLER_PING_INTERVAL: Duration = Duration::from_secs(30);
const CALLER_PING_LIMIT: Duration = Duration::from_secs(20);
/// Drain time for in-flight calls when the server stops or the peer's certificate expires. Blocking queries are then
/// dropped, and their clients retry.
const DRAIN_LIMIT: Duration = Duration::from_secs(1);

/// Initial size of a call's buffers, which grow as needed. A stream holds them for hours.
const BUFFER_BYTES: usize = 1024;

/// When a client pings, and when it gives a connection up.
#[derive(Clone, Copy)]
pub(crate) struct Timeouts {
    /// Of the dial and handshake. Callers give up sooner, but later callers share the same dial.
    dial: Duration,
    /// Idle time before an HTTP/2 ping. Heartbeats are more frequent, so a server that responds to them is never pinged.
    ping_interval: Duration,
    ping: Duration,
    /// The flow-control window of a response.
    call_window: u32,
}

impl Timeouts {
    /// For a client that notices a lost server in no other way, such as another server.
    pub(crate) const SHORT: Self = Self {
        dial: Duration::from_secs(5),
        ping_interval: Duration::from_secs(6),
        ping: Duration::from_secs(3),
        // A long list may come from a distant datacenter.
        call_window: 16 * 1024 * 1024,
    };
    /// For an agent with heartbeats. Thousands that hung up on a slow server would only give it more handshakes.
    pub(crate) const LONG: Self = Self {
        dial: Duration::from_secs(20),
        ping_interval: Duration::from_secs(10),
        ping: Duration::from_secs(20),
        call_window: 512 * 1024,
    };
}

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The connection could not be established; the request was not sent.
    #[error("rpc error getting client: failed to get conn: {reason}")]
    Dial {
        /// The server's address.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The connection broke; the request may or may not have been applied.
    #[error("rpc error making call: {address}: {reason}")]
    Broken {
        /// The server's address.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The call timed out; the request may or may not have been applied.
    #[error("rpc error making call: {address}: timed out after {} ms", limit.as_millis())]
    Deadline {
        /// The server's address.
        address: String,
        /// The timeout.
        limit: Duration,
    },
    /// The server failed a liveness probe; the request may or may not have been applied.
    #[error("rpc error making call: {address}: the server is not responding")]
    Silent {
        /// The server's address.
        address: String,
    },
    /// A message could not be decoded or is too large.
    #[error("rpc error making call: {address}: {reason}")]
    Message {
        /// The server's address.
        address: String,
        /// The cause.
        reason: String,
    },
}

impl RpcError {
    /// Whether the server aborted the TLS session. With TLS 1.3 that is how a client learns, at its first read, that
    /// its certificate was rejected. HTTP/2 preserves only the message of that error.
    pub(crate) fn is_tls_alert(&self) -> bool {
        matches!(self, Self::Dial { reason, .. } | Self::Broken { reason, .. } if reason.contains("received fatal alert"))
    }

    /// Whether there is no connection, as opposed to a slow one.
    pub(crate) fn is_disconnection(&self) -> bool {
        matches!(self, Self::Dial { .. } | Self::Broken { .. })
    }

    /// Whether the connection must not be used again.
    pub fn breaks_connection(&self) -> bool {
        !matches!(self, Self::Message { .. })
    }

    /// Converts this into the API error returned to the caller.
    pub fn into_refusal(self) -> ApiError {
        let kind = match &self {
            Self::Dial { .. } => ErrorKind::NoLeader,
            Self::Broken { .. } | Self::Deadline { .. } | Self::Silent { .. } => ErrorKind::Uncertain,
            Self::Message { .. } => ErrorKind::Failed,
        };
        ApiError::new(kind, self.to_string())
    }
}

/// A connection to one server. Clones share it.
#[derive(Clone)]
pub struct RpcConnection {
    address: Arc<str>,
    channel: Channel,
    default_intention_allow: Arc<Mutex<Option<bool>>>,
    move_target: Arc<Mutex<Option<String>>>,
}

impl RpcConnection {
    /// Connects to the server at `address`. The connection's background tasks run in `tasks`.
    ///
    /// # Errors
    /// The server is unreachable or fails authentication.
    pub async fn connect(transport: &SharedTransport, address: &str, tasks: &Tasks) -> Result<Self, RpcError> {
        Self::connect_with(transport, address, tasks, Timeouts::SHORT, None).await
    }

    /// The `adopted` stream replaces the first dial.
    pub(crate) async fn connect_with(
        transport: &SharedTransport,
        address: &str,
        tasks: &Tasks,
        timeouts: Timeouts,
        mut adopted: Option<Stream>,
    ) -> Result<Self, RpcError> {
        let endpoint = Endpoint::from_static("http://server.lictor")
            .executor(tasks.executor())
            .connect_timeout(timeouts.dial)
            .http2_keep_alive_interval(timeouts.ping_interval)
            .keep_alive_timeout(timeouts.ping)
            .keep_alive_while_idle(true)
            // h2 counts each frame of a late response as an error, and would close the connection after 1,024 in total.
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(timeouts.call_window)
            // A response that is not read leaves room for the others.
            .initial_connection_window_size(CONNECTION_WINDOW + timeouts.call_window);
        let shared: Arc<str> = address.into();
        let (transport, target) = (Arc::clone(transport), Arc::clone(&shared));
        let connector = tower::service_fn(move |_: http::Uri| {
            let (transport, target) = (Arc::clone(&transport), Arc::clone(&target));
            let adopted = adopted.take();
            async move {
                match adopted {
                    Some(stream) => Ok(TokioIo::new(stream)),
                    None => transport.dial(&target, ALPN_RPC).await.map(TokioIo::new),
                }
            }
        });
        let connected = tokio::time::timeout(timeouts.dial, endpoint.connect_with_connector(connector)).await;
        let failed = |reason: String| RpcError::Dial { address: address.into(), reason };
        match connected {
            Ok(Ok(channel)) => Ok(Self {
                address: shared,
                channel,
                default_intention_allow: Arc::default(),
                move_target: Arc::default(),
            }),
            Ok(Err(error)) => Err(failed(innermost(&error))),
            Err(_) => Err(failed(format!("dial {address}: timed out after {} ms", timeouts.dial.as_millis()))),
        }
    }

    /// Sends `request` and waits up to `limit` for the response.
    ///
    /// # Errors
    /// No response was received; see [`RpcError`].
    pub async fn call(&self, request: Request, limit: Duration) -> Result<Response, RpcError> {
        self.exchange(METHOD, origin::encode(&request), limit).await
    }

    /// Like [`Self::call`], for an extended command.
    pub(crate) async fn execute(
        &self,
        request: ExtendedRequest,
        limit: Duration,
    ) -> Result<ExtendedResponse, RpcError> {
        self.exchange(extension::METHOD, encoding::encode(&(origin::current(), request)), limit).await
    }

    /// Like [`Self::call`], for an extended query.
    pub(crate) async fn inquire(&self, request: Inquiry, limit: Duration) -> Result<InquiryResponse, RpcError> {
        self.exchange(extension::QUERY_METHOD, encoding::encode(&(origin::current(), request)), limit).await
    }

    /// Like [`Self::call`], for recent traffic.
    pub(crate) async fn traffic(&self, request: TrafficRequest, limit: Duration) -> Result<TrafficResponse, RpcError> {
        self.exchange(traffic::METHOD, encoding::encode(&request), limit).await
    }

    /// Like [`Self::call`], for a message of the relay.
    pub(crate) async fn relay(&self, request: RelayRequest, limit: Duration) -> Result<RelayResponse, RpcError> {
        self.exchange(relay::METHOD, encoding::encode(&request), limit).await
    }

    /// Like [`Self::call`], for a follower's keepalives.
    pub(crate) async fn keepalives(&self, batch: KeepaliveBatch, limit: Duration) -> Result<BatchResponse, RpcError> {
        self.exchange(keepalive_batch::METHOD, encoding::encode(&batch), limit).await
    }

    /// Takes the address to which the server has advised this sidecar to move.
    pub(crate) fn take_move_target(&self) -> Option<String> {
        self.move_target.lock().take()
    }

    /// What the server reported with its last keepalive response.
    pub(crate) fn default_intention_allow(&self) -> Option<bool> {
        *self.default_intention_allow.lock()
    }

    async fn exchange<R>(&self, method: &'static str, bytes: Vec<u8>, limit: Duration) -> Result<R, RpcError>
    where
        R: for<'b> Decode<'b, ()> + Send + Sync + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone())
            .max_encoding_message_size(REQUEST_BYTES_MAX)
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let address = || self.address.to_string();
        if bytes.len() > REQUEST_BYTES_MAX {
            let reason = format!("request of {} bytes exceeds the limit of {REQUEST_BYTES_MAX} bytes", bytes.len());
            return Err(RpcError::Message { address: address(), reason });
        }
        let exchange = async {
            client.ready().await.map_err(|error| RpcError::Dial { address: address(), reason: innermost(&error) })?;
            let codec = CborCodec::<R>::default();
            let path = PathAndQuery::from_static(method);
            let result = client.unary(tonic::Request::new(bytes), path, codec).await;
            let response = result.map_err(|status| self.failure(&status))?;
            if let Some(via) = response.metadata().get(relay::HEADER).and_then(|via| via.to_str().ok()) {
                relay::mark(via.into());
            }
            if let Some(target) = response.metadata().get(MOVE_HEADER) {
                *self.move_target.lock() = target.to_str().ok().map(str::to_owned);
            }
            if let Some(policy) = response.metadata().get(DEFAULT_INTENTION_HEADER) {
                *self.default_intention_allow.lock() = Some(policy == "allow");
            }
            Ok(response.into_inner())
        };
        match tokio::time::timeout(limit, exchange).await {
            Ok(result) => result,
            Err(_) => Err(RpcError::Deadline { address: address(), limit }),
        }
    }

    pub(crate) fn failure(&self, status: &Status) -> RpcError {
        let address = self.address.to_string();
        // HTTP/2 and transport errors have a source; codec errors and statuses sent by the peer do not.
        match (status.code(), status.source()) {
            (_, Some(source)) => RpcError::Broken { address, reason: innermost(source) },
            (Code::OutOfRange | Code::InvalidArgument | Code::Internal | Code::Unimplemented, None) => {
                RpcError::Message { address, reason: status.message().to_owned() }
            }
            (_, None) => RpcError::Broken { address, reason: status.message().to_owned() },
        }
    }
}

/// Returns the root cause's message. The errors that wrap it add no useful detail.
pub fn innermost(error: &(dyn Error + 'static)) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

/// Handles RPC requests.
pub trait Handler: Send + Sync + 'static {
    /// Handles one request from `peer`. The future is dropped if the client disconnects.
    fn handle(&self, peer: PeerIdentity, request: Request) -> Boxed<'_, Response>;

    /// Whether calls that match no intention are allowed. Every keepalive's response reports it.
    fn default_intention_allow(&self) -> Option<bool> {
        None
    }

    /// The `host:port` of the server to which the agent `node` should move. Its keepalive's response reports it.
    fn move_target(&self, _node: &str) -> Option<String> {
        None
    }

    /// Handles the keepalives that a follower forwards together.
    fn keepalives(&self, _peer: PeerIdentity, _batch: KeepaliveBatch) -> Boxed<'_, BatchResponse> {
        Box::pin(std::future::ready(Err(ApiError::no_leader())))
    }

    /// Handles an extended command.
    #[doc(hidden)]
    fn execute(&self, _peer: PeerIdentity, _request: ExtendedRequest) -> Boxed<'_, ExtendedResponse> {
        Box::pin(std::future::ready(Err(extension::unsupported())))
    }

    /// Handles an extended query.
    #[doc(hidden)]
    fn inquire(&self, _peer: PeerIdentity, _request: Inquiry) -> Boxed<'_, InquiryResponse> {
        Box::pin(std::future::ready(Err(extension::unsupported())))
    }

    /// Handles a report or a read of recent traffic.
    fn traffic(&self, _peer: PeerIdentity, _request: TrafficRequest) -> Boxed<'_, TrafficResponse> {
        Box::pin(std::future::ready(Err(traffic::unsupported())))
    }

    /// Serves an update stream of `peer`. With `None`, the client uses blocking queries.
    fn stream(&self, _peer: PeerIdentity, _requests: wire::Requests) -> Option<wire::Responses> {
        None
    }

    /// Serves a heartbeat stream of `peer`. With `None`, the client sends keepalives.
    #[doc(hidden)]
    fn heartbeats(&self, _peer: PeerIdentity, _heartbeats: Heartbeats) -> Option<Notices> {
        None
    }

    /// Handles one message of the relay through another datacenter.
    fn relay(&self, _peer: PeerIdentity, _request: RelayRequest) -> Boxed<'_, RelayResponse> {
        Box::pin(std::future::ready(Err(ApiError::failed("this server does not relay requests"))))
    }
}

/// Serves one connection until it closes, or for at most `valid_for`: the peer's certificate expires then, and the peer
/// must reconnect with a renewed one. At that point, and when `tasks` stop, in-flight calls get a short drain period,
/// provided that the calling task is not cancelled on shutdown (see [`Tasks::spawn_to_end`]).
pub async fn serve_connection<H: Handler>(
    stream: Stream,
    peer: PeerIdentity,
    valid_for: Option<Duration>,
    handler: Arc<H>,
    tasks: &Tasks,
) {
    let (source, draining) = (Source::default(), Tasks::new());
    let is_draining = draining.clone();
    let service = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (handler, peer, source) = (Arc::clone(&handler), peer.clone(), source.clone());
        let draining = [wire::METHOD, heartbeats::METHOD].contains(&request.uri().path()).then(|| is_draining.clone());
        async move {
            Ok::<_, Infallible>(match draining {
                Some(draining) if request.uri().path() == wire::METHOD => {
                    stream::respond(request.into_body(), draining, |requests| handler.stream(peer, requests))
                }
                Some(draining) => stream::respond(request.into_body(), draining, |it| handler.heartbeats(peer, it)),
                // Boxed, because the task of an open stream would otherwise retain the room for a call.
                None => Box::pin(source.works(respond(handler, peer, request))).await,
            })
        }
    });
    let connection = hyper::server::conn::http2::Builder::new(tasks.executor_to_end())
        .timer(TokioTimer::new())
        .keep_alive_interval(CALLER_PING_INTERVAL)
        .keep_alive_timeout(CALLER_PING_LIMIT)
        .initial_connection_window_size(CONNECTION_WINDOW)
        // The Date header is unused and would make runs nondeterministic.
        .auto_date_header(false)
        .max_concurrent_streams(CONCURRENT_CALLS_MAX)
        // Every call may time out while this process is paused.
        .max_pending_accept_reset_streams(CONCURRENT_CALLS_MAX as usize)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let over = async {
        match valid_for {
            Some(time) => {
                let _whichever_comes_first = tokio::time::timeout(time, tasks.stopping()).await;
            }
            None => tasks.stopping().await,
        }
    };
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = over => {
            connection.as_mut().graceful_shutdown();
            draining.cancel();
            tokio::time::timeout(DRAIN_LIMIT, &mut connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "RPC connection closed with an error");
    }
}

async fn respond<H: Handler>(
    handler: Arc<H>,
    peer: PeerIdentity,
    request: http::Request<hyper::body::Incoming>,
) -> http::Response<tonic::body::Body> {
    if request.uri().path() == keepalive_batch::METHOD {
        return Box::pin(async { unary(request, |batch| handler.keepalives(peer, batch)).await }).await;
    }
    if request.uri().path() == extension::METHOD {
        return Box::pin(unary(request, |(stated, message)| {
            origin::scope(origin_at(&peer, stated), handler.execute(peer, message))
        }))
        .await;
    }
    if request.uri().path() == extension::QUERY_METHOD {
        return Box::pin(unary(request, |(stated, message)| {
            origin::scope(origin_at(&peer, stated), handler.inquire(peer, message))
        }))
        .await;
    }
    if request.uri().path() == traffic::METHOD {
        let span = call_span(&peer);
        return Box::pin(unary(request, |message| in_span(span, handler.traffic(peer, message)))).await;
    }
    if request.uri().path() == relay::METHOD {
        return Box::pin(respond_to_relay(handler, peer, request)).await;
    }
    if request.uri().path() != METHOD {
        return Status::unimplemented(format!("unknown method; requests use {METHOD}")).into_http();
    }
    let Received::<Request> { message: request, origin: stated } = match receive(request.into_body()).await {
        Ok(request) => request,
        Err(status) => return status.into_http(),
    };
    let is_keepalive = matches!(request.body, RequestBody::Operate(Operation::Keepalive(_)));
    let agent = match &peer {
        PeerIdentity::Client { node } if is_keepalive => Some(node.clone()),
        _ => None,
    };
    let call = origin::scope(origin_at(&peer, stated), in_span(call_span(&peer), handler.handle(peer, request)));
    let (response, via) = relay::observe(call).await;
    let mut response = grpc_response(ResponseBody::new(response));
    if let Some(via) = via.and_then(|via| via.parse().ok()) {
        response.headers_mut().insert(relay::HEADER, via);
    }
    if let Some(target) = agent.and_then(|node| handler.move_target(&node)?.parse().ok()) {
        response.headers_mut().insert(MOVE_HEADER, target);
    }
    if is_keepalive && let Some(allow) = handler.default_intention_allow() {
        let policy = http::HeaderValue::from_static(if allow { "allow" } else { "deny" });
        response.headers_mut().insert(DEFAULT_INTENTION_HEADER, policy);
    }
    response
}

/// A server passes an origin on. A client agent is what its certificate says.
fn origin_at(peer: &PeerIdentity, mut stated: Origin) -> Origin {
    if let PeerIdentity::Client { node } = peer {
        stated.agent = Some(node.clone());
    }
    stated
}

/// Reads the only message of a call.
async fn receive<Q: for<'b> Decode<'b, ()> + Send + 'static>(body: hyper::body::Incoming) -> Result<Q, Status> {
    let mut messages = Streaming::new_request(CborCodec::<Q>::default(), body, None, Some(REQUEST_BYTES_MAX));
    let request = messages.message().await?.ok_or_else(|| Status::internal("the call has no request message"))?;
    messages.trailers().await?;
    Ok(request)
}

async fn respond_to_relay<H: Handler>(
    handler: Arc<H>,
    peer: PeerIdentity,
    request: http::Request<hyper::body::Incoming>,
) -> http::Response<tonic::body::Body> {
    unary(request, |message| in_span(call_span(&peer), handler.relay(peer, message))).await
}

/// Serves a call of one CBOR request and one CBOR response.
async fn unary<Q, R, F>(
    request: http::Request<hyper::body::Incoming>,
    handle: impl FnOnce(Q) -> F,
) -> http::Response<tonic::body::Body>
where
    Q: for<'b> Decode<'b, ()> + Send + 'static,
    R: minicbor::Encode<()>,
    F: Future<Output = R>,
{
    match receive(request.into_body()).await {
        Ok(message) => grpc_response(ResponseBody::encoded(encoding::encode(&handle(message).await))),
        Err(status) => status.into_http(),
    }
}

fn grpc_response(
    body: impl hyper::body::Body<Data = bytes::Bytes, Error = Infallible> + Send + 'static,
) -> http::Response<tonic::body::Body> {
    let mut response = http::Response::new(tonic::body::Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

/// The span of one served call. Its ID is unique in this process, and is drawn only at the debug level.
fn call_span(peer: &PeerIdentity) -> Span {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    tracing::debug_span!("rpc", id = NEXT_ID.fetch_add(1, Ordering::Relaxed), ?peer)
}

/// Runs `call` in `span`. A disabled span is dropped here, so it costs a blocking query no memory and a poll no time.
fn in_span<'a, T: 'a>(span: Span, call: Boxed<'a, T>) -> Boxed<'a, T> {
    if span.is_disabled() { call } else { Box::pin(call.instrument(span)) }
}

/// CBOR codec that decodes `R`. It sends pre-encoded bytes, so that the size can be checked before sending.
struct CborCodec<R>(PhantomData<fn() -> R>);

impl<R> Default for CborCodec<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<R: for<'b> Decode<'b, ()> + Send + 'static> Codec for CborCodec<R> {
    type Encode = Vec<u8>;
    type Decode = R;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<R> Encoder for CborCodec<R> {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.len());
        buffer.put_slice(&message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }
}

impl<R: for<'b> Decode<'b, ()>> Decoder for CborCodec<R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        encoding::decode(&bytes).map(Some).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }
}

/// Returns an `InvalidData` I/O error.
pub(crate) fn invalid(reason: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests;
