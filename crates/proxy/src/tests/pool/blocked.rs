//! HTTP/2 peers that have room in their windows, but do not read their sockets.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use hyper::Response;
use lictor_proxy_config::Protocol;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::yield_now;

use super::http2::{Call, receive, request, soon};
use crate::testing::fill;
use crate::tests::http::Mesh;

const WINDOW: u32 = 1 << 30;
const MESSAGES: usize = 3000;

/// Freezes one end of a connection while it holds `true`.
type Freezer = Arc<watch::Sender<bool>>;

/// Two calls that share their connections.
struct Calls {
    bulk: Call,
    chatty: Call,
    client: Freezer,
    application: Freezer,
}

impl Calls {
    async fn start(mesh: &Mesh) -> Self {
        let stream = TcpStream::connect(mesh.local).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let (sender, connection) = builder.handshake(stream).await.unwrap();
        let client = spawn_freezable(mesh, async move { drop(connection.await) });
        let sent = [request(&sender), request(&sender)];

        let stream = mesh.accept().await;
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW);
        let mut connection = builder.handshake(stream).await.unwrap();
        let (accepted, mut requests) = mpsc::channel(2);
        let application = spawn_freezable(mesh, async move {
            while let Some(Ok(request)) = connection.accept().await {
                accepted.try_send(request).unwrap();
            }
        });

        let mut calls = Vec::new();
        for (response, to_server) in sent {
            let (request, mut reply) = soon(requests.recv()).await.unwrap();
            let to_client = reply.send_response(Response::new(()), false).unwrap();
            let at_client = soon(response).await.unwrap().into_body();
            calls.push(Call { to_server, at_server: request.into_body(), to_client, at_client });
        }

        Self { chatty: calls.remove(1), bulk: calls.remove(0), client, application }
    }
}

fn spawn_freezable(mesh: &Mesh, connection: impl Future<Output = ()> + Send + 'static) -> Freezer {
    let freezer = Arc::new(watch::Sender::new(false));

    let shared = Arc::clone(&freezer);
    mesh.tasks.spawn(async move {
        let (mut connection, mut state) = (pin!(connection), shared.subscribe());
        loop {
            let is_frozen = *state.borrow_and_update();
            tokio::select! {
                biased;
                _ = state.changed() => {}
                () = &mut connection, if !is_frozen => return,
            }
        }
    });
    freezer
}

/// Sends small messages one by one to a frozen `receiver`, and returns the number of frames in which they arrive.
async fn frames_of_messages(
    receiver: &Freezer,
    bulk: &mut SendStream<Bytes>,
    (sending, receiving): (&mut SendStream<Bytes>, &mut RecvStream),
) -> usize {
    receiver.send_replace(true);
    fill(bulk).await;

    let mut sent = Vec::new();
    for number in 0..MESSAGES {
        let message = format!("{number:10}");
        sent.extend(message.bytes());
        sending.send_data(message.into(), false).unwrap();
        yield_now().await;
    }

    receiver.send_replace(false);
    let frames = receive(receiving, sent.len()).await;
    assert!(frames.concat() == sent);
    frames.len()
}

#[tokio::test]
async fn small_frames_for_a_client_that_does_not_read_are_joined() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let Calls { mut bulk, mut chatty, client, .. } = Calls::start(&mesh).await;

    let frames = frames_of_messages(&client, &mut bulk.to_client, (&mut chatty.to_client, &mut chatty.at_client)).await;

    assert!(frames < MESSAGES / 6, "{frames} frames");
}

#[tokio::test]
async fn small_frames_for_an_application_that_does_not_read_are_joined() {
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let Calls { mut bulk, mut chatty, application, .. } = Calls::start(&mesh).await;

    let ends = (&mut chatty.to_server, &mut chatty.at_server);
    let frames = frames_of_messages(&application, &mut bulk.to_server, ends).await;

    assert!(frames < MESSAGES / 6, "{frames} frames");
}
