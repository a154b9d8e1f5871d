//! The service behind the pair, in HTTP/1.1 and HTTP/2.
//!
//! | path | response |
//! |---|---|
//! | `/echo` | the request's body, as it arrives |
//! | `/flood/SIZE` | endless messages of that size |
//! | any other | `ok`, after the request's body |

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::Builder;
use lictor_runtime::Tasks;
use tokio::net::TcpSocket;

use crate::process::free_address;

/// The response header with the request's `x-forwarded-client-cert`.
pub(super) const CALLER: &str = "x-caller";

/// A running application, stopped on drop.
pub(crate) struct Application {
    pub(crate) address: SocketAddr,
    /// The messages that all floods have produced.
    pub(crate) flooded: Arc<AtomicU64>,
    tasks: Tasks,
}

impl Application {
    pub(crate) async fn start() -> Self {
        let (address, tasks) = (free_address(), Tasks::new());
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).and_then(|()| socket.bind(address)).expect("the address is free");
        let listener = socket.listen(4096).expect("a listener");
        let mut server = Builder::new(tasks.executor());
        // Only the proxies' limits are under test.
        server.http2().max_concurrent_streams(None).max_pending_accept_reset_streams(usize::MAX);
        server.http2().max_local_error_reset_streams(None);
        let (connections, flooded) = (tasks.clone(), Arc::new(AtomicU64::new(0)));
        let counter = Arc::clone(&flooded);
        let service = service_fn(move |request| respond(request, Arc::clone(&counter)));
        tasks.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a connection");
                // The peer may have reset the connection already.
                let _ = stream.set_nodelay(true);
                let connection = server.serve_connection(TokioIo::new(stream), service.clone()).into_owned();
                connections.spawn(async move { drop(connection.await) });
            }
        });
        Self { address, flooded, tasks }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Endless messages of `size` bytes, which are counted in `produced`.
pub(crate) fn messages(size: usize, produced: Arc<AtomicU64>) -> impl Stream<Item = Bytes> {
    stream::unfold((Bytes::from(vec![0; size]), produced), async |(message, produced)| {
        // Otherwise one stream would fill its whole window before any other request is served.
        tokio::task::yield_now().await;

        produced.fetch_add(1, Ordering::Relaxed);
        Some((message.clone(), (message, produced)))
    })
}

async fn respond(
    request: Request<Incoming>,
    flooded: Arc<AtomicU64>,
) -> hyper::Result<Response<BoxBody<Bytes, hyper::Error>>> {
    let (head, body) = request.into_parts();
    let body = match head.uri.path().strip_prefix("/flood/").and_then(|size| size.parse().ok()) {
        Some(size) => BodyExt::boxed(StreamBody::new(messages(size, flooded).map(|message| Ok(Frame::data(message))))),
        None if head.uri.path() == "/echo" => body.boxed(),
        None => {
            body.collect().await?;
            Full::from("ok").map_err(|never: Infallible| match never {}).boxed()
        }
    };
    let mut response = Response::new(body);
    for (from, to) in [("x-forwarded-client-cert", CALLER), ("content-type", "content-type")] {
        if let Some(value) = head.headers.get(from) {
            response.headers_mut().insert(to, value.clone());
        }
    }
    Ok(response)
}
