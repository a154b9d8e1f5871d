//! The catalog follows an agent's registrations through a full disk, a wrong clock, empty servers and a load balancer.

use std::path::Path;

use lictor_tests::process::START_LIMIT;
use lictor_tests::{Agent, TestCluster, debian, eventually, http, skipped};
use serde_json::{Value, json};

use crate::disk::Disk;
use crate::{call, succeed};

async fn register(agent: &Agent, name: &str, ttl: &str) {
    let service = json!({"Name": name, "Check": {"TTL": ttl, "Status": "passing"}});
    succeed(agent, "PUT /v1/agent/service/register", &service.to_string()).await;
}

/// Waits until the catalog has so many instances for `query`, such as `web?passing`.
async fn await_instances(agent: &Agent, query: &str, count: usize) {
    eventually(&format!("{count} instances of {query}"), 2 * START_LIMIT, async || {
        let body = call(agent, &format!("GET /v1/health/service/{query}"), "").await.body;
        if serde_json::from_str::<Vec<Value>>(&body).is_ok_and(|instances| instances.len() == count) {
            Ok(())
        } else {
            Err(body)
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_leaves_no_dead_instance_passing_also_after_a_restart() {
    let mut cluster = TestCluster::start(1).await;
    cluster.client.kill();
    let disk = match Disk::under(&cluster.directory.path().join("c1"), 4 << 20) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a full disk", &reason),
    };
    let agent = &mut cluster.client;
    agent.start();
    for name in ["gone", "failed"] {
        register(agent, name, "1h").await;
        await_instances(agent, name, 1).await;
    }

    disk.fill();
    let large = json!({"Name": "large", "Tags": vec!["t".repeat(100); 60]}).to_string();
    assert_eq!(call(agent, "PUT /v1/agent/service/register", &large).await.status, 500);
    succeed(agent, "PUT /v1/agent/service/deregister/gone", "").await;
    succeed(agent, "PUT /v1/agent/check/fail/service:failed", "").await;
    await_instances(agent, "gone", 0).await;

    agent.kill();
    agent.start();
    assert_eq!(call(agent, "GET /v1/agent/service/gone", "").await.status, 404);
    assert_eq!(call(agent, "GET /v1/agent/health/service/id/failed?format=text", "").await.body, "critical");
    agent.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_survive_a_restart_once_the_disk_has_room_again() {
    let mut cluster = TestCluster::start(1).await;
    cluster.client.kill();
    let data = cluster.directory.path().join("c1");
    let disk = match Disk::under(&data, 4 << 20) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a full disk", &reason),
    };
    let agent = &mut cluster.client;
    agent.start();
    register(agent, "web", "1h").await;

    disk.fill();
    // It does not fit into the journal's last page.
    let output = "o".repeat(4000);
    succeed(agent, &format!("PUT /v1/agent/check/warn/service:web?note={output}"), "").await;
    disk.free();

    eventually("the result is persisted", START_LIMIT, async || {
        let journal = std::fs::read_to_string(data.join("registrations.journal")).map_err(|error| error.to_string())?;
        if journal.contains(&output) { Ok(()) } else { Err(journal) }
    })
    .await;
    // It is queued behind that write.
    register(agent, "later", "1h").await;

    agent.kill();
    agent.start();
    assert_eq!(call(agent, "GET /v1/agent/health/service/id/web?format=text", "").await.body, "warning");
    agent.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn insecure_agent_registers_again_at_servers_that_started_empty() {
    let mut cluster = TestCluster::start_with(1, &["-insecure".into()]).await;
    register(&cluster.client, "web", "1h").await;

    cluster.servers[0].kill();
    std::fs::remove_dir_all(cluster.directory.path().join("s1")).expect("the data directory");
    cluster.servers[0].start();

    await_instances(&cluster.client, "web?passing&stale", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_whose_clock_is_behind_joins_and_warns() {
    let cache = std::env::var_os("LICTOR_CACHE").expect("LICTOR_CACHE names a directory");
    let library = match debian::FAKETIME.program(Path::new(&cache)) {
        Ok(library) => library,
        Err(reason) => return skipped("a wrong clock", &reason),
    };
    let mut cluster = TestCluster::start_with(1, &["-insecure".into()]).await;
    let agent = &mut cluster.client;

    agent.kill();
    agent.variable("LD_PRELOAD", &library.to_string_lossy());
    agent.variable("FAKETIME", "-5m");
    agent.variable("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    agent.start();

    register(agent, "web", "1h").await;
    await_instances(agent, "web?passing", 1).await;
    assert!(agent.log().contains("clock is behind"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_server_takes_the_calls_about_an_instance_with_the_callers_rights() {
    let acl =
        r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }"#;
    let cluster = TestCluster::start_with(2, &[acl.into()]).await;
    let send = async |server: usize, token: &str, request: &str, body: &str| {
        http::send(&format!("{}:8500", cluster.servers[server].address), token, request, body)
            .await
            .expect("a response")
    };
    eventually("the instance is registered", START_LIMIT, async || {
        send(0, "root", "PUT /v1/agent/service/register", r#"{"Name": "web", "Check": {"TTL": "1h"}}"#).await;
        let checks = send(1, "root", "GET /v1/health/checks/web", "").await.body;
        if checks.contains("service:web") { Ok(()) } else { Err(checks) }
    })
    .await;

    for (path, health) in [
        ("check/warn/service:web", 429),
        ("check/deregister/service:web", 200),
        ("service/maintenance/web?enable=true", 503),
        ("service/deregister/web", 404),
    ] {
        let request = format!("PUT /v1/agent/{path}");
        assert_eq!(send(1, "", &request, "").await.status, 403, "{path}");
        assert_eq!(send(1, "root", &request, "").await.status, 200, "{path}");
        assert_eq!(send(0, "root", "GET /v1/agent/health/service/id/web", "").await.status, health, "{path}");
    }

    let unknown = send(1, "root", "PUT /v1/agent/check/pass/service:web", "").await;
    assert!(unknown.status == 404 && unknown.body.starts_with("Unknown check ID"), "{unknown:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_deregistration_counts_only_with_the_right_to_it() {
    const LIST: &str = "GET /v1/internal/deregistered?service-id=web-1&service=web";
    let acl =
        r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" } }"#;
    let cluster = TestCluster::start_with(1, &[acl.into()]).await;
    let send = async |token: &str, request: &str| {
        http::send(&format!("{}:8500", cluster.servers[0].address), token, request, "").await.expect("a response")
    };
    eventually("the token exists", START_LIMIT, async || match send("root", LIST).await {
        response if response.status == 200 => Ok(()),
        response => Err(response.body),
    })
    .await;

    for (token, is_listed) in [("", "false"), ("unknown", "false"), ("root", "true")] {
        send(token, "PUT /v1/agent/service/deregister/web-1").await;
        assert_eq!(send("root", LIST).await.body.trim(), is_listed, "{token}");
    }

    for request in [LIST, "DELETE /v1/internal/deregistered"] {
        assert_eq!(send("", request).await.status, 403, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_agent_updates_its_checks_before_its_node_passes() {
    let mut cluster = TestCluster::start(1).await;
    let server = &cluster.servers[0];
    register(&cluster.client, "live", "1h").await;
    // So many that their sync takes longer than the agent's first keepalive.
    let registrations = (0..150).map(async |number| {
        let service = json!({"Name": "dead", "ID": format!("d{number}"), "Check": {"TTL": "15s", "Status": "passing"}});
        cluster
            .client
            .client()
            .put_bytes("/v1/agent/service/register", &[], service.to_string().into())
            .await
            .expect("a registration");
    });
    futures_util::future::join_all(registrations).await;

    cluster.client.kill();
    // The TTL, and the precision with which the agent knows its downtime.
    tokio::time::sleep(std::time::Duration::from_secs(26)).await;
    await_instances(server, "live?passing", 0).await;
    cluster.client.start();
    await_instances(server, "live?passing", 1).await;
    await_instances(server, "dead?passing", 0).await;

    let checks: Vec<Value> = serde_json::from_str(&succeed(server, "GET /v1/health/node/c1", "").await).expect("JSON");
    let last = checks.iter().max_by_key(|check| check["ModifyIndex"].as_u64()).expect("a check");
    assert_eq!(last["CheckID"], "serfHealth");
}
