//! A gateway's listeners over loopback, in front of a real route table.

mod changes;
mod http;
mod limits;
mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use h2::client::SendRequest;
use lictor_identity::Credentials;
use lictor_route_table::{Header, Row};
use lictor_runtime::Tasks;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Edge;
use crate::Workers;
use crate::inbound::Drain;
use crate::io::socket::BoundPort;
use crate::outbound::{RouteTable, testing};
use crate::telemetry::Metrics;
use crate::testing::LIMIT;
use crate::testing::loopback::Application;

const CONNECTIONS_MAX: usize = 8;

/// An edge whose every listener has one route, to a backend of its own.
struct Gateway {
    edge: Edge,
    table: Arc<RouteTable>,
    metrics: Metrics,
    drain: Drain,
    tasks: Tasks,
    ca: Ca,
    /// The real port for each one in a test's listeners. A socket that does not listen reserves it.
    ports: BTreeMap<u64, BoundPort>,
}

struct Ca(CertifiedIssuer<'static, KeyPair>);

struct Leaf {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

/// An HTTP/1.1 response.
struct Response {
    status: u16,
    head: String,
    /// From a backend: its listener's name, and the head that it has received.
    body: String,
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Io for T {}

impl Gateway {
    /// Has the certificate `default`, for `*.example.test` and `example.test`.
    fn new() -> Self {
        let (metrics, drain, tasks) = (Metrics::new(CONNECTIONS_MAX, usize::MAX), Drain::new(), Tasks::new());
        let dialer = testing::dialer(Credentials::closed().1, &metrics, &tasks);
        let table = testing::table(dialer.clone());
        let edge = Edge::new(Arc::clone(&table), dialer, metrics.inbound.clone(), drain.clone(), Workers::default());
        let edge = edge.on_address(Ipv4Addr::LOCALHOST.into());
        let mut gateway = Self { edge, table, metrics, drain, tasks, ca: Ca::new("servers"), ports: BTreeMap::new() };
        gateway.renew();
        gateway
    }

    async fn with(listeners: Value) -> Self {
        let mut gateway = Self::new();
        assert_eq!(gateway.apply(json!({"listeners": listeners})).await, [""; 0]);
        gateway
    }

    /// Replaces the certificate `default`.
    fn renew(&mut self) -> Leaf {
        let leaf = self.ca.issue(&["*.example.test", "example.test"]);
        self.install("default", &leaf);
        leaf
    }

    fn install(&mut self, id: &str, leaf: &Leaf) {
        self.edge.set_certificate(id, &leaf.certificate.pem(), &leaf.key.serialize_pem()).unwrap();
    }

    /// Applies `header`, and returns its failures. A listener has the certificate `default` unless it names others.
    async fn apply(&mut self, mut header: Value) -> Vec<String> {
        let mut rows = Vec::new();
        for listener in header["listeners"].as_array_mut().unwrap() {
            listener["port"] = self.address(listener["port"].as_u64().unwrap()).port().into();
            listener.as_object_mut().unwrap().entry("certificates").or_insert(json!(["default"]));
            let name = listener["name"].as_str().unwrap();
            let (kind, backend) = match listener["protocol"].as_str().unwrap() {
                "Http" | "Https" => ("Http", start_backend(name.to_owned(), &self.tasks).await),
                "Tcp" => ("Tcp", Application::start(&self.tasks).await.address),
                _ => ("Tls", Application::start(&self.tasks).await.address),
            };
            let route = json!({"id": format!("Route/test/{name}"), "kind": kind, "attachments": [{"listener": name}],
                "rules": [{"backends": [{"backend": name, "weight": 1}]}]});
            rows.extend([testing::plain_backend(name, &[backend]), Row::Route(from_value(route).unwrap())]);
        }
        let header: Header = from_value(header).unwrap();
        rows.push(Row::Header(header.clone()));
        self.table.replace(rows);
        self.edge.apply(&header).iter().map(ToString::to_string).collect()
    }

    fn address(&mut self, port: u64) -> SocketAddr {
        self.ports.entry(port).or_insert_with(|| BoundPort::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap()).address()
    }

    async fn dial(&self, port: u64) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(self.ports[&port].address()).await?;
        stream.set_nodelay(true).map(|()| stream)
    }

    async fn connect(&self, port: u64) -> TcpStream {
        self.dial(port).await.unwrap()
    }

    async fn handshake(&self, port: u64, name: &str, config: &Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
        let name = name.to_owned().try_into().unwrap();
        soon(TlsConnector::from(Arc::clone(config)).connect(name, self.dial(port).await?)).await
    }

    async fn connect_tls(&self, port: u64, name: &str) -> TlsStream<TcpStream> {
        self.handshake(port, name, &self.ca.client(rustls::ALL_VERSIONS, None).into()).await.unwrap()
    }

    /// An HTTP/2 client on `stream`.
    async fn http2(&self, stream: impl Io) -> SendRequest<Bytes> {
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        self.tasks.spawn(async move { drop(connection.await) });
        sender
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, names: &[&str]) -> Leaf {
        self.certify(names, KeyPair::generate().unwrap())
    }

    fn certify(&self, names: &[&str], key: KeyPair) -> Leaf {
        let params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        Leaf { certificate: params.signed_by(&key, &self.0).unwrap(), key }
    }

    /// A client that trusts this CA, and presents `own`.
    fn client(&self, versions: &[&'static SupportedProtocolVersion], own: Option<&Leaf>) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(lictor_identity::material::provider());
        let builder = builder.with_protocol_versions(versions).unwrap().with_root_certificates(self.roots());
        let Some(own) = own else { return builder.with_no_client_auth() };
        let key = PrivateKeyDer::from_pem_slice(own.key.serialize_pem().as_bytes()).unwrap();
        builder.with_client_auth_cert(vec![own.certificate.der().clone()], key).unwrap()
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots
    }
}

impl Leaf {
    fn is_served_on(&self, stream: &TlsStream<TcpStream>) -> bool {
        stream.get_ref().1.peer_certificates().unwrap()[0] == *self.certificate.der()
    }
}

impl Response {
    /// The listener that has routed the request, or else the status.
    fn outcome(&self) -> String {
        if self.status == 200 { self.body.lines().next().unwrap().to_owned() } else { self.status.to_string() }
    }

    /// A header of the request, as the backend has received it.
    fn received(&self, name: &str) -> Option<&str> {
        self.body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Responds with `name` and the request's head. `/silent` gets no response, `/endless` one without end, and `/quiet`
/// one whose body never begins. `/early` gets one at once, and its upload is never read.
async fn start_backend(name: String, tasks: &Tasks) -> SocketAddr {
    async fn serve(name: String, stream: TcpStream) -> io::Result<()> {
        const UNSIZED: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";
        let mut stream = BufReader::new(stream);
        loop {
            let mut body = format!("{name}\n");
            while !body.ends_with("\r\n\r\n") {
                if stream.read_line(&mut body).await? == 0 {
                    return Ok(());
                }
            }
            match body.split(' ').nth(1) {
                Some("/silent") => break,
                Some("/quiet") => break stream.write_all(UNSIZED).await?,
                Some("/early") => {
                    stream.write_all(b"HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n").await?;
                    return std::future::pending().await;
                }
                Some("/endless") => {
                    stream.write_all(UNSIZED).await?;
                    tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await?;
                }
                _ => {}
            }
            stream
                .write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
                .await?;
        }
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    }
    let (listener, owner) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap(), tasks.clone());
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let name = name.clone();
            owner.spawn(async move { drop(serve(name, stream).await) });
        }
    });
    address
}

async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(LIMIT, future).await.expect("it happens in time")
}

