//! `lictor connect proxy` between an application and a caller that both use Unix sockets.

use std::convert::Infallible;
use std::error::Error;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lictor_tests::eventually;
use lictor_tests::process::lictor;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::dev::Dev;

const LIMIT: Duration = Duration::from_secs(30);

/// A `lictor connect proxy`, killed on drop.
struct Proxy(Child);

impl Proxy {
    fn start(dev: &Dev, service: &str) -> Self {
        let mut command = Command::new(lictor());
        command.args(["connect", "proxy", "-log-level=error", "-sidecar-for", service]);
        Self(command.arg(format!("-http-addr=127.0.0.1:{}", dev.http)).spawn().expect("lictor starts"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn put(dev: &Dev, path: &str, body: Value) {
    dev.client().put_bytes(path, &[], Bytes::from(body.to_string())).await.expect(path);
}

async fn register(dev: &Dev, name: &str, socket: &Path, upstreams: Value) {
    let port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).expect("a port").port();
    let proxy = json!({"Upstreams": upstreams, "Config": {"bind_address": "127.0.0.1"}});
    let sidecar = json!({"Port": port, "Check": {"TTL": "1h", "Status": "passing"}, "Proxy": proxy});
    let service = json!({"Name": name, "SocketPath": socket, "Connect": {"SidecarService": sidecar}});
    put(dev, "/v1/agent/service/register", service).await;
}

/// Responds with the request's HTTP version, and whether a proxy has parsed the request.
async fn serve(listener: UnixListener, is_http2: bool) {
    let service = hyper::service::service_fn(|request: Request<_>| async move {
        let is_parsed = request.headers().contains_key("x-forwarded-client-cert");
        Ok::<_, Infallible>(Response::new(format!("{:?} parsed={is_parsed}", request.version())))
    });
    let mut connections = JoinSet::new();
    loop {
        let stream = TokioIo::new(listener.accept().await.expect("a connection").0);
        if is_http2 {
            connections.spawn(
                hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service),
            );
        } else {
            connections.spawn(hyper::server::conn::http1::Builder::new().serve_connection(stream, service));
        }
    }
}

async fn responds(socket: &Path, expected: &str) {
    let call = async || {
        let (mut stream, mut response) = (UnixStream::connect(socket).await?, String::new());
        stream.write_all(b"GET / HTTP/1.1\r\nhost: db\r\nconnection: close\r\n\r\n").await?;
        tokio::time::timeout(LIMIT, stream.read_to_string(&mut response)).await??;
        Ok::<_, Box<dyn Error>>(response)
    };
    eventually(expected, LIMIT, async || match call().await {
        Ok(response) if response.contains(expected) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unix_sockets_carry_each_protocol_and_follow_the_registration() {
    let (dev, directory) = (Dev::start(), tempfile::tempdir().expect("a temporary directory"));
    let [http1, http2, first, second, unused] =
        ["h1", "h2", "first", "second", "unused"].map(|it| directory.path().join(it));
    let mut applications = JoinSet::new();
    applications.spawn(serve(UnixListener::bind(&http1).expect("a socket"), false));
    applications.spawn(serve(UnixListener::bind(&http2).expect("a socket"), true));
    let upstream = |path: &Path, mode: &str| json!([{"DestinationName": "db", "LocalBindSocketPath": path, "LocalBindSocketMode": mode}]);
    let mode = |path: &Path| path.metadata().expect("the socket exists").permissions().mode() & 0o777;
    let defaults = |protocol: &str| json!({"Kind": "service-defaults", "Name": "db", "Protocol": protocol});
    let sources = json!([{"Name": "shop", "Action": "allow"}]);
    put(&dev, "/v1/config", json!({"Kind": "service-intentions", "Name": "db", "Sources": sources})).await;
    put(&dev, "/v1/config", defaults("tcp")).await;
    register(&dev, "db", &http1, json!([])).await;
    register(&dev, "shop", &unused, upstream(&first, "0640")).await;
    // What a killed proxy leaves behind.
    drop(UnixListener::bind(&first).expect("a socket"));
    let (_db, mut shop) = (Proxy::start(&dev, "db"), Proxy::start(&dev, "shop"));

    responds(&first, "HTTP/1.1 parsed=false").await;
    assert_eq!(mode(&first), 0o640);
    put(&dev, "/v1/config", defaults("http")).await;
    responds(&first, "HTTP/1.1 parsed=true").await;

    put(&dev, "/v1/config", defaults("http2")).await;
    register(&dev, "db", &http2, json!([])).await;
    register(&dev, "shop", &unused, upstream(&second, "0600")).await;
    responds(&second, "HTTP/2.0 parsed=true").await;
    assert_eq!((first.exists(), mode(&second)), (false, 0o600));

    assert!(Command::new("kill").arg(shop.0.id().to_string()).status().expect("kill").success());
    assert!(shop.0.wait().expect("the proxy exits").success());
    assert!(!second.exists());
}
