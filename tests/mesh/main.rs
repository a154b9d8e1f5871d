//! `lictor dev` as a new user sees it: startup, the six suggested commands, and shutdown.

mod chains;
mod cluster;
mod datacenters;
mod demo;
mod dev;
mod federation;
mod gateway;
mod gateways;
mod guards;
mod guides;
mod issuers;
mod machines;
mod migration;
mod names;
mod peering;
mod sockets;
mod traffic;
mod vault;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dev::{Dev, call, call_api, eventually_calls, open_connection};
use lictor_tests::{dns, eventually};
use serde_json::Value;

/// A deny must take effect within a second, including on open connections.
const DENY_LIMIT: Duration = Duration::from_secs(1);
/// Sidecars renew their leaf certificates within 30 s of a root rotation.
const ROTATION_LIMIT: Duration = Duration::from_secs(60);
/// Shutdown timeout.
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// Target startup time on an idle machine. Tests share the machine, so it is printed but not asserted.
const START_GOAL: Duration = Duration::from_secs(3);

const CALLED: &str = "web called api, which replied: hello from api\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_commands_work_and_shutdown_is_clean() {
    let mut dev = Dev::start();
    println!("summary: lictor dev was ready in {} (goal: {START_GOAL:?} on an idle machine)", dev.ready_in);
    let client = dev.client();

    // 1. The catalog.
    let (services, _) = client.get_json::<Value>("/v1/catalog/services", &[]).await.expect("the catalog");
    for service in ["consul", "web", "web-sidecar-proxy", "api", "api-sidecar-proxy"] {
        assert!(services.get(service).is_some(), "{service} is not in {services}");
    }
    // 2. DNS.
    let srv_ports = |name: &str| dns::srv_ports(([127, 0, 0, 1], dev.dns).into(), name).expect("a response");
    assert_eq!(srv_ports("web.service.consul"), [dev.web]);
    assert_eq!(srv_ports("nobody.service.consul"), [] as [u16; 0]);
    // 3. The key/value store.
    let put = client.put_bytes("/v1/kv/greeting", &[], Bytes::from_static(b"hello")).await.expect("a put");
    assert_eq!(put.as_ref(), b"true");
    let (value, _) = client.get_bytes("/v1/kv/greeting", &[("raw", "")]).await.expect("a get");
    assert_eq!(value.as_ref(), b"hello");
    // 4. The call, which can only go over mTLS.
    assert_eq!(call(dev.web), (200, CALLED.to_owned()));
    plain_bytes_get_nothing(dev.api_inbound);

    // 5. The deny.
    let mut open = open_connection(dev.upstream);
    let took = deny(&dev, &mut open).await;
    println!("summary: a deny cut an open connection after {} ms and refused a new call after {} ms", took.0, took.1);
    let (status, body) = call(dev.web);
    assert!(status == 502 && body.starts_with("web could not call api"), "{status} {body}");
    assert_eq!(client.get_bytes("/v1/kv/greeting", &[("raw", "")]).await.expect("the rest works").0.as_ref(), b"hello");
    dev.intention("allow").await;
    let healed = eventually_calls(dev.web, 200, DENY_LIMIT);
    println!("summary: an allow healed it after {} ms", healed.as_millis());

    // 6. The canary, by the entries that the banner prints.
    let output = dev.output();
    for entry in output.lines().filter(|line| line.contains("/v1/config")).filter_map(|line| line.split('\'').nth(1)) {
        client.put_bytes("/v1/config", &[], Bytes::from(entry.to_owned())).await.expect("the entry is valid");
    }
    for version in ["api-v2", "api"] {
        let expected = format!("web called api, which replied: hello from {version}\n");
        eventually(version, ROTATION_LIMIT, async || match call(dev.web) {
            (200, body) if body == expected => Ok(()),
            (_, body) => Err(body),
        })
        .await;
    }

    let (stopped, status) = dev.terminate();
    println!("summary: SIGTERM ended everything after {} ms", stopped.as_millis());
    assert!(status.success() && stopped < STOP_LIMIT, "{status} after {stopped:?}");
    for port in dev.ports() {
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "port {port} is still open");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_and_intentions_survive_restart() {
    let mut dev = Dev::start();
    let client = dev.client();
    client.put_bytes("/v1/kv/kept", &[], Bytes::from_static(b"yes")).await.expect("a put");
    dev.intention("deny").await;
    eventually_calls(dev.web, 502, DENY_LIMIT);
    assert!(dev.terminate().1.success());
    dev.start_again();
    let (value, _) = dev.client().get_bytes("/v1/kv/kept", &[("raw", "")]).await.expect("a get");
    assert_eq!(value.as_ref(), b"yes");
    assert!(dev.output().contains("denies web -> api"), "{}", dev.output());
    assert_eq!(call(dev.web).0, 502);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_rotation_drops_no_connection() {
    let dev = Dev::start();
    let client = dev.client();
    let (leaf_count, mut open) = (dev.leaf_count(), open_connection(dev.upstream));
    assert_eq!(leaf_count, 3, "web, api and api-v2 have theirs");
    let other_keys = Bytes::from_static(br#"{"Provider":"consul","Config":{"PrivateKeyBits":384}}"#);
    client.put_bytes("/v1/connect/ca/configuration", &[], other_keys).await.expect("the request is accepted");
    dev.call_until_leaf_count(&mut open, 2 * leaf_count, ROTATION_LIMIT);
    assert_eq!(call(dev.web).0, 200);
    let (roots, _) = client.get_json::<Value>("/v1/connect/ca/roots", &[]).await.expect("the roots");
    let roots = roots["Roots"].as_array().expect("a list");
    let shown: Vec<_> = roots.iter().map(|it| (it["Active"].as_bool(), it["PrivateKeyBits"].as_u64())).collect();
    assert_eq!(shown, [(Some(true), Some(384)), (Some(false), Some(256))]);
    // The connection opened before the rotation still works.
    call_api(&mut open);
}

#[test]
fn port_conflict_error_names_flags_and_creates_no_data_dir() {
    let dev = Dev::prepare();
    let _taken = std::net::TcpListener::bind(("127.0.0.1", dev.http)).expect("a free port");
    let (status, stderr) = dev.run_to_end();
    assert_eq!(status.code(), Some(1), "{stderr}");
    assert!(stderr.contains(&format!("port {}", dev.http)), "{stderr}");
    assert!(stderr.contains("-port-offset") && stderr.contains("-http-port"), "{stderr}");
    assert!(!dev.data().exists(), "the data directory was created before the ports were checked");
}

/// Sets a deny intention. Returns the milliseconds until the open connection closed and until a new call failed.
async fn deny(dev: &Dev, open: &mut TcpStream) -> (u128, u128) {
    let begun = Instant::now();
    dev.intention("deny").await;
    open.set_read_timeout(Some(DENY_LIMIT)).expect("a limit");
    let ended = open.read(&mut [0; 64]);
    let cut = begun.elapsed();
    match &ended {
        Ok(0) => {}
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
        other => panic!("the open connection survives: {other:?} after {cut:?}"),
    }
    eventually_calls(dev.web, 502, DENY_LIMIT.saturating_sub(cut));
    let refused = begun.elapsed();
    assert!(cut < DENY_LIMIT && refused < DENY_LIMIT, "cut after {cut:?}, refused after {refused:?}");
    (cut.as_millis(), refused.as_millis())
}

/// A plaintext caller receives no application data, and its connection is closed.
fn plain_bytes_get_nothing(port: u16) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the inbound port is open");
    stream.set_read_timeout(Some(Duration::from_secs(10))).expect("a limit");
    stream.write_all(b"GET / HTTP/1.1\r\nHost: api\r\nConnection: close\r\n\r\n").expect("it takes bytes");
    let mut got = Vec::new();
    match stream.read_to_end(&mut got) {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
        Err(error) => panic!("the plaintext connection was not closed: {error}"),
    }
    // The sidecar may send a TLS alert, but no application data.
    assert!(!String::from_utf8_lossy(&got).contains("HTTP"), "{}", String::from_utf8_lossy(&got));
}
