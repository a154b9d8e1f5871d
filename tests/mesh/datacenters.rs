//! `lictor dev -datacenters=2`: federation, failover and the relay, as its banner suggests them.

use std::time::Duration;

use lictor_tests::http::{Response, send};
use lictor_tests::{dns, eventually};

use crate::CALLED;
use crate::dev::{Dev, call};

/// Timeout for a check to change its status, or for a server to find a route.
const LIMIT: Duration = Duration::from_secs(60);

async fn request(port: u16, request: &str, body: &str) -> Response {
    send(&format!("127.0.0.1:{port}"), "", request, body).await.expect("a response")
}

async fn web_says(dev: &Dev, expected: &str) {
    eventually(expected, LIMIT, async || match call(dev.web) {
        (200, body) if body == expected => Ok(()),
        (_, body) => Err(body),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: dc2 takes 10 s to adopt the root"]
async fn two_datacenters_federate_fail_over_and_relay() {
    let mut dev = Dev::prepare();
    dev.flags = &["-datacenters=2"];
    dev.start_again();
    let [server_3, dc2, faults] = [8520, 8530, 9099].map(|port| port + dev.offset);
    let fault = async |path: &str| {
        assert!(dev.output().contains(&format!("curl -X PUT http://127.0.0.1:{faults}{path}\n")), "{path}");
        assert_eq!(request(faults, &format!("PUT {path}"), "").await.status, 200, "{path}");
    };

    assert_eq!(request(dev.http, "PUT /v1/kv/greeting?dc=dc2", "hello").await.body, "true");
    assert_eq!(request(dc2, "GET /v1/kv/greeting?raw", "").await.body, "hello");
    assert_eq!(request(dev.http, "GET /v1/kv/greeting", "").await.status, 404);
    assert_eq!(
        dns::srv_ports(([127, 0, 0, 1], dev.dns).into(), "api.service.dc2.consul").expect("a response").len(),
        1
    );

    let output = dev.output();
    let resolver =
        output.lines().find(|line| line.contains("service-resolver")).and_then(|line| line.split('\'').nth(1));
    assert_eq!(request(dev.http, "PUT /v1/config", resolver.expect("the banner has a resolver")).await.body, "true");
    fault("/api/stop").await;
    web_says(&dev, "web called api, which replied: hello from api in dc2\n").await;
    fault("/api/start").await;
    web_says(&dev, CALLED).await;

    fault("/server-3/cut").await;
    assert_eq!(request(server_3, "PUT /v1/kv/path", "relayed").await.with_relay(), (200, "true", Some("dc2")));
    assert_eq!(request(dev.http, "GET /v1/kv/path?raw", "").await.body, "relayed");
    fault("/server-3/reconnect").await;
    eventually("server-3 serves directly", LIMIT, async || {
        let read = request(server_3, "GET /v1/kv/path?raw", "").await;
        if read.with_relay() == (200, "relayed", None) { Ok(()) } else { Err(format!("{read:?}")) }
    })
    .await;
    assert_eq!(request(faults, "GET /server-3/cut", "").await.status, 404);

    println!("summary: lictor dev -datacenters=2 was ready in {}", dev.ready_in);
    assert!(dev.terminate().1.success());
    dev.start_again();
    assert_eq!(request(dev.http, "GET /v1/kv/greeting?raw&dc=dc2", "").await.body, "hello");
}
