//! Scaling, updating, rotating, hibernating and recovering.

use serde_json::{Value, json};

use super::{
    Datacenter, RESOURCE, WORKLOADS, expect,
    install::wait_for_call,
    traffic::{without_failures, without_loss},
};
use crate::{
    Fixture,
    harness::{Outcome, Pod, parse},
    images,
    install::SERVER_SELECTOR,
    seconds,
};

/// From three servers to five and back, with the leader among those that leave.
pub(crate) fn scale(fixture: &Fixture) -> Outcome {
    let datacenter = Datacenter(&fixture.harness);
    without_failures(datacenter, "scale", || {
        datacenter.kubectl(&["scale", RESOURCE, "--replicas=5"])?;
        expect("the quorum", &datacenter.settle()?["quorum"]["summary"], json!("5/5"))?;
        datacenter.transfer_leadership("ops-server-4")?;
        datacenter.kubectl(&["scale", RESOURCE, "--replicas=3"])?;
        expect("the quorum", &datacenter.settle()?["quorum"]["summary"], json!("3/3"))
    })?;
    expect("the members of the gossip pools", &gossip_members(datacenter)?, json!([3, 3]))?;
    let left = datacenter.kubectl(&["get", "pods,pvc", "-o", "name"])?;
    expect(&format!("the count of {left}"), &json!(left.lines().count()), json!(6))
}

/// The size of the WAN and the LAN pool. The request fails unless every member responds.
fn gossip_members(datacenter: Datacenter<'_>) -> Outcome<Value> {
    // The WAN pool keeps a stopped server for 3 s longer than the LAN pool (decision 0048), and a failing request takes 8 s.
    // Its own failure detector would need 45 s.
    let request = || datacenter.request("GET", "/v1/operator/keyring", "");
    let pools = datacenter.0.eventually("a response from every member", seconds(15), request)?;
    Ok(pools.as_array().into_iter().flatten().map(|pool| pool["NumNodes"].clone()).collect())
}

/// Every server moves to an image with another tag, and reports its version and zone.
pub(crate) fn new_image(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let image = format!("ci.local/lictor:next-{}", datacenter.get(RESOURCE)?["metadata"]["generation"]);
    images::load_once(harness, &image, &images::binary("LICTOR_BINARY")?)?;
    without_failures(datacenter, "image", || {
        datacenter.edit(json!({"image": image}))?;
        datacenter.wait(&[("RolloutComplete", "Progressing")])?;
        datacenter.wait(&[("RolloutComplete", "Complete"), ("Reconciling", "Settled")]).map(drop)
    })?;
    let members = datacenter.settle()?["members"].take();
    for ordinal in 0..3 {
        let pod = datacenter.get(&format!("pod/ops-server-{ordinal}"))?;
        expect("a server's image", &pod["spec"]["containers"][0]["image"], json!(image))?;
        expect("its version", &members[ordinal]["version"], json!(env!("CARGO_PKG_VERSION")))?;
        expect("its zone", &members[ordinal]["zone"], json!(Pod::read(&pod)?.node.replace('n', "z")))?;
    }
    expect("the members of the gossip pools", &gossip_members(datacenter)?, json!([3, 3]))
}

/// A bad image halts the update at one server. A corrected spec resumes it, once it is approved.
pub(crate) fn update(fixture: &Fixture) -> Outcome {
    let datacenter = Datacenter(&fixture.harness);
    without_failures(datacenter, "update", || {
        datacenter.edit(json!({"image": "ci.local/missing:1"}))?;
        expect("the ready servers", &datacenter.wait(&[("RolloutComplete", "Halted")])?["readyReplicas"], json!(2))?;
        let config = json!({"extraConfig": "node_meta { release = \"second\" }"});
        datacenter.edit(json!({"image": null, "updatePolicy": "OnApproval", "servers": config}))?;
        let status = datacenter.wait(&[("RolloutComplete", "AwaitingApproval")])?;
        let approval = format!("lictor.dev/approve={}", status["pendingRevision"].as_str().unwrap_or_default());
        datacenter.kubectl(&["annotate", RESOURCE, "--overwrite", &approval])?;
        datacenter.wait(&[("RolloutComplete", "Complete"), ("Reconciling", "Settled")]).map(drop)
    })?;
    let (_, header) = datacenter.api()?;
    for server in ["pod/ops-server-0", "pod/ops-server-1", "pod/ops-server-2"] {
        let url = format!("http://{}:8500/v1/agent/self", Pod::read(&datacenter.get(server)?)?.address);
        let agent = parse(&fixture.harness.curl(&["-H", &header, &url])?.body)?;
        expect(&format!("the new setting of {server}"), &agent["Meta"]["release"], json!("second"))?;
    }
    datacenter.edit(json!({"updatePolicy": null}))
}

