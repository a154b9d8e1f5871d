//! A client with at most one connection of each protocol.

use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::application::CALLER;

/// A gRPC message of four bytes.
const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x04ping");

pub(super) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;
type Body = BoxBody<Bytes, Infallible>;

/// What the well-behaved client does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    /// A POST on a persistent HTTP/1.1 connection.
    KeepAlive,
    /// A POST on a new connection.
    NewConnection,
    /// A unary gRPC call.
    Unary,
    /// A message and its echo, on one gRPC stream that lasts for the whole soak.
    StreamMessage,
}

/// Dropping the client closes its connections.
pub(crate) struct Client {
    address: SocketAddr,
    http1: Option<http1::SendRequest<Body>>,
    http2: Option<http2::SendRequest<Body>>,
    stream: Option<(mpsc::Sender<Bytes>, Incoming)>,
    tasks: Tasks,
}

impl Call {
    pub(super) const ALL: [Self; 4] = [Self::KeepAlive, Self::NewConnection, Self::Unary, Self::StreamMessage];
}

impl Client {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { address, http1: None, http2: None, stream: None, tasks: Tasks::new() }
    }

    /// Returns the hash of the certificate that the application saw, if the call has a response head of its own.
    pub(crate) async fn call(&mut self, call: Call) -> Result<Option<String>> {
        let body = Full::new(MESSAGE).boxed();
        let response = match call {
            Call::KeepAlive => self.post("/echo", body).await?,
            Call::NewConnection => {
                self.http1 = None;
                self.post("/echo", body).await?
            }
            Call::Unary => self.grpc("/echo", body).await?,
            Call::StreamMessage => return self.echo_on_stream().await.map(|()| None),
        };
        let (head, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();
        if head.status != 200 || body != MESSAGE {
            return Err(format!("{} {body:?} {:?}", head.status, head.headers.get("grpc-message")).into());
        }
        let caller = head.headers.get(CALLER).ok_or("the application saw no caller")?.to_str()?;
        Ok(caller.split(';').find_map(|field| field.strip_prefix("Hash=")).map(str::to_owned))
    }

    /// Starts `count` gRPC calls at once, and returns the responses of those that began.
    pub(crate) async fn open_streams(&mut self, path: &str, count: usize) -> Result<Vec<Response<Incoming>>> {
        let sender = self.http2().await?;
        let calls = (0..count).map(|_| sender.send_request(grpc_request(path, Empty::new().boxed())));
        Ok(futures_util::future::join_all(calls).await.into_iter().flatten().collect())
    }

    async fn echo_on_stream(&mut self) -> Result<()> {
        let (sender, mut echoes) = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let (sender, mut receiver) = mpsc::channel(1);
                let frames = stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|it| it.map(Frame::data).map(Ok)));
                (sender, self.grpc("/echo", StreamBody::new(frames).boxed()).await?.into_body())
            }
        };
        sender.send(MESSAGE).await?;
        let mut echo = Vec::new();
        while echo.len() < MESSAGE.len() {
            let frame = echoes.frame().await.ok_or("the stream ended")??;
            echo.extend(frame.into_data().map_err(|trailers| format!("the stream ended with {trailers:?}"))?);
        }
        self.stream = Some((sender, echoes));
        if echo == MESSAGE { Ok(()) } else { Err(format!("the echo is {echo:?}").into()) }
    }

    async fn post(&mut self, path: &str, body: Body) -> Result<Response<Incoming>> {
        let sender = match self.http1.take() {
            Some(sender) => sender,
            None => {
                let (sender, connection) = http1::handshake(self.connect().await?).await?;
                self.tasks.spawn(async move { drop(connection.await) });
                sender
            }
        };
        let sender = self.http1.insert(sender);
        sender.ready().await?;
        Ok(sender.send_request(Request::post(path).header("host", "api").body(body)?).await?)
    }

    /// Starts a gRPC call, and returns when its response begins.
    pub(crate) async fn grpc(&mut self, path: &str, body: Body) -> Result<Response<Incoming>> {
        Ok(self.http2().await?.send_request(grpc_request(path, body)).await?)
    }

    async fn http2(&mut self) -> Result<&mut http2::SendRequest<Body>> {
        let sender = match self.http2.take() {
            Some(sender) => sender,
            None => {
                let mut builder = http2::Builder::new(self.tasks.executor());
                // gRPC's default, so that unread messages wait in the proxies and not in this process.
                builder.initial_stream_window_size(65_535);
                let (sender, connection) = builder.handshake(self.connect().await?).await?;
                self.tasks.spawn(async move { drop(connection.await) });
                sender
            }
        };
        Ok(self.http2.insert(sender))
    }

    async fn connect(&self) -> Result<TokioIo<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        Ok(TokioIo::new(stream))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

fn grpc_request(path: &str, body: Body) -> Request<Body> {
    let request = Request::post(format!("http://api{path}")).header("content-type", "application/grpc");
    request.header("te", "trailers").body(body).expect("a valid request")
}
