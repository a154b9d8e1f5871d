//! A Gateway in the hosts' network, as the row "run without a load balancer" of `gateway-api.md` describes it.

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Process},
    images,
    manifests::{self, SYSTEM},
    migration::edit_datacenter,
    plugin, seconds,
};

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const SHOP: &str = "shop";
const NAME: &str = "edge";
const NODE_NETWORK: &str = "10.240.0.0/24";

/// Runs after the tutorial.
pub(crate) fn reports_what_keeps_it_from_serving(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let node = Process { node: CONTROL_PLANE_NODE.to_owned(), pid: "1".to_owned() };
    let squatter = harness.start_job("squatter", &node, &format!("{} api 80", images::binary("SAMPLE_BINARY")?))?;
    edit_datacenter(harness, &json!({"config": {"adminNamespaces": [SHOP]}}))?;
    let file = harness.write("edge.json", &manifests::list(objects()).to_string())?;
    harness.eventually("the parameters to be admitted", seconds(20), || harness.kubectl(&["apply", "-f", &file]))?;

    wait_for_status(harness, "the advice on the NetworkPolicy", |status| status.to_string().contains("allowedCIDRs"))?;
    edit_datacenter(harness, &json!({"servers": {"allowedCIDRs": [NODE_NETWORK]}}))?;

    let listener = |status: &Value| status["listeners"][0]["conditions"].to_string();
    let names_the_cause =
        |status: &Value| ["80", CONTROL_PLANE_NODE, "in use"].iter().all(|part| listener(status).contains(part));
    wait_for_status(harness, "the error of the listener", names_the_cause)?;
    plugin::check(harness, &format!("doctor -n {SYSTEM}"), 1, "in use")?;

    squatter.stop(harness)?;
    let nodes = Vec::from_iter(
        (1..=harness.nodes()).map(|number| json!({"type": "IPAddress", "value": format!("10.240.0.{number}")})),
    );
    wait_for_status(harness, "the nodes' addresses", |status| {
        status["addresses"] == json!(nodes) && !names_the_cause(status)
    })?;
    for node in &nodes {
        let url = format!("http://{}/", node["value"].as_str().unwrap_or_default());
        // Without a route, that is the gateway's own response.
        harness.eventually(&format!("404 from {url}"), seconds(30), || match harness.curl(&[&url])? {
            response if response.status == 404 => Ok(()),
            response => Err(response.body),
        })?;
    }

    harness.kubectl(&["delete", "-f", &file, "--wait=false"])?;
    edit_datacenter(harness, &json!({"config": {"adminNamespaces": null}, "servers": {"allowedCIDRs": null}}))
}

fn objects() -> [Value; 2] {
    let parameters = json!({
        "daemonSet": true,
        "podTemplate": {"spec": {"hostNetwork": true}},
        "service": {"type": "ClusterIP"},
    });
    let gateway = json!({
        "gatewayClassName": "lictor",
        "infrastructure": {"parametersRef": {"group": "lictor.dev", "kind": "GatewayParameters", "name": NAME}},
        "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
    });

    [
        manifests::object("lictor.dev/v1alpha1", "GatewayParameters", SHOP, NAME, parameters),
        manifests::object(GATEWAY_API, "Gateway", SHOP, NAME, gateway),
    ]
}

fn wait_for_status(harness: &Harness, what: &str, holds: impl Fn(&Value) -> bool) -> Outcome {
    harness.eventually(what, seconds(90), || {
        let status = harness.kubectl_json(&["get", "-n", SHOP, "gateway", NAME])?["status"].take();
        if holds(&status) { Ok(()) } else { Err(status.to_string()) }
    })
}
