//! Faults: data and traffic survive the loss of a leader, a node or the control plane, and a deleted pod is deregistered.

use std::{collections::BTreeSet, time::Duration};

use lictor_tests::size::is_full_run;
use serde_json::json;

use crate::{
    Fixture,
    calls::Job,
    fleet::{Clients, SPREAD_UPSTREAM},
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Pod},
    install,
    manifests::{self, APPS, DATACENTER, SYSTEM, TRANSPARENT, Workload},
    mesh, seconds,
};

/// Acknowledged writes before the leader is killed, and again afterwards.
const ENOUGH_WRITES: usize = 300;
/// Maximum gap between acknowledged writes around the kill.
const LONGEST_STALL: Duration = Duration::from_secs(5);
/// Maximum time that a new connection waits for another instance when a node is lost.
const FAILOVER_LIMIT: Duration = Duration::from_secs(1);
/// Requests per second during a fault, each on a new connection.
const RATE: u32 = 20;
/// How long the entire control plane stays down.
const OUTAGE_SECONDS: usize = 30;
const PREFIX: &str = "e2e/";
const NODE_LOSS_KEY: &str = "/v1/kv/node-loss";

/// An acknowledged write: its key and the time since the writer started.
type Acknowledged = (String, Duration);

fn acknowledged(harness: &Harness) -> Outcome<Vec<Acknowledged>> {
    let log = harness.kubectl(&["logs", "-n", APPS, "deployment/writer", "-c", "writer"])?;
    let writes = log.lines().filter_map(|line| {
        let mut fields = line.strip_prefix("acknowledged ")?.split(' ');
        Some((fields.next()?.to_owned(), Duration::from_millis(fields.next()?.parse().ok()?)))
    });
    Ok(writes.collect())
}

/// Waits until the writer has `count` acknowledged writes.
fn wait_for_writes(harness: &Harness, count: usize) -> Outcome<Vec<Acknowledged>> {
    harness.eventually(&format!("{count} acknowledged writes"), seconds(40), || {
        let writes = acknowledged(harness)?;
        if writes.len() >= count { Ok(writes) } else { Err(format!("there are {}", writes.len())) }
    })
}

pub(crate) fn no_acknowledged_write_is_lost_with_the_leader(fixture: &Fixture) -> Outcome {
    let token = fixture.token()?;
    let harness = &fixture.harness;
    harness.kubectl(&[
        "create",
        "secret",
        "generic",
        "writer-token",
        "-n",
        APPS,
        &format!("--from-literal=token={token}"),
    ])?;
    let agent = "http://127.0.0.1:8500";
    let arguments = &["writer", "8080", "--agent", agent, "--token-env", "LICTOR_TOKEN", "--prefix", PREFIX];
    let writer = Workload::injected("writer", arguments);
    let mut deployment = writer.deployment(1);
    let token =
        json!({"name": "LICTOR_TOKEN", "valueFrom": {"secretKeyRef": {"name": "writer-token", "key": "token"}}});
    deployment["spec"]["template"]["spec"]["containers"][0]["env"] = json!([token]);
    harness.apply(&manifests::list([writer.account(), deployment]))?;
    harness.kubectl(&["rollout", "status", "-n", APPS, "deployment/writer", "--timeout=25s"])?;
    let before = wait_for_writes(harness, ENOUGH_WRITES)?.len();

    let leader = leader(fixture)?;
    fixture.harness.containerd(&leader.node, &["tasks", "kill", "-s", "SIGKILL", &leader.container])?;
    let at_kill = acknowledged(&fixture.harness)?.len();
    let writes = wait_for_writes(&fixture.harness, at_kill + ENOUGH_WRITES)?;

    let mut times: Vec<Duration> = writes.iter().map(|(_, time)| *time).collect();
    times.sort_unstable();
    let stall = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or_default();
    let keys = fixture.get_json(&format!("/v1/kv/{PREFIX}?keys&consistent"))?;
    let present: BTreeSet<&str> = keys.as_array().into_iter().flatten().filter_map(|key| key.as_str()).collect();
    let lost: Vec<&str> = writes.iter().map(|(key, _)| key.as_str()).filter(|key| !present.contains(key)).collect();
    fixture.harness.log(&format!(
        "summary: leader {} killed: {before} acknowledged before, {} after, {} lost, longest stall {} ms",
        leader.name,
        writes.len() - at_kill,
        lost.len(),
        stall.as_millis()
    ));
    if !lost.is_empty() {
        return Err(format!(
            "{} acknowledged writes are missing, of them {:?}",
            lost.len(),
            &lost[..lost.len().min(10)]
        ));
    }
    if stall > LONGEST_STALL {
        return Err(format!("writes stalled for {stall:?}; the limit is {LONGEST_STALL:?}"));
    }
    for (key, _) in writes.iter().rev().take(3) {
        let response = fixture.consul("GET", &format!("/v1/kv/{key}?raw"), None)?;
        if response.body != *key {
            return Err(format!("{key} should hold its own name; status {}: {}", response.status, response.body));
        }
    }
    fixture.harness.kubectl(&["delete", "deployment", "writer", "-n", APPS, "--timeout=20s"])?;
    install::wait_for_datacenter(fixture)?;
    mesh::wait_for_call(&fixture.harness, seconds(10))
}

