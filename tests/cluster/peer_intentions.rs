//! Intentions for the services of a peer are written and shown like any others.

use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::{Agent, TestCluster, eventually, holds, sized, tools};
use serde_json::json;

use crate::{call, succeed};

/// Creates the intentions of `destination` by check-and-set, and returns the response's body.
async fn create(agent: &Agent, destination: &str) -> String {
    let sources = json!([{"Name": "web", "Peer": "east", "Action": "allow"}, {"Name": "web", "Action": "deny"}]);
    let entry = json!({"Kind": "service-intentions", "Name": destination, "Sources": sources});
    call(agent, "PUT /v1/config?cas=0", &entry.to_string()).await.body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_set_never_loses_against_its_own_retry() {
    let mut cluster = TestCluster::start(3).await;
    eventually("the first write", START_LIMIT, async || holds(create(&cluster.client, "first").await == "true").await)
        .await;

    for round in 0..sized(2, 10) {
        let leader = cluster.leader().await;
        let is_killed = std::cell::Cell::new(false);
        let write = async |writer: usize| {
            for number in (0..1000).take_while(|_| !is_killed.get()) {
                assert_ne!(create(&cluster.client, &format!("db-{round}-{writer}-{number}")).await, "false");
            }
        };
        let kill = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.servers[leader].kill();
            is_killed.set(true);
        };

        tokio::join!(join_all((0..16).map(write)), kill);
        cluster.servers[leader].start();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_show_the_peer_of_a_source() {
    let cluster = TestCluster::start(1).await;
    assert_eq!(create(&cluster.client, "db").await, "true");

    for arguments in [&["list"][..], &["match", "db"]] {
        let mut command = Command::new(lictor());
        command.arg("intention").args(arguments).env("CONSUL_HTTP_ADDR", format!("{}:8500", cluster.client.address));
        let output = tools::captured(&mut command, START_LIMIT).expect("the command succeeds");
        assert!(output.contains("peer:east/web") && output.contains("deny"), "{output}");
    }

    let filtered = succeed(&cluster.client, "GET /v1/connect/intentions?filter=SourcePeer==east", "").await;
    assert!(filtered.contains(r#""SourcePeer":"east""#) && !filtered.contains("deny"), "{filtered}");

    // Written back, it would allow the local `web`.
    let exact = "PUT /v1/connect/intentions/exact?source=web&destination=db";
    assert_eq!(call(&cluster.client, exact, filtered.trim_matches(['[', ']'])).await.status, 400);
}
