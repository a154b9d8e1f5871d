//! Bidirectional gRPC calls: the update stream and the heartbeat stream.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use hyper::body::{Body, Frame};
use lictor_runtime::Tasks;
use lictor_types::encoding;
use minicbor::{Decode, Encode};
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use super::response::{PREFIX_BYTES, status_ok};
use super::{CborCodec, RESPONSE_BYTES_MAX, RpcConnection, RpcError, grpc_response, innermost};
use crate::stream::wire::{METHOD, REQUEST_BYTES_MAX, Request, Response};

/// The client's end of a stream. Dropping it closes the stream.
pub(crate) struct ClientStream {
    /// Takes one encoded request. The caller gathers further changes while it is full.
    pub(crate) requests: mpsc::Sender<Vec<u8>>,
    responses: Streaming<Response>,
    connection: RpcConnection,
}

impl ClientStream {
    /// The next response, or `None` if the server has closed the stream in order. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Response>, RpcError> {
        self.responses.message().await.map_err(|status| self.connection.failure(&status))
    }
}

impl RpcConnection {
    /// Opens a stream with `request` and waits up to `limit` for the first response. `None` if the server does not know
    /// the method.
    pub(crate) async fn open_stream(
        &self,
        request: Request,
        limit: Duration,
    ) -> Result<Option<(ClientStream, Response)>, RpcError> {
        let address = || self.address.to_string();
        let open = async {
            let (requests, queue) = mpsc::channel(1);
            let Some(responses) = self.open_call(METHOD, encoding::encode(&request), queue).await? else {
                return Ok(None);
            };
            let mut stream = ClientStream { requests, responses, connection: self.clone() };
            let first = stream.next().await?.ok_or_else(|| self.closed_stream())?;
            Ok(Some((stream, first)))
        };
        let opened = tokio::time::timeout(limit, open).await;
        opened.unwrap_or_else(|_| Err(RpcError::Deadline { address: address(), limit }))
    }

    /// Opens a call that sends `first` and then `queue`. `None` if the server does not know the method.
    pub(crate) async fn open_call<R: for<'b> Decode<'b, ()> + Send + Sync + 'static>(
        &self,
        method: &'static str,
        first: Vec<u8>,
        mut queue: mpsc::Receiver<Vec<u8>>,
    ) -> Result<Option<Streaming<R>>, RpcError> {
        let mut client = tonic::client::Grpc::new(self.channel.clone())
            .max_encoding_message_size(REQUEST_BYTES_MAX)
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let ready = client.ready().await;
        ready.map_err(|error| RpcError::Dial { address: self.address.to_string(), reason: innermost(&error) })?;
        let body = stream::iter([first]).chain(stream::poll_fn(move |context| queue.poll_recv(context)));
        let path = PathAndQuery::from_static(method);
        match client.streaming(tonic::Request::new(body), path, CborCodec::<R>::default()).await {
            Ok(response) => Ok(Some(response.into_inner())),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(self.failure(&status)),
        }
    }

    /// The error for a stream that the server has closed too early.
    pub(crate) fn closed_stream(&self) -> RpcError {
        RpcError::Broken { address: self.address.to_string(), reason: "the server closed the stream".into() }
    }
}

/// Serves a stream until either side ends it, or `draining` is cancelled.
pub(super) fn respond<Q: for<'b> Decode<'b, ()> + Send + 'static, R: Encode<()> + 'static>(
    body: hyper::body::Incoming,
    draining: Tasks,
    serve: impl FnOnce(BoxStream<'static, Q>) -> Option<BoxStream<'static, R>>,
) -> http::Response<tonic::body::Body> {
    let messages = Streaming::new_request(CborCodec::<Q>::default(), body, None, Some(REQUEST_BYTES_MAX));
    let requests = stream::unfold(messages, |mut messages| async move {
        let request = messages.message().await.inspect_err(|status| tracing::debug!(%status, "stream closed"));
        Some((request.ok()??, messages))
    });
    match serve(requests.boxed()) {
        Some(responses) => {
            let responses = responses.take_until(async move { draining.stopping().await });
            grpc_response(StreamBody(Some(responses.boxed())))
        }
        None => Status::unimplemented("this server has no such stream").into_http(),
    }
}

/// The responses as gRPC messages, followed by the status OK. Unlike tonic's body, it retains no buffer between them.
struct StreamBody<R>(Option<BoxStream<'static, R>>);

impl<R: Encode<()>> Body for StreamBody<R> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(responses) = &mut self.0 else { return Poll::Ready(None) };
        let Some(response) = ready!(responses.poll_next_unpin(context)) else {
            self.0 = None;
            return Poll::Ready(Some(Ok(status_ok())));
        };
        let message = encoding::encode(&response);
        let mut framed = Vec::with_capacity(PREFIX_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.put_slice(&message);
        Poll::Ready(Some(Ok(Frame::data(framed.into()))))
    }
}
