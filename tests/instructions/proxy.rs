//! HTTP/1.1 requests and gRPC calls through the built-in proxy, with mTLS and a path rule. Then the same requests as TCP.
//!
//! The service calls itself, so one process does the work of both sidecars. Its background work is negligible.

use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use lictor_tests::process::{lictor, next_address};
use lictor_tests::{Agent, eventually, http, sized};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::callgrind::{Callgrind, START_LIMIT};
use crate::grpc;

const ALLOCATIONS_MAX: u64 = 30;
const WARM_UP: u64 = 100;
const REQUESTS: u64 = 2_000;
const FURTHER_HEADERS: u64 = 10;
const INBOUND_PORT: u16 = 21_000;
const APPLICATION_PORT: u16 = 20_080;
const UPSTREAM_PORT: u16 = 20_081;
/// The upstream's port once the proxy has turned off the reuse of mTLS connections.
const PORT_WITHOUT_REUSE: u16 = 20_082;
/// The response's status if the request had no certificate header.
const WITHOUT_CERTIFICATE: u16 = 203;
/// The same if it had no request ID either.
const WITHOUT_REQUEST_ID: u16 = 202;

/// Killed on drop.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_stay_within_their_instruction_budgets() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let host = next_address();
    let mut tasks = JoinSet::new();
    tasks.spawn(serve(TcpListener::bind((host.as_str(), APPLICATION_PORT)).await.expect("a free port")));
    let mut agent = Agent::new(directory.path(), "n1", host.clone(), &["-dev".to_owned()]);
    agent.start();
    register(&agent).await;

    let mut callgrind = Callgrind::new(directory.path());
    let [valgrind, options @ ..] = callgrind.runner();
    let mut command = Command::new(valgrind);
    command.args(options).arg(lictor()).args(["connect", "proxy", "-sidecar-for=web"]);
    command.arg(format!("-http-addr={host}:8500")).stdout(Stdio::null()).stderr(Stdio::null());
    let proxy = Proxy(command.spawn().expect("valgrind"));
    let upstream = format!("{host}:{UPSTREAM_PORT}");
    eventually("the path rule applies", START_LIMIT, async || {
        match http::send(&upstream, "", "GET /admin", "").await {
            Ok(response) if response.status == 403 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    let mut per_request = async |requests: &mut dyn FnMut(u64) -> LocalBoxFuture<'static, ()>| {
        requests(WARM_UP).await;
        callgrind.count(proxy.0.id());
        requests(REQUESTS).await;
        let count = callgrind.count(proxy.0.id());
        (count.instructions as u64 / REQUESTS, count.allocations / REQUESTS)
    };
    let (usual, _) = per_request(&mut |times| Box::pin(get(upstream.clone(), 0, times))).await;

    remove_certificate_header(&agent, &upstream).await;
    let (bare, allocations) = per_request(&mut |times| Box::pin(get(upstream.clone(), 0, times))).await;
    let (long, _) = per_request(&mut |times| Box::pin(get(upstream.clone(), FURTHER_HEADERS, times))).await;
    let (call, _) = per_request(&mut |times| Box::pin(grpc::call(upstream.clone(), times))).await;

    switch_to_tcp(&agent, &upstream).await;
    let (tcp, _) = per_request(&mut |times| Box::pin(get(upstream.clone(), 0, times))).await;
    let upstream = disable_reuse(&agent).await;
    let (unframed, _) = per_request(&mut |times| Box::pin(get(upstream.clone(), 0, times))).await;

    // The budgets are for outbound and inbound together.
    let results = [
        ("HTTP request", usual, "instructions", sized(128_000, 63_000)),
        ("HTTP request without the certificate header", bare, "instructions", sized(124_000, 60_000)),
        ("HTTP request without the certificate header", allocations, "allocations", ALLOCATIONS_MAX),
        ("each further header", (long - bare) / FURTHER_HEADERS, "instructions", sized(3_000, 1_300)),
        ("gRPC call", call, "instructions", sized(320_000, 160_000)),
        ("TCP request", tcp, "instructions", sized(50_000, 27_000)),
        ("TCP request without reuse", unframed, "instructions", sized(50_000, 28_000)),
    ];
    for (what, count, unit, budget) in results {
        println!("summary: {what}: {count} {unit}, at most {budget}");
    }
    for (what, count, unit, budget) in results {
        assert!((1..=budget).contains(&count), "{what}: {count} {unit}, and {budget} are allowed");
    }
}

async fn remove_certificate_header(agent: &Agent, upstream: &str) {
    let mesh = json!({"Kind": "mesh", "HTTP": {"SanitizeXForwardedClientCert": true}});
    agent.client().put_json::<_, bool>("/v1/config", &[], &mesh).await.expect("a valid entry");

    eventually("the header is removed", START_LIMIT, async || {
        match http::send(upstream, "", "GET /items/1", "").await {
            Ok(response) if response.status == WITHOUT_CERTIFICATE => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn register(agent: &Agent) {
    let permissions = json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/items/", "Methods": ["GET", "POST"]}},
    ]);
    let sources = json!([{"Name": "web", "Permissions": permissions}]);

    put(agent, "/v1/config", &json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"})).await;
    put(agent, "/v1/config", &json!({"Kind": "service-intentions", "Name": "web", "Sources": sources})).await;
    register_service(agent, UPSTREAM_PORT, false).await;
}

async fn register_service(agent: &Agent, upstream_port: u16, disables_reuse: bool) {
    let host = &agent.address;
    let upstream = json!({"DestinationName": "web", "LocalBindAddress": host, "LocalBindPort": upstream_port});
    let config = json!({"bind_address": host, "disable_connection_reuse": disables_reuse});
    let proxy = json!({"LocalServiceAddress": host, "Config": config, "Upstreams": [upstream]});
    let check = json!({"Name": "alias", "AliasService": "web"});
    let sidecar = json!({"Address": host, "Port": INBOUND_PORT, "Check": check, "Proxy": proxy});

    let service = json!({"Name": "web", "Port": APPLICATION_PORT, "Connect": {"SidecarService": sidecar}});
    put(agent, "/v1/agent/service/register", &service).await;
}

async fn put(agent: &Agent, path: &str, body: &Value) {
    let client = agent.client();
    eventually(path, START_LIMIT, || client.put_bytes(path, &[], Bytes::from(body.to_string()))).await;
}

async fn switch_to_tcp(agent: &Agent, upstream: &str) {
    let sources = json!([{"Name": "web", "Action": "allow"}]);
    put(agent, "/v1/config", &json!({"Kind": "service-intentions", "Name": "web", "Sources": sources})).await;
    put(agent, "/v1/config", &json!({"Kind": "service-defaults", "Name": "web", "Protocol": "tcp"})).await;

    wait_for_tcp(upstream).await;
}

/// Returns the new address of the upstream, which opens with the same update.
async fn disable_reuse(agent: &Agent) -> String {
    register_service(agent, PORT_WITHOUT_REUSE, true).await;

    let upstream = format!("{}:{PORT_WITHOUT_REUSE}", agent.address);
    wait_for_tcp(&upstream).await;
    upstream
}

/// Waits until a request arrives without the ID that an HTTP proxy adds.
async fn wait_for_tcp(upstream: &str) {
    eventually("requests pass as TCP", START_LIMIT, async || {
        match http::send(upstream, "", "GET /items/1", "").await {
            Ok(response) if response.status == WITHOUT_REQUEST_ID => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Responds to every request with one line, and to every gRPC call with its message.
async fn serve(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(async move {
            // HTTP/2's preface begins with this letter, and no request of the test does.
            let mut first = [0];
            if stream.peek(&mut first).await.is_ok() && first == *b"P" {
                return grpc::serve(stream).await;
            }

            let mut stream = BufReader::new(stream);
            while let Some(request) = read_until(&mut stream, "\r\n\r\n").await {
                let status = if request.contains("User-Agent: test") || request.contains("x-forwarded-client-cert") {
                    200
                } else if request.contains("x-request-id") {
                    WITHOUT_CERTIFICATE
                } else {
                    WITHOUT_REQUEST_ID
                };
                let response =
                    format!("HTTP/1.1 {status} OK\r\nContent-Type: text/plain\r\nContent-Length: 6\r\n\r\nhello\n");
                stream.write_all(response.as_bytes()).await.expect("the proxy reads the response");

                // Such a client reads until the connection closes.
                if request.contains(" HTTP/1.0\r\n") {
                    return;
                }
            }
        });
    }
}

/// Sends requests with three usual headers and `further` others, one after the other.
async fn get(upstream: String, further: u64, times: u64) {
    let mut client = BufReader::new(TcpStream::connect(upstream).await.expect("the upstream's listener"));
    let others = String::from_iter((0..further).map(|number| format!("X-Custom-{number}: a value of 20 bytes.\r\n")));
    let request = format!("GET /items/1 HTTP/1.1\r\nHost: web\r\nUser-Agent: test\r\nAccept: */*\r\n{others}\r\n");

    for _ in 0..times {
        client.write_all(request.as_bytes()).await.expect("the proxy reads the request");
        let response = tokio::time::timeout(START_LIMIT, read_until(&mut client, "hello\n")).await;
        let response = response.ok().flatten().expect("the application's response");
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    }
}

/// Reads lines up to `end`. Returns `None` if the connection ends first.
async fn read_until(stream: &mut BufReader<TcpStream>, end: &str) -> Option<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        stream.read_line(&mut text).await.ok().filter(|count| *count > 0)?;
    }
    Some(text)
}
