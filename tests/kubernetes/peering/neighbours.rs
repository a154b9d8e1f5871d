//! Two datacenters of one server each peer within a cluster that already runs.

use serde_json::json;

use crate::{
    Fixture,
    applications::apply_datacenter,
    harness::{Harness, Outcome},
    manifests::{self, API, Workload, config},
    seconds,
};

/// Each is the name of a datacenter, of its namespace, and of the other side's peering.
const EAST: &str = "east";
const WEST: &str = "west";
const EAST_APPS: &str = "east-apps";
const WEST_APPS: &str = "west-apps";
const TOKEN_SECRET: &str = "peering-token";
const REMOTE_API: &str = "http://api.virtual.east-apps.ns.east.peer.consul";

/// `web` in the west calls `api` in the east through its mesh gateway, while an intention allows the peer.
pub(crate) fn call_crosses_the_mesh_gateway(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    start_datacenters(harness)?;

    let api = Workload { namespace: EAST_APPS, ..Workload::injected("api", API) };
    let web = Workload { namespace: WEST_APPS, ..Workload::injected("web", API) };
    harness.apply(&manifests::list([
        api.account(),
        api.service(),
        api.deployment(1),
        web.account(),
        web.deployment(1),
    ]))?;
    establish(harness)?;
    harness.wait_for_rollouts(EAST_APPS, &["deployment/api"])?;
    harness.wait_for_rollouts(WEST_APPS, &["deployment/web"])?;

    let exported = json!({"services": [{"name": "api", "namespace": EAST_APPS, "consumers": [{"peer": WEST}]}]});
    harness.apply_config([config("ExportedServices", EAST, "default", exported)])?;
    let caller = harness.process_of(WEST_APPS, "web")?;

    set_intention(harness, "allow")?;
    harness.eventually("a call to the peer", seconds(60), || {
        harness.wait_for_response(&caller, REMOTE_API, "api on api-")
    })?;
    set_intention(harness, "deny")?;
    harness.wait_for_failure(&caller, REMOTE_API, "")?;
    // A TCP call shows no cause, so this shows that the intention was it.
    set_intention(harness, "allow")?;
    harness.wait_for_response(&caller, REMOTE_API, "api on api-")?;

    // Later phases need the CPU.
    harness.kubectl(&["delete", "namespace", EAST_APPS, WEST_APPS, EAST, WEST, "--wait=false"]).map(drop)
}

fn start_datacenters(harness: &Harness) -> Outcome {
    for namespace in [EAST, WEST, EAST_APPS, WEST_APPS] {
        harness.kubectl(&["create", "namespace", namespace])?;
    }

    let gateway = json!({"parameters": {"replicas": 1, "service": {"type": "ClusterIP"}}});
    for (name, apps) in [(EAST, EAST_APPS), (WEST, WEST_APPS)] {
        let spec = json!({"profile": "Kubernetes", "inject": {"namespaces": [apps]}, "gateways": {"mesh": gateway}});
        apply_datacenter(harness, name, name, spec)?;
    }

    for name in [EAST, WEST] {
        wait_for(harness, name, &format!("consuldatacenter/{name}"), "Ready")?;
    }
    Ok(())
}

/// Peers with manifests, as the reference describes it.
fn establish(harness: &Harness) -> Outcome {
    let spec = json!({"peer": {"secret": {"name": TOKEN_SECRET, "key": "data", "backend": "kubernetes"}}});
    harness.apply(&config("PeeringAcceptor", EAST, WEST, spec.clone()))?;
    wait_for(harness, EAST, "peeringacceptor/west", "Synced")?;

    let token = harness.kubectl_json(&["get", "secret", TOKEN_SECRET, "-n", EAST])?["data"].take();
    let metadata = json!({"name": TOKEN_SECRET, "namespace": WEST});
    harness.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": token}))?;
    harness.apply(&config("PeeringDialer", WEST, EAST, spec))?;
    wait_for(harness, WEST, "peeringdialer/east", "Active")
}

fn set_intention(harness: &Harness, action: &str) -> Outcome {
    let source = json!({"name": "web", "namespace": WEST_APPS, "peer": WEST, "action": action});
    let spec = json!({"destination": {"name": "api"}, "sources": [source]});
    harness.apply_config([config("ServiceIntentions", EAST_APPS, "api", spec)])
}

fn wait_for(harness: &Harness, namespace: &str, resource: &str, condition: &str) -> Outcome {
    let condition = format!("--for=condition={condition}");
    harness.run(seconds(155), &["kubectl", "wait", "-n", namespace, resource, &condition, "--timeout=150s"]).map(drop)
}
