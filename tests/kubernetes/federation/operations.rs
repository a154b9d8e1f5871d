//! Key rotation and load balancers in a federation.

use serde_json::{Value, json};

use super::{REMOTE_API, Site, expect, sites, wait_for_remote_writes};
use crate::{Fixture, harness::Outcome, seconds};

/// The primary rotates both keys. The gossip key waits for a secondary that is down.
pub(crate) fn keys_rotate_everywhere(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    let (old_keys, resource) = (gossip_keys(secondary)?, primary.get("cdc/dc1")?);
    let next = |field: &str| json!({"rotation": resource["spec"][field]["rotation"].as_i64().unwrap_or_default() + 1});
    secondary.edit(json!({"hibernate": true}))?;
    primary.wait(&[("Federated", "Unreachable")])?;
    primary.edit(json!({"tls": next("tls"), "gossip": next("gossip")}))?;
    primary.wait(&[("TLSReady", "DropOld"), ("GossipConverged", "Rotating")])?;
    expect("the keys while dc2 is down", &gossip_keys(primary)?, old_keys.clone())?;
    fixture.harness.kubectl(&["rollout", "restart", "deployment", "-n", primary.apps])?;

    secondary.edit(json!({"hibernate": false}))?;
    let status = primary.wait(&[("TLSReady", "Stable"), ("GossipConverged", "Stable")])?;
    let keys = gossip_keys(secondary)?;
    let is_replaced = keys != old_keys && status["serverCa"] != resource["status"]["serverCa"];
    expect("whether both keys are new", &json!(is_replaced), json!(true))?;
    expect("the primary's keys", &gossip_keys(primary)?, keys)?;
    // A new pod mounts only the new CA, and makes new connections.
    primary.restart_server()?;
    wait_for_remote_writes(both)?;
    secondary.wait_for_call(REMOTE_API, primary)
}

/// The cluster has no load balancer controller. kube-proxy routes an address that the test writes into the status.
pub(crate) fn servers_advertise_load_balancers(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    let addresses = [(primary, "10.240.0.201"), (secondary, "10.240.0.202")];
    for (site, address) in addresses {
        site.edit(json!({"federation": {"advertise": "LoadBalancer"}}))?;
        site.wait(&[("Federated", "LoadBalancerPending")])?;
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}}).to_string();
        let service = format!("service/{}-wan-0", site.name);
        site.kubectl(&["patch", &service, "--subresource=status", "--type=merge", "-p", &status])?;
    }
    let expected = json!(addresses.map(|(site, address)| json!([format!("{0}-server-0.{0}", site.name), address, 1])));
    for site in both {
        fixture.harness.eventually(
            &format!("the load balancers in the WAN pool of {}", site.name),
            seconds(240),
            || {
                let members = site.request("GET", "/v1/agent/members?wan=1", "")?;
                let entries =
                    members.as_array().into_iter().flatten().map(|it| json!([it["Name"], it["Addr"], it["Status"]]));
                expect("the members", &entries.collect(), expected.clone())
            },
        )?;
    }
    wait_for_remote_writes(both)?;
    both.iter().try_for_each(|site| site.wait_until_federated().map(drop))
}

/// The first letters of each key of the datacenter's LAN pool, so that a failure prints no key.
pub(super) fn gossip_keys(site: Site<'_>) -> Outcome<Value> {
    let pools = site.request("GET", "/v1/operator/keyring?local-only=true", "")?;
    let keys = pools[0]["Keys"].as_object().ok_or("no keys are listed")?.keys();
    Ok(keys.map(|key| key.chars().take(6).collect::<String>()).collect())
}
