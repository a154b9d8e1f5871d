//! consul-k8s' IngressGateway, TerminatingGateway and ServiceDefaults `destination`, with gateways that the operator runs.

use serde_json::json;

use crate::{
    Fixture,
    harness::{DOMAIN, Harness, Outcome},
    manifests::{self, API, DATACENTER, OUTSIDE, SYSTEM, TRANSPARENT, Workload, allow, config},
    seconds,
};

const INGRESS: &str = "ingress-gateway";
const TERMINATING: &str = "terminating-gateway";
/// The mesh service behind the ingress gateway, which also calls the destination.
const STORE: &str = "classic-store";
/// The pod outside the mesh, and the destination that stands for it.
const LEGACY: &str = "classic-legacy";

/// Needs the datacenter of the suite `mesh`, from a chart with `gateways.enabled`.
pub(crate) fn consul_manifests_run_unchanged(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let parameters = json!({"replicas": 1, "service": {"type": "ClusterIP"}});
    let listed = |name: &str| json!([{"name": name, "parameters": parameters}]);
    set_gateways(harness, &json!({"ingress": listed(INGRESS), "terminating": listed(TERMINATING)}))?;
    let store = Workload::transparent(STORE, API);
    let legacy = Workload { namespace: OUTSIDE, annotations: &[], ..Workload::injected(LEGACY, API) };
    let objects = [store, legacy].into_iter().flat_map(|it| [it.account(), it.service(), it.deployment(1)]);
    let objects = harness.write("classic.json", &manifests::list(objects).to_string())?;
    harness.apply(&manifests::namespace(OUTSIDE))?;
    harness.kubectl(&["apply", "-f", &objects])?;
    harness.wait_for_rollouts(TRANSPARENT, &[&format!("deployment/{STORE}")])?;
    harness.wait_for_rollouts(OUTSIDE, &[&format!("deployment/{LEGACY}")])?;

    ingress_admits_callers_by_host(harness)?;
    destination_leaves_through_the_gateway(harness)?;

    let resources = [format!("ingressgateway/{INGRESS}"), format!("terminatinggateway/{TERMINATING}")];
    harness.kubectl(&[
        "wait",
        "-n",
        SYSTEM,
        "--for=condition=Enforced",
        "--timeout=30s",
        &resources[0],
        &resources[1],
    ])?;
    let of_legacy = format!("servicedefaults/{LEGACY}");
    harness.kubectl(&["delete", "-n", SYSTEM, &resources[0], &resources[1], &of_legacy])?;
    harness.kubectl(&["delete", "--wait=false", "-f", &objects])?;
    set_gateways(harness, &json!(null))?;
    harness.eventually("the gateways to be deleted", seconds(30), || {
        let deployments = harness.kubectl(&["get", "deployments", "-n", SYSTEM, "-o", "name"])?;
        if deployments.contains("-gateway") { Err(deployments) } else { Ok(()) }
    })
}

fn set_gateways(harness: &Harness, gateways: &serde_json::Value) -> Outcome {
    let (datacenter, patch) = (format!("consuldatacenter/{DATACENTER}"), json!({"spec": {"gateways": gateways}}));
    harness.kubectl(&["patch", "-n", SYSTEM, &datacenter, "--type=merge", "-p", &patch.to_string()]).map(drop)
}

fn ingress_admits_callers_by_host(harness: &Harness) -> Outcome {
    let listeners = json!([{"port": 8080, "protocol": "http", "services": [{"name": STORE}]}]);
    harness.apply_config([config("ServiceDefaults", TRANSPARENT, STORE, json!({"protocol": "http"}))])?;
    harness.apply_config([config("IngressGateway", SYSTEM, INGRESS, json!({"listeners": listeners}))])?;
    // The kubelet takes up to a minute to give the servers the gateways' login rules.
    let responds = |host: &str, status: &str, limit| {
        harness.eventually(&format!("{status} for {host}"), seconds(limit), || {
            let address =
                harness.kubectl(&["get", "-n", SYSTEM, "service", INGRESS, "-o=jsonpath={.spec.clusterIP}"])?;
            let url = format!("http://{}:8080/", crate::harness::url_host(&address));
            let response = harness.curl(&["--max-time", "3", "-H", &format!("host: {host}"), &url])?;
            if response.status.to_string() == status {
                Ok(())
            } else {
                Err(format!("{} {}", response.status, response.body))
            }
        })
    };
    let host = format!("{STORE}.ingress.consul");
    responds(&host, "403", 180)?;
    harness.apply_config([allow(TRANSPARENT, STORE, &[INGRESS])])?;
    responds(&host, "200", 20)?;
    responds("other.ingress.consul", "404", 20)
}

/// Both addresses respond without the gateway too, so the denial shows that calls pass it.
fn destination_leaves_through_the_gateway(harness: &Harness) -> Outcome {
    let pod = harness.pod(OUTSIDE, LEGACY)?;
    let direct = manifests::service(OUTSIDE, "classic-direct", LEGACY, 8080, 8080);
    harness.apply(&direct)?;
    let hostname = format!("classic-direct.{OUTSIDE}.svc.{DOMAIN}");
    let urls = [format!("http://{hostname}:8080/"), format!("http://{}:8080/", pod.host())];
    let (caller, expected) = (harness.process_of(TRANSPARENT, STORE)?, format!("api on {LEGACY}-"));
    urls.iter().try_for_each(|url| harness.wait_for_response(&caller, url, &expected))?;

    let destination = json!({"protocol": "http", "destination": {"addresses": [hostname, pod.address], "port": 8080}});
    harness.apply_config([
        config("ServiceDefaults", SYSTEM, LEGACY, destination),
        config("TerminatingGateway", SYSTEM, TERMINATING, json!({"services": [{"name": LEGACY}]})),
    ])?;
    harness.wait_for_rollouts(SYSTEM, &[&format!("deployment/{TERMINATING}")])?;
    // The gateway gets its permission on the service within one pass of the operator, and then retries.
    harness.eventually("the gateway to deny the call", seconds(60), || match harness.get(&caller, &urls[0], &[]) {
        Err(error) if error.contains("403") => Ok(()),
        Ok(output) | Err(output) => Err(output),
    })?;
    harness.wait_for_failure(&caller, &urls[1], "403")?;
    harness.apply_config([allow(SYSTEM, LEGACY, &[STORE])])?;
    urls.iter().try_for_each(|url| harness.wait_for_response(&caller, url, &expected))?;
    harness.kubectl(&["delete", "-n", OUTSIDE, "service/classic-direct"]).map(drop)
}
