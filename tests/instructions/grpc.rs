//! Unary gRPC calls that echo a short message.

use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Request, Response};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::callgrind::START_LIMIT;

/// Calls at once, on one connection. The proxy joins their frames, as it does under load.
const CONCURRENCY: u64 = 20;
const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x05hello");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");

pub(crate) async fn serve(stream: TcpStream) {
    stream.set_nodelay(true).expect("an open socket");
    let mut connection = h2::server::handshake(stream).await.expect("the proxy's preface");
    let mut calls = JoinSet::new();

    while let Some(Ok((request, mut reply))) = connection.accept().await {
        calls.spawn(async move {
            let mut body = request.into_body();
            let message = body.data().await.expect("a message").expect("an open stream");
            body.flow_control().release_capacity(message.len()).expect("an open stream");

            let head = Response::builder().header("content-type", "application/grpc").body(()).expect("a valid head");
            let mut stream = reply.send_response(head, false).expect("an open stream");
            stream.send_data(message, false).expect("an open stream");
            stream.send_trailers(HeaderMap::from_iter([(STATUS, HeaderValue::from(0))])).expect("an open stream");
        });
    }
}

pub(crate) async fn call(upstream: String, times: u64) {
    let stream = TcpStream::connect(upstream).await.expect("the upstream's listener");
    stream.set_nodelay(true).expect("an open socket");
    let (sender, connection) = h2::client::handshake(stream).await.expect("the proxy's preface");
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);

    for _ in 0..times / CONCURRENCY {
        let calls = join_all((0..CONCURRENCY).map(|_| echo(sender.clone())));
        tokio::time::timeout(START_LIMIT, calls).await.expect("the application's responses");
    }
}

async fn echo(sender: SendRequest<Bytes>) {
    let head =
        Request::post("http://web/items/Echo").header("content-type", "application/grpc").header("te", "trailers");
    let mut sender = sender.ready().await.expect("an open connection");
    let (response, mut stream) = sender.send_request(head.body(()).expect("a valid head"), false).expect("a stream");
    stream.send_data(MESSAGE, true).expect("an open stream");

    let mut body = response.await.expect("a response").into_body();
    assert_eq!(body.data().await.expect("a message").expect("an open stream"), MESSAGE);
    assert_eq!(body.trailers().await.expect("an open stream").expect("trailers")[STATUS], "0");
}
