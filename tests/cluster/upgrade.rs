//! A rolling upgrade from each earlier release.

use std::time::Duration;

use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::journal::{Writers, nothing_is_lost};

/// Acknowledged writes between two steps.
const WRITES_BETWEEN: u64 = 100;
/// A leader compares state hashes at least once a minute.
const COMPARISON_LIMIT: Duration = Duration::from_secs(150);

/// The sum of a counter of this server.
async fn counter(server: &Agent, name: &str) -> Result<f64, String> {
    let (text, _) = server
        .client()
        .get_bytes("/v1/agent/metrics", &[("format", "prometheus")])
        .await
        .map_err(|it| it.to_string())?;
    let text = String::from_utf8_lossy(&text).into_owned();
    Ok(text
        .lines()
        .filter(|line| line.starts_with(name))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

/// Makes `leader` the leader, caches an error that the two releases word differently, and waits for a comparison.
async fn compare_states_at(leader: &Agent) {
    let client = leader.client();
    eventually("the server is the leader", START_LIMIT, || async {
        if leader.leader().await?.starts_with(&format!("{}:", leader.address)) {
            return Ok(());
        }
        let (own, _) = client.get_json::<Value>("/v1/agent/self", &[]).await.map_err(|it| it.to_string())?;
        let id = own["Config"]["NodeID"].as_str().unwrap_or_default();
        Err(format!("{:?}", client.post_json("/v1/operator/raft/transfer-leader", &[("id", id)], &json!({})).await))
    })
    .await;
    let nameless = json!({"Node": "external", "Address": "192.0.2.1", "Check": {"Status": "passing"}});
    let refused = client.put_bytes("/v1/catalog/register", &[], nameless.to_string().into()).await;
    assert!(refused.expect_err("a check without a name").to_string().contains("CheckID"));
    let before = counter(leader, "consul_state_compared").await.expect("metrics");
    // The first comparison may have begun before the error.
    eventually("two comparisons", COMPARISON_LIMIT, || async {
        let now = counter(leader, "consul_state_compared").await?;
        if now >= before + 2.0 { Ok(()) } else { Err(format!("{now} after {before}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.1.0"]
async fn three_servers_upgrade_from_0_1_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_1_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.2.0"]
async fn three_servers_upgrade_from_0_2_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_2_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.3.0"]
async fn three_servers_upgrade_from_0_3_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_3_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.4.0"]
async fn three_servers_upgrade_from_0_4_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_4_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0"]
async fn three_servers_upgrade_from_0_5_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_5_0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
async fn three_servers_upgrade_from_0_6_0_under_writes_without_reporting_divergence() {
    upgrade_under_writes(V0_6_0).await;
}

async fn upgrade_under_writes(release: Release) {
    let old = release.binary();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let addresses = [(); 3].map(|()| next_address());
    let mut arguments: Vec<String> = addresses.iter().map(|it| format!("-server-address={it}:8300")).collect();
    // Release 0.1.0 loses its leader on a busy machine otherwise.
    arguments.push("-hcl=performance { raft_multiplier = 3 } telemetry { prometheus_retention_time = \"1h\" }".into());
    arguments.push("-hcl=limits { kv_max_value_size = 2097152 }".into());
    let data = format!("-data-dir={}", directory.path().join("c1").display());
    let mut client = Agent::new(directory.path(), "c1", next_address(), &[&arguments[..], &[data]].concat());
    arguments.push("-bootstrap-expect=3".into());
    let mut servers =
        [0, 1, 2].map(|at| crate::server(directory.path(), &format!("s{at}"), &addresses[at], &arguments));
    for agent in servers.iter_mut().chain([&mut client]) {
        agent.use_binary(&old);
        agent.start();
    }
    eventually("a leader", START_LIMIT, || client.leader()).await;
    let writers = Writers::start(&client.client());
    for upgraded in 0..3 {
        writers.journal.until_more(WRITES_BETWEEN).await;
        assert!(servers[upgraded].terminate().success(), "clean exit");
        writers.journal.until_more(WRITES_BETWEEN).await;
        servers[upgraded].use_binary(&lictor());
        servers[upgraded].start();
        let acknowledged = writers.journal.acknowledged().clone();
        nothing_is_lost([&servers[upgraded]], &acknowledged).await;
        // An old leader of a new follower, a new leader of an old follower, and then three new servers.
        compare_states_at(&servers[[2, 0, 1][upgraded]]).await;
        // The history begins once the last server has it.
        let page = servers[0].client().get_json::<Value>("/v1/changes", &[("kind", "kv")]).await;
        let has_changes = page.as_ref().is_ok_and(|(page, _)| page["Changes"][0].is_object());
        assert_eq!(has_changes, upgraded == 2 || [V0_4_0, V0_5_0, V0_6_0].contains(&release), "{page:?}");

        // So do large entries.
        let large = crate::call(&servers[0], "PUT /v1/kv/large", &"v".repeat(1_500_000)).await;
        assert_eq!(large.status, if upgraded == 2 || release == V0_6_0 { 200 } else { 413 }, "{}", large.body);
    }
    assert_eq!(writers.journal.failures(), Vec::<String>::new());
    let acknowledged = writers.stop().await;
    nothing_is_lost(&servers, &acknowledged).await;
    for server in &servers {
        assert!(!server.log().contains("differ"), "{} reports divergence", server.name);
    }
    println!("summary: rolling upgrade from {}: {} writes, 0 failed", release.version, acknowledged.len());
}