/// Returns the leader's pod.
fn leader(fixture: &Fixture) -> Outcome<Pod> {
    let address = fixture.get_json("/v1/status/leader")?;
    let address = address.as_str().unwrap_or_default().to_owned();
    fixture
        .servers()?
        .into_iter()
        .find(|pod| address.starts_with(&format!("{}.", pod.name)) || address.starts_with(&format!("{}:", pod.address)))
        .ok_or_else(|| format!("/v1/status/leader returned {address:?}, which is no server's pod"))
}

/// A server's node is partitioned and, in the full run, powered off. The other two servers accept a write meanwhile,
/// callers avoid the node's pods at once, the third server catches up when its node returns, and no acknowledged
/// write is lost.
pub(crate) fn datacenter_survives_node_loss(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    // The leader if possible, because losing it also forces an election.
    let mut candidates = std::iter::once(leader(fixture)?).chain(fixture.servers()?);
    let victim = candidates.find(|pod| pod.node != CONTROL_PLANE_NODE);
    let node = victim.ok_or("every server runs on the control plane's node")?.node;

    let clients = harness.clients()?;
    let writes = fixture.start_writes("node-loss", &["--connect-timeout", "1"])?;
    harness.partition(&node)?;
    survive_without(fixture, &clients, &node, "partitioned")?;
    harness.heal(&node)?;
    wait_for_catch_up(fixture, &node, "partitioned")?;

    if is_full_run() {
        harness.power_off(&node)?;
        survive_without(fixture, &clients, &node, "powered-off")?;
        harness.power_on(&node)?;
        wait_for_catch_up(fixture, &node, "powered-off")?;
    }
    install::wait_for_datacenter(fixture)?;
    harness.log(&format!("summary: writes while {node} was lost: {}, none lost", writes.finish(&[])?));
    Ok(())
}

/// Starts calling the service that has a pod on every node, with an explicit upstream and transparently.
fn start_loads(harness: &Harness, clients: &Clients) -> Outcome<[Job; 2]> {
    Ok([
        harness.start_load("explicit", &clients.explicit, SPREAD_UPSTREAM, RATE, 1)?,
        harness.start_load("transparent", &clients.transparent, "http://spread", RATE, 1)?,
    ])
}

/// The loads start after the fault: a request that was in flight to the lost node cannot be saved.
fn survive_without(fixture: &Fixture, clients: &Clients, node: &str, state: &str) -> Outcome {
    let harness = &fixture.harness;
    let loads = start_loads(harness, clients)?;
    write_on_surviving_server(fixture, node, state)?;
    for load in loads {
        load.wait_for(harness, 3 * RATE as usize)?;
        let name = load.name.clone();
        let tally = load.stop_without_loss(harness)?;
        if tally.slowest > FAILOVER_LIMIT {
            return Err(format!("{name} calls with {node} {state}: {tally}; the limit is {FAILOVER_LIMIT:?}"));
        }
        harness.log(&format!("summary: {name} calls with {node} {state}: {tally}"));
    }
    Ok(())
}