/// Rotates the server CA and the gossip key together. Sidecars that trust only the old CA keep working.
pub(crate) fn rotate(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let keys = || -> Outcome<Vec<String>> {
        let pools = datacenter.request("GET", "/v1/operator/keyring", "")?;
        let pools = pools.as_array().into_iter().flatten();
        Ok(pools.filter_map(|pool| pool["Keys"].as_object()).flat_map(|keys| keys.keys().cloned()).collect())
    };
    let (before, old_keys) = (datacenter.get(RESOURCE)?, keys()?);
    let next = json!({"rotation": before["spec"]["tls"]["rotation"].as_i64().unwrap_or_default() + 1});
    without_failures(datacenter, "rotate", || {
        datacenter.edit(json!({"tls": next, "gossip": next}))?;
        let status = datacenter.wait(&[("TLSReady", "DropOld"), ("GossipConverged", "Stable")])?;
        expect("stalePods", &status["tls"]["stalePods"], json!(2))?;
        // Each sidecar loses its connection, and can only come back through the cross-signed certificate.
        datacenter
            .edit(json!({"servers": {"podTemplate": {"metadata": {"annotations": {"restart": next.to_string()}}}}}))?;
        datacenter.settle().map(drop)
    })?;
    for action in ["deny", "allow"] {
        super::install::set_intention(datacenter, action)?;
        wait_for_call(harness, action == "allow")?;
    }
    harness.kubectl(&["delete", "pods", "--all", "-n", WORKLOADS, "--timeout=25s"])?;
    let status = datacenter.wait(&[("TLSReady", "Stable"), ("Reconciling", "Settled")])?;
    let old_ca = before["status"]["serverCa"].as_str().unwrap_or_default();
    let is_trusted = status["serverCa"].as_str().is_none_or(|pem| pem.contains(old_ca));
    expect("whether the old CA is trusted", &json!(is_trusted), json!(false))?;
    let new_keys = keys()?;
    let is_rotated = new_keys.len() == old_keys.len() && new_keys.iter().all(|key| !old_keys.contains(key));
    expect("whether each pool has one new key", &json!(is_rotated), json!(true))?;
    wait_for_call(harness, true)
}

/// All servers stop at once and come back with their data. No pod is admitted meanwhile.
pub(crate) fn hibernate(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    datacenter.request("PUT", "/v1/kv/hibernate", "1")?;
    datacenter.edit(json!({"hibernate": true}))?;
    datacenter.wait(&[("Hibernated", "Asked")])?;
    let pod = harness.write("ops-pod.json", &super::install::api().pod().to_string())?;
    match harness.kubectl(&["create", "--dry-run=server", "-f", &pod]) {
        Err(error) if error.contains("hibernates") => {}
        other => return Err(format!("a pod should be rejected while the datacenter hibernates: {other:?}")),
    }
    wait_for_call(harness, true)?;
    datacenter.edit(json!({"hibernate": false}))?;
    datacenter.settle()?;
    expect("the key", &datacenter.request("GET", "/v1/kv/hibernate?raw", "")?, json!(1))
}

