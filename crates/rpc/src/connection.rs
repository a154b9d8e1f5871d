//! RPC between agents and servers: a unary gRPC method that carries the `Datacenter` trait's messages as CBOR, and one
//! for [`crate::relay`].
//!
//! [`RpcConnection`] is the client, [`serve_connection`] the server. The `login/1` protocol is in [`crate::login`].
//!
//! Invariants
//! - The server takes the caller's identity from the connection, never from the message.
//! - Every call has a deadline, every message has a size limit, and both sides detect a dead peer.

mod response;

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
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use lictor_types::{ApiError, encoding};
use minicbor::Decode;
use parking_lot::Mutex;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tracing::{Instrument, Span};

use crate::limits::fair_queue::Source;
use crate::relay::{self, RelayRequest, RelayResponse};
use response::ResponseBody;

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
/// Idle time before the client sends an HTTP/2 ping. Agent keepalives are more frequent, so the server that receives
/// them is never pinged.
const SERVER_PING_INTERVAL: Duration = Duration::from_secs(6);
/// Timeout of that ping.
const SERVER_PING_LIMIT: Duration = Duration::from_secs(3);
/// Interval and timeout of the server's pings. They are longer: nothing waits on a dead client, and dropping a slow one
/// costs a new handshake.
const CALLER_PING_INTERVAL: Duration = Duration::from_secs(30);
const CALLER_PING_LIMIT: Duration = Duration::from_secs(20);
/// Timeout of the dial and handshake. Callers give up sooner, but later callers share the same dial, so one that was
/// lost in a partition must not block them after the network recovers.
const DIAL_LIMIT: Duration = Duration::from_secs(5);
/// Drain time for in-flight calls when the server stops or the peer's certificate expires. Blocking queries are then
/// dropped, and their clients retry.
const DRAIN_LIMIT: Duration = Duration::from_secs(1);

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
}

impl RpcConnection {
    /// Connects to the server at `address`. The connection's background tasks run in `tasks`.
    ///
    /// # Errors
    /// The server is unreachable or fails authentication.
    pub async fn connect(transport: &SharedTransport, address: &str, tasks: &Tasks) -> Result<Self, RpcError> {
        let endpoint = Endpoint::from_static("http://server.lictor")
            .executor(tasks.executor())
            .connect_timeout(DIAL_LIMIT)
            .http2_keep_alive_interval(SERVER_PING_INTERVAL)
            .keep_alive_timeout(SERVER_PING_LIMIT)
            .keep_alive_while_idle(true)
            .http2_adaptive_window(true);
        let shared: Arc<str> = address.into();
        let (transport, target) = (Arc::clone(transport), Arc::clone(&shared));
        let connector = tower::service_fn(move |_: http::Uri| {
            let (transport, target) = (Arc::clone(&transport), Arc::clone(&target));
            async move { transport.dial(&target, ALPN_RPC).await.map(TokioIo::new) }
        });
        let connected = tokio::time::timeout(DIAL_LIMIT, endpoint.connect_with_connector(connector)).await;
        let failed = |reason: String| RpcError::Dial { address: address.into(), reason };
        match connected {
            Ok(Ok(channel)) => Ok(Self { address: shared, channel, default_intention_allow: Arc::default() }),
            Ok(Err(error)) => Err(failed(innermost(&error))),
            Err(_) => Err(failed(format!("dial {address}: timed out after {} ms", DIAL_LIMIT.as_millis()))),
        }
    }

    /// Sends `request` and waits up to `limit` for the response.
    ///
    /// # Errors
    /// No response was received; see [`RpcError`].
    pub async fn call(&self, request: Request, limit: Duration) -> Result<Response, RpcError> {
        self.exchange(METHOD, encoding::encode(&request), limit).await
    }

    /// Like [`Self::call`], for a message of the relay.
    pub(crate) async fn relay(&self, request: RelayRequest, limit: Duration) -> Result<RelayResponse, RpcError> {
        self.exchange(relay::METHOD, encoding::encode(&request), limit).await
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

    fn failure(&self, status: &Status) -> RpcError {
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
    let source = Source::default();
    let service = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (handler, peer, source) = (Arc::clone(&handler), peer.clone(), source.clone());
        async move { Ok::<_, Infallible>(source.works(respond(handler, peer, request)).await) }
    });
    let connection = hyper::server::conn::http2::Builder::new(tasks.executor_to_end())
        .timer(TokioTimer::new())
        .keep_alive_interval(CALLER_PING_INTERVAL)
        .keep_alive_timeout(CALLER_PING_LIMIT)
        .adaptive_window(true)
        // The Date header is unused and would make runs nondeterministic.
        .auto_date_header(false)
        .max_concurrent_streams(CONCURRENT_CALLS_MAX)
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
    if request.uri().path() == relay::METHOD {
        return Box::pin(respond_to_relay(handler, peer, request)).await;
    }
    if request.uri().path() != METHOD {
        return Status::unimplemented(format!("unknown method; requests use {METHOD}")).into_http();
    }
    let request = match receive(request.into_body()).await {
        Ok(request) => request,
        Err(status) => return status.into_http(),
    };
    let is_keepalive = matches!(request.body, RequestBody::Operate(Operation::Keepalive(_)));
    let (response, via) = relay::observe(in_span(call_span(&peer), handler.handle(peer, request))).await;
    let mut response = http::Response::new(tonic::body::Body::new(ResponseBody::new(response)));
    response.headers_mut().insert(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    if let Some(via) = via.and_then(|via| via.parse().ok()) {
        response.headers_mut().insert(relay::HEADER, via);
    }
    if is_keepalive && let Some(allow) = handler.default_intention_allow() {
        let policy = http::HeaderValue::from_static(if allow { "allow" } else { "deny" });
        response.headers_mut().insert(DEFAULT_INTENTION_HEADER, policy);
    }
    response
}

/// Reads the only message of a call.
async fn receive(body: hyper::body::Incoming) -> Result<Request, Status> {
    let mut messages = Streaming::new_request(CborCodec::<Request>::default(), body, None, Some(REQUEST_BYTES_MAX));
    let request = messages.message().await?.ok_or_else(|| Status::internal("the call has no request message"))?;
    messages.trailers().await?;
    Ok(request)
}

async fn respond_to_relay<H: Handler>(
    handler: Arc<H>,
    peer: PeerIdentity,
    request: http::Request<hyper::body::Incoming>,
) -> http::Response<tonic::body::Body> {
    let method = tower::service_fn(move |request: tonic::Request<RelayRequest>| {
        let (handler, peer) = (Arc::clone(&handler), peer.clone());
        async move {
            let response = in_span(call_span(&peer), handler.relay(peer, request.into_inner())).await;
            Ok::<_, Status>(tonic::Response::new(encoding::encode(&response)))
        }
    });
    tonic::server::Grpc::new(CborCodec::<RelayRequest>::default())
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX)
        .unary(method, request)
        .await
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
}

impl<R: for<'b> Decode<'b, ()>> Decoder for CborCodec<R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        encoding::decode(&bytes).map(Some).map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

/// Returns an `InvalidData` I/O error.
pub(crate) fn invalid(reason: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests;
