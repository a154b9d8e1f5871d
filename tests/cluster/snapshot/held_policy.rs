//! Restores in a datacenter whose policy an operator manages. The test takes the operator's part.

use std::net::SocketAddr;
use std::time::Duration;

use lictor_tests::process::START_LIMIT;
use lictor_tests::{Agent, TestCluster, eventually, http};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{AGREE_LIMIT, done, snapshot};
use crate::proxies::{self, GREETING, Proxy, UPSTREAM, application, register};
use crate::{call, succeed};

const INTENTION: &str = "PUT /v1/connect/intentions/exact?source=web&destination=api";
const MATCH: &str = "GET /v1/connect/intentions/match?by=destination&name=api";
const AUTHORIZE: &str = "POST /v1/agent/connect/authorize";
const CALL: &str = r#"{"Target": "api", "ClientCertURI": "spiffe://any.consul/ns/default/dc/dc1/svc/web"}"#;
const RELEASE: &str = "PUT /v1/kv/lictor/federation/policy-synced";
/// Far longer than a proxy needs to follow an intention.
const OBSERVATION: Duration = Duration::from_secs(3);

fn is_allowed(upstream: SocketAddr) -> bool {
    proxies::call(upstream).is_ok_and(|response| response == GREETING)
}

async fn wait_for_call(upstream: SocketAddr, expected: bool) {
    let is_expected = || async { if is_allowed(upstream) == expected { Ok(()) } else { Err("the other result") } };

    eventually(&format!("allowed is {expected}"), START_LIMIT, is_expected).await;
}

async fn assert_stays_denied(upstream: SocketAddr, when: &str) {
    let deadline = Instant::now() + OBSERVATION;

    while Instant::now() < deadline {
        assert!(!is_allowed(upstream), "a forbidden call succeeded {when}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn wait_for_response(agent: &Agent, request: &str, body: &str, status: u16, content: &str) {
    eventually(request, AGREE_LIMIT, || async {
        let response = call(agent, request, body).await;
        if response.status == status && response.body.contains(content) { Ok(()) } else { Err(response.body) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_allows_no_call_before_the_operator_has_synced() {
    let files = tempfile::tempdir().expect("a temporary directory");
    let (marker, backup) = (files.path().join("hold-policy"), files.path().join("backup.snap"));
    std::fs::write(&marker, "").expect("a file");
    let login = format!("-hcl=login {{ kubernetes {{ config_file = \"{}/login.json\" }} }}", files.path().display());
    let mut cluster = TestCluster::start_with(3, &[login]).await;

    let address = cluster.client.address.clone();
    let upstreams = json!([{"DestinationName": "api", "LocalBindAddress": address, "LocalBindPort": UPSTREAM}]);
    register(&cluster.client, "api", application(), json!([])).await;
    register(&cluster.client, "web", 1, upstreams).await;
    let _proxies = ["api", "web"].map(|instance| Proxy::start(&cluster.client, instance, files.path()));
    let upstream = SocketAddr::new(address.parse().expect("an address"), UPSTREAM);

    succeed(&cluster.client, INTENTION, r#"{"Action": "allow"}"#).await;
    wait_for_call(upstream, true).await;
    succeed(&cluster.client, RELEASE, "1").await;
    done(&snapshot("save", &cluster.client, &backup));
    succeed(&cluster.client, INTENTION, r#"{"Action": "deny"}"#).await;
    wait_for_call(upstream, false).await;

    done(&snapshot("restore", &cluster.client, &backup));
    assert_stays_denied(upstream, "after the restore").await;
    wait_for_response(&cluster.client, MATCH, "", 500, "policy-synced").await;

    cluster.servers.iter_mut().for_each(Agent::kill);
    cluster.servers.iter_mut().for_each(Agent::start);
    cluster.leader().await;
    wait_for_response(&cluster.client, MATCH, "", 500, "policy-synced").await;
    assert_stays_denied(upstream, "after a restart of the servers").await;

    // A management token at a server gets no decision either.
    wait_for_response(&cluster.servers[0], AUTHORIZE, CALL, 500, "policy-synced").await;
    wait_for_response(&cluster.servers[0], MATCH, "", 500, "policy-synced").await;

    // The exempt response must not enter the cache, from which a read with `max-age` would take it.
    wait_for_response(&cluster.servers[0], &format!("{MATCH}&cached&unsynced-policy=true"), "", 200, "allow").await;
    let server = format!("{}:8500", cluster.servers[0].address);
    let cached =
        http::send_with_headers(&server, "Cache-Control: max-age=60\r\n", &format!("{MATCH}&cached"), "").await;
    assert_eq!(cached.expect("a response").status, 500);

    // The parameter stays with the agent that receives it.
    wait_for_response(&cluster.client, &format!("{MATCH}&unsynced-policy=true"), "", 500, "policy-synced").await;

    // The operator reads and corrects the restored intention.
    wait_for_response(&cluster.servers[0], &format!("{MATCH}&unsynced-policy=true"), "", 200, "allow").await;
    succeed(&cluster.servers[0], &format!("{INTENTION}&unsynced-policy=true"), r#"{"Action": "deny"}"#).await;
    let error = call(&cluster.client, MATCH, "").await.body;
    let index = error.split_whitespace().last().expect("the error ends with a command");
    succeed(&cluster.servers[0], RELEASE, index).await;
    wait_for_response(&cluster.client, MATCH, "", 200, "deny").await;
    assert_stays_denied(upstream, "after the sync").await;

    // Without an operator, the snapshot's intention applies.
    std::fs::remove_file(&marker).expect("the file exists");
    done(&snapshot("restore", &cluster.client, &backup));
    wait_for_call(upstream, true).await;
}
