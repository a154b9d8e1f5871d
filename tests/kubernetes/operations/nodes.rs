//! The leader's node is drained, partitioned or powered off.

use serde_json::json;

use super::{
    Datacenter, NAME, WORKLOADS, expect,
    install::{api, deployment_on},
    traffic::{without_failures, without_loss},
};
use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Pod},
    manifests::Workload,
    seconds,
};

/// The node also runs an instance of `api`. Its server waits for it, because the volume is local, and no second server
/// can be evicted meanwhile.
pub(crate) fn drain(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    let leader = move_leader_to_a_worker_node(datacenter)?;
    harness.apply(&deployment_on(&Workload { name: "api-drained", ..api() }, &leader.node))?;
    let web = format!("http://{}:8080/api", harness.pod(WORKLOADS, "web")?.address);
    harness.eventually("a call to reach the instance on that node", seconds(90), || {
        let body = harness.curl(&[&web])?.body;
        if body.starts_with("api on api-drained-") { Ok(()) } else { Err(body) }
    })?;
    let other = datacenter.servers()?.into_iter().find(|server| server.name != leader.name);
    let other = other.ok_or("there is only one server")?;
    without_failures(datacenter, "drain", || {
        // `--force` is for the bare pods that a kept cluster may have.
        let drain = ["kubectl", "drain", &leader.node, "--ignore-daemonsets", "--delete-emptydir-data", "--force"];
        harness.run(seconds(180), &drain)?;
        wait_for_another_leader(datacenter, &leader)?;
        let pod = datacenter.get(&format!("pod/{}", leader.name))?;
        expect("the phase of the evicted server", &pod["status"]["phase"], json!("Pending"))?;
        eviction_is_refused(harness, &other.name)?;
        harness.kubectl(&["uncordon", &leader.node])?;
        datacenter.settle().map(drop)
    })?;
    harness.kubectl(&["delete", "deployment/api-drained", "-n", WORKLOADS, "--cascade=foreground"]).map(drop)
}

pub(crate) fn partition(fixture: &Fixture) -> Outcome {
    lose_node(Datacenter(&fixture.harness), "partition", Harness::partition, Harness::heal)
}

pub(crate) fn power_cut(fixture: &Fixture) -> Outcome {
    lose_node(Datacenter(&fixture.harness), "power-cut", Harness::power_off, Harness::power_on)
}

type NodeAction = fn(&Harness, &str) -> Outcome;

/// Unlike in the phase `node-loss`, the node stays away until Kubernetes has evicted the server.
fn lose_node(datacenter: Datacenter<'_>, name: &str, fail: NodeAction, repair: NodeAction) -> Outcome {
    let harness = datacenter.0;
    let leader = move_leader_to_a_worker_node(datacenter)?;
    let pod = format!("pod/{}", leader.name);
    without_loss(datacenter, name, |writes| {
        fail(harness, &leader.node)?;
        wait_for_another_leader(datacenter, &leader)?;
        let evicted = harness.eventually("Kubernetes to evict the server", seconds(120), || {
            let metadata = datacenter.get(&pod)?["metadata"].take();
            if metadata["deletionTimestamp"].is_string() { Ok(metadata) } else { Err("it has not".to_owned()) }
        })?;
        writes.wait_for_more()?;
        repair(harness, &leader.node)?;
        harness.eventually("the server's successor", seconds(120), || {
            if datacenter.get(&pod)?["metadata"]["uid"] == evicted["uid"] { Err("none".to_owned()) } else { Ok(()) }
        })?;
        datacenter.settle().map(drop)
    })
}

/// Moves leadership to a server that is alone on a node that can fail, and returns it.
fn move_leader_to_a_worker_node(datacenter: Datacenter<'_>) -> Outcome<Pod> {
    let servers = datacenter.servers()?;
    let nodes: Vec<String> = servers.iter().map(|server| server.node.clone()).collect();
    let is_alone = |node: &str| nodes.iter().filter(|other| *other == node).count() == 1;
    let server = servers.into_iter().find(|server| server.node != CONTROL_PLANE_NODE && is_alone(&server.node));
    let server = server.ok_or_else(|| format!("the servers do not spread: they run on {nodes:?}"))?;
    datacenter.transfer_leadership(&server.name)?;
    Ok(server)
}

fn wait_for_another_leader(datacenter: Datacenter<'_>, lost: &Pod) -> Outcome {
    let status = datacenter.wait(&[("QuorumHealthy", "Degraded"), ("Ready", "ServersMissing")])?;
    expect("the quorum", &status["quorum"]["summary"], json!("2/3"))?;
    expect(&format!("whether {} still leads", lost.name), &json!(status["leader"] == lost.name), json!(false))
}

fn eviction_is_refused(harness: &Harness, server: &str) -> Outcome {
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": server}});
    let file = harness.write("ops-eviction.json", &eviction.to_string())?;
    let path = format!("/api/v1/namespaces/{NAME}/pods/{server}/eviction?dryRun=All");
    match harness.kubectl(&["create", "--raw", &path, "-f", &file]) {
        Err(error) if error.contains("disruption budget") => Ok(()),
        other => Err(format!("evicting {server} too should be refused: {other:?}")),
    }
}
