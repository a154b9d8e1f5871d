//! The faults that `lictor dev -datacenters=2` offers over HTTP: stop `api` in dc1, and cut a server off from its peers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Response, StatusCode};
use lictor_runtime::transport::{Accepted, Boxed, SharedTransport, Transport};
use lictor_runtime::{PeerIdentity, Stream, Tasks};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::loopback;
use super::sample::{Sample, serve_http, text};

/// Timeout for the sample's connections to close.
const STOP_LIMIT: Duration = Duration::from_secs(1);

/// The switches.
pub(super) struct Faults {
    tasks: Tasks,
    api_port: u16,
    /// The tasks of `api`, while it runs.
    api: Mutex<Option<Tasks>>,
    /// Cancelled while the server is cut off, and replaced when it is reconnected.
    link: watch::Sender<CancellationToken>,
}

impl Faults {
    pub(super) fn new(api_port: u16, tasks: &Tasks) -> Arc<Self> {
        let link = watch::Sender::new(CancellationToken::new());
        Arc::new(Self { tasks: tasks.clone(), api_port, api: Mutex::default(), link })
    }

    /// Starts `api` unless it runs.
    ///
    /// # Errors
    /// Its port is in use.
    pub(super) async fn start_api(&self) -> io::Result<()> {
        let mut api = self.api.lock().await;
        if api.is_none() {
            let listener = TcpListener::bind(loopback(self.api_port)).await?;
            Sample::Api.serve(listener, api.insert(self.tasks.child()));
        }
        Ok(())
    }

    /// Returns `transport` with a switch on its connections to the other servers of its datacenter.
    pub(super) fn with_switch(&self, transport: SharedTransport) -> SharedTransport {
        Arc::new(SwitchedTransport { transport, link: self.link.subscribe() })
    }

    /// Serves the switches on `listener`.
    pub(super) fn serve(self: &Arc<Self>, listener: TcpListener) {
        let faults = Arc::clone(self);
        serve_http(listener, &self.tasks, move |request| {
            let faults = Arc::clone(&faults);
            async move { faults.handle(request.method(), request.uri().path()).await }
        });
    }

    async fn handle(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        let done = match (method == Method::PUT, path) {
            (true, "/api/stop") => {
                let mut api = self.api.lock().await;
                if let Some(tasks) = api.take() {
                    tasks.stop(STOP_LIMIT).await;
                }
                "api is stopped in dc1\n"
            }
            (true, "/api/start") => match self.start_api().await {
                Ok(()) => "api runs in dc1\n",
                Err(error) => {
                    return text(StatusCode::CONFLICT, format!("cannot listen on port {}: {error}\n", self.api_port));
                }
            },
            (true, "/server-3/cut") => {
                self.link.borrow().cancel();
                "server-3 is cut off from server-1 and server-2\n"
            }
            (true, "/server-3/reconnect") => {
                self.link.send_modify(|link| {
                    if link.is_cancelled() {
                        *link = CancellationToken::new();
                    }
                });
                "server-3 is connected\n"
            }
            _ => {
                let usage = "PUT one of /api/stop, /api/start, /server-3/cut and /server-3/reconnect\n";
                return text(StatusCode::NOT_FOUND, usage);
            }
        };
        text(StatusCode::OK, done)
    }
}

/// A server's transport. It dials only its peers: other datacenters have their own transports.
struct SwitchedTransport {
    transport: SharedTransport,
    link: watch::Receiver<CancellationToken>,
}

impl SwitchedTransport {
    fn switched(&self, stream: Stream) -> Stream {
        let link = self.link.borrow().clone();
        Box::new(SwitchedStream { stream, cut: Box::pin(link.clone().cancelled_owned()), link })
    }
}

impl Transport for SwitchedTransport {
    fn dial<'a>(&'a self, address: &'a str, protocol: &'static str) -> Boxed<'a, io::Result<Stream>> {
        Box::pin(async move {
            if self.link.borrow().is_cancelled() {
                return Err(cut_off());
            }
            Ok(self.switched(self.transport.dial(address, protocol).await?))
        })
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let mut accepted = self.transport.accept().await?;
            if accepted.peer == PeerIdentity::Server {
                accepted.stream = self.switched(accepted.stream);
            }
            Ok(accepted)
        })
    }

    fn hold_logins(&self, is_held: bool) {
        self.transport.hold_logins(is_held);
    }

    fn is_busy(&self) -> bool {
        self.transport.is_busy()
    }

    fn all_behind<'a>(&'a self, address: &'a str) -> Boxed<'a, Vec<String>> {
        self.transport.all_behind(address)
    }
}

/// A stream that fails once its link is cut.
struct SwitchedStream {
    stream: Stream,
    link: CancellationToken,
    /// Wakes a waiting reader.
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl AsyncRead for SwitchedStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.cut.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(cut_off()));
        }
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl AsyncWrite for SwitchedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.link.is_cancelled() {
            return Poll::Ready(Err(cut_off()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn cut_off() -> io::Error {
    io::Error::new(io::ErrorKind::NetworkUnreachable, "server-3 is cut off")
}