/// Sends `GET /` for `host`.
async fn get(stream: &mut impl Io, host: &str) -> Response {
    send(stream, &format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")).await.unwrap()
}

async fn send(stream: &mut impl Io, request: &str) -> io::Result<Response> {
    stream.write_all(request.as_bytes()).await?;
    soon(response(stream)).await
}

async fn response(stream: &mut impl Io) -> io::Result<Response> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;
    Ok(Response { status: head[9..12].parse().unwrap(), head, body: String::from_utf8(body).unwrap() })
}

/// Whether `bytes` come back.
async fn echoes(stream: &mut impl Io, bytes: &[u8]) -> bool {
    let mut echo = vec![0; bytes.len()];
    stream.write_all(bytes).await.is_ok() && soon(stream.read_exact(&mut echo)).await.is_ok() && echo == bytes
}

/// Completes when the connection ends without another byte.
async fn closed(stream: &mut impl Io) {
    assert!(stream.read_u8().await.is_err());
}

/// Skips ahead, a second at a time, until `future` completes. Returns its output and the time that was skipped.
///
/// A clock that stays paused would jump to the next timer while bytes are still on their way.
async fn fast_forward<T>(future: impl Future<Output = T>) -> (T, Duration) {
    let mut future = std::pin::pin!(future);
    for skipped in (0..600).map(Duration::from_secs) {
        for _ in 0..50 {
            if let Some(output) = future.as_mut().now_or_never() {
                return (output, skipped);
            }
            tokio::task::yield_now().await;
        }
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(1)).await;
        tokio::time::resume();
    }
    panic!("nothing happens in ten minutes")
}

/// Asserts that `future` completes after about `limit`.
async fn expires<T>(limit: Duration, future: impl Future<Output = T>) -> T {
    let (output, elapsed) = fast_forward(future).await;
    assert!((limit * 2 / 3..limit * 3 / 2).contains(&elapsed), "after {elapsed:?} instead of {limit:?}");
    output
}
