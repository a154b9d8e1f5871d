//! Sessions, locks and lock-delays over kill -9 of the leader.

use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::process::lictor;
use lictor_tests::{TestCluster, eventually};
use serde_json::{Value, json};

/// Timeout for an election and the writes around it.
const LIMIT: Duration = Duration::from_secs(60);
/// The lock-delay that must survive the kill.
const LOCK_DELAY: Duration = Duration::from_secs(20);
/// The minimum session TTL.
const TTL: Duration = Duration::from_secs(10);

async fn create(client: &Client, body: Value) -> String {
    let made: Value = eventually("a session is created", LIMIT, || async {
        client.put_json("/v1/session/create", &[], &body).await.map_err(|error| error.to_string())
    })
    .await;
    made["ID"].as_str().expect("an id").to_owned()
}

async fn acquire(client: &Client, key: &str, session: &str) -> bool {
    eventually("an acquire request succeeds", LIMIT, || async {
        let reply = client.put_bytes(&format!("/v1/kv/{key}"), &[("acquire", session)], Bytes::from_static(b"x")).await;
        reply.map(|reply| reply.trim_ascii() == b"true").map_err(|error| error.to_string())
    })
    .await
}

async fn info(client: &Client, session: &str) -> Vec<Value> {
    eventually("a session is looked up", LIMIT, || async {
        let path = format!("/v1/session/info/{session}");
        client.get_json::<Vec<Value>>(&path, &[("consistent", "")]).await.map_err(|error| error.to_string())
    })
    .await
    .0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_locks_and_lock_delays_survive_kill_9_of_the_leader() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client.client();
    let stays = create(&client, json!({ "Node": "c1", "LockDelay": "0s", "TTL": "24h" })).await;
    let expires = create(&client, json!({ "Node": "c1", "NodeChecks": [], "LockDelay": "0s", "TTL": "10s" })).await;
    let destroyed = create(&client, json!({ "Node": "c1", "LockDelay": format!("{}s", LOCK_DELAY.as_secs()) })).await;
    for (key, session) in [("held", &stays), ("expiring", &expires), ("delayed", &destroyed)] {
        assert!(acquire(&client, key, session).await, "{key} is free");
    }
    let ended = Instant::now();
    client.put_bytes(&format!("/v1/session/destroy/{destroyed}"), &[], Bytes::new()).await.expect("success");

    let leader = cluster.leader().await;
    cluster.servers[leader].kill();
    let killed = Instant::now();

    // The new leader enforces the rest of the lock-delay, and no more.
    let other = create(&client, json!({ "Node": "c1", "LockDelay": "0s" })).await;
    assert!(!acquire(&client, "held", &other).await, "a lock was lost with its leader");
    let mut refused = 0;
    while !acquire(&client, "delayed", &other).await {
        refused += 1;
        assert!(ended.elapsed() < LOCK_DELAY + LIMIT, "the lock-delay never ended");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let delay = ended.elapsed();
    assert!(refused > 0 && delay >= LOCK_DELAY, "a lock was free {delay:?} after its holder's end, not {LOCK_DELAY:?}");
    assert_eq!(info(&client, &stays).await.len(), 1, "a session was lost with its leader");

    // Without renewal, the session expires between one and two TTLs after the leader change.
    eventually("an unrenewed session expires under the new leader", LIMIT, || async {
        let found = info(&client, &expires).await;
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    let life = killed.elapsed();
    assert!(life >= TTL, "a session expired {life:?} after the change of leader, before its TTL was over");
    assert!(acquire(&client, "expiring", &other).await, "the lock of an expired session is free");
    println!(
        "summary: over kill -9 of the leader a lock-delay of {} s held for {:.1} s, a TTL of {} s ended after {:.1} s",
        LOCK_DELAY.as_secs(),
        delay.as_secs_f64(),
        TTL.as_secs(),
        life.as_secs_f64()
    );
}

/// Otherwise two processes would do the same work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_command_kills_child_when_lock_is_lost() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client.client();
    // A lock needs a session, which needs the node in the catalog, so wait for that. Both sessions are destroyed below.
    create(&client, json!({})).await;
    let file = cluster.directory.path().join("pid");
    // The trailing `true` makes the shell fork the child instead of exec it.
    let script = format!("sh -c 'echo $$ > {0}.new; mv {0}.new {0}; sleep 300'; true", file.display());
    let mut lock = Command::new(lictor());
    lock.args([
        "lock",
        &format!("-http-addr={}:8500", cluster.client.address),
        "-monitor-retry=0",
        "jobs/one",
        &script,
    ]);
    let ended = tokio::task::spawn_blocking(move || lock.output().expect("the command runs"));
    let pid = eventually("the child process runs", LIMIT, || async {
        std::fs::read_to_string(&file).map_err(|error| error.to_string())
    })
    .await;
    let (sessions, _) = client.get_json::<Vec<Value>>("/v1/session/list", &[]).await.expect("the sessions");
    for session in &sessions {
        let path = format!("/v1/session/destroy/{}", session["ID"].as_str().expect("an id"));
        client.put_bytes(&path, &[], Bytes::new()).await.expect("success");
    }
    let ended = tokio::time::timeout(LIMIT, ended).await.expect("it exits in time").expect("nothing panics");
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert!(ended.status.code() == Some(1) && stderr.contains("Lock lost"), "{ended:?}");
    // The killed child stays a zombie until its new parent reaps it.
    eventually("the child process exits when the lock is lost", LIMIT, || async {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        if stat.is_empty() || stat.contains(") Z ") { Ok(()) } else { Err(stat) }
    })
    .await;
}
