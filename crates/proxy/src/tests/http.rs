//! Tests of what the HTTP engine does with connections, through an outbound and an inbound proxy over loopback.
//!
//! What config entries mean is tested against Envoy, in `tests/compat/http_mesh`.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_identity::{Credentials, MeshCa, Tls};
use lictor_proxy_config::{InboundPlan, InboundSettings, Limits, OutlierDetection, Protocol, UpstreamPlan};
use lictor_runtime::{Resolver, SeededRng, SystemClock, Tasks};
use lictor_types::Action;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use crate::inbound::intention::{IntentionsPublisher, Rules};
use crate::inbound::{Drain, Inbound, Intentions, MeshPorts};
use crate::io::Connections;
use crate::io::memory::{FORCED, Pressure};
use crate::outbound::{Dialer, Outbound, Upstream};
use crate::telemetry::{DirectionMetrics, Metrics};
use crate::testing::{LIMIT, certificate, instance, intention, mesh_ca, spiffe_id};

pub(super) const GET: &str = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
pub(super) const UPGRADE: &str =
    "GET /socket HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
pub(super) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// One instance of `web`, whose application is the test itself.
pub(super) struct Web {
    pub(super) address: SocketAddr,
    pub(super) application: TcpListener,
    pub(super) rules: IntentionsPublisher,
    pub(super) inbound: Inbound,
}

/// The sidecar of `api`, and its instances of `web`.
pub(super) struct Mesh {
    pub(super) local: SocketAddr,
    pub(super) upstream: Arc<Upstream>,
    pub(super) dialer: Dialer,
    pub(super) webs: Vec<Web>,
    pub(super) protocol: Protocol,
    pub(super) tasks: Tasks,
    pub(super) ca: MeshCa,
}

pub(super) async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

pub(super) fn credentials(ca: &MeshCa, service: &str) -> Credentials {
    let (publisher, credentials) = Credentials::closed();
    publisher.publish(certificate(ca, service));
    credentials
}

impl Mesh {
    pub(super) async fn start(protocol: Protocol, instances: usize) -> Self {
        let (ca, tasks, (listener, local)) = (mesh_ca(), Tasks::new(), listen().await);
        let dialer = Dialer {
            idle: crate::io::Connections::limited_to(10),
            tls: Tls::new(Arc::new(SystemClock)),
            credentials: credentials(&ca, "api"),
            resolver: Resolver::from_system(),
            locality: None,
            rng: Arc::new(SeededRng::new(5)),
            connections: Connections::limited_to(100),
            counters: Arc::default(),
            tasks: tasks.clone(),
            rejections: Arc::default(),
            own_address: None,
            ports: Arc::default(),
        };
        let upstream = Arc::new(Upstream::new("web".parse().unwrap(), spiffe_id("web")));
        tasks.spawn(Outbound::new(Arc::clone(&upstream), dialer.clone()).serve(listener));
        let mut mesh = Self { local, upstream, dialer, webs: Vec::new(), protocol, tasks, ca };
        for _ in 0..instances {
            let ((application, application_address), (listener, address)) = (listen().await, listen().await);
            let (rules, intentions) = Intentions::closed();
            let inbound = Inbound {
                service: "web".parse().unwrap(),
                application: application_address.ip().into(),
                main_port: application_address.port(),
                ports: MeshPorts::default(),
                serves_taps: true,
                external: None,
                tls: Tls::new(Arc::new(SystemClock)),
                rng: Arc::new(SeededRng::new(6)),
                credentials: credentials(&mesh.ca, "web"),
                intentions,
                handshakes: Connections::limited_to(100),
                connections: Connections::limited_to(100),
                counters: Arc::default(),
                drain: Drain::new(),
                tasks: mesh.tasks.clone(),
            };
            mesh.tasks.spawn(inbound.clone().serve(listener));
            mesh.webs.push(Web { address, application, rules, inbound });
        }
        mesh.permit(json!([]));
        mesh.plan(|_| {});
        mesh
    }

