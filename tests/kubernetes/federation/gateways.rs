//! The two clusters of the suite `peering` federate through their mesh gateways. `east` has the primary.

use serde_json::json;

use crate::{
    Fixture,
    harness::{Harness, Outcome, Pod},
    install::{OPERATOR_SELECTOR, SERVER_SELECTOR},
    link::Link,
    manifests::{SYSTEM, TRANSPARENT, config},
    peering::{self, GATEWAY, REMOTE, allow, deploy, fails, has_condition, local, reaches},
    seconds,
};

const RESOURCE: &str = "consuldatacenter/dc1";
const SECRET: &str = "dc1-federation-dc2";

pub(crate) fn through_gateways(east: &Fixture) -> Outcome {
    peering::with_twin(east, scenario)
}

fn scenario(east: &Harness, west: &Harness) -> Outcome {
    let link = Link::new([east, west])?;
    let are_federated =
        || [east, west].into_iter().try_for_each(|it| has_condition(it, RESOURCE, "Federated", "AllReachable"));
    // The primary runs before it federates.
    let mut datacenter = peering::datacenter();
    east.apply(&datacenter)?;
    deploy(east, "api:9001:dc2")?;
    datacenter["spec"]["gateways"]["mesh"]["federation"] = true.into();
    datacenter["spec"]["federation"] = json!({"advertise": "LoadBalancer"});
    if !east.apply(&datacenter).is_err_and(|error| error.contains("replaces the servers' load balancers")) {
        return Err("both kinds of load balancer were accepted".to_owned());
    }
    datacenter["spec"]["federation"] = json!({"secondaries": [{"datacenter": "dc2"}]});
    east.apply(&datacenter)?;
    has_condition(east, RESOURCE, "Federated", "LoadBalancerPending")?;
    link.assign_address(0, GATEWAY, 1)?;
    has_condition(east, RESOURCE, "Federated", "Unreachable")?;
    let mut secret = east.kubectl_json(&["get", "-n", SYSTEM, "secret", SECRET])?;
    secret["metadata"] = json!({"name": SECRET, "namespace": SYSTEM});
    west.apply(&secret)?;
    datacenter["spec"]["datacenter"] = "dc2".into();
    datacenter["spec"]["federation"] = json!({"primary": {"datacenter": "dc1", "secretName": SECRET}});
    west.apply(&datacenter)?;
    link.assign_address(1, GATEWAY, 1)?;
    are_federated()?;
    has_condition(east, RESOURCE, "Reconciling", "Settled")?;
    east.log("federated");

    deploy(west, "api:9001:dc1")?;
    peering::require_shared_address(east, west)?;
    fails(west, REMOTE)?;
    allow(east, &[("web", "")])?;
    reaches(west, REMOTE, east)?;
    reaches(east, REMOTE, west)?;
    east.apply_config([
        config("ProxyDefaults", SYSTEM, "global", json!({"meshGateway": {"mode": "local"}})),
        config("ServiceResolver", TRANSPARENT, "api", json!({"failover": {"*": {"datacenters": ["dc1"]}}})),
    ])?;
    for (replicas, server) in [("--replicas=0", east), ("--replicas=1", west)] {
        west.kubectl(&["scale", "-n", TRANSPARENT, "deployment/api", replicas])?;
        reaches(west, &local(west), server)?;
    }
    east.log("failed over and back");
    cut_server_relays(east)?;
    east.log("relayed");

    // While the link is down, the primary's processes forget the secondary, whose gateway gets another address.
    link.set_cut(true)?;
    has_condition(west, RESOURCE, "Federated", "Unreachable")?;
    reaches(west, &local(west), west)?;
    for selector in [OPERATOR_SELECTOR, SERVER_SELECTOR] {
        east.kubectl(&["delete", "pods", "-n", SYSTEM, "-l", selector, "--wait=false"])?;
    }
    link.assign_address(1, GATEWAY, 2)?;
    link.set_cut(false)?;
    are_federated()?;
    reaches(west, REMOTE, east)?;
    reaches(east, REMOTE, west)
}

fn cut_server_relays(cluster: &Harness) -> Outcome {
    let pod =
        |ordinal: u8| Pod::read(&cluster.kubectl_json(&["get", "-n", SYSTEM, &format!("pod/dc1-server-{ordinal}")])?);
    let server = cluster.process(&pod(0)?)?;
    let others = format!("{{ {}, {} }}", pod(1)?.address, pod(2)?.address);
    let rules = format!(
        "table ip cut {{
            chain inbound {{ type filter hook input priority 0; ip saddr {others} drop; }}
            chain outbound {{ type filter hook output priority 0; ip daddr {others} drop; }}
        }}\n"
    );
    cluster.run_in_pod(&server, seconds(20), &["nft", "-f", &cluster.write("cut.nft", &rules)?])?;
    let token = cluster.kubectl(&[
        "get",
        "-n",
        SYSTEM,
        "secret/dc1-bootstrap-token",
        "-o=go-template={{base64decode .data.token}}",
    ])?;
    let header = format!("@{}", cluster.write("relay.header", &format!("X-Consul-Token: {token}\n"))?);
    cluster.eventually("a relayed write", seconds(90), || {
        let response =
            cluster.curl_in_pod(&server, &["-i", "-H", &header, "-X", "PUT", "http://127.0.0.1:8500/v1/kv/relayed"])?;
        let is_relayed = response.body.to_ascii_lowercase().contains("x-lictor-relayed-via: dc2");
        if response.status == 200 && is_relayed { Ok(()) } else { Err(response.body) }
    })?;
    cluster.run_in_pod(&server, seconds(20), &["nft", "delete", "table", "ip", "cut"]).map(drop)
}
