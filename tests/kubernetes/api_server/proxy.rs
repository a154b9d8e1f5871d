//! A proxy between the operator and the real API server, which fails as a sick API server or its load balancer does.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::harness::{Harness, Outcome};

/// The first node's address, which the API server's certificate names.
pub(super) const HOST: &str = "10.240.0.1";
pub(super) const PORT: u16 = 16443;
const API_SERVER_PORT: u16 = 6443;

type Error = Box<dyn std::error::Error + Send + Sync>;
type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// How the proxy treats new requests.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Healthy,
    /// Every list, and every third other request, gets 429 with this `Retry-After`.
    Throttling(u64),
    /// Every third page of a list gets 500.
    FailingPages,
    /// The Lease's times are written as by a clock that is a minute behind.
    SkewingClock,
}

/// What the proxy has seen.
#[derive(Default)]
pub(super) struct Record {
    requests: usize,
    pub rejected: usize,
    /// When the Lease was last released.
    pub released_at: Option<Instant>,
    /// When it was acquired after that.
    pub acquired_at: Option<Instant>,
}

struct Shared {
    mode: Mutex<Mode>,
    record: Mutex<Record>,
    silences: watch::Sender<()>,
    expiries: watch::Sender<()>,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

/// Runs until it is dropped.
pub(super) struct Proxy {
    shared: Arc<Shared>,
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl Proxy {
    /// Listens in the network namespace of the cluster's first node.
    pub(super) fn start(harness: &Harness) -> Outcome<Self> {
        let (acceptor, connector) =
            tls(&harness.state("pki")).map_err(|error| format!("the cluster's keys: {error}"))?;
        let shared = Arc::new(Shared {
            mode: Mutex::default(),
            record: Mutex::default(),
            silences: watch::Sender::default(),
            expiries: watch::Sender::default(),
            acceptor,
            connector,
        });

        let network =
            File::open(format!("/proc/{}/ns/net", harness.network_pid()?)).map_err(|error| error.to_string())?;
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let serving = Arc::clone(&shared);
        std::thread::spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("the node's network");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(futures_util::future::select(Box::pin(accept(serving)), stopped));
        });

        Ok(Self { shared, _stop: stop })
    }

    pub(super) fn set(&self, mode: Mode) {
        *self.shared.mode.lock() = mode;
    }

    /// Makes each open connection silent for good. It stays open, and new ones work.
    pub(super) fn silence_connections(&self) {
        self.shared.silences.send_replace(());
    }

    /// Ends each open watch with 410, as after a compaction.
    pub(super) fn expire_watches(&self) {
        self.shared.expiries.send_replace(());
    }

    pub(super) fn record(&self) -> parking_lot::MutexGuard<'_, Record> {
        self.shared.record.lock()
    }
}

fn tls(pki: &Path) -> Result<(TlsAcceptor, TlsConnector), Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());

    let chain = vec![CertificateDer::from_pem_file(pki.join("apiserver.crt"))?];
    let key = PrivateKeyDer::from_pem_file(pki.join("apiserver.key"))?;
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
    let server = server.with_no_client_auth().with_single_cert(chain, key)?;

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(pki.join("ca.crt"))?)?;
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let client = client.with_root_certificates(roots).with_no_client_auth();

    Ok((Arc::new(server).into(), Arc::new(client).into()))
}

async fn accept(shared: Arc<Shared>) {
    let listener = TcpListener::bind((HOST, PORT)).await.expect("a free port");
    let mut connections = JoinSet::new();

    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(Arc::clone(&shared), stream));
    }
}

