//! `blog` exceeds every budget that a proxy depends on, while `shop` has traffic through the same proxies.

use serde_json::{Value, json};

use super::{BLOG, GATEWAY, GATEWAY_API, SHOP, gateway_ref, route, workload};
use crate::{
    Fixture,
    harness::{Harness, Outcome, Pod},
    manifests,
};

/// A row of the address table has this name once for each port.
const WIDE: &str = "a-service-with-a-name-that-makes-its-rows-large";
const EXCEEDED: &str = "BudgetExceeded";

pub(crate) fn proxies_stay_within_their_memory_limits(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let sources = json!([{"name": "web", "namespace": SHOP, "action": "allow"}]);
    let open = manifests::config(
        "ServiceIntentions",
        BLOG,
        "api",
        json!({"destination": {"name": "api"}, "sources": sources}),
    );
    harness.apply_as(BLOG, workload(BLOG, WIDE).into_iter().chain([open]))?;
    harness.wait_for_rollouts(BLOG, &[&format!("deployment/{WIDE}")])?;
    let web = harness.process_of(SHOP, "web")?;
    let loads = [
        harness.start_load_from_node("gateway", &harness.entrance(SHOP)?, 5)?,
        harness.start_load("sidecar", &web, "http://api", 5, 5)?,
    ];

    let service_ref = json!({"group": "", "kind": "Service", "name": "api"});
    harness.apply_as(BLOG, (10..32).map(|number| large_route(&format!("gateway-{number}"), &gateway_ref())))?;
    harness.apply_as(BLOG, (10..22).map(|number| large_route(&format!("mesh-{number}"), &service_ref)))?;
    harness.apply_as(BLOG, config_entries())?;
    harness.apply_as(BLOG, (10..30).map(listener_set))?;
    harness.apply_as(BLOG, (0..320).map(wide_service))?;
    for what in ["httproute/gateway-31", "httproute/mesh-21", "serviceresolver/web", "listenerset/more-29"] {
        harness.blog_sees(what, EXCEEDED)?;
    }
    harness.blog_sees("events --field-selector involvedObject.kind=Service", EXCEEDED)?;
    harness.as_team(BLOG, "wait --for=condition=Synced servicerouter/api serviceresolver/api")?;

    // A proxy loads a service's routes and entries at its first call.
    harness.wait_for_status(&harness.entrance(BLOG)?, 200)?;
    harness.wait_for_response(&web, "http://api.blog", "api on")?;
    for load in loads {
        load.wait_for(harness, load.sent()? + 50)?;
        harness.log(&format!("summary: shop beside a namespace at its budgets: {}", load.stop_without_loss(harness)?));
    }
    require_no_restart(harness, "edge", GATEWAY, "containerStatuses")?;
    require_no_restart(harness, SHOP, "web", "initContainerStatuses")
}

fn expression(name: &str, number: usize) -> String {
    format!(r"/{name}-{number}/[\pL\pN-]{{1,12}}")
}

/// It counts 6.5 MiB.
fn large_route(name: &str, parent: &Value) -> Value {
    let matches =
        (0..8).map(|number| json!({"path": {"type": "RegularExpression", "value": expression(name, number)}}));
    let matches = Value::from_iter(matches.chain([json!({"path": {"value": "/"}})]));
    route(BLOG, name, parent, &json!([{"matches": matches, "backendRefs": [{"name": "api", "port": 80}]}]))
}

/// Those of `api` fill the budget.
fn config_entries() -> [Value; 3] {
    let routes = (0..16).map(|number| json!({"match": {"http": {"pathRegex": expression("router", number)}}}));
    let ring = json!({"loadBalancer": {"policy": "ring_hash", "ringHashConfig": {"minimumRingSize": 550_000},
        "hashPolicies": [{"sourceIP": true}]}});
    [
        manifests::config("ServiceRouter", BLOG, "api", json!({"routes": Value::from_iter(routes)})),
        manifests::config("ServiceResolver", BLOG, "api", ring.clone()),
        manifests::config("ServiceResolver", BLOG, "web", ring),
    ]
}

fn listener_set(set: usize) -> Value {
    let listener = |number| json!({"name": format!("l{number}"), "port": 82, "protocol": "HTTP", "hostname": format!("{WIDE}.{set}.{number}.example")});
    let spec = json!({"parentRef": gateway_ref(), "listeners": Value::from_iter((0..64).map(listener))});
    manifests::object(GATEWAY_API, "ListenerSet", BLOG, &format!("more-{set}"), spec)
}

fn wide_service(number: usize) -> Value {
    let mut service = manifests::service(BLOG, &format!("wide-{number}"), WIDE, 80, 8080);
    service["spec"]["ports"] =
        (1..=100).map(|port| json!({"name": format!("p{port}"), "port": port, "targetPort": 8080})).collect();
    // kube-proxy would be busy with its rules for minutes.
    service["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": "none"});
    service
}

/// The kubelet enforces the memory limit. Also logs the peak of the proxy, which is the last container in `statuses`.
fn require_no_restart(harness: &Harness, namespace: &str, name: &str, statuses: &str) -> Outcome {
    let pods = harness.kubectl_json(&["get", "pods", "-n", namespace])?;
    let is_it = |pod: &&Value| {
        pod["metadata"]["deletionTimestamp"].is_null()
            && pod["metadata"]["name"].as_str().is_some_and(|it| it.starts_with(name))
    };
    let pod = pods["items"].as_array().into_iter().flatten().find(is_it).ok_or_else(|| format!("no pod of {name}"))?;
    let status = pod["status"][statuses].as_array().and_then(|all| all.last()).ok_or("no status of the proxy")?;
    if status["restartCount"] != 0 {
        return Err(format!("the proxy of {name} has restarted: {status}"));
    }
    let container = status["containerID"].as_str().unwrap_or_default().replace("containerd://", "");
    let process = harness.process(&Pod { container, ..Pod::read(pod)? })?;
    let memory = harness.run_on(
        &process.node,
        crate::seconds(10),
        &["grep", "-E", "VmHWM|RssAnon", &format!("/proc/{}/status", process.pid)],
    )?;
    harness.log(&format!("summary: the proxy of {name}: {}", Vec::from_iter(memory.split_whitespace()).join(" ")));
    Ok(())
}
