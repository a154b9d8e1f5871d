//! A program registers with the agent at its node's address.

use serde_json::json;

use super::edit_datacenter;
use crate::{
    Fixture,
    harness::{Outcome, Pod},
    manifests::SYSTEM,
    seconds,
};

pub(crate) fn serve_their_nodes(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let kubectl = |line: &str| {
        harness.run(seconds(130), &Vec::from_iter(["kubectl", "-n", SYSTEM].into_iter().chain(line.split(' '))))
    };
    let wait_for = |path: &str, count: usize| {
        harness.eventually(&format!("{count} entries in {path}"), seconds(180), || match fixture.get_json(path)? {
            list if list.as_array().map(Vec::len) == Some(count) => Ok(()),
            list => Err(list.to_string()),
        })
    };
    // Returns the pod of the first agent, once it has the registration.
    let register = || {
        let pods = harness.kubectl_json(&["get", "pods", "-n", SYSTEM, "-l", "app.kubernetes.io/component=agent"])?;
        let pod = &pods["items"][0];
        let url =
            format!("http://{}:8500/v1/agent/service/register", pod["status"]["hostIP"].as_str().ok_or("no agent")?);
        for (token, expected) in [(String::new(), 403), (fixture.token()?, 200)] {
            let header = format!("X-Consul-Token: {token}");
            let response =
                harness.curl(&["-X", "PUT", "-H", &header, "-d", r#"{"Name": "spring", "Port": 80}"#, &url])?;
            if response.status != expected {
                return Err(format!("expected {expected}, got {}: {}", response.status, response.body));
            }
        }
        Pod::read(pod)
    };
    edit_datacenter(harness, &json!({"nodeAgents": {"enabled": true}}))?;
    kubectl("wait cdc/dc1 --for=condition=NodeAgentsReady --timeout=120s")?;
    for is_lost in [false, true] {
        let agent = harness.eventually("a registration", seconds(90), register)?;
        wait_for("/v1/health/service/spring?passing", 1)?;
        if is_lost {
            // A stopped process cannot leave.
            let process = harness.process(&agent)?;
            harness.run_on(&process.node, seconds(10), &["sh", "-c", &format!("kill -STOP {}", process.pid)])?;
        }
        kubectl(&format!("delete pod {} --grace-period=3", agent.name))?;
        wait_for("/v1/catalog/service/spring", 0)?;
        harness.log(&format!("the service left with {}", agent.name));
    }

    // As after a restore of an older snapshot.
    let id = fixture.secret("dc1-agent", "join-token-id")?;
    fixture.consul("DELETE", &format!("/v1/operator/join-token/{id}"), None)?;
    edit_datacenter(
        harness,
        &json!({"nodeAgents": {"podTemplate": {"spec": {"tolerations": [{"operator": "Exists"}]}}}}),
    )?;
    wait_for("/v1/operator/join-token", 1)?;

    edit_datacenter(harness, &json!({"nodeAgents": null}))?;
    kubectl("wait --for=delete daemonset/dc1-agent secret/dc1-agent --timeout=60s")?;
    wait_for("/v1/operator/join-token", 0)
}
