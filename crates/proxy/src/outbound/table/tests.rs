//! Tests of route tables over loopback, behind a listener that only passes requests on.

mod backends;
mod matching;
mod policies;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http_body_util::BodyExt;
use hyper::client::conn::http1::SendRequest;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use lictor_identity::{Credentials, MeshCa};
use lictor_proxy_config::UpstreamPlan;
use lictor_route_table::Row;
use lictor_rpc::testing::{FakeDatacenter, at};
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::{Answer, NodeService, ServiceName, service};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::testing::{dialer, plain_backend, watcher};
use super::{RouteContext, RouteTable};
use crate::PlanSource;
use crate::head::Head;
use crate::http::exchange::Client;
use crate::http::server::{Handler, Incoming, Responding};
use crate::outbound::OnDemand;
use crate::outbound::http::admit;
use crate::telemetry::Metrics;
use crate::testing::parts;
use crate::testing::{LIMIT, certificate, head, mesh_ca, spiffe_id};

/// The name of the only listener.
const LISTENER: &str = "main";

/// The table of the gateway `api`.
struct Gateway {
    table: Arc<RouteTable>,
    servers: Arc<FakeDatacenter>,
    plans: Arc<Plans>,
    metrics: Metrics,
    ca: MeshCa,
    tasks: Tasks,
}

/// Gives every upstream one plan, and counts the watches.
#[derive(Default)]
struct Plans {
    plan: Mutex<UpstreamPlan>,
    watches: AtomicUsize,
}

/// An HTTP server. It responds with `NAME VERSION PATH`, and with the status that a path `/STATUS/COUNT` names to its
/// first `COUNT` requests. It never responds to the first request for `/slow`.
#[derive(Clone)]
struct App {
    name: &'static str,
    address: SocketAddr,
    connections: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
}

struct Front(Arc<RouteTable>);

/// A client's connection to the gateway.
struct Caller(SendRequest<String>);

fn credentials(ca: &MeshCa, service: &str) -> Credentials {
    let (publisher, credentials) = Credentials::closed();
    publisher.publish(certificate(ca, service));
    credentials
}

fn route(name: &str, rules: Value) -> Row {
    route_with(json!({"id": format!("HTTPRoute/shop/{name}"), "rules": rules}))
}

fn route_with(mut route: Value) -> Row {
    route.as_object_mut().unwrap().entry("attachments").or_insert(json!([{"listener": LISTENER}]));
    Row::Route(serde_json::from_value(route).unwrap())
}

/// A rule that sends `prefix` to `backend`.
fn rule(prefix: &str, backend: &str) -> Value {
    json!({"matches": [{"PathPrefix": prefix}], "backends": [{"backend": backend, "weight": 1}]})
}

fn backend(row: Value) -> Row {
    Row::Backend(serde_json::from_value(row).unwrap())
}

fn millis(count: u32) -> Value {
    json!({"secs": 0, "nanos": count * 1_000_000})
}

impl Gateway {
    fn start() -> Self {
        let (ca, tasks, metrics, plans) = (mesh_ca(), Tasks::new(), Metrics::new(100, 100), Arc::<Plans>::default());
        let servers = FakeDatacenter::answering(at(1, Answer::Pod(None)));
        let dialer = dialer(credentials(&ca, "api"), &metrics, &tasks);
        let on_demand = OnDemand::with_plans(dialer, Arc::<Plans>::clone(&plans), spiffe_id("api"));
        let table = RouteTable::new(RouteContext::with(Arc::new(on_demand), watcher(&servers), Box::new(|| true)));
        Self { table, servers, plans, metrics, ca, tasks }
    }

    fn set(&self, rows: impl IntoIterator<Item = Row>) {
        self.table.apply(rows.into_iter().map(|row| (row.name(), Some(row))).collect());
    }

    /// The client's end of a new connection, and the gateway's.
    async fn accept(&self) -> (TcpStream, crate::io::stream::Stream, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let ((accepted, remote), dialer) = (listener.accept().await.unwrap(), self.table.dialer());
        let client = Client::between(remote, listener.local_addr().unwrap(), dialer.tls.clock(), &dialer.rng);
        (caller, accepted.into(), client)
    }

