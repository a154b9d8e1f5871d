//! Two datacenters federate through their mesh gateways.

use std::process::Command;

use lictor_tests::process::START_LIMIT;
use lictor_tests::{eventually, tools};
use serde_json::{Value, json};

use crate::cluster::{CLOSED, Cluster, LOCAL, REMOTE, VIA_OWN_GATEWAY};

pub(crate) const SETTINGS: &str = r#"-hcl=federation { through_mesh_gateways = true } primary_datacenter = "east"
    insecure = true gossip_wan { probe_interval = "1s" probe_timeout = "800ms" }"#;

async fn reaches(from: &Cluster, datacenter: &str) {
    from.api.until(&format!("/v1/catalog/nodes?dc={datacenter}"), |nodes| nodes[0]["Datacenter"] == datacenter).await;
}

/// Whether a stranger gets as far as a certificate.
fn passes(cluster: &Cluster, name: &str, protocols: &str) -> bool {
    let line = format!("s_client -connect {}:8443 -servername {name} -alpn {protocols}", cluster.agent.address);
    let (Ok(output) | Err(output)) = tools::captured(Command::new("openssl").args(line.split(' ')), START_LIMIT);
    output.contains("BEGIN CERTIFICATE")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datacenters_federate_and_call_through_gateways() {
    let mut east = Cluster::start("east", &["-datacenter=east", SETTINGS], ("Datacenter", "west")).await;
    east.start_gateway(8443).await;
    east.intend(json!([{"Name": "web", "Action": "allow"}])).await;
    let join = format!("-retry-join-wan=east@{}:8443", east.agent.address);
    let mut west = Cluster::start("west", &["-datacenter=west", SETTINGS, &join], ("Datacenter", "east")).await;

    // A secondary replicates and gossips before it has a gateway.
    let roots = east.api.get("/v1/connect/ca/roots").await;
    west.api.until("/v1/connect/ca/roots", |own| own["ActiveRootID"] == roots["ActiveRootID"]).await;
    let member = &east.api.get("/v1/agent/members?wan=1").await[1];
    assert!(member["Status"] == 1 && member["Addr"].to_string().contains("fd6c:6963:"), "{member}");
    west.start_gateway(8443).await;
    reaches(&east, "west").await;
    for (caller, expected) in [(&west, "east 200"), (&east, "west 200")] {
        caller.calls(REMOTE, "/", expected).await;
        caller.calls(VIA_OWN_GATEWAY, "/", expected).await;
    }

    let any_server = "0000000000000000.server.east.consul";
    assert!(passes(&east, any_server, "h2"));
    for (name, protocols) in [(any_server, "h2,login/1"), (any_server, "raft/1"), ("server.east.consul", "h2")] {
        assert!(!passes(&east, name, protocols), "{name} {protocols}");
    }

    let subsets = json!({"main": {"Filter": "Service.Port == 21000"}});
    let failover = json!({"*": {"Datacenters": ["east", "west"]}});
    east.write(json!({"Kind": "service-resolver", "Name": "api", "DefaultSubset": "main", "Subsets": subsets, "Failover": failover})).await;
    for (is_down, expected) in [(true, "east 200"), (false, "west 200")] {
        west.set_api_down(is_down).await;
        west.calls(LOCAL, "/", expected).await;
    }
    east.api.ok("DELETE /v1/config/service-resolver/api", Value::Null).await;
    west.api.until("/v1/config/service-resolver", |entries| entries[0].is_null()).await;

    // consul#7339: the primary's gateway gets another address.
    east.kill_gateway();
    west.calls(REMOTE, "/", CLOSED).await;
    west.calls(LOCAL, "/", "west 200").await;
    east.start_gateway(9443).await;
    west.calls(REMOTE, "/", "east 200").await;

    // consul#12658: a server restarts. The primary has no join address, and that of the secondary is stale.
    for cluster in [&mut east, &mut west] {
        cluster.agent.kill();
        cluster.agent.start();
        eventually("a leader", START_LIMIT, || cluster.agent.leader()).await;
        reaches(cluster, "west").await;
        reaches(cluster, "east").await;
    }
    west.is_cut_by(east.intend(json!([{"Name": "web", "Action": "deny"}]))).await;
}
