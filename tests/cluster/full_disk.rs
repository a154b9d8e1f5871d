//! Another program fills the servers' disks, on a real file system.

use std::time::Duration;

use bytes::Bytes;
use lictor_tests::{TestCluster, eventually, http, skipped};

use crate::disk::Disk;
use crate::journal::{Writers, everything, nothing_is_lost, write_large_values};

/// Room for the log's segment, its spare, and one more, of 64 MiB each.
const DISK_BYTES: u64 = 220 * 1024 * 1024;
/// Timeout for the log to fill its segment and for the cluster to react.
const DISK_LIMIT: Duration = Duration::from_secs(30);
/// Acknowledged writes in each phase.
const WRITES: u64 = 200;

/// Consul #665: a full disk crashed the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_steps_down_and_loses_no_write() {
    let mut cluster = TestCluster::start(3).await;
    let victim = cluster.leader().await;
    cluster.servers[victim].terminate();
    let disk = match Disk::under(&cluster.directory.path().join(&cluster.servers[victim].name), DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a full disk", &reason),
    };
    cluster.servers[victim].start();
    let client = cluster.client.client();
    let of_victim = cluster.servers[victim].client();
    transfer_leadership(&cluster, victim).await;

    let writers = Writers::start(&client);
    writers.journal.until_more(WRITES).await;
    disk.fill();
    let growing = write_large_values(&client, 1);
    let logged = |message: &'static str| {
        let server = &cluster.servers[victim];
        eventually("the server logs that its disk is full", DISK_LIMIT, move || async move {
            let text = server.log();
            if text.contains(message) { Ok(()) } else { Err(server.log_tail()) }
        })
    };
    logged("the disk is nearly full: rejecting new writes").await;
    eventually("a different leader", DISK_LIMIT, || async {
        let leader = cluster.leader().await;
        if leader == victim { Err("the full one") } else { Ok(()) }
    })
    .await;
    writers.journal.until_more(WRITES).await;
    logged("the disk is full: Raft log writes are blocked until space is free").await;
    drop(growing);
    writers.journal.until_more(WRITES).await;
    let stale = everything(&of_victim, &[("recurse", ""), ("stale", "")]).await;
    assert!(stale.len() as u64 >= WRITES, "the full server returns {} entries only", stale.len());

    disk.free();
    let acknowledged = writers.stop().await;
    eventually("the server catches up", DISK_LIMIT, || async {
        let stored = everything(&of_victim, &[("recurse", ""), ("stale", "")]).await;
        match acknowledged.iter().find(|(key, value)| stored.get(*key) != Some(value)) {
            Some((key, _)) => Err(format!("{key} was acknowledged and is not there")),
            None => Ok(()),
        }
    })
    .await;
    transfer_leadership(&cluster, victim).await;
    nothing_is_lost(&cluster.servers, &acknowledged).await;
    for server in &mut cluster.servers {
        assert!(server.ended().is_none() && !server.log().contains("panicked"), "{} exited or panicked", server.name);
    }
    println!("summary: {} writes acknowledged around a full disk, 0 lost", acknowledged.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_servers_are_unhealthy_and_name_the_disk_also_after_a_restart() {
    let mut cluster = TestCluster::start(3).await;
    let disks = match Disk::under_servers(&mut cluster, DISK_BYTES).await {
        Ok(disks) => disks,
        Err(reason) => return skipped("full disks", &reason),
    };
    assert_health(&cluster, 200, 3).await;

    for disk in &disks {
        disk.fill();
    }
    let growing = write_large_values(&cluster.client.client(), 1);
    assert_only_reads_work(&cluster).await;
    drop(growing);

    for server in &mut cluster.servers {
        server.kill();
        server.start();
    }
    assert_only_reads_work(&cluster).await;

    // One server with space is no quorum.
    disks[0].free();
    assert_health(&cluster, 429, 1).await;
    assert_only_reads_work(&cluster).await;

    disks[1].free();
    disks[2].free();
    assert_health(&cluster, 200, 3).await;
    until_response(&cluster, "PUT /v1/kv/probe", |status, _| status == 200).await;
}

async fn assert_only_reads_work(cluster: &TestCluster) {
    let has_no_tolerance = |status, body: &str| status == 429 && body.contains(r#""FailureTolerance":0"#);
    until_response(cluster, "PUT /v1/kv/probe", |status, body| status == 500 && body.contains("disk")).await;
    until_response(cluster, "GET /v1/operator/autopilot/health", has_no_tolerance).await;
    until_response(cluster, "GET /v1/kv/first?consistent", |status, _| status == 200).await;
}

async fn assert_health(cluster: &TestCluster, expected: u16, healthy_servers: usize) {
    until_response(cluster, "GET /v1/operator/autopilot/health", |status, body| {
        let health: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        let servers = health["Servers"].as_array().into_iter().flatten();
        status == expected && servers.filter(|server| server["Healthy"] == true).count() == healthy_servers
    })
    .await;
}

async fn until_response(cluster: &TestCluster, request: &str, is_expected: impl Fn(u16, &str) -> bool) {
    let address = format!("{}:8500", cluster.client.address);
    eventually(request, DISK_LIMIT, || async {
        let http::Response { status, body, .. } =
            http::send(&address, "", request, "").await.map_err(|error| error.to_string())?;
        if is_expected(status, &body) { Ok(()) } else { Err(format!("{status} {body}")) }
    })
    .await;
}

/// Transfers leadership to this server.
async fn transfer_leadership(cluster: &TestCluster, position: usize) {
    let server = &cluster.servers[position];
    let (own, client) = (server.client(), cluster.client.client());
    eventually("the server becomes leader", DISK_LIMIT, || async {
        if cluster.leader().await == position {
            return Ok(());
        }
        let itself =
            own.get_json::<serde_json::Value>("/v1/agent/self", &[]).await.map_err(|error| error.to_string())?;
        let id = itself.0["Config"]["NodeID"].as_str().unwrap_or_default().to_owned();
        let moved = client.put_bytes("/v1/operator/raft/transfer-leader", &[("id", &id)], Bytes::new()).await;
        moved.map_err(|error| error.to_string())?;
        Err("transfer requested".to_owned())
    })
    .await;
}