/// Serves one connection of the operator, through one of its own to the API server.
async fn serve(shared: Arc<Shared>, stream: TcpStream) -> Result<(), Error> {
    let mut silence = shared.silences.subscribe();
    stream.set_nodelay(true)?;
    let stream = shared.acceptor.accept(stream).await?;

    let upstream = TcpStream::connect((HOST, API_SERVER_PORT)).await?;
    upstream.set_nodelay(true)?;
    let upstream = shared.connector.connect(HOST.try_into()?, upstream).await?;
    let (sender, upstream) = hyper::client::conn::http1::handshake(TokioIo::new(upstream)).await?;
    let sender = Arc::new(tokio::sync::Mutex::new(sender));

    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (shared, sender) = (Arc::clone(&shared), Arc::clone(&sender));
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let mut request = Request::from_parts(head, body);
            if let Some(rejection) = shared.intercept(&mut request) {
                return Ok::<_, hyper::Error>(rejection);
            }

            let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
            let expiry = shared.expiries.subscribe();
            let mut sender = sender.lock().await;
            sender.ready().await?;
            let response = sender.send_request(request.map(Full::new)).await?;

            if is_watch && response.status().is_success() {
                return Ok(response.map(|body| until_expiry(body, expiry)));
            }
            Ok(response.map(BodyExt::boxed_unsync))
        }
    });

    let mut downstream =
        Box::pin(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = &mut downstream => {}
        _ = upstream => {
            // The end of a watch is still on its way.
            downstream.as_mut().graceful_shutdown();
            let _ = tokio::time::timeout(Duration::from_secs(1), &mut downstream).await;
        }
        // The socket stays open for as long as `downstream` exists.
        _ = silence.changed() => tokio::time::sleep(Duration::from_secs(600)).await,
    }
    Ok(())
}

/// Passes a watch on, and ends it with 410 at `expiry`, once its current event is complete.
fn until_expiry(body: Incoming, expiry: watch::Receiver<()>) -> Body {
    let frames = stream::unfold(Some((body, expiry, true)), |state| async move {
        let (mut body, mut expiry, is_between_events) = state?;

        tokio::select! {
            frame = body.frame() => {
                let frame = frame?;
                let is_complete = frame.as_ref().is_ok_and(|frame| frame.data_ref().is_some_and(|data| data.ends_with(b"\n")));
                Some((frame, Some((body, expiry, is_complete))))
            }
            _ = expiry.changed(), if is_between_events => {
                let event = json!({"type": "ERROR", "object": status(410, "Expired")});
                Some((Ok(Frame::data(format!("{event}\n").into())), None))
            }
        }
    });

    StreamBody::new(frames).boxed_unsync()
}

fn status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": reason, "reason": reason, "code": code})
}

impl Shared {
    /// The response in place of the API server's, if the mode rejects `request`.
    fn intercept(&self, request: &mut Request<Bytes>) -> Option<Response<Body>> {
        let mode = *self.mode.lock();
        let mut record = self.record.lock();
        record.requests += 1;

        let is_page = request.uri().query().is_some_and(|query| query.contains("limit="));
        let is_third = record.requests.is_multiple_of(3);
        let (code, reason, retry_after) = match mode {
            Mode::Throttling(seconds) if is_page || is_third => (429, "TooManyRequests", seconds),
            Mode::FailingPages if is_page && is_third => (500, "InternalError", 0),
            _ => {
                if request.method() == Method::PATCH && request.uri().path().contains("/leases/") {
                    record.follow_lease(request, mode == Mode::SkewingClock);
                }
                return None;
            }
        };

        record.rejected += 1;
        let body = Full::from(status(code, reason).to_string()).map_err(|never| match never {}).boxed_unsync();
        Response::builder().status(code).header("retry-after", retry_after).body(body).ok()
    }
}

impl Record {
    fn follow_lease(&mut self, request: &mut Request<Bytes>, is_skewed: bool) {
        let Ok(mut patch) = serde_json::from_slice::<Value>(request.body()) else { return };

        match patch["spec"].get("holderIdentity") {
            Some(Value::Null) => (self.released_at, self.acquired_at) = (Some(Instant::now()), None),
            Some(_) => drop(self.acquired_at.get_or_insert_with(Instant::now)),
            None => {}
        }

        let renewed = patch["spec"]["renewTime"].as_str().and_then(|time| time.parse::<jiff::Timestamp>().ok());
        if let Some(renewed) = renewed.filter(|_| is_skewed) {
            patch["spec"]["renewTime"] = format!("{:.6}", renewed - jiff::SignedDuration::from_secs(60)).into();
            *request.body_mut() = patch.to_string().into();
            request.headers_mut().remove("content-length");
        }
    }
}
