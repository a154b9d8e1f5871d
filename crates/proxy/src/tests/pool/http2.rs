//! HTTP/2: what one stream can do to the others on its pooled connection, and how streams end.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::{Request, Response};
use lictor_proxy_config::Protocol;
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::io::holders::Holders;
use crate::testing::LIMIT;
use crate::tests::http::Mesh;

type Received = (Request<RecvStream>, SendResponse<Bytes>);

/// One HTTP/2 connection at the application. Dropping it closes the connection.
pub(super) struct Application {
    requests: mpsc::Receiver<Received>,
    tasks: Tasks,
}

/// A call whose response has begun.
pub(super) struct Call {
    pub(super) to_server: SendStream<Bytes>,
    pub(super) at_server: RecvStream,
    pub(super) to_client: SendStream<Bytes>,
    pub(super) at_client: RecvStream,
}

pub(in crate::tests) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.expect("it happens in time")
}

pub(in crate::tests) async fn connect(mesh: &Mesh) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(mesh.local).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(1 << 30).max_local_error_reset_streams(None).data_frame_budget(usize::MAX);
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    mesh.tasks.spawn(async move { drop(connection.await) });
    sender
}

pub(super) fn request(client: &SendRequest<Bytes>) -> (ResponseFuture, SendStream<Bytes>) {
    let request = Request::post("http://web/a.B/C").header("content-type", "application/grpc");
    client.clone().send_request(request.body(()).unwrap(), false).unwrap()
}

/// A client, the application, and a first call between them.
pub(super) async fn start(mesh: &Mesh) -> (SendRequest<Bytes>, Application, Call) {
    let client = connect(mesh).await;
    let sent = request(&client);
    let mut application = Application::accept(mesh).await;
    let call = application.respond(sent).await;
    (client, application, call)
}

pub(super) async fn receive(stream: &mut RecvStream, length: usize) -> Vec<Bytes> {
    let (mut frames, mut received) = (Vec::new(), 0);
    while received < length {
        let frame = soon(stream.data()).await.expect("the stream goes on").unwrap();
        stream.flow_control().release_capacity(frame.len()).unwrap();
        received += frame.len();
        frames.push(frame);
    }
    frames
}

impl Application {
    pub(super) async fn accept(mesh: &Mesh) -> Self {
        Self::accept_with(mesh, h2::server::Builder::new()).await
    }

    pub(super) async fn accept_with(mesh: &Mesh, mut builder: h2::server::Builder) -> Self {
        let ((sender, requests), tasks, stream) = (mpsc::channel(1024), Tasks::new(), mesh.accept().await);
        stream.set_nodelay(true).unwrap();
        builder.initial_connection_window_size(1 << 30).max_local_error_reset_streams(None);
        let mut connection = builder.handshake(stream).await.unwrap();
        tasks.spawn(async move {
            while let Some(Ok(request)) = connection.accept().await {
                sender.try_send(request).unwrap();
            }
        });
        Self { requests, tasks }
    }

    pub(super) async fn next(&mut self) -> Received {
        soon(self.requests.recv()).await.expect("the connection stays open")
    }

    pub(super) async fn respond(&mut self, (response, to_server): (ResponseFuture, SendStream<Bytes>)) -> Call {
        let (request, mut reply) = self.next().await;
        let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let to_client = reply.send_response(head, false).unwrap();
        Call {
            to_server,
            at_server: request.into_body(),
            to_client,
            at_client: soon(response).await.unwrap().into_body(),
        }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Call {
    /// Sends a message each way.
    pub(super) async fn exchange(&mut self) {
        self.to_server.send_data("ping".into(), false).unwrap();
        assert_eq!(receive(&mut self.at_server, 4).await.concat(), b"ping");
        self.to_client.send_data("pong".into(), false).unwrap();
        assert_eq!(receive(&mut self.at_client, 4).await.concat(), b"pong");
    }
}

#[tokio::test]
async fn cancelled_calls_with_frames_in_flight_leave_other_calls_alone() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (_, mut application, mut quiet) = start(&mesh).await;
    let client = connect(&mesh).await;
    for _ in 0..3 {
        let mut calls = Vec::new();
        for _ in 0..300 {
            calls.push(application.respond(request(&client)).await);
        }
        calls.iter_mut().for_each(|call| call.to_server.send_reset(Reason::CANCEL));
        // The server streams on until each cancellation reaches it.
        soon(async {
            while !calls.is_empty() {
                calls.retain_mut(|call| (0..3).all(|_| call.to_client.send_data(vec![0; 64].into(), false).is_ok()));
                tokio::task::yield_now().await;
            }
        })
        .await;
        quiet.exchange().await;
    }
}

#[tokio::test]
async fn empty_frames_and_an_oversized_head_leave_other_calls_alone() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, mut quiet) = start(&mesh).await;
    for _ in 0..150 {
        quiet.to_client.send_data(Bytes::new(), false).unwrap();
    }
    quiet.exchange().await;

    let (response, _open) = request(&client);
    let head = (0..30).fold(Response::builder(), |head, at| head.header(format!("x-{at}"), "~".repeat(10_000)));
    application.next().await.1.send_response(head.body(()).unwrap(), true).unwrap();
    let response = soon(response).await.unwrap();
    assert!(response.headers()["grpc-message"].to_str().unwrap().contains("exceeds 64 KiB"), "{response:?}");
    quiet.exchange().await;
}