/// The datacenter heals by itself after all its pods are killed at once, and after one volume is lost.
pub(crate) fn heal(fixture: &Fixture) -> Outcome {
    let datacenter = Datacenter(&fixture.harness);
    without_loss(datacenter, "all-pods", |writes| {
        fixture.harness.delete_stateful_pods(super::NAME, &["-l", SERVER_SELECTOR], &["--grace-period=1"])?;
        writes.wait_for_more()?;
        datacenter.settle().map(drop)
    })?;
    let id = || -> Outcome<Vec<Value>> {
        let peers = datacenter.request("GET", "/v1/operator/raft/configuration", "")?;
        let named = peers["Servers"].as_array().into_iter().flatten().filter(|peer| peer["Node"] == "ops-server-1");
        Ok(named.map(|peer| peer["ID"].clone()).collect())
    };
    let lost = id()?;
    without_loss(datacenter, "one-volume", |_| {
        datacenter.transfer_leadership("ops-server-1")?;
        datacenter.kubectl(&["delete", "pvc", "data-ops-server-1", "--wait=false"])?;
        fixture.harness.delete_stateful_pods(super::NAME, &["ops-server-1"], &["--grace-period=1"])?;
        datacenter.wait(&[("Ready", "ServersMissing")])?;
        datacenter.settle().map(drop)
    })?;
    let actual = id()?;
    expect(&format!("whether {actual:?} replaces {lost:?}"), &json!(actual.len() == 1 && actual != lost), json!(true))?;
    // After `rotate`, the new server starts with a key that no other member has any longer. Gossip also reserves a failed
    // member's name for 30 s.
    fixture.harness.eventually("the new server in both gossip pools", seconds(120), || {
        expect("their members", &gossip_members(datacenter)?, json!([3, 3]))
    })
}

fn wait_for_api(datacenter: Datacenter<'_>, pod: &str) -> Outcome {
    datacenter.0.eventually(&format!("the API of {pod}"), seconds(120), || {
        let address = datacenter.kubectl(&["get", "pod", pod, "-o=jsonpath={.status.podIP}"])?;
        datacenter.0.curl(&[&format!("http://{address}:8500/v1/status/peers")]).map(drop)
    })
}

/// Two of three volumes are lost. The datacenter waits and refuses a server without data. `kubectl lictor recover` finds
/// the survivor.
pub(crate) fn recover(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let challenge = |spent: &Value| {
        harness.eventually("a new challenge", seconds(90), || {
            let challenge = datacenter.wait(&[("QuorumHealthy", "Lost")])?["recovery"]["challenge"].take();
            if challenge.is_string() && challenge != *spent { Ok(challenge) } else { Err(challenge.to_string()) }
        })
    };
    without_loss(datacenter, "two-volumes", |_| {
        // Only the leader is sure to have every acknowledged write.
        datacenter.transfer_leadership("ops-server-1")?;
        datacenter.kubectl(&["delete", "pvc", "data-ops-server-0", "data-ops-server-2", "--wait=false"])?;
        fixture.harness.delete_stateful_pods(super::NAME, &["ops-server-0", "ops-server-2"], &["--grace-period=1"])?;
        // The operator refuses a recovery while a server runs without responding.
        wait_for_api(datacenter, "ops-server-0")?;
        wait_for_api(datacenter, "ops-server-2")?;

        let first = challenge(&Value::Null)?;
        datacenter.edit(json!({"recovery": {"fromMember": "ops-server-0", "confirm": first}}))?;
        challenge(&first)?;
        super::plugin::lictor(harness, seconds(300), &["recover", "-n", super::NAME, "--yes"])?;
        expect("the survivor", &datacenter.settle()?["recovery"]["fromMember"], json!("ops-server-1"))
    })?;
    let events = datacenter.kubectl(&["get", "events", "--field-selector=reason=RecoveryFailed"])?;
    expect(&format!("whether {events} has the rejection"), &json!(events.contains("has no data")), json!(true))?;
    // Running sidecars are connected again if they follow a new intention.
    for action in ["deny", "allow"] {
        super::install::set_intention(datacenter, action)?;
        wait_for_call(harness, action == "allow")?;
    }
    Ok(())
}
