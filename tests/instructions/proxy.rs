//! An HTTP/1.1 request through the built-in proxy, with mTLS and a path rule.
//!
//! The service calls itself, so one process does the work of both sidecars. Its background work is negligible.

use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use lictor_tests::process::{lictor, next_address};
use lictor_tests::{Agent, eventually, http};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::callgrind::{Callgrind, START_LIMIT};

/// Maximum instructions per request, outbound and inbound together.
const BUDGET: u64 = 150_000;
const WARM_UP: u64 = 100;
const REQUESTS: u64 = 2_000;
const APPLICATION_PORT: u16 = 20_080;
const UPSTREAM_PORT: u16 = 20_081;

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
async fn http_request_stays_within_its_instruction_budget() {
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

    let mut client = BufReader::new(TcpStream::connect(&upstream).await.expect("the upstream's listener"));
    get(&mut client, WARM_UP).await;
    callgrind.count(proxy.0.id());
    get(&mut client, REQUESTS).await;
    let each = callgrind.count(proxy.0.id()).instructions as u64 / REQUESTS;
    println!("summary: HTTP request: {each} instructions, at most {BUDGET}");
    assert!(each <= BUDGET, "an HTTP request takes {each} instructions, {BUDGET} are allowed");
}

async fn register(agent: &Agent) {
    let (host, client) = (&agent.address, agent.client());
    let permissions = json!([
        {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/items/", "Methods": ["GET"]}},
    ]);
    let upstream = json!({"DestinationName": "web", "LocalBindAddress": host, "LocalBindPort": UPSTREAM_PORT});
    let proxy = json!({"LocalServiceAddress": host, "Config": {"bind_address": host}, "Upstreams": [upstream]});
    let sidecar = json!({"Address": host, "Check": {"Name": "alias", "AliasService": "web"}, "Proxy": proxy});
    let sources = json!([{"Name": "web", "Permissions": permissions}]);
    for (path, body) in [
        ("/v1/config", json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"})),
        ("/v1/config", json!({"Kind": "service-intentions", "Name": "web", "Sources": sources})),
        (
            "/v1/agent/service/register",
            json!({"Name": "web", "Port": APPLICATION_PORT, "Connect": {"SidecarService": sidecar}}),
        ),
    ] {
        eventually(path, START_LIMIT, || client.put_bytes(path, &[], Bytes::from(body.to_string()))).await;
    }
}

/// Responds to every request with one line.
async fn serve(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(async move {
            let mut stream = BufReader::new(stream);
            while read_until(&mut stream, "\r\n\r\n").await.is_some() {
                let response = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 6\r\n\r\nhello\n";
                stream.write_all(response).await.expect("the proxy reads the response");
            }
        });
    }
}

async fn get(client: &mut BufReader<TcpStream>, times: u64) {
    for _ in 0..times {
        let request = b"GET /items/1 HTTP/1.1\r\nHost: web\r\nUser-Agent: test\r\nAccept: */*\r\n\r\n";
        client.write_all(request).await.expect("the proxy reads the request");
        let response = tokio::time::timeout(START_LIMIT, read_until(client, "hello\n")).await;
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