#[tokio::test]
async fn small_frames_that_wait_for_the_client_are_joined_within_the_windows() {
    const MESSAGES: usize = 3000;
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, mut quiet) = start(&mesh).await;
    let mut unread = application.respond(request(&client)).await;
    let mut sent = vec![0; 65_535];
    unread.to_client.send_data(sent.clone().into(), false).unwrap();
    for at in 0..MESSAGES {
        sent.extend(format!("{at:10}").bytes());
        unread.to_client.send_data(format!("{at:10}").into(), false).unwrap();
        // Each passes both proxies by itself.
        tokio::task::yield_now().await;
    }
    quiet.exchange().await;
    let frames = receive(&mut unread.at_client, sent.len()).await;
    assert!(frames.concat() == sent && frames.len() < MESSAGES / 50, "{} frames", frames.len());

    // Joining must not open the windows: of two proxies and the client, they hold less than 1 MiB.
    unread.to_client.send_data(vec![0; 2 << 20].into(), false).unwrap();
    unread.to_client.reserve_capacity(1);
    for _ in 0..200 {
        quiet.exchange().await;
    }
    assert_eq!(unread.to_client.capacity(), 0);
    receive(&mut unread.at_client, 2 << 20).await;
}

#[tokio::test]
async fn end_of_an_empty_body_stays_apart_from_its_head() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, _first) = start(&mesh).await;

    let (response, mut upload) = request(&client);
    upload.send_data(Bytes::new(), true).unwrap();
    let (received, mut reply) = application.next().await;
    assert!(!received.body().is_end_stream(), "the request's head has ended the stream");

    reply.send_response(Response::new(()), false).unwrap().send_data(Bytes::new(), true).unwrap();
    let response = soon(response).await.unwrap();
    assert!(!response.body().is_end_stream(), "the response's head has ended the stream");

    for mut body in [received.into_body(), response.into_body()] {
        assert_eq!(soon(body.data()).await.unwrap().unwrap(), "");
        assert!(body.is_end_stream());
    }
}

#[tokio::test]
async fn refused_upload_is_sent_again_whole() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, _first) = start(&mesh).await;
    let body: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
    let mut sent = request(&client);
    sent.1.send_data(body.clone().into(), true).unwrap();
    let (mut refused, mut reply) = application.next().await;
    receive(refused.body_mut(), 60_000).await;
    reply.send_reset(Reason::REFUSED_STREAM);
    let mut call = application.respond(sent).await;
    assert!(receive(&mut call.at_server, body.len()).await.concat() == body);
}

#[tokio::test]
async fn refusal_of_an_upload_that_is_too_large_to_retain_reaches_the_client() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, _first) = start(&mesh).await;
    let (response, mut body) = request(&client);
    body.send_data(vec![0; 1 << 20].into(), true).unwrap();
    let (mut refused, mut reply) = application.next().await;
    receive(refused.body_mut(), 1 << 20).await;
    reply.send_reset(Reason::REFUSED_STREAM);
    assert_eq!(soon(response).await.unwrap_err().reason(), Some(Reason::REFUSED_STREAM));
}

#[tokio::test]
async fn call_whose_server_dies_is_unavailable_and_a_reset_keeps_its_code() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, mut broken) = start(&mesh).await;
    let mut reset = application.respond(request(&client)).await;
    reset.to_client.send_reset(Reason::ENHANCE_YOUR_CALM);
    assert_eq!(soon(reset.at_client.data()).await.unwrap().unwrap_err().reason(), Some(Reason::ENHANCE_YOUR_CALM));

    broken.exchange().await;
    drop(application);
    assert!(soon(broken.at_client.data()).await.is_none());
    assert_eq!(soon(broken.at_client.trailers()).await.unwrap().unwrap()["grpc-status"], "14");
}

#[tokio::test]
async fn memory_guard_ends_unread_streams_of_either_direction_and_not_their_neighbour() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (client, mut application, mut quiet) = start(&mesh).await;
    let (mut up, mut down) = (application.respond(request(&client)).await, application.respond(request(&client)).await);
    up.to_server.send_data(vec![0; 2 << 20].into(), false).unwrap();
    down.to_client.send_data(vec![0; 2 << 20].into(), false).unwrap();
    for _ in 0..50 {
        quiet.exchange().await;
    }
    Holders::of_process().take(9, Duration::ZERO).into_iter().for_each(|shed| shed());
    for call in [&mut up, &mut down] {
        soon(poll_fn(|cx| call.to_client.poll_reset(cx))).await.unwrap();
    }
    quiet.exchange().await;
}
