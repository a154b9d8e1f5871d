//! Rotates the mesh root while requests flow through the built-in proxies.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper_util::rt::TokioIo;
use lictor_runtime::Tasks;
use lictor_tests::{eventually, sized};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::table::get;
use super::topology::{Kind, Mesh, Pair, READY_LIMIT};

/// Together they send 500 requests a second.
const CLIENTS: usize = 10;
const CLIENT_INTERVAL: Duration = Duration::from_millis(20);

/// Panics if any request fails. Returns the number of requests.
pub(super) async fn check(mesh: &Mesh) -> usize {
    let pair = Pair { mesh, caller: Kind::Lictor, service: Kind::Lictor };
    let (api, is_done, count) = (pair.to("api"), AtomicBool::new(false), AtomicUsize::new(0));
    // Pooled HTTP connections need no certificate. These TCP calls make a handshake after each change on either side.
    let handshakes = async {
        while !is_done.load(Ordering::Relaxed) {
            let response = get(pair.to("db"), "/", "").await;
            assert!(response.contains("instance: v1"), "{response}");
            sleep(CLIENT_INTERVAL).await;
        }
    };
    let rotation = async {
        let before = certificate(api).await;
        mesh.put("/v1/connect/ca/configuration", &json!({"Provider": "consul", "Config": {"PrivateKeyBits": 384}}));
        eventually("the caller presents a new certificate", READY_LIMIT, async || {
            // A request that times out closes its pooled connection, so that a later one opens another.
            get(api, "/slow", "").await;
            if certificate(api).await == before { Err("the old one".to_owned()) } else { Ok(()) }
        })
        .await;
        sleep(sized(Duration::from_secs(1), Duration::from_secs(35))).await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(join_all((0..CLIENTS).map(|_| load(api, &is_done, &count))), handshakes, rotation);
    count.into_inner()
}

/// The hash of the certificate that the caller's proxy presents.
async fn certificate(api: SocketAddr) -> String {
    let response = get(api, "/", "").await;
    let hash = response.split(";Hash=").nth(1).and_then(|rest| rest.split(';').next());
    hash.unwrap_or_else(|| panic!("{response}")).to_owned()
}

/// Sends requests on one connection until `is_done`.
async fn load(api: SocketAddr, is_done: &AtomicBool, count: &AtomicUsize) {
    let (tasks, stream) = (Tasks::new(), TcpStream::connect(api).await.expect("a connection"));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.expect("HTTP");
    tasks.spawn(async move { drop(connection.await) });
    let mut ticks = interval(CLIENT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    while !is_done.load(Ordering::Relaxed) {
        ticks.tick().await;
        sender.ready().await.expect("the connection stays open");
        let request = Request::get("/").header("host", "api").body(Empty::<Bytes>::new()).expect("a request");
        let response = sender.send_request(request).await.expect("a response");
        assert_eq!(response.status(), 200);
        response.into_body().collect().await.expect("a complete body");
        count.fetch_add(1, Ordering::Relaxed);
    }
}