    async fn connect(&self) -> Caller {
        let ((caller, accepted, client), table) = (self.accept().await, Arc::clone(&self.table));
        self.tasks.spawn(async move {
            let (front, edge) = (Arc::new(Front(Arc::clone(&table))), Arc::clone(table.context.local_edge()));
            table.dialer().serve_http(front, (accepted, client.into()), edge, None).await;
        });
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(caller)).await.unwrap();
        self.tasks.spawn(async move { drop(connection.await) });
        Caller(sender)
    }

    /// `STATUS BODY` of the response to a GET of `path` on a new connection.
    async fn get(&self, path: &str) -> String {
        self.connect().await.send(&format!("GET {path}")).await.0
    }

    async fn status(&self, path: &str) -> String {
        self.get(path).await[..3].to_owned()
    }

    async fn app(&self, name: &'static str) -> App {
        let (app, listener) = App::bind(name, "127.0.0.1").await;
        app.serve_plain(listener, &self.tasks);
        app
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Handler for Front {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        admit(&mut head, &client).unwrap();
        self.0.respond(LISTENER, head, body, client, None)
    }
}

impl Caller {
    /// Sends a request as [`head`] reads it. Returns `STATUS BODY` and the headers.
    async fn send(&mut self, request: &str) -> (String, HeaderMap) {
        let mut head = parts(head(request));
        head.headers.entry("host").or_insert("shop.example".parse().unwrap());
        self.0.ready().await.unwrap();
        let sent = timeout(LIMIT, self.0.send_request(Request::from_parts(head, String::new()))).await;
        let (head, body) = sent.expect("a response arrives").unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (format!("{} {}", head.status.as_u16(), String::from_utf8_lossy(&body)), head.headers)
    }
}

impl App {
    async fn bind(name: &'static str, host: &str) -> (Self, TcpListener) {
        let listener = TcpListener::bind(SocketAddr::new(host.parse().unwrap(), 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        (Self { name, address, connections: Arc::default(), requests: Arc::default() }, listener)
    }

    fn serve_plain(&self, listener: TcpListener, tasks: &Tasks) {
        let (app, owner) = (self.clone(), tasks.clone());
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                app.serve(stream, &owner);
            }
        });
    }

    fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, tasks: &Tasks) {
        self.connections.fetch_add(1, Ordering::SeqCst);
        let (name, requests) = (self.name, Arc::clone(&self.requests));
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            let (earlier, path) = (requests.fetch_add(1, Ordering::SeqCst), request.uri().path().to_owned());
            let shown = if path.ends_with("/scheme") { request.uri().scheme_str().unwrap() } else { &path };
            let body = format!("{name} {:?} {shown}", request.version());
            async move {
                if path == "/slow" && earlier == 0 {
                    std::future::pending::<()>().await;
                }
                let numbers: Vec<u16> = path.split('/').filter_map(|it| it.parse().ok()).collect();
                let status = match numbers[..] {
                    [status, count] if earlier < usize::from(count) => status,
                    _ => 200,
                };
                Ok::<_, Infallible>(Response::builder().status(status).body(body).unwrap())
            }
        });
        let server = hyper_util::server::conn::auto::Builder::new(tasks.executor());
        tasks.spawn(async move { drop(server.serve_connection(TokioIo::new(stream), service).await) });
    }

    /// The backend with the app's name.
    fn row(&self) -> Row {
        plain_backend(self.name, &[self.address])
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// The number of requests since the last call.
    fn take_requests(&self) -> usize {
        self.requests.swap(0, Ordering::SeqCst)
    }
}

impl PlanSource for Plans {
    fn inbound<'a>(
        &'a self,
        _: &'a ServiceName,
        _: NodeService,
        _: &'a mut (dyn FnMut(lictor_proxy_config::InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(std::future::pending())
    }

    fn upstream<'a>(
        &'a self,
        _: NodeService,
        _: service::Upstream,
        publish: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        self.watches.fetch_add(1, Ordering::SeqCst);
        publish(self.plan.lock().clone());
        Box::pin(std::future::pending())
    }
}
