//! The cases that need real clients: gRPC by tonic, WebSocket by tungstenite, and HTTP/2 by hyper.

use std::error::Error;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt, stream};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::{self, Message};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use super::table::LIMIT;
use super::topology::Pair;

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

/// Larger than every flow control window and buffer on the way.
const BULK: usize = 1024 * 1024 + 7;

/// Runs all cases. Returns the failures.
pub(super) async fn check(pair: &Pair<'_>) -> Vec<String> {
    let (api, rpc) = (pair.to("api"), pair.to("rpc"));
    let denials =
        run(vec![("gRPC denial", Box::pin(grpc_denial(rpc))), ("WebSocket denial", Box::pin(websocket_denial(api)))]);
    [check_transport(pair).await, denials.await].concat()
}

/// Runs the cases that need no config entry.
pub(super) async fn check_transport(pair: &Pair<'_>) -> Vec<String> {
    let (api, rpc) = (pair.to("api"), pair.to("rpc"));
    run(vec![
        ("gRPC stream", Box::pin(grpc_stream(rpc))),
        ("gRPC status in the head", Box::pin(grpc_error(rpc))),
        ("WebSocket", Box::pin(websocket(api))),
        ("HTTP/2 client of an HTTP service", Box::pin(http2(api))),
        ("HTTP/2 client of an HTTP/2 service", Box::pin(http2(rpc))),
    ])
    .await
}

/// One gRPC message and its echo.
pub(super) async fn echo(address: SocketAddr) -> Result<(), String> {
    let (sender, mut replies) = call(address, "/test.Echo/Stream", None).await.map_err(|status| status.to_string())?;
    drop(sender);
    replies.message().await.map(drop).map_err(|status| status.to_string())
}

async fn run(cases: Vec<(&str, Boxed<'static, Outcome>)>) -> Vec<String> {
    let mut failures = Vec::new();
    for (name, case) in cases {
        let outcome = tokio::time::timeout(LIMIT, case).await.unwrap_or_else(|_| Err("timed out".into()));
        failures.extend(outcome.err().map(|error| format!("{name}: {error:?}")));
    }
    failures
}

fn expect<T: PartialEq + std::fmt::Debug>(got: T, expected: T) -> Outcome {
    if got == expected {
        Ok(())
    } else {
        Err(format!("{:.200}, not {:.200}", format!("{got:?}"), format!("{expected:?}")).into())
    }
}

/// Starts a bidirectional stream whose first message is `first`.
async fn call(
    address: SocketAddr,
    method: &'static str,
    metadata: Option<&'static str>,
) -> Result<(mpsc::Sender<String>, Streaming<String>), Status> {
    let unavailable = |error: tonic::transport::Error| Status::unavailable(error.to_string());
    let channel = Channel::from_shared(format!("http://{address}")).expect("a URI").connect().await;
    let mut client = Grpc::new(channel.map_err(unavailable)?);
    client.ready().await.map_err(unavailable)?;
    let (sender, mut messages) = mpsc::channel(1);
    let later = stream::poll_fn(move |cx| messages.poll_recv(cx));
    let mut request = tonic::Request::new(stream::iter(["first".to_owned()]).chain(later));
    if let Some(name) = metadata {
        request.metadata_mut().insert(name, 1.into());
    }
    let response =
        client.streaming(request, PathAndQuery::from_static(method), ProstCodec::<String, String>::default());
    Ok((sender, response.await?.into_inner()))
}

/// Each message is sent only after the previous echo, so a proxy that buffers would stall.
async fn grpc_stream(address: SocketAddr) -> Outcome {
    let (sender, mut replies) = call(address, "/test.Echo/Stream", None).await?;
    expect(replies.message().await?.as_deref(), Some("first"))?;
    for message in ["second".to_owned(), "b".repeat(BULK)] {
        sender.send(message.clone()).await?;
        expect(replies.message().await?, Some(message))?;
    }
    sender.send("fail".into()).await?;
    let status = replies.message().await.err().ok_or("the stream did not fail")?;
    expect((status.code(), status.message()), (Code::DataLoss, "failed in the trailers"))
}

async fn grpc_error(address: SocketAddr) -> Outcome {
    expect(call(address, "/test.Echo/Stream", Some("x-refuse")).await.err().map(|it| it.code()), Some(Code::NotFound))
}

async fn grpc_denial(address: SocketAddr) -> Outcome {
    let status = call(address, "/test.Echo/Secret", None).await.err().ok_or("it was allowed")?;
    expect((status.code(), status.message()), (Code::PermissionDenied, "RBAC: access denied"))
}

async fn websocket(address: SocketAddr) -> Outcome {
    let (mut socket, _) = tokio_tungstenite::connect_async(format!("ws://{address}/socket")).await?;
    for message in [Message::text("hello"), Message::binary(vec![7; BULK])] {
        socket.send(message.clone()).await?;
        expect(socket.next().await.transpose()?, Some(message))?;
    }
    Ok(socket.close(None).await?)
}

async fn websocket_denial(address: SocketAddr) -> Outcome {
    match tokio_tungstenite::connect_async(format!("ws://{address}/secret/never")).await {
        Err(tungstenite::Error::Http(response)) => expect(response.status().as_u16(), 403),
        other => Err(format!("{:?}", other.map(|(_, response)| response)).into()),
    }
}

/// Concurrent streams echo large bodies, and a body that breaks off is an error.
async fn http2(address: SocketAddr) -> Outcome {
    let (tasks, stream) = (Tasks::new(), TokioIo::new(TcpStream::connect(address).await?));
    let (sender, connection) = hyper::client::conn::http2::handshake(tasks.executor(), stream).await?;
    tasks.spawn(async move { drop(connection.await) });
    let send = |path: &str, body: Bytes| {
        let request = Request::put(format!("http://api{path}")).body(Full::new(body)).expect("a request");
        let response = sender.clone().send_request(request);
        async move {
            let (head, body) = response.await?.into_parts();
            hyper::Result::Ok((head.status.as_u16(), body.collect().await?.to_bytes()))
        }
    };
    let (one, other) = (Bytes::from(vec![1; BULK]), Bytes::from(vec![2; BULK]));
    let echoed = tokio::join!(send("/echo", one.clone()), send("/echo", other.clone()), send("/broken", Bytes::new()));
    tasks.cancel();
    expect(echoed.0?, (200, one))?;
    expect(echoed.1?, (200, other))?;
    expect(echoed.2.ok().filter(|(status, _)| *status == 200), None)
}
