//! Filters in a real route table, between a client and backends on loopback.

mod edits;
mod external_auth;
mod guards;
mod logins;
mod mirrors;

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_identity::Credentials;
use lictor_route_table::Row;
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::*;
use crate::http::exchange::Client;
use crate::http::server::{Handler, Responding, Server};
use crate::outbound::{RouteTable, testing};
use crate::telemetry::Metrics;
use crate::testing::{LIMIT, client};

/// The listener `http` on port 8080, as filters see it, with the backend `main`.
struct Gateway {
    table: Arc<RouteTable>,
    address: SocketAddr,
    main: Backend,
    tasks: Tasks,
}

struct Listener(Arc<RouteTable>);

/// The requests that a backend has received completely.
struct Backend(mpsc::Receiver<Request<Bytes>>);

/// A response as the client reads it.
struct Reply {
    status: u16,
    head: String,
    body: String,
}

impl Handler for Listener {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        message::accept(&mut head, &client).unwrap();
        self.0.respond("http", head, body, client, None)
    }
}

impl Gateway {
    async fn start() -> Self {
        let (metrics, tasks) = (Metrics::new(100, 100), Tasks::new());
        let table = testing::table(testing::dialer(Credentials::closed().1, &metrics, &tasks));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, owner) = (listener.local_addr().unwrap(), tasks.clone());
        let handler: Arc<dyn Handler> = Arc::new(Listener(Arc::clone(&table)));
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (handler, client, tasks) = (Arc::clone(&handler), Arc::new(client()), owner.clone());
                let server = Server { handler, client, counters: Arc::default(), tasks, head_max: 65_536 };
                owner.spawn(server.serve(stream.into(), Box::pin(std::future::pending())));
            }
        });
        let response = |_: &Request<Bytes>| {
            Response::builder()
                .header("x-old", "1")
                .header("access-control-allow-origin", "*")
                .body("ok".into())
                .unwrap()
        };
        let main = Backend::start(&table, "main", &tasks, response).await;
        let gateway = Self { table, address, main, tasks };
        gateway.listen(json!([]));
        gateway
    }

    async fn with(filters: Value) -> Self {
        let gateway = Self::start().await;
        gateway.route("/", filters);
        gateway
    }

    fn listen(&self, filters: Value) {
        self.apply(Row::Header(
            from_value(json!({"listeners": [{"name": "http", "port": 8080, "filters": filters}]})).unwrap(),
        ));
    }

    /// Sets the route for `prefix`, which leads to `main`.
    fn route(&self, prefix: &str, filters: Value) {
        self.route_with(prefix, filters, json!([]));
    }

    fn route_with(&self, prefix: &str, filters: Value, of_backend: Value) {
        let backends = json!([{"backend": "main", "weight": 1, "filters": of_backend}]);
        let rule = json!({"matches": [{"PathPrefix": prefix}], "filters": filters, "backends": backends});
        let id = format!("HTTPRoute/test/r{}", prefix.replace('/', ""));
        self.apply(Row::Route(
            from_value(json!({"id": id, "attachments": [{"listener": "http"}], "rules": [rule]})).unwrap(),
        ));
    }

    fn apply(&self, row: Row) {
        self.table.apply(vec![(row.name(), Some(row))]);
    }

    /// Sends `METHOD TARGET` and lines of headers, without a body.
    async fn send(&self, request: &str) -> Reply {
        self.send_body(request, "").await
    }

    async fn post(&self, body: &str) -> Reply {
        self.send_body(&format!("POST /\ncontent-length: {}", body.len()), body).await
    }

    async fn post_chunks(&self, chunks: &[&str]) -> Reply {
        let body: String = chunks.iter().chain(&[""]).map(|it| format!("{:x}\r\n{it}\r\n", it.len())).collect();
        self.send_body("POST /\ntransfer-encoding: chunked", &body).await
    }

    async fn send_body(&self, request: &str, body: &str) -> Reply {
        let mut lines = request.lines();
        let first = lines.next().unwrap();
        let host = if request.contains("\nhost: ") { "" } else { "host: shop.test:1234\r\n" };
        let headers: String = lines.map(|line| format!("{line}\r\n")).collect();
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(format!("{first} HTTP/1.1\r\n{host}{headers}\r\n{body}").as_bytes()).await.unwrap();
        timeout(LIMIT, Reply::read(stream)).await.expect("the gateway responds")
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Backend {
    /// Serves HTTP/1.1 and HTTP/2 as the backend `id` of `table`. A gRPC response gets the status OK in its trailers.
    async fn start(
        table: &RouteTable,
        id: &str,
        tasks: &Tasks,
        respond: fn(&Request<Bytes>) -> Response<Bytes>,
    ) -> Self {
        let (listener, (sender, received)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), mpsc::channel(1000));
        let row = testing::plain_backend(id, &[listener.local_addr().unwrap()]);
        table.apply(vec![(row.name(), Some(row))]);
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            let sender = sender.clone();
            async move {
                let (head, body) = request.into_parts();
                let request = Request::from_parts(head, body.collect().await?.to_bytes());
                let response = respond(&request);
                drop(sender.send(request).await);
                let is_grpc = message::is_grpc(&response.headers().clone().into());
                let trailers = is_grpc
                    .then(|| Ok::<_, Infallible>(crate::testing::head("GET /\ngrpc-status: 0").headers.into_map()));
                Ok::<_, hyper::Error>(response.map(|body| Full::new(body).with_trailers(std::future::ready(trailers))))
            }
        });
        let owner = tasks.clone();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, service) =
                    (hyper_util::server::conn::auto::Builder::new(owner.executor()), service.clone());
                owner.spawn(async move { drop(server.serve_connection(TokioIo::new(stream), service).await) });
            }
        });
        Self(received)
    }

    async fn next(&mut self) -> Request<Bytes> {
        timeout(LIMIT, self.0.recv()).await.expect("the backend gets a request").unwrap()
    }
}

impl Reply {
    async fn read(mut stream: TcpStream) -> Self {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        let mut reply = Self { status: head[9..12].parse().unwrap(), head, body: String::new() };
        let length = reply.header("content-length").parse().unwrap_or(0);
        stream.take(length).read_to_string(&mut reply.body).await.unwrap();
        reply
    }

    /// All values of a header, joined.
    fn header(&self, name: &str) -> String {
        let fields = self.head.lines().filter_map(|line| line.split_once(": "));
        fields.filter(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1).collect::<Vec<_>>().join("|")
    }
}

/// All values of a request's header, joined.
fn header(request: &Request<Bytes>, name: &str) -> String {
    request.headers().get_all(name).iter().map(|it| it.to_str().unwrap()).collect::<Vec<_>>().join("|")
}

/// A filter of the type `kind`.
fn filter(kind: &str, mut fields: Value) -> Value {
    fields["type"] = kind.into();
    fields
}
