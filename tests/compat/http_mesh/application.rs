//! The application behind every proxy. It speaks HTTP/1.1, HTTP/2, gRPC and WebSocket, and describes what it receives.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// All instances. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct Application {
    /// How often each request id has arrived under `/fail`.
    attempts: Arc<Mutex<BTreeMap<Vec<u8>, u32>>>,
    forbidden: Arc<Mutex<Vec<String>>>,
    tasks: Tasks,
}

impl Application {
    /// Starts an instance, and returns its port.
    pub(super) fn listen(&self, version: &'static str) -> u16 {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.set_nonblocking(true).expect("a socket option");
        let port = listener.local_addr().expect("its address").port();
        let (listener, application) = (TcpListener::from_std(listener).expect("a runtime"), self.clone());
        self.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, shared) = (auto::Builder::new(application.tasks.executor()), application.clone());
                let service = service_fn(move |request| shared.clone().respond(version, request));
                // Errors are connections that a test has broken.
                application.tasks.spawn(async move {
                    let _ = stream.set_nodelay(true);
                    drop(server.serve_connection_with_upgrades(TokioIo::new(stream), service).await);
                });
            }
        });
        port
    }

    /// The requests that arrived although their path or query says `never`.
    pub(super) fn forbidden(&self) -> Vec<String> {
        self.forbidden.lock().clone()
    }

    async fn respond(self, version: &str, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let target = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
        if target.contains("never") || target.contains("Secret") {
            self.forbidden.lock().push(target.clone());
        }
        let mut response = Response::builder().header("x-internal", "1").header("server", "application");
        match target.split('/').nth(1).unwrap_or_default() {
            "test.Echo" => return Ok(grpc(request).await),
            "socket" => return Ok(self.websocket(request)),
            "echo" => return Ok(Response::new(Body::new(request.into_body()))),
            "broken" => return Ok(Response::new(broken())),
            "slow" => tokio::time::sleep(Duration::from_secs(60)).await,
            "fail" => {
                let id = request.headers().get("x-request-id").map(|id| id.as_bytes().to_vec()).unwrap_or_default();
                let attempt = *self.attempts.lock().entry(id).and_modify(|count| *count += 1).or_insert(1);
                response = response.status(if attempt < 3 { 503 } else { 200 }).header("x-attempt", attempt);
            }
            _ => {}
        }
        let (head, body) = request.into_parts();
        let mut text = format!("instance: {version}\nrequest: {} {target} {:?}\n", head.method, head.version);
        for (name, value) in &head.headers {
            writeln!(text, "> {name}: {}", String::from_utf8_lossy(value.as_bytes())).expect("a string");
        }
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_else(|_| "broken".into());
        writeln!(text, "body: {}", String::from_utf8_lossy(&body)).expect("a string");
        Ok(response.body(Body::new(Full::new(Bytes::from(text)))).expect("a response"))
    }

    /// Accepts a WebSocket and echoes its messages.
    fn websocket(&self, request: Request<Incoming>) -> Response<Body> {
        let key = request.headers().get("sec-websocket-key").map(|key| derive_accept_key(key.as_bytes()));
        self.tasks.spawn(async move {
            let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
            let mut socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, None).await;
            while let Some(Ok(message)) = socket.next().await {
                if !message.is_close() && socket.send(message).await.is_err() {
                    return;
                }
            }
        });
        let response = Response::builder().status(101).header("connection", "upgrade").header("upgrade", "websocket");
        response.header("sec-websocket-accept", key.unwrap_or_default()).body(Body::empty()).expect("a response")
    }
}

/// A bidirectional stream that echoes strings. The message `fail` ends it with a status in the trailers.
async fn grpc(request: Request<Incoming>) -> Response<Body> {
    let method = tower::service_fn(|request: tonic::Request<Streaming<String>>| async move {
        if request.metadata().contains_key("x-refuse") {
            return Err(Status::not_found("refused in the head"));
        }
        let echo = |message: Result<String, Status>| match message? {
            text if text == "fail" => Err(Status::data_loss("failed in the trailers")),
            text => Ok(text),
        };
        Ok(tonic::Response::new(request.into_inner().map(echo)))
    });
    Grpc::new(ProstCodec::<String, String>::default()).streaming(method, request).await
}

/// A body that breaks off after its first frame has left.
fn broken() -> Body {
    let end = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Err(Status::aborted("broken"))
    };
    let frames = stream::iter([Ok(Frame::data(Bytes::from("first part")))]).chain(stream::once(end));
    Body::new(StreamBody::new(frames))
}
