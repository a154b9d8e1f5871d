//! Responses to the client: the next hop's, streamed, or the proxy's own.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode, Version};

use super::exchange::{Exchange, Interrupt};
use super::failure::Failure;
use super::message;
use super::pool::Connection;
use super::server::Tunnel;

/// Why a body broke off. hyper resets an HTTP/2 stream with the error code that it finds among the sources.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the peer's body broke off")]
    Peer(#[source] hyper::Error),
    #[error("the proxy ended the request")]
    Proxy(#[from] Failure),
}

/// Whatever must live as long as a response, such as its share of limits and load.
pub(crate) type Held = Option<Box<dyn Send>>;

/// The body of a response to the client.
pub(crate) struct ResponseBody {
    content: Content,
    exchange: Arc<Exchange>,
}

enum Content {
    Local(Option<Bytes>),
    Proxied(Proxied),
}

struct Proxied {
    incoming: Incoming,
    /// An HTTP/1.1 connection has no task: this body drives it.
    connection: Connection,
    interrupt: Interrupt,
    _held: Held,
}

/// The proxy's own response for `failure`. A gRPC client gets it as a status in a response of trailers alone.
pub(crate) fn local_reply(exchange: Arc<Exchange>, failure: Failure) -> Response<ResponseBody> {
    let failure = exchange.fail(failure);
    let content = failure.to_string();
    let mut response = Response::new(None);
    if message::is_grpc(&exchange.head.headers) {
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", u16::from(failure.grpc_status()).into());
        headers.extend(
            HeaderValue::try_from(content).map(|it| (hyper::header::HeaderName::from_static("grpc-message"), it)),
        );
    } else {
        *response.status_mut() = failure.describe().0;
        if !content.is_empty() {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            *response.body_mut() = Some(Bytes::from(content));
        }
    }
    local(exchange, response)
}

/// A response that the proxy makes itself.
pub(crate) fn local(exchange: Arc<Exchange>, response: Response<Option<Bytes>>) -> Response<ResponseBody> {
    observe(&exchange, response.status(), response.headers());
    exchange.outcome().is_complete = true;
    // hyper's HTTP/2 server would send the body of a response to HEAD.
    let has_body = exchange.head.method != hyper::Method::HEAD;
    response.map(|content| ResponseBody { content: Content::Local(content.filter(|_| has_body)), exchange })
}

/// Passes on the next hop's response, which arrived on `connection`.
pub(crate) async fn proxied(
    exchange: Arc<Exchange>,
    (response, connection): (Response<Incoming>, Connection),
    interrupt: Interrupt,
    held: Held,
) -> Response<ResponseBody> {
    let (mut head, incoming) = response.into_parts();
    head.version = Version::HTTP_11;
    message::remove_hop_by_hop(&mut head.headers);
    exchange.outcome().upstream_time = Some(exchange.began.elapsed());
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        let upgraded = if message::is_websocket(&exchange.head) { Box::pin(connection.upgraded()).await } else { None };
        let Some(server) = upgraded else { return local_reply(exchange, Failure::Reset) };
        message::mark_websocket(&mut head.headers);
        let tunnel = Tunnel { server, exchange: Arc::clone(&exchange), _held: held };
        *exchange.client.activity.tunnel.lock() = Some(Box::new(tunnel));
        return local(exchange, Response::from_parts(head, None));
    }
    observe(&exchange, head.status, &head.headers);
    let is_empty = incoming.is_end_stream();
    let mut body =
        ResponseBody { content: Content::Proxied(Proxied { incoming, connection, interrupt, _held: held }), exchange };
    if is_empty {
        body.finish();
    }
    Response::from_parts(head, body)
}

/// Drops the response of an attempt that is retried. Its connection is reused if the body has already arrived.
pub(crate) fn discard(response: Response<Incoming>, mut connection: Connection) {
    /// An error page has few frames.
    const FRAMES_MAX: usize = 8;
    let (mut body, cx) = (response.into_body(), &mut Context::from_waker(Waker::noop()));
    for _ in 0..FRAMES_MAX {
        connection.drive(cx);
        if matches!(Pin::new(&mut body).poll_frame(cx), Poll::Ready(None)) {
            return connection.release();
        }
    }
}

fn observe(exchange: &Exchange, status: StatusCode, headers: &hyper::HeaderMap) {
    exchange.moved(0, 0);
    let mut outcome = exchange.outcome();
    outcome.status = status.as_u16();
    outcome.grpc_status = message::grpc_status(headers);
    outcome.response_headers = exchange.policy.log.is_some().then(|| headers.clone());
}

/// The next frame of a received body. hyper reports an HTTP/2 reset with `NO_ERROR` as the end, even in mid-body.
pub(super) fn next_frame<B: Body<Data = Bytes, Error = hyper::Error> + Unpin>(
    body: &mut B,
    is_http2: bool,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
    Poll::Ready(match ready!(Pin::new(&mut *body).poll_frame(cx)) {
        None if is_http2 && !body.is_end_stream() => Some(Err(Failure::Reset.into())),
        frame => frame.map(|frame| frame.map_err(BodyError::Peer)),
    })
}

impl ResponseBody {
    /// Ends a complete response and returns its connection to the pool.
    fn finish(&mut self) {
        if let Content::Proxied(proxied) = std::mem::replace(&mut self.content, Content::Local(None)) {
            proxied.connection.release();
        }
        self.exchange.outcome().is_complete = true;
    }

    fn fail(&self, failure: Failure, error: BodyError) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.exchange.fail(failure);
        Poll::Ready(Some(Err(error)))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let proxied = match &mut this.content {
            Content::Proxied(proxied) => proxied,
            Content::Local(content) => {
                let content = content.take().inspect(|content| this.exchange.moved(0, content.len()));
                return Poll::Ready(content.map(|content| Ok(Frame::data(content))));
            }
        };
        if let Poll::Ready(failure) = proxied.interrupt.poll(cx) {
            return this.fail(failure, failure.into());
        }
        let is_http2 = proxied.connection.is_http2();
        let mut polled = next_frame(&mut proxied.incoming, is_http2, cx);
        if polled.is_pending() && !is_http2 {
            proxied.connection.drive(cx);
            polled = next_frame(&mut proxied.incoming, is_http2, cx);
        }
        let frame = match ready!(polled) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return this.fail(Failure::Reset, error),
            None => {
                this.finish();
                return Poll::Ready(None);
            }
        };
        let is_last = frame.is_trailers() || proxied.incoming.is_end_stream();
        let is_http1_client = this.exchange.head.version != Version::HTTP_2;
        // hyper stops polling a body of known length after its last byte.
        if is_last || is_http1_client && proxied.incoming.size_hint().exact() == Some(0) {
            this.finish();
        }
        this.exchange.moved(0, frame.data_ref().map_or(0, Bytes::len));
        if let Some(trailers) = frame.trailers_ref() {
            this.exchange.outcome().grpc_status = message::grpc_status(trailers);
            if is_http1_client {
                return Poll::Ready(None);
            }
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.content, Content::Local(None))
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Local(content) => SizeHint::with_exact(content.as_ref().map_or(0, Bytes::len) as u64),
            Content::Proxied(proxied) => proxied.incoming.size_hint(),
        }
    }
}
