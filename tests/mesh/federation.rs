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

/// Two federated datacenters, each with a gateway at port 8443.
async fn federated(flags: &[&str]) -> [Cluster; 2] {
    let of_east = [&["-datacenter=east", SETTINGS], flags].concat();
    let mut east = Cluster::start("east", &of_east, ("Datacenter", "west")).await;
    east.start_gateway(8443).await;

    let join = format!("-retry-join-wan=east@{}:8443", east.agent.address);
    let of_west = [&["-datacenter=west", SETTINGS, &join], flags].concat();
    let mut west = Cluster::start("west", &of_west, ("Datacenter", "east")).await;
    let roots = east.api.get("/v1/connect/ca/roots").await;
    west.api.until("/v1/connect/ca/roots", |own| own["ActiveRootID"] == roots["ActiveRootID"]).await;
    west.start_gateway(8443).await;

    [east, west]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_gateway_protects_a_service_with_one_instance() {
    let [mut east, west] = federated(&[]).await;
    east.intend(json!([{"Name": "web", "Action": "allow"}])).await;
    let mut first = east.processes.pop().expect("the gateway");
    let address = format!("{}:8453", east.agent.address);
    east.connect(&format!("gateway -kind=mesh -address={address} -egress-port=8454 -register -register-id=second"));
    east.api.until("/v1/health/service/mesh-gateway?passing", |gateways| gateways[1].is_object()).await;
    west.calls(REMOTE, "/", "east 200").await;

    first.kill().and_then(|()| first.wait()).expect("it exits");
    west.calls(REMOTE, "/", "east 200").await;

    let passing = east.api.get("/v1/health/service/mesh-gateway?passing").await;
    assert!(passing[1].is_object(), "the call has waited for the first gateway's check to fail");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_calls_each_of_two_federated_peers_that_know_it_by_one_name() {
    const PEERING: &[&str] = &["-grpc-tls-port=8503"];
    let ([east, west], mut hub) =
        tokio::join!(federated(PEERING), Cluster::start("hub", PEERING, ("DestinationPeer", "east")));
    hub.start_gateway(8443).await;
    east.api.export("hub", &["api"]).await;

    for (name, dialer) in [("west", &west), ("east", &east)] {
        let mut request = hub.api.ok("POST /v1/peering/token", json!({"PeerName": name})).await;
        request["PeerName"] = "hub".into();
        dialer.api.ok("POST /v1/peering/establish", request).await;
        hub.api.until(&format!("/v1/health/connect/api?peer={name}"), |gateways| gateways[0].is_object()).await;
    }
    east.intend(json!([{"Name": "web", "Peer": "hub", "Action": "allow"}])).await;

    hub.calls(VIA_OWN_GATEWAY, "/", "east 200").await;
    hub.write(json!({"Kind": "proxy-defaults", "Name": "global", "MeshGateway": {"Mode": "local"}})).await;
    hub.write(json!({"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "api", "Peer": "west"}})).await;
    hub.calls(LOCAL, "/", "west 200").await;
}
