//! Unary gRPC calls: an echo server and its load, both directly on HTTP/2 to leave the cores to the proxies.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use h2::RecvStream;
use h2::client::SendRequest;
use h2::server::SendResponse;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response};
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::time::timeout;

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

/// Calls `address` back to back for `duration`. Returns the number of calls and the time that they
/// took. Fails if any call does.
pub(super) fn run(address: SocketAddr, duration: Duration) -> anyhow::Result<(f64, Duration)> {
    let (tasks, message) = (Tasks::new(), grpc_frame(&vec![0_u8; MESSAGE_BYTES]));
    runtime()?.block_on(async {
        let senders = try_join_all((0..CONNECTIONS).map(|_| connect(address, &message, &tasks))).await?;
        let begun = Instant::now();
        let callers = senders.iter().flat_map(|sender| std::iter::repeat_n(sender, CALLS_PER_CONNECTION));
        let counts = try_join_all(callers.map(|sender| drive(sender, &message, begun + duration))).await;
        tasks.cancel();
        Ok((counts?.into_iter().sum(), begun.elapsed()))
    })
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

async fn drive(sender: &SendRequest<Bytes>, message: &Bytes, end: Instant) -> anyhow::Result<f64> {
    let mut count = 0.0;
    while Instant::now() < end {
        call(sender, message).await?;
        count += 1.0;
    }
    Ok(count)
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
