//! The metrics that Consul dashboards use, scraped from real servers and a client.

use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_tests::{TestCluster, eventually};
use serde_json::{Value, json};

/// Timeout for the cluster to settle.
const LIMIT: Duration = Duration::from_secs(30);
const DAY: f64 = 24.0 * 3600.0;

/// Metrics that every agent exports.
const EVERYWHERE: [&str; 26] = [
    "consul_api_http_count{method=\"GET\",path=\"v1_agent_metrics\"}",
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
    "consul_acl_ResolveToken_count",
    "consul_acl_token_cache_hit",
    "consul_acl_token_cache_miss",
    "consul_agent_tls_cert_expiry",
    "consul_dns_domain_query_count",
    "consul_dns_ptr_query_count",
    "consul_memberlist_health_score",
    "consul_memberlist_msg_suspect{network=\"lan\"}",
    "consul_memberlist_probeNode_count{network=\"lan\"}",
    "consul_memberlist_queue_broadcasts_count{network=\"lan\"}",
    "consul_memberlist_udp_sent{network=\"lan\"}",
    "consul_runtime_alloc_bytes",
    "consul_runtime_num_goroutines",
    "consul_runtime_sys_bytes",
    "consul_serf_events{network=\"lan\"}",
    "consul_serf_member_failed{network=\"lan\"}",
    "consul_serf_member_flap{network=\"lan\"}",
    "consul_serf_member_join{network=\"lan\"}",
    "consul_serf_queue_Event_count{network=\"lan\"}",
];

/// Additional metrics of clients.
const AT_A_CLIENT: [&str; 3] = ["consul_client_rpc", "consul_client_rpc_exceeded", "consul_client_rpc_failed"];

/// Additional metrics of servers.
const AT_A_SERVER: [&str; 17] = [
    "consul_acl_apply_count",
    "consul_catalog_deregister_count",
    "consul_catalog_register_count",
    "consul_kvs_apply_count",
    "consul_members_servers",
    "consul_mesh_active_root_ca_expiry",
    "consul_mesh_active_signing_ca_expiry",
    "consul_raft_apply",
    "consul_raft_commitTime_count",
    "consul_raft_leader_lastContact_count",
    "consul_raft_state_candidate",
    "consul_raft_state_leader",
    "consul_rpc_accept_conn",
    "consul_rpc_request",
    "consul_rpc_request_error",
    "consul_session_ttl_active",
    "consul_txn_apply_count",
];

/// Metrics that only the leader exports.
const AT_THE_LEADER: [&str; 3] =
    ["consul_autopilot_failure_tolerance", "consul_autopilot_healthy", "consul_raft_leader_oldestLogAge"];

struct Scraped(String);

impl Scraped {
    async fn of(client: &Client) -> Self {
        let scraped = client.get_bytes("/v1/agent/metrics", &[("format", "prometheus")]).await.expect("metrics").0;
        Self(String::from_utf8(scraped.to_vec()).expect("text"))
    }

    fn value(&self, name: &str) -> Option<f64> {
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        self.0.lines().find_map(value)
    }

    fn must_have(&self, who: &str, names: &[&str]) {
        for name in names {
            assert!(self.value(name).is_some(), "{who} does not show {name}:\n{}", self.0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_export_consul_dashboard_metrics() {
    let cluster = TestCluster::start(3).await;
    // Leadership may change before all servers are healthy, and only the leader counts the requests below.
    let leader = eventually("autopilot reports all servers healthy", LIMIT, || async {
        let leader = cluster.leader().await;
        let scraped = Scraped::of(&cluster.servers[leader].client()).await;
        let found = (scraped.value("consul_autopilot_healthy"), scraped.value("consul_autopilot_failure_tolerance"));
        if found == (Some(1.0), Some(1.0)) { Ok(leader) } else { Err(format!("{found:?}")) }
    })
    .await;
    let client = cluster.client.client();
    client.put_bytes("/v1/kv/a", &[], Bytes::from_static(b"1")).await.expect("a write");
    let transaction = json!([{"KV": {"Verb": "set", "Key": "b", "Value": "Mg=="}}]);
    client.put_json::<_, Value>("/v1/txn", &[], &transaction).await.expect("a transaction");
    let session = json!({"TTL": "60s", "NodeChecks": []});
    eventually("the client's node is in the catalog, and has a session", LIMIT, || {
        client.put_json::<_, Value>("/v1/session/create", &[], &session)
    })
    .await;
    for (position, server) in cluster.servers.iter().enumerate() {
        // A lagging follower exports no mesh CA metrics until it has replicated the CA.
        server.client().get_bytes("/v1/kv/a", &[("consistent", "")]).await.expect("a read");
        let scraped = Scraped::of(&server.client()).await;
        scraped.must_have(&server.name, &EVERYWHERE);
        scraped.must_have(&server.name, &AT_A_SERVER);
        for name in AT_THE_LEADER {
            assert_eq!(scraped.value(name).is_some(), position == leader, "{name} at {}", server.name);
        }
    }
    let counted = [
        ("consul_kvs_apply_count", 1.0),
        ("consul_txn_apply_count", 1.0),
        ("consul_session_ttl_active", 1.0),
        ("consul_raft_state_leader", 1.0),
        ("consul_raft_leader_lastContact_count", 2.0),
        ("consul_rpc_accept_conn", 2.0),
        ("consul_mesh_active_root_ca_expiry", 300.0 * DAY),
        ("consul_mesh_active_signing_ca_expiry", 300.0 * DAY),
        ("consul_agent_tls_cert_expiry", DAY),
    ];
    // The session gauge is updated shortly after the session is created.
    let scraped = eventually("the leader counts all of it", LIMIT, || async {
        let scraped = Scraped::of(&cluster.servers[leader].client()).await;
        match counted.iter().find(|(name, least)| scraped.value(name).is_none_or(|value| value < *least)) {
            Some((name, least)) => Err(format!("{name} is below {least}:\n{}", scraped.0)),
            None => Ok(scraped),
        }
    })
    .await;
    let age = scraped.value("consul_raft_leader_oldestLogAge").expect("an age");
    assert!((0.0..DAY * 1000.0).contains(&age), "{age}");
    let at_the_client = Scraped::of(&client).await;
    at_the_client.must_have("the client", &EVERYWHERE);
    at_the_client.must_have("the client", &AT_A_CLIENT);
    assert!(at_the_client.value("consul_client_rpc").is_some_and(|calls| calls >= 3.0), "{}", at_the_client.0);
    assert!(at_the_client.value("consul_agent_tls_cert_expiry").is_some_and(|left| left > DAY / 2.0));
    assert_eq!(at_the_client.value("consul_client_rpc_exceeded"), Some(0.0));

    // Netdata builds the names from these.
    let (own, _) = client.get_json::<Value>("/v1/agent/self", &[]).await.expect("the agent's configuration");
    let telemetry = &own["DebugConfig"]["Telemetry"];
    assert!(telemetry["MetricsPrefix"] == "consul" && telemetry["PrometheusOpts"]["Expiration"] != "0s", "{telemetry}");
}
