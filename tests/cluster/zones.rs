//! Redundancy zones: one voter per zone, the rest on standby. A read replica never votes.

use std::time::Duration;

use lictor_client::Client;
use lictor_tests::{TestCluster, eventually};
use serde_json::{Value, json};

use crate::journal::{WRITERS, Writers, everything};

/// Timeout for a change of voters.
const CHANGE_LIMIT: Duration = Duration::from_secs(60);
/// Acknowledged writes between two changes.
const WRITES_BETWEEN: u64 = 100;

fn in_zone(zone: &str) -> String {
    format!("-node-meta=zone:{zone}")
}

/// Waits until autopilot reports exactly these servers and node types.
async fn until_kinds(client: &Client, kinds: &[(&str, &str)]) {
    eventually("the expected node types", CHANGE_LIMIT, || async {
        let response = client.get_json::<Value>("/v1/operator/autopilot/state", &[]).await;
        let (state, _) = response.map_err(|error| error.to_string())?;
        let servers = state["Servers"].as_object().cloned().unwrap_or_default();
        let text = |server: &Value, field: &str| server[field].as_str().unwrap_or_default().to_owned();
        let mut actual: Vec<(String, String)> =
            servers.values().map(|it| (text(it, "Name"), text(it, "NodeType"))).collect();
        actual.sort();
        let is_so = actual.iter().map(|(name, kind)| (name.as_str(), kind.as_str())).eq(kinds.iter().copied());
        if is_so { Ok(()) } else { Err(format!("{actual:?} instead of {kinds:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zone_standby_replaces_failed_voter_and_read_replica_never_votes() {
    let quick = "-hcl=autopilot { server_stabilization_time = \"1s\" last_contact_threshold = \"1s\" }".to_owned();
    let mut cluster = TestCluster::start_with(3, &[quick]).await;
    let client = cluster.client.client();
    let first = ["s1", "s2", "s3"].map(|name| (name, "voter"));
    until_kinds(&client, &first).await;
    // Enable zones before any server has one: each such server counts as its own zone.
    let path = "/v1/operator/autopilot/configuration";
    let (mut config, _) = client.get_json::<Value>(path, &[]).await.expect("the configuration");
    config["RedundancyZoneTag"] = json!("zone");
    assert!(client.put_json::<_, bool>(path, &[], &config).await.expect("a response"));
    let writers = Writers::start(&client);
    writers.journal.until_more(WRITES_BETWEEN).await;

    let in_b = cluster.add_server(&[in_zone("b")]);
    until_kinds(&client, &[("s1", "voter"), ("s2", "voter"), ("s3", "voter"), ("s4", "zone-voter")]).await;
    cluster.add_server(&[in_zone("b")]);
    let replica = cluster.add_server(&["-read-replica".to_owned(), in_zone("c")]);
    let all = [("s5", "zone-standby"), ("s6", "read-replica")];
    until_kinds(&client, &[&first[..], &[("s4", "zone-voter")], &all].concat()).await;
    writers.journal.until_more(WRITES_BETWEEN).await;

    // The zone's voter fails. Autopilot promotes the standby and removes the voter once gossip marks it failed.
    cluster.servers[in_b].kill();
    until_kinds(&client, &[&first[..], &[("s5", "zone-voter"), ("s6", "read-replica")]].concat()).await;
    writers.journal.until_more(WRITES_BETWEEN).await;
    // The old voter rejoins with its log as a standby; the current voter keeps its role.
    cluster.servers[in_b].start();
    let back = [("s4", "zone-standby"), ("s5", "zone-voter"), ("s6", "read-replica")];
    until_kinds(&client, &[&first[..], &back].concat()).await;

    assert_eq!(writers.journal.failures(), Vec::<String>::new(), "no write fails while votes come and go");
    let acknowledged = writers.stop().await;
    let stored = everything(&cluster.servers[replica].client(), &[("recurse", "")]).await;
    for (key, value) in &acknowledged {
        assert_eq!(stored.get(key), Some(value), "{key} was acknowledged and is not read at the replica");
    }
    let (nodes, _) = client.get_json::<Value>("/v1/catalog/service/consul", &[]).await.expect("the servers");
    let listed = nodes.as_array().into_iter().flatten().find(|it| it["Node"] == "s6").expect("the replica is listed");
    assert_eq!(listed["ServiceMeta"]["read_replica"], "true");
    println!(
        "summary: a zone's vote went to its standby under {WRITERS} writers: {} writes, 0 failed, 0 lost",
        acknowledged.len()
    );
}
