//! A program registers with the agent at its node's address.

use serde_json::json;

use super::edit_datacenter;
use crate::{
    Fixture,
    guide::Guide,
    harness::{Harness, Outcome, Pod},
    manifests::SYSTEM,
    plugin, seconds,
};

const PAGE: &str = "docs/consul/node-agents.md";
const PASSING: &str = "/v1/health/service/orders?passing";

/// The part of [`serve_their_nodes`] that the default run has time for.
pub(crate) fn register_a_service(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let token = follow_the_guide(harness)?;
    let agent = harness.eventually("a registration", seconds(90), || register(harness, &token))?;
    wait_for(fixture, PASSING, 1)?;

    // This replaces no pod.
    edit_datacenter(harness, &json!({"nodeAgents": {"podTemplate": {"metadata": {"labels": {"tier": "agents"}}}}}))?;
    for verb in ["status", "doctor"] {
        harness.eventually(&format!("{verb} to name the outdated pod"), seconds(40), || {
            let (_, output) = plugin::run(harness, plugin::QUICK, &[verb, "-n", SYSTEM])?;
            let names_it = output.out.lines().any(|line| line.contains("earlier image") && line.contains(&agent.name));
            if names_it { Ok(()) } else { Err(output.out) }
        })?;
    }

    disable(harness)?;
    wait_for(fixture, "/v1/catalog/service/orders", 0)
}

/// Runs the guide's steps and its check. Returns the token that it creates.
fn follow_the_guide(harness: &Harness) -> Outcome<String> {
    let mut guide = Guide::open(harness, PAGE)?;

    guide.run("1. Start the agents")?;
    guide.run("2. Create a token for the program")?;
    guide.run("Check")?;

    harness.kubectl(&["get", "-n", "shop", "secret/orders-token", "-o=go-template={{.data.token | base64decode}}"])
}

pub(crate) fn serve_their_nodes(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    enable(harness)?;
    for is_lost in [false, true] {
        let agent = harness.eventually("a registration", seconds(90), || register(harness, &fixture.token()?))?;
        wait_for(fixture, PASSING, 1)?;
        if is_lost {
            // A stopped process cannot leave.
            let process = harness.process(&agent)?;
            harness.run_on(&process.node, seconds(10), &["sh", "-c", &format!("kill -STOP {}", process.pid)])?;
        }
        kubectl(harness, &format!("delete pod {} --grace-period=3", agent.name))?;
        wait_for(fixture, "/v1/catalog/service/orders", 0)?;
        harness.log(&format!("the service left with {}", agent.name));
    }

    // As after a restore of an older snapshot.
    let id = fixture.secret("dc1-agent", "join-token-id")?;
    fixture.consul("DELETE", &format!("/v1/operator/join-token/{id}"), None)?;
    edit_datacenter(
        harness,
        &json!({"nodeAgents": {"podTemplate": {"spec": {"tolerations": [{"operator": "Exists"}]}}}}),
    )?;
    wait_for(fixture, "/v1/operator/join-token", 1)?;

    disable(harness)?;
    wait_for(fixture, "/v1/operator/join-token", 0)
}

fn enable(harness: &Harness) -> Outcome {
    edit_datacenter(harness, &json!({"nodeAgents": {"enabled": true}}))?;
    kubectl(harness, "wait cdc/dc1 --for=condition=NodeAgentsReady --timeout=120s")
}

fn disable(harness: &Harness) -> Outcome {
    edit_datacenter(harness, &json!({"nodeAgents": null}))?;
    kubectl(harness, "wait --for=delete daemonset/dc1-agent secret/dc1-agent --timeout=60s")
}

/// Registers a service with the first agent, which must demand a token. Returns the agent's pod.
fn register(harness: &Harness, token: &str) -> Outcome<Pod> {
    let pods = harness.kubectl_json(&["get", "pods", "-n", SYSTEM, "-l", "app.kubernetes.io/component=agent"])?;
    let pod = &pods["items"][0];
    let url = format!("http://{}:8500/v1/agent/service/register", pod["status"]["hostIP"].as_str().ok_or("no agent")?);

    for (token, expected) in [("", 403), (token, 200)] {
        let header = format!("X-Consul-Token: {token}");
        let response = harness.curl(&["-X", "PUT", "-H", &header, "-d", r#"{"Name": "orders", "Port": 80}"#, &url])?;
        if response.status != expected {
            return Err(format!("expected {expected}, got {}: {}", response.status, response.body));
        }
    }
    Pod::read(pod)
}

/// Waits until the list at `path` has `count` entries.
fn wait_for(fixture: &Fixture, path: &str, count: usize) -> Outcome {
    fixture.harness.eventually(&format!("{count} entries in {path}"), seconds(180), || {
        match fixture.get_json(path)? {
            list if list.as_array().map(Vec::len) == Some(count) => Ok(()),
            list => Err(list.to_string()),
        }
    })
}

fn kubectl(harness: &Harness, line: &str) -> Outcome {
    harness.run(seconds(130), &Vec::from_iter(["kubectl", "-n", SYSTEM].into_iter().chain(line.split(' ')))).map(drop)
}
