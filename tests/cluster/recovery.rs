//! Temporary and permanent loss of quorum.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use lictor_tests::process::lictor;
use lictor_tests::{TestCluster, eventually};
use serde_json::Value;

use crate::journal::{Writers, nothing_is_lost};
use crate::startup_errors::{MANAGEMENT, error_response};

/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(60);
/// Acknowledged writes before the loss.
const WRITES: u64 = 500;

fn recover(directories: &[&PathBuf]) -> (bool, String) {
    let mut command = Command::new(lictor());
    command.args(["operator", "recover", "-yes"]);
    command.args(directories.iter().map(|it| format!("-data-dir={}", it.display())));
    let output = command.output().expect("lictor runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output.status.success(), text)
}

/// Operators need the surviving agents' endpoints for recovery, even if no leader was reachable since they started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_quorum_serves_agent_endpoints_to_known_token() {
    tokio::join!(serve_agent_endpoints_without_quorum("7s"), serve_agent_endpoints_without_quorum("1s"));
}

async fn serve_agent_endpoints_without_quorum(hold_timeout: &str) {
    let hold = format!("-hcl=performance {{ rpc_hold_timeout = \"{hold_timeout}\" }}");
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let mut cluster = TestCluster::start_with(3, &[acl, hold]).await;
    let owner = cluster.servers[0].client_with(Some(MANAGEMENT));
    eventually("the server knows the token", RETURN_LIMIT, || owner.get_bytes("/v1/catalog/nodes", &[("stale", "")]))
        .await;
    for server in &mut cluster.servers {
        server.kill();
    }
    cluster.servers[0].start();
    eventually("agent/self responds", RETURN_LIMIT, || owner.get_bytes("/v1/agent/self", &[])).await;
    let anonymous = cluster.servers[0].client().get_bytes("/v1/agent/self", &[]).await;
    assert_eq!(error_response(anonymous.map(|(body, _)| body)).0, 403, "ACLs are enforced without a leader");
}

/// Permanent quorum loss. Recovery with a hand-written peers file risks choosing the wrong server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_newest_survivor_keeps_acknowledged_writes() {
    let quick = ["-hcl=autopilot { server_stabilization_time = \"1s\" last_contact_threshold = \"1s\" }".to_owned()];
    let mut cluster = TestCluster::start_with(3, &quick).await;
    let directories: Vec<PathBuf> = cluster.servers.iter().map(|it| cluster.directory.path().join(&it.name)).collect();
    let client = cluster.client.client();
    let writers = Writers::start(&client);
    writers.journal.until_more(WRITES).await;

    let (done, output) = recover(&[&directories[0]]);
    assert!(!done && output.contains("is used by another process: stop its server first"), "{output}");
    cluster.servers[0].kill();
    let (done, output) = recover(&[&directories[0]]);
    assert!(!done && output.contains("which is a quorum"), "{output}");
    writers.journal.until_more(WRITES).await;
    cluster.servers[1].kill();
    // The first server lacks the latest writes, and enough servers remain for a quorum.
    let (done, output) = recover(&[&directories[0]]);
    assert!(
        !done && output.contains("1 of 3 voters respond, 2 including this one, which is a quorum: start this"),
        "{output}"
    );
    // The last server must report that it has no leader.
    let last = &cluster.servers[2];
    eventually("the last server knows no leader", RETURN_LIMIT, || async {
        match last.leader().await {
            Err(why) if why == "no leader yet" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let refused = last.client().get_bytes("/v1/kv/any", &[]).await.expect_err("there is no quorum");
    assert!(refused.to_string().contains("No cluster leader"), "{refused}");
    cluster.servers[2].kill();
    let acknowledged = {
        let known = writers.journal.acknowledged().clone();
        writers.end_without_waiting();
        known
    };

    // A listener that is not a server does not count as a voter, so recovery proceeds.
    let mut listening = Vec::new();
    for server in &cluster.servers[1..] {
        listening.push(tokio::net::TcpListener::bind((server.address.as_str(), 8300)).await.expect("its port is free"));
    }

    // The first server missed writes while it was down, so it must not be chosen over a newer one.
    let (done, output) = recover(&[&directories[0], &directories[1], &directories[2]]);
    assert!(!done && output.contains("is newer: pass it as the first -data-dir"), "{output}");
    let chosen = [1, 2].into_iter().find(|position| {
        let other = 3 - position;
        let (done, output) = recover(&[&directories[*position], &directories[0], &directories[other]]);
        assert!(done || output.contains("is newer"), "{output}");
        assert!(!done || output.contains("becomes the only voter"), "{output}");
        done
    });
    let chosen = chosen.expect("one of them is the newest");
    drop(listening);
    let record = std::fs::read_to_string(directories[chosen].join("recoveries.jsonl")).expect("a record");
    let lines: Vec<Value> = record.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!((lines[0]["state"].as_str(), lines[1]["state"].as_str()), (Some("begun"), Some("done")), "{record}");
    assert!(lines[0]["by"].as_str().is_some_and(|by| by.contains("uid")), "{record}");
    assert_eq!(lines[0]["removed"].as_array().map(Vec::len), Some(2), "{record}");
    cluster.servers[chosen].start();
    let survivor = cluster.servers[chosen].client();
    nothing_is_lost([&cluster.servers[chosen]], &acknowledged).await;
    // A removed server is rejected with its old data. Once wiped, both join as new servers.
    let lost: Vec<usize> = (0..3).filter(|position| *position != chosen).collect();
    cluster.servers[lost[0]].start();
    let old = std::cell::RefCell::new(&mut cluster.servers[lost[0]]);
    eventually("a removed server exits on restart", RETURN_LIMIT, || async {
        old.borrow_mut().ended().ok_or("still running")
    })
    .await;
    for position in lost {
        std::fs::remove_dir_all(&directories[position]).expect("it is emptied");
        cluster.servers[position].start();
    }
    eventually("three servers vote again", RETURN_LIMIT, || async {
        let response = survivor.get_json::<Value>("/v1/operator/raft/configuration", &[]).await;
        let servers = response.map_err(|error| error.to_string())?.0["Servers"].clone();
        let voters = servers.as_array().into_iter().flatten().filter(|it| it["Voter"] == true).count();
        if voters == 3 { Ok(()) } else { Err(servers.to_string()) }
    })
    .await;
    println!("summary: recovery from one of three servers: {} acknowledged writes, 0 lost", acknowledged.len());
}