/// The operator, then the servers, then the API server stop while calls continue. Afterwards policy changes apply again.
pub(crate) fn traffic_outlives_the_control_plane(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let clients = harness.clients()?;
    let loads = start_loads(harness, &clients)?;
    let wait_for_calls = |time: usize| {
        loads
            .iter()
            .map(Job::sent)
            .collect::<Outcome<Vec<_>>>()?
            .into_iter()
            .zip(&loads)
            .try_for_each(|(sent, load)| load.wait_for(harness, sent + time * RATE as usize))
    };
    wait_for_calls(1)?;
    let servers = format!("statefulset/{DATACENTER}-server");
    for (workload, selector) in
        [("deployment/lictor-operator", install::OPERATOR_SELECTOR), (&servers, install::SERVER_SELECTOR)]
    {
        harness.kubectl(&["scale", "-n", SYSTEM, workload, "--replicas=0"])?;
        harness.kubectl(&["delete", "pods", "-n", SYSTEM, "-l", selector, "--grace-period=1", "--timeout=25s"])?;
    }
    harness.script(seconds(10), &["kill", "kube-apiserver"])?;
    wait_for_calls(OUTAGE_SECONDS)?;
    harness.script(seconds(10), &["up", "kube-apiserver"])?;
    harness.eventually("the API server", seconds(60), || harness.kubectl(&["get", "--raw", "/readyz"]))?;
    harness.kubectl(&["scale", "-n", SYSTEM, &servers, "--replicas=3"])?;
    harness.kubectl(&["scale", "-n", SYSTEM, "deployment/lictor-operator", "--replicas=2"])?;
    // Kubernetes' controllers back off for up to a minute before they see the API server again.
    harness.eventually("a leader", seconds(150), || fixture.get_json("/v1/catalog/services"))?;

    // Only a sidecar that has reconnected learns of this.
    harness.kubectl(&["delete", "-n", TRANSPARENT, "serviceintentions/slow-tp"])?;
    harness.eventually("a deleted intention to stop calls", seconds(60), || {
        harness.get(&clients.transparent, "http://slow-tp", &[]).map_or(Ok(()), Err)
    })?;
    for load in loads {
        let name = load.name.clone();
        harness.log(&format!("summary: {name} calls without a control plane: {}", load.stop_without_loss(harness)?));
    }
    harness.apply(&manifests::allow(TRANSPARENT, "slow-tp", crate::fleet::CLIENTS))?;
    install::wait_for_datacenter(fixture)
}

fn write_on_surviving_server(fixture: &Fixture, lost_node: &str, value: &str) -> Outcome {
    let survivor = fixture.servers()?.into_iter().find(|pod| pod.node != lost_node);
    let survivor = survivor.ok_or_else(|| format!("every server runs on {lost_node}"))?;
    fixture.harness.eventually(&format!("a write while {lost_node} is {value}"), seconds(30), || {
        let response = fixture.consul_at(&survivor, "PUT", NODE_LOSS_KEY, Some(value))?;
        if response.body.trim() == "true" { Ok(()) } else { Err(format!("{} {}", response.status, response.body)) }
    })
}

/// Waits until a stale read, which the server on `node` serves from its own state, returns `value`.
fn wait_for_catch_up(fixture: &Fixture, node: &str, value: &str) -> Outcome {
    fixture.harness.eventually(&format!("the server on {node} to catch up"), seconds(90), || {
        // A reboot gives the pod a new address.
        let server = fixture.servers()?.into_iter().find(|pod| pod.node == node);
        let server = server.ok_or_else(|| format!("no server runs on {node}"))?;
        let response = fixture.consul_at(&server, "GET", &format!("{NODE_LOSS_KEY}?raw&stale"), None)?;
        if response.body == value { Ok(()) } else { Err(format!("{} {}", response.status, response.body)) }
    })
}

/// Deletes a pod gracefully and then by force. It must leave the catalog and DNS, and its replacement must register.
pub(crate) fn deleted_pod_is_deregistered(fixture: &Fixture) -> Outcome {
    let web = fixture.harness.pod(APPS, "web")?;
    let process = fixture.harness.process(&web)?;

    let api = fixture.harness.pod(APPS, "api")?;
    fixture.harness.kubectl(&["scale", "deployment/api", "-n", APPS, "--replicas=0", "--timeout=20s"])?;
    wait_until_deregistered(fixture, &api)?;
    fixture.wait_for_dns(&process, "api", &[])?;
    fixture.harness.kubectl(&["scale", "deployment/api", "-n", APPS, "--replicas=1"])?;
    fixture.harness.kubectl(&["rollout", "status", "-n", APPS, "deployment/api", "--timeout=25s"])?;
    mesh::wait_for_call(&fixture.harness, seconds(15))?;

    let api = fixture.harness.pod(APPS, "api")?;
    fixture.harness.kubectl(&["delete", "pod", &api.name, "-n", APPS, "--grace-period=0", "--force"])?;
    wait_until_deregistered(fixture, &api)?;
    fixture.harness.kubectl(&["rollout", "status", "-n", APPS, "deployment/api", "--timeout=25s"])?;
    fixture.wait_for_instance("api")?;
    let successor = fixture.harness.pod(APPS, "api")?;
    fixture.wait_for_dns(&process, "api", &[&successor.address])?;
    mesh::wait_for_call(&fixture.harness, seconds(15))
}

fn wait_until_deregistered(fixture: &Fixture, pod: &Pod) -> Outcome {
    let node = format!("{}.{APPS}", pod.name);
    fixture.harness.eventually(&format!("pod {} to leave the catalog", pod.name), seconds(30), || {
        let nodes = fixture.get_json("/v1/catalog/nodes")?;
        let instances = fixture.get_json("/v1/catalog/service/api")?;
        let is_listed = mesh::names_node(&nodes, &node) || mesh::names_node(&instances, &node);
        if is_listed { Err(format!("{nodes} {instances}")) } else { Ok(()) }
    })
}
