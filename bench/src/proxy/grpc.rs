//! Unary gRPC calls: an echo server and its load, both directly on HTTP/2 to leave the cores to the proxies.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use h2::RecvStream;
use h2::client::SendRequest;
use h2::server::SendResponse;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response};
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::traffic::Measured;
use crate::connection::{REQUEST_TIMEOUT, grpc_frame, grpc_request, grpc_status, runtime};

/// The path of every call, without its leading slash.
const METHOD: &str = "bench.Echo/Unary";
const CONNECTIONS: usize = 8;
const CALLS_PER_CONNECTION: usize = 8;
const MESSAGE_BYTES: usize = 64;

/// Echoes each call's message.
pub(super) async fn serve(stream: TcpStream) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let mut connection = h2::server::handshake(stream).await?;
    let mut calls = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            // The load reports a failed call.
            Some(_) = calls.next() => {}
            call = connection.accept() => {
                let (request, respond) = call.context("the connection was closed")??;
                calls.push(echo(request.into_body(), respond));
            }
        }
    }
}

async fn echo(mut request: RecvStream, mut respond: SendResponse<Bytes>) -> anyhow::Result<()> {
    let message = read_body(&mut request).await?;
    let head = Response::builder().header(CONTENT_TYPE, HeaderValue::from_static("application/grpc")).body(())?;
    let mut response = respond.send_response(head, false)?;
    response.send_data(message.into(), false)?;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(response.send_trailers(trailers)?)
}

async fn read_body(body: &mut RecvStream) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

/// Calls `address` back to back for `duration`.
pub(super) fn run(address: SocketAddr, duration: Duration) -> anyhow::Result<Measured> {
    let tasks = Tasks::new();
    let message = grpc_frame(&vec![0_u8; MESSAGE_BYTES]);
    Ok(runtime()?.block_on(async {
        let mut warm_up = Measured::default();
        let mut senders = Vec::new();
        for _ in 0..CONNECTIONS {
            senders.extend(warm_up.count_failure(connect(address, &message, &tasks).await).await);
        }
        let begun = Instant::now();
        let callers = senders.iter().flat_map(|sender| std::iter::repeat_n(sender, CALLS_PER_CONNECTION));
        let mut parts = join_all(callers.map(|sender| drive(sender, &message, begun, duration))).await;
        tasks.cancel();
        parts.push(warm_up);
        Measured::total(parts)
    }))
}

/// Makes one call.
pub(super) fn probe(address: SocketAddr) -> anyhow::Result<()> {
    runtime()?.block_on(connect(address, &grpc_frame(&Vec::<u8>::new()), &Tasks::new())).map(drop)
}

/// A new connection that has carried one call.
async fn connect(address: SocketAddr, message: &Bytes, tasks: &Tasks) -> anyhow::Result<SendRequest<Bytes>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = h2::client::handshake(stream).await?;
    // Connection errors surface in the calls.
    tasks.spawn(async move { drop(connection.await) });
    call(&sender, message).await?;
    Ok(sender)
}

async fn drive(sender: &SendRequest<Bytes>, message: &Bytes, begun: Instant, duration: Duration) -> Measured {
    let mut measured = Measured::default();
    while begun.elapsed() < duration {
        let sent = Instant::now();
        if measured.count_failure(call(sender, message).await).await.is_some() {
            measured.count_success(begun, sent);
        }
    }
    measured
}

async fn call(sender: &SendRequest<Bytes>, message: &Bytes) -> anyhow::Result<()> {
    let exchange = async {
        let (response, mut request) =
            sender.clone().ready().await?.send_request(grpc_request("service", METHOD, ())?, false)?;
        request.send_data(message.clone(), true)?;
        let (head, mut body) = response.await?.into_parts();
        let echoed = read_body(&mut body).await?;
        grpc_status(&body.trailers().await?.unwrap_or(head.headers))?;
        ensure!(echoed == *message, "the response is not the request's message");
        Ok(())
    };
    timeout(REQUEST_TIMEOUT, exchange).await.context("a call timed out")?
}