    /// Gives `api` these permissions, or allows all if there are none.
    pub(super) fn permit(&self, permissions: Value) {
        let mut allowed = intention("api", "web", Action::Allow);
        allowed.source.permissions = serde_json::from_value(permissions).unwrap();
        let settings = InboundSettings { protocol: self.protocol, ..InboundSettings::default() };
        let plan = InboundPlan { service: "web".into(), intentions: vec![allowed], settings, ..InboundPlan::default() };
        self.webs.iter().for_each(|web| web.rules.publish(Rules::of(plan.clone())));
    }

    pub(super) fn plan(&self, change: impl FnOnce(&mut UpstreamPlan)) {
        self.upstream.apply(self.changed_plan(change));
    }

    pub(super) fn changed_plan(&self, change: impl FnOnce(&mut UpstreamPlan)) -> UpstreamPlan {
        let instances: Vec<_> = self.webs.iter().map(|web| instance("web", &web.address.to_string())).collect();
        let mut plan = UpstreamPlan { protocol: self.protocol, ..UpstreamPlan::direct("web", "dc1", &instances) };
        change(&mut plan);
        plan
    }

    /// A new connection of `api` that has sent `bytes`.
    pub(super) async fn send(&self, bytes: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.local).await.unwrap();
        write(&mut stream, bytes).await;
        stream
    }

    /// The next connection to the first instance's application.
    pub(super) async fn accept(&self) -> TcpStream {
        timeout(LIMIT, self.webs[0].application.accept()).await.expect("the application gets a connection").unwrap().0
    }

    /// Lets hyper serve instance `at`, always with `status`. Returns the count of its requests.
    pub(super) fn serve(&mut self, at: usize, status: u16) -> Arc<AtomicUsize> {
        let unused = TcpListener::from_std({
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            listener
        });
        let listener = std::mem::replace(&mut self.webs[at].application, unused.unwrap());
        let (count, tasks) = (Arc::new(AtomicUsize::new(0)), self.tasks.clone());
        let counted = Arc::clone(&count);
        self.tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let counted = Arc::clone(&counted);
                let service = service_fn(move |_: Request<Incoming>| {
                    counted.fetch_add(1, Ordering::SeqCst);
                    std::future::ready(Ok::<_, Infallible>(
                        Response::builder().status(status).body("ok".to_owned()).unwrap(),
                    ))
                });
                let server = hyper_util::server::conn::auto::Builder::new(tasks.executor());
                tasks.spawn(async move { drop(server.serve_connection(TokioIo::new(stream), service).await) });
            }
        });
        count
    }

    /// The metrics of `api`'s outbound side and of the first instance's inbound side.
    pub(super) fn metrics(&self) -> String {
        let (Inbound { counters, connections, .. }, dialer) = (self.webs[0].inbound.clone(), self.dialer.clone());
        let outbound = DirectionMetrics { counters: dialer.counters, connections: dialer.connections };
        Metrics { inbound: DirectionMetrics { counters, connections }, outbound, ..Metrics::new(0, 0) }.render()
    }

    pub(super) async fn has_metric(&self, sample: &str) {
        let appears = async {
            while !self.metrics().lines().any(|line| line.strip_prefix("lictor_sidecar_") == Some(sample)) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(timeout(LIMIT, appears).await.is_ok(), "{sample} is not in\n{}", self.metrics());
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

pub(super) async fn write(stream: &mut TcpStream, bytes: &str) {
    stream.write_all(bytes.as_bytes()).await.unwrap();
}

/// Reads up to and including `end`.
pub(super) async fn read(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let byte = timeout(LIMIT, stream.read_u8()).await.unwrap_or_else(|_| panic!("no {end:?} after {text:?}"));
        text.push(char::from(byte.unwrap_or_else(|error| panic!("{error} after {text:?}"))));
    }
    text
}

/// Reads until the connection ends. Returns the text, and whether it ended cleanly.
pub(super) async fn rest(stream: &mut TcpStream) -> (String, bool) {
    let mut bytes = Vec::new();
    let ended = timeout(LIMIT, stream.read_to_end(&mut bytes)).await.expect("the connection ends");
    (String::from_utf8_lossy(&bytes).into(), ended.is_ok())
}

/// Responds to the request that has arrived at `application`, and reads the response from `client`.
pub(super) async fn respond(application: &mut TcpStream, client: &mut TcpStream) -> (String, String) {
    let request = read(application, "\r\n\r\n").await;
    write(application, OK).await;
    (request, read(client, "\r\n\r\nok").await)
}

pub(super) async fn pass(time: Duration) {
    tokio::time::pause();
    // In steps, so that timers which follow each other all fire.
    for _ in 0..time.as_millis() / 500 {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    tokio::time::resume();
}

#[tokio::test]
async fn connections_are_pooled_survive_idleness_and_expire() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut client = mesh.send("GET / HTTP/1.1\r\nHost: web\r\nX-Mixed-Case: 1\r\n\r\n").await;
    let mut application = mesh.accept().await;
    let (request, response) = respond(&mut application, &mut client).await;
    assert!(request.contains("X-Mixed-Case: 1") && response.contains("Content-Length: 2"), "{request}{response}");
    respond(&mut application, &mut mesh.send(GET).await).await;

    pass(Duration::from_secs(40)).await;
    assert_eq!(rest(&mut application).await, (String::new(), true), "the application's idle connection is closed");
    write(&mut client, GET).await;
    let mut application = mesh.accept().await;
    respond(&mut application, &mut client).await;
    mesh.has_metric(r#"handshakes_total{direction="outbound",outcome="succeeded"} 1"#).await;
    mesh.has_metric(r#"key_exchanges_total{direction="outbound",group="X25519MLKEM768"} 1"#).await;
    mesh.has_metric(
        r#"requests_total{direction="inbound",service="web",peer="api",code="200",grpc_status="",failure=""} 3"#,
    )
    .await;
    mesh.has_metric(r#"pool_connections{peer="web",state="idle"} 1"#).await;

    // linkerd2 #5211: the application closes a pooled connection.
    application.shutdown().await.unwrap();
    rest(&mut application).await;
    write(&mut client, GET).await;
    respond(&mut mesh.accept().await, &mut client).await;

    // ztunnel #1637: a pool outlived its instance.
    mesh.upstream.update(&[]);
    timeout(LIMIT, mesh.webs[0].inbound.connections.all_closed()).await.expect("the pool ends with its instance");
}

#[tokio::test]
async fn slow_request_head_gets_408_but_a_split_one_is_served() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.plan(|plan| plan.needs_http = true);
    let (mut split, mut slow) = (mesh.send("GET / HTTP/1.1\r\nHo").await, mesh.send("GET / HTTP/1.1\r\nHo").await);
    mesh.has_metric(r#"connections_total{direction="outbound",outcome="carried"} 2"#).await;
    pass(Duration::from_secs(10)).await;
    write(&mut split, "st: web\r\n\r\n").await;
    write(&mut slow, "s").await;
    let mut application = mesh.accept().await;
    respond(&mut application, &mut split).await;
    pass(Duration::from_secs(25)).await;
    assert!(rest(&mut slow).await.0.starts_with("HTTP/1.1 408 "));
    write(&mut split, GET).await;
    respond(&mut mesh.accept().await, &mut split).await;
}

#[tokio::test]
async fn new_denial_ends_only_the_streams_and_websockets_that_it_covers() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut open = Vec::new();
    for (request, response) in [
        (UPGRADE, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nfirst"),
        ("GET /stream HTTP/1.1\r\nHost: web\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\nfirst"),
        ("GET /allowed HTTP/1.1\r\nHost: web\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\nfirst"),
    ] {
        let (mut client, mut application) = (mesh.send(request).await, mesh.accept().await);
        read(&mut application, "\r\n\r\n").await;
        write(&mut application, response).await;
        read(&mut client, "first").await;
        open.push((client, application));
    }
    mesh.permit(json!([{"Action": "allow", "HTTP": {"PathExact": "/allowed"}}]));
    for (client, application) in &mut open[..2] {
        let (text, is_clean) = rest(client).await;
        assert!(!is_clean && !text.contains("0\r\n\r\n"), "a stream that is cut must not look complete: {text:?}");
        rest(application).await;
    }
    let (client, application) = &mut open[2];
    write(application, "second").await;
    read(client, "second").await;
}

/// Pingora CVE-2026-2833: bytes behind an upgrade request passed before the 101.
#[tokio::test]
async fn bytes_behind_a_refused_upgrade_are_authorized_as_a_request() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.permit(json!([{"Action": "allow", "HTTP": {"PathExact": "/socket"}}]));
    let mut client = mesh.send(&format!("{UPGRADE}GET /secret HTTP/1.1\r\nHost: web\r\n\r\n")).await;
    let mut application = mesh.accept().await;
    respond(&mut application, &mut client).await;
    assert!(read(&mut client, "RBAC: access denied").await.starts_with("HTTP/1.1 403 "));
    application.shutdown().await.unwrap();
    assert_eq!(rest(&mut application).await.0, "");
}

#[tokio::test]
async fn request_body_that_breaks_off_does_not_look_complete() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let client = mesh.send("GET / HTTP/1.1\r\nHost: web\r\nTransfer-Encoding: chunked\r\n\r\n4\r\npart\r\n").await;
    let mut application = mesh.accept().await;
    read(&mut application, "part\r\n").await;
    drop(client);
    assert_eq!(rest(&mut application).await.0, "");
}

#[tokio::test]
async fn http2_server_that_speaks_before_a_late_client_is_served() {
    const EMPTY_SETTINGS: &str = "\0\0\0\x04\0\0\0\0\0";
    let mesh = Mesh::start(Protocol::Grpc, 1).await;
    let (late, mut unused) = (mesh.send("").await, mesh.accept().await);
    write(&mut unused, EMPTY_SETTINGS).await;
    assert_eq!(rest(&mut unused).await.0, "", "the proxy closes the connection that it no longer needs");

    let (mut client, connection) = h2::client::handshake(late).await.unwrap();
    mesh.tasks.spawn(async move { drop(connection.await) });
    let request = hyper::Request::get("http://web/").header("x-forwarded-client-cert", "forged");
    let _open = client.send_request(request.body(()).unwrap(), true).unwrap();

    let mut application = h2::server::handshake(mesh.accept().await).await.unwrap();
    let (received, _reply) = timeout(LIMIT, application.accept()).await.unwrap().unwrap().unwrap();
    let identity = received.headers()["x-forwarded-client-cert"].to_str().unwrap();
    assert!(identity.ends_with("/svc/api") && !identity.contains("forged"), "{identity}");
}

#[tokio::test]
async fn other_protocols_pass_until_a_rule_needs_http() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut binary = mesh.send("\0\0binary").await;
    let mut application = mesh.accept().await;
    read(&mut application, "\0\0binary").await;
    let (mut silent, mut greeter) = (mesh.send("").await, mesh.accept().await);
    write(&mut greeter, "220 ready").await;
    read(&mut silent, "220 ready").await;
    mesh.has_metric(r#"connections_not_http_total{direction="inbound"} 2"#).await;

    // Waiting before the first request does not evade the proxy.
    let (mut late, _unused) = (mesh.send("").await, mesh.accept().await);
    write(&mut late, "GET /a/../b HTTP/1.1\r\nHost: web\r\nx-forwarded-client-cert: forged\r\n\r\n").await;
    let (request, _) = respond(&mut mesh.accept().await, &mut late).await;
    assert!(request.starts_with("GET /b ") && !request.contains("forged"), "{request}");

    mesh.permit(json!([{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]));
    assert!(!rest(&mut binary).await.1 && !rest(&mut silent).await.1);
}

#[tokio::test]
async fn drain_finishes_requests_and_does_not_wait_for_idle_connections() {
    for protocol in [Protocol::Http, Protocol::Http2] {
        let mut mesh = Mesh::start(protocol, 1).await;
        mesh.serve(0, 200);
        let mut client = mesh.send(GET).await;
        read(&mut client, "ok").await;
        let Inbound { drain, connections, .. } = mesh.webs[0].inbound.clone();
        drain.begin();
        write(&mut client, GET).await;
        assert!(read(&mut client, "ok").await.starts_with("HTTP/1.1 200 "));
        timeout(LIMIT, drain.finish(&connections, Instant::now() + 2 * LIMIT)).await.expect("pooled connections close");
        assert_eq!(connections.open(), 0);
    }
}

#[tokio::test]
async fn failing_instance_is_ejected_and_a_dead_one_costs_no_request() {
    let mut mesh = Mesh::start(Protocol::Http, 3).await;
    let (healthy, failing) = (mesh.serve(0, 200), mesh.serve(1, 500));
    mesh.webs[2].address = listen().await.1;
    mesh.plan(|plan| {
        plan.settings.outliers =
            OutlierDetection { max_failures: Some(2), max_ejection_percent: Some(100), ..Default::default() };
    });
    let mut client = mesh.send("").await;
    let mut requests = 0;
    // A slow handshake may suspend an instance for some seconds, so the number of requests varies.
    while healthy.load(Ordering::SeqCst) < 20 || failing.load(Ordering::SeqCst) < 2 {
        write(&mut client, GET).await;
        read(&mut client, "ok").await;
        requests += 1;
    }
    assert_eq!((failing.load(Ordering::SeqCst), healthy.load(Ordering::SeqCst)), (2, requests - 2));
    mesh.has_metric(r#"ejections_total{peer="web",reason="5xx"} 1"#).await;
}

#[tokio::test]
async fn memory_pressure_sheds_new_work_then_bulk_data_then_everything() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let mut idle = mesh.send(GET).await;
    let mut application = mesh.accept().await;
    respond(&mut application, &mut idle).await;
    let upload = "PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: 99999\r\n\r\n";
    let (mut bulk, bulk_body) = (mesh.send(upload).await, format!("{}.", "a".repeat(10_000)));
    read(&mut application, "\r\n\r\n").await;
    let (mut trickle, mut other) = (mesh.send(upload).await, mesh.accept().await);

    FORCED.set(Some(Pressure::High));
    write(&mut idle, GET).await;
    assert!(read(&mut idle, "proxy is overloaded").await.starts_with("HTTP/1.1 503 "));
    assert_eq!(rest(&mut TcpStream::connect(mesh.local).await.unwrap()).await, (String::new(), false));
    write(&mut bulk, &bulk_body).await;
    assert_eq!(read(&mut application, ".").await, bulk_body);

    FORCED.set(Some(Pressure::Critical));
    write(&mut bulk, &bulk_body).await;
    assert_eq!(rest(&mut application).await.0, "");
    write(&mut trickle, "small").await;
    read(&mut other, "small").await;

    FORCED.set(Some(Pressure::Exhausted));
    write(&mut trickle, "small").await;
    assert_eq!(rest(&mut other).await.0, "");
    FORCED.set(None);
}

#[tokio::test]
async fn requests_beyond_the_limits_wait_and_then_overflow() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let limits = Limits { connections: Some(1), pending_requests: Some(1), concurrent_requests: None };
    mesh.plan(|plan| plan.settings.limits = Some(limits));
    let (mut first, mut application) = (mesh.send(GET).await, mesh.accept().await);
    let mut second = mesh.send(GET).await;
    mesh.has_metric(r#"requests_open{direction="outbound",service="api",peer="web"} 2"#).await;
    assert!(read(&mut mesh.send(GET).await, "overflow").await.starts_with("HTTP/1.1 503 "));
    respond(&mut application, &mut first).await;
    respond(&mut application, &mut second).await;
}

#[tokio::test]
async fn request_timeout_starts_at_the_last_byte_and_idle_timeout_at_any() {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.plan(|plan| {
        plan.routes[0].request_timeout = Some(Duration::from_secs(100));
        plan.routes[0].idle_timeout = Some(Duration::from_secs(200));
    });
    let upload = "PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\na";
    let (mut slow, mut application) = (mesh.send(upload).await, mesh.accept().await);
    let (mut stalled, mut other) = (mesh.send(upload).await, mesh.accept().await);
    read(&mut application, "\r\n\r\na").await;
    read(&mut other, "\r\n\r\na").await;
    pass(Duration::from_secs(150)).await;
    write(&mut slow, "b").await;
    read(&mut application, "b").await;
    pass(Duration::from_secs(101)).await;
    assert!(read(&mut slow, "upstream request timeout").await.starts_with("HTTP/1.1 504 "));
    assert!(read(&mut stalled, "stream timeout").await.starts_with("HTTP/1.1 408 "));
    // The application's request is cancelled too.
    rest(&mut application).await;
}
