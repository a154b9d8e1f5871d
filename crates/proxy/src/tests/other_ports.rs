//! Tests of the intentions and the HTTP at a service's other ports, through both proxies over loopback.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lictor_agent_core::proxy::plans::PlanExtension;
use lictor_proxy_config::{InboundPlan, InboundSettings, Protocol, Rewrite};
use lictor_runtime::transport::Boxed;
use lictor_types::intention_ports::DeclaredPorts;
use lictor_types::{Action, Intention};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{advance, pause, resume, timeout};

use super::http::{Mesh, listen};
use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::response::ResponseBody;
use crate::http::server::Incoming;
use crate::inbound::guard::{Guard, Guarding};
use crate::inbound::intention::Rules;
use crate::outbound::OutboundConnection;
use crate::testing::{LIMIT, intention};

/// A mesh whose instances have the ports `http` (the main one), `admin` and `db`. Only `db` has no HTTP.
struct Ports {
    mesh: Mesh,
    numbers: [u16; 3],
}

const MAIN: usize = 0;
const ADMIN: usize = 1;
const DB: usize = 2;
const NAMES: [&str; 3] = ["http", "admin", "db"];

/// Responds to each message that ends with an empty line, with `name` and the message's first line. It fails the path
/// `/fails-at/NAME`.
async fn serve(listener: TcpListener, name: String) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut stream, _)) = listener.accept().await {
        let name = name.clone();
        connections.spawn(async move {
            while let Some(message) = read_until(&mut stream, "\r\n\r\n").await {
                let body = format!("{name}: {}.", message.lines().next().unwrap());
                let status = if message.contains(&format!("/fails-at/{name} ")) { "500 Error" } else { "200 OK" };
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                if message.contains("/slow") {
                    // Longer than the main port's timeouts.
                    let _expired = timeout(Duration::from_millis(50), std::future::pending::<()>()).await;
                }
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
    }
}

/// `None` if the stream ends first.
async fn read_until(stream: &mut TcpStream, end: &str) -> Option<String> {
    let mut read = String::new();
    while !read.ends_with(end) {
        read.push(timeout(LIMIT, stream.read_u8()).await.expect("a byte or the end").ok()?.into());
    }
    Some(read)
}

/// The body of the application's response, if the request reaches it.
async fn request(stream: &mut TcpStream, line: &str) -> Option<String> {
    stream.write_all(format!("{line}\r\nHost: web\r\n\r\n").as_bytes()).await.ok()?;
    read_until(stream, "\r\n\r\n").await.filter(|head| head.starts_with("HTTP/1.1 200"))?;
    read_until(stream, "HTTP/1.1.").await
}

fn source(name: &str, permissions: Value, ports: Value) -> Intention {
    let mut allowed = intention(name, "web", Action::Allow);
    allowed.source.permissions = serde_json::from_value(permissions).unwrap();
    allowed.source.confine_to(serde_json::from_value(ports).unwrap()).unwrap();
    allowed
}

impl Ports {
    /// Each instance has an address of its own, and the same ports.
    async fn start(instances: u8) -> Self {
        let mut mesh = Mesh::start(Protocol::Http, instances.into()).await;
        let mut numbers = [0; 3];

        for (host, web) in (1..).zip(&mut mesh.webs) {
            let ip = [127, 0, 3, host].into();
            for (number, name) in numbers.iter_mut().zip(NAMES) {
                let listener = TcpListener::bind(SocketAddr::new(ip, *number)).await.unwrap();
                *number = listener.local_addr().unwrap().port();
                mesh.tasks.spawn(serve(listener, format!("{name}-{host}")));
            }

            web.inbound.application = ip.into();
            web.inbound.main_port = numbers[MAIN];
            web.inbound.ports.declared = numbers[ADMIN..].into();
            let (listener, address) = listen().await;
            web.address = address;
            mesh.tasks.spawn(web.inbound.clone().serve(listener));

            let rules = web.rules.clone();
            mesh.tasks.spawn(async move { rules.follow_ports().await });
        }

        mesh.plan(|_| {});
        let ports = Self { mesh, numbers };
        ports.declare(NAMES);
        ports
    }

    fn declare(&self, names: [&str; 3]) {
        let names = names.map(str::to_owned).into_iter().zip(self.numbers);
        let declared = DeclaredPorts::new(names, &[self.numbers[ADMIN]], &[]);
        for web in &self.mesh.webs {
            web.inbound.declare_ports(declared.clone());
        }
    }

    /// The default policy allows.
    fn publish(&self, intentions: Vec<Intention>, request_timeout: Option<Duration>) {
        let settings = InboundSettings { protocol: Protocol::Http, request_timeout, ..InboundSettings::default() };
        let plan =
            InboundPlan { service: "web".into(), intentions, settings, default_allow: true, ..Default::default() };
        for web in &self.mesh.webs {
            web.rules.publish(Rules::of(plan.clone()));
        }
    }

    /// A connection of `api`. Its proxy relays bytes unless `reads_http`, as an older one does.
    async fn connect(&self, port: usize, reads_http: bool) -> TcpStream {
        let (listener, address) = listen().await;
        let client = TcpStream::connect(address).await.unwrap();
        let (accepted, caller) = listener.accept().await.unwrap();

        let outbound = OutboundConnection {
            port: (port != MAIN).then_some(self.numbers[port]),
            is_http_port: port == ADMIN && reads_http,
            ..OutboundConnection::explicit(Arc::clone(&self.mesh.upstream), self.mesh.dialer.clone())
        };
        self.mesh.tasks.spawn_to_end(outbound.proxy(accepted, caller));
        client
    }

    /// The names of the ports at which a request for `path` reaches the application.
    async fn reached(&self, path: &str, reads_http: bool) -> String {
        let mut names = Vec::new();
        for (port, name) in NAMES.into_iter().enumerate() {
            if let Some(body) =
                request(&mut self.connect(port, reads_http).await, &format!("GET {path} HTTP/1.1")).await
            {
                assert!(body.starts_with(name), "{name} got {body}");
                names.push(name);
            }
        }
        names.join(" ")
    }
}

#[tokio::test]
async fn caller_reaches_only_the_ports_of_its_source() {
    let ports = Ports::start(1).await;
    let under = |prefix: &str| json!([{"Action": "allow", "HTTP": {"PathPrefix": prefix}}, {"Action": "deny", "HTTP": {"PathPrefix": "/"}}]);

    for (permissions, selectors, expected) in [
        (json!([]), json!([]), "http admin db"),
        (json!([]), json!(["http"]), "http"),
        (json!([]), json!(["admin", ports.numbers[DB]]), "admin db"),
        (json!([]), json!([ports.numbers[MAIN], "unknown"]), "http"),
        (under("/items"), json!([]), "http"),
        (under("/items"), json!(["admin", "db"]), "admin"),
        (under("/items"), json!(["http", "admin"]), "http admin"),
        (under("/other"), json!(["http", "admin"]), ""),
    ] {
        let case = format!("{permissions} at {selectors}");
        ports.publish(vec![source("api", permissions, selectors), source("*", json!([]), json!([]))], None);

        for reads_http in [true, false] {
            assert_eq!(ports.reached("/items", reads_http).await, expected, "{case}");
        }
    }

    ports.publish(vec![source("api", under("/items"), json!(["admin"]))], None);
    assert_eq!(ports.reached("/items/../secret", false).await, "", "the path is normalized first");
}

/// Lets every request pass.
struct FakeGuard {
    has_authorizer: bool,
    connections: AtomicUsize,
}

impl Guard for FakeGuard {
    fn has_authorizer(&self) -> bool {
        self.has_authorizer
    }

    fn admits_connection(&self) -> bool {
        self.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    fn on_request<'a>(
        &'a self,
        _: &'a Arc<Exchange>,
        _: &'a mut Cow<'_, Head>,
        _: &'a mut Incoming,
    ) -> Boxed<'a, Result<(), Response<ResponseBody>>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

#[tokio::test]
async fn authorizer_closes_the_other_ports_and_a_rate_limit_counts_their_connections() {
    let ports = Ports::start(1).await;
    let everything = || json!([{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]);

    for (permissions, has_authorizer, connections, expected) in [
        (json!([]), true, 9, "http"),
        (everything(), true, 9, "http"),
        (json!([]), false, 0, "http"),
        (everything(), false, 0, "http"),
        (everything(), false, 1, "http admin"),
        (json!([]), false, 2, "http admin db"),
    ] {
        let intentions = vec![source("api", permissions, json!(NAMES))];
        let settings = InboundSettings { protocol: Protocol::Http, ..InboundSettings::default() };
        let mut rules = Rules::of(InboundPlan { service: "web".into(), intentions, settings, ..Default::default() });
        rules.guarding = Guarding::By(Arc::new(FakeGuard { has_authorizer, connections: connections.into() }));
        ports.mesh.webs[0].rules.publish(rules);

        assert_eq!(ports.reached("/", false).await, expected, "{has_authorizer}, {connections}");
    }
}

#[tokio::test]
async fn connection_closes_when_its_port_loses_its_name() {
    let ports = Ports::start(1).await;
    ports.publish(vec![source("api", json!([]), json!(["db"]))], None);
    let mut connection = ports.connect(DB, false).await;
    assert!(request(&mut connection, "GET / HTTP/1.1").await.is_some());

    ports.declare(["http", "admin", "postgres"]);

    assert_eq!(read_until(&mut connection, "\n").await, None);
}

#[tokio::test]
async fn requests_of_one_connection_spread_over_the_instances() {
    let ports = Ports::start(3).await;
    ports.publish(Vec::new(), None);

    let mut connection = ports.connect(ADMIN, true).await;
    let mut bodies = std::collections::BTreeSet::new();
    for _ in 0..6 {
        bodies.insert(request(&mut connection, "GET / HTTP/1.1").await.unwrap());
        // Both ports have pooled connections to the same address.
        assert!(request(&mut ports.connect(MAIN, true).await, "GET / HTTP/1.1").await.unwrap().starts_with("http"));
    }

    assert_eq!(Vec::from_iter(bodies), [1, 2, 3].map(|host| format!("admin-{host}: GET / HTTP/1.1.")));
    assert!(ports.mesh.metrics().contains(&format!(r#"port="{}",result="succeeded""#, ports.numbers[ADMIN])));
}

#[tokio::test]
async fn posts_with_gaps_share_one_handshake() {
    let ports = Ports::start(1).await;
    ports.publish(Vec::new(), None);
    let mut connection = ports.connect(ADMIN, true).await;

    for _ in 0..3 {
        assert!(request(&mut connection, "POST / HTTP/1.1").await.is_some());

        // Longer than a connection to an application stays idle.
        pause();
        advance(Duration::from_secs(10)).await;
        resume();
    }
    ports.mesh.has_metric(r#"handshakes_total{direction="outbound",outcome="succeeded"} 1"#).await;
}

#[tokio::test]
async fn instance_that_fails_at_one_port_is_avoided_only_there() {
    let ports = Ports::start(3).await;
    ports.publish(Vec::new(), None);
    let mut extension = PlanExtension::default();
    extension.adaptive_backends.insert("web".into());
    ports.mesh.upstream.apply_extended(ports.mesh.changed_plan(|_| {}), &extension);

    let bodies = async |port| {
        let mut bodies = Vec::new();
        for _ in 0..30 {
            bodies.extend(request(&mut ports.connect(port, true).await, "GET /fails-at/admin-1 HTTP/1.1").await);
        }
        bodies
    };

    assert_eq!(bodies(ADMIN).await.len(), 27);
    assert!(bodies(MAIN).await.iter().any(|body| body.starts_with("http-1")));
    ports.mesh.has_metric(r#"instances{peer="web",state="avoided"} 1"#).await;
}

#[tokio::test]
async fn rewrite_and_timeouts_apply_only_at_the_main_port() {
    let ports = Ports::start(1).await;
    let short = Duration::from_millis(1);
    ports.publish(Vec::new(), Some(short));
    ports.mesh.plan(|plan| {
        plan.needs_http = true;
        plan.routes[0].request_timeout = Some(short);
        plan.routes[0].rewrite = Some(Rewrite::Prefix("/rewritten/".into()));
    });

    assert_eq!(ports.reached("/slow", true).await, "admin db");
    let body = request(&mut ports.connect(ADMIN, true).await, "GET /slow HTTP/1.1").await;
    assert_eq!(body.unwrap(), "admin-1: GET /slow HTTP/1.1.");
}

#[tokio::test]
async fn other_protocols_and_tunnels_pass_a_port_that_declares_http() {
    let ports = Ports::start(1).await;
    ports.publish(Vec::new(), None);

    for line in
        ["\u{16}\u{3}\u{1} HTTP/1.1", "CONNECT example.test:443 HTTP/1.1", "GET http://example.test/a/../b HTTP/1.1"]
    {
        let body = request(&mut ports.connect(ADMIN, true).await, line).await;
        assert_eq!(body, Some(format!("admin-1: {line}.")));
    }
}
