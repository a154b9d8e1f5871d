//! `lictor stat` and `lictor edges`, with real proxies that report to different servers.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::process::{Child, Command};
use std::time::Duration;

use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use lictor_tests::http::send;
use lictor_tests::process::{lictor, next_address};
use lictor_tests::{Agent, TestCluster, eventually, tools};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(60);
const MANAGEMENT: &str = "5f0c1d2e-3a4b-4c5d-8e6f-7a8b9c0d1e2f";

/// A `lictor connect proxy`, killed on drop.
struct Proxy(Child);

impl Proxy {
    /// Starts the proxy of `service`, with a token that has only that identity.
    async fn start(agent: &Agent, service: &str, flags: &str) -> Self {
        let token = token(agent, json!({"ServiceIdentities": [{"ServiceName": service}]})).await;
        let mut command = Command::new(lictor());
        command.args(["connect", "proxy", "-log-level=error", "-service", service]).args(flags.split(' '));
        command.env("CONSUL_HTTP_TOKEN", token).arg(format!("-http-addr={}:8500", agent.address));
        Self(command.spawn().expect("lictor starts"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn start_cluster(servers: usize) -> TestCluster {
    let tokens = format!("tokens {{ initial_management = {MANAGEMENT:?} agent = {MANAGEMENT:?} }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    TestCluster::start_with(servers, &[acl]).await
}

/// Retries, because the leader creates the management token after its election.
async fn put(agent: &Agent, path: &str, body: Value) -> Value {
    let client = agent.client_with(Some(MANAGEMENT));
    eventually(path, LIMIT, async || client.put_json(path, &[], &body).await.map_err(|error| error.to_string())).await
}

async fn token(agent: &Agent, body: Value) -> String {
    put(agent, "/v1/acl/token", body).await["SecretID"].as_str().expect("a secret").to_owned()
}

fn run(agent: &Agent, token: &str, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(lictor());
    command.args(arguments.split(' ')).args(["-window=15m", "-o", "json"]).env("CONSUL_HTTP_TOKEN", token);
    tools::captured(command.arg(format!("-http-addr={}:8500", agent.address)), LIMIT)
}

/// Runs `lictor ARGUMENTS` until its JSON `is_expected`.
async fn shows(agent: &Agent, token: &str, arguments: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(&format!("lictor {arguments} shows the expected calls"), LIMIT, async || {
        let output = run(agent, token, arguments)?;
        // Warnings precede the JSON.
        let table = output.find("{\n").and_then(|start| serde_json::from_str(&output[start..]).ok());
        table.filter(&is_expected).ok_or(output)
    })
    .await
}

/// Responds with 500 to `/fail`, and else with 200.
async fn serve(listener: TcpListener) {
    let service = hyper::service::service_fn(|request: Request<_>| async move {
        let status = if request.uri().path() == "/fail" { 500 } else { 200 };
        Ok::<_, Infallible>(Response::builder().status(status).body(String::new()).expect("a response"))
    });
    let mut connections = JoinSet::new();
    loop {
        let stream = TokioIo::new(listener.accept().await.expect("a connection").0);
        connections.spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service));
    }
}

/// Calls the upstream at `port` until it works, and then `count` times, of which a tenth fails. Returns all calls that were made.
async fn call(port: u16, count: u64) -> u64 {
    let upstream = &format!("127.0.0.1:{port}");
    let attempts = std::cell::Cell::new(0);
    eventually("the upstream responds", LIMIT, async || {
        let response = send(upstream, "", "GET /", "").await;
        // A proxy that has no certificate yet closes the connection, which is a failed call too.
        let is_refused = response.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        attempts.set(attempts.get() + u64::from(!is_refused));
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(()) } else { Err(format!("{response:?}")) }
    })
    .await;
    for number in 0..count {
        let (request, status) = if number % 10 == 0 { ("GET /fail", 500) } else { ("GET /", 200) };
        assert_eq!(send(upstream, "", request, "").await.expect("a response").status, status);
    }
    attempts.get() + count
}

fn is_within_2_percent(shown: &Value, sent: u64) -> bool {
    shown.as_u64().is_some_and(|shown| shown.abs_diff(sent) * 50 <= sent)
}

fn has_gap(table: &Value, kind: &str) -> bool {
    table["Gaps"].as_array().is_some_and(|gaps| gaps.iter().any(|gap| gap["Kind"] == kind))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_counted_once_hidden_from_other_tenants_and_partial_without_a_server() {
    let mut cluster = start_cluster(3).await;
    let (client, [s1, s2, _]) = (&cluster.client, &cluster.servers[..]) else { panic!("three servers") };
    put(client, "/v1/config", json!({"Kind": "service-defaults", "Name": "shop_api", "Protocol": "http"})).await;
    let sources = json!([{"Name": "shop_web", "Action": "allow"}, {"Name": "lictor.audit", "Action": "deny"}]);
    put(client, "/v1/config", json!({"Kind": "service-intentions", "Name": "shop_api", "Sources": sources})).await;

    let host = next_address();
    let proxy = json!({"Service": "shop_api-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000,
        "Proxy": {"DestinationServiceName": "shop_api"}});
    put(client, "/v1/catalog/register", json!({"Node": "machine", "Address": host, "Service": proxy})).await;
    let mut application = JoinSet::new();
    application.spawn(serve(TcpListener::bind(format!("{host}:8080")).await.expect("a free port")));
    let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let [shop_port, blog_port] = listeners.map(|listener| listener.local_addr().expect("an address").port());
    let _proxies = [
        Proxy::start(s1, "shop_api", &format!("-listen={host}:20000 -service-addr={host}:8080")).await,
        Proxy::start(client, "shop_web", &format!("-upstream=shop_api:{shop_port}")).await,
        Proxy::start(s2, "blog_web", &format!("-upstream=shop_api:{blog_port}")).await,
    ];
    let (of_shop, of_blog) = (call(shop_port, 300).await, call(blog_port, 100).await);
    println!("summary: the clients made {of_shop} and {of_blog} calls");

    let edges = shows(client, MANAGEMENT, "edges", |table| {
        let is_complete =
            |row: &Value, sent| row["Reporter"] == "Destination" && is_within_2_percent(&row["Calls"], sent);
        is_complete(&table["Rows"][0], of_blog) && is_complete(&table["Rows"][1], of_shop)
    })
    .await;
    let (blog, shop) = (&edges["Rows"][0], &edges["Rows"][1]);
    assert_eq!([&blog["Source"]["Service"], &shop["Source"]["Service"]], ["blog_web", "shop_web"]);
    assert!(is_within_2_percent(&blog["Audited"], 101) && shop["Audited"] == 0, "{edges}");
    assert_eq!((&shop["MTLSShare"], &edges["Gaps"]), (&json!(1.0), &json!([])));
    let is_complete = |table: &Value| is_within_2_percent(&table["Rows"][0]["Requests"], of_shop + of_blog);
    let api = &shows(s2, MANAGEMENT, "stat services shop_api", is_complete).await["Rows"][0];
    assert!(api["SuccessRate"].as_f64() < Some(0.91) && api["P99Millis"].as_f64() > Some(0.0), "{api}");
    let is_complete = |table: &Value| is_within_2_percent(&table["Rows"][1]["Calls"], of_shop);
    let callers = shows(client, MANAGEMENT, "stat nodes -to api.shop", is_complete).await;
    assert_eq!(callers["Rows"][1]["Source"]["Node"], "c1");

    put(client, "/v1/acl/policy", json!({"Name": "blog", "Rules": r#"service_prefix "blog_" { policy = "write" }"#}))
        .await;
    let tenant = token(client, json!({"Policies": [{"Name": "blog"}]})).await;
    let own = shows(client, &tenant, "edges", |table| is_within_2_percent(&table["Rows"][0]["Calls"], of_blog)).await;
    assert!(own["Rows"][0]["Destination"]["Service"] == "(hidden)" && !own.to_string().contains("shop"), "{own}");
    assert!(run(client, &tenant, "edges -to shop_api").is_err_and(|error| error.contains("no service")));
    let edge = json!({"Service": "shop_api", "Direction": "Inbound", "Peer": "blog_admin", "MTLS": true});
    let summary = json!({"Edges": [[edge, {"Requests": 1}]]}).to_string();
    let reported = send(&format!("{}:8500", client.address), &tenant, "PUT /v1/internal/traffic", &summary).await;
    assert_eq!(reported.expect("a response").status, 403);

    // The destination's counts were on this server, and those of `blog_web` are on another.
    cluster.servers[0].kill();
    let partial = shows(&cluster.client, MANAGEMENT, "edges", |table| has_gap(table, "ServerDown")).await;
    let blog = &partial["Rows"][0];
    assert!(blog["Reporter"] == "Source" && is_within_2_percent(&blog["Calls"], of_blog), "{partial}");
    cluster.servers[0].start();
    let is_back = |table: &Value| has_gap(table, "ServerRestarted") && !has_gap(table, "ServerDown");
    shows(&cluster.client, MANAGEMENT, "edges", is_back).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_without_its_application_fails_no_call_and_is_named() {
    let cluster = start_cluster(1).await;
    let client = &cluster.client;
    put(client, "/v1/config", json!({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})).await;
    let sources = json!([{"Name": "web", "Action": "allow"}]);
    put(client, "/v1/config", json!({"Kind": "service-intentions", "Name": "api", "Sources": sources})).await;

    let [sound, sick] = [(); 2].map(|()| next_address());
    let mut application = JoinSet::new();
    application.spawn(serve(TcpListener::bind(format!("{sound}:8080")).await.expect("a free port")));
    let mut proxies = Vec::new();
    for (node, host) in [("sound", &sound), ("sick", &sick)] {
        let proxy = json!({"Service": "api-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000,
            "Proxy": {"DestinationServiceName": "api"}});
        put(client, "/v1/catalog/register", json!({"Node": node, "Address": host, "Service": proxy})).await;
        proxies.push(Proxy::start(client, "api", &format!("-listen={host}:20000 -service-addr={host}:8080")).await);
    }
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").port();
    proxies.push(Proxy::start(client, "web", &format!("-upstream=api:{port}")).await);
    call(port, 0).await;

    // Until its proxy listens, the instance is `unreachable` instead.
    let warning = format!("Warning: instance sick ({sick}:20000) of api is failing, and avoided by web");
    eventually("stat names the instance", LIMIT, async || {
        for _ in 0..10 {
            assert_eq!(
                send(&format!("127.0.0.1:{port}"), "", "POST /", "order").await.expect("a response").status,
                200
            );
        }
        let output = run(client, MANAGEMENT, "stat services api")?;
        if output.contains(&warning) { Ok(()) } else { Err(output) }
    })
    .await;

    put(client, "/v1/acl/policy", json!({"Name": "web", "Rules": r#"service "web" { policy = "read" }"#})).await;
    let tenant = token(client, json!({"Policies": [{"Name": "web"}]})).await;
    let edges = shows(client, &tenant, "edges", |table| table["Rows"][0]["Source"]["Service"] == "web").await;
    assert_eq!(edges["Avoided"], Value::Null);
}
