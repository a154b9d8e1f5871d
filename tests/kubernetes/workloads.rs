//! Injected workloads become ready and register in the catalog; the webhook rejects invalid ones.

use serde_json::Value;

use crate::{
    Fixture,
    harness::{Outcome, Process},
    manifests::{self, API, APPS, INJECT, OUTSIDE, Workload},
    seconds,
};

const WEB_ARGUMENTS: &[&str] = &["web", "8080", "--api", "127.0.0.1:9090"];

pub(crate) fn become_ready(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let annotations = &[INJECT, ("lictor.dev/upstreams", "api:9090")];
    let (api, web) =
        (Workload::injected("api", API), Workload { annotations, ..Workload::injected("web", WEB_ARGUMENTS) });
    let objects = [manifests::namespace(APPS), api.account(), api.deployment(1), web.account(), web.deployment(1)];
    harness.apply(&manifests::list(objects))?;
    harness.wait_for_rollouts(APPS, &["deployment/api", "deployment/web"])
}

impl Fixture {
    /// Returns the only healthy instance of a service in the catalog.
    pub(crate) fn healthy_instance(&self, service: &str) -> Outcome<Value> {
        let instances = self.get_json(&format!("/v1/health/service/{service}?passing"))?;
        match instances.as_array().map(Vec::as_slice) {
            Some([instance]) => Ok(instance.clone()),
            _ => Err(format!("not one healthy instance of {service} but {instances}")),
        }
    }

    /// Waits until a service's only healthy instance is its running pod.
    pub(crate) fn wait_for_instance(&self, service: &str) -> Outcome {
        self.harness.eventually(&format!("one instance of {service}"), seconds(30), || self.check_instance(service))
    }

    fn check_instance(&self, service: &str) -> Outcome {
        let pod = self.harness.pod(APPS, service)?;
        let instance = self.healthy_instance(service)?;
        let checks = instance["Checks"].as_array().map_or(0, Vec::len);
        let actual =
            (&instance["Node"]["Node"], &instance["Service"]["Address"], &instance["Service"]["Port"], checks > 0);
        let node = format!("{}.{APPS}", pod.name);
        if *actual.0 == node && *actual.1 == pod.address && *actual.2 == 8080 && actual.3 {
            return Ok(());
        }
        Err(format!(
            "{service} should be on node {node} at {}:8080 with checks; the catalog has {instance}",
            pod.address
        ))
    }

    /// Waits until a pod's sidecar resolves a service to these addresses. Its answers may lag behind the servers.
    pub(crate) fn wait_for_dns(&self, process: &Process, service: &str, addresses: &[&str]) -> Outcome {
        let expected = if addresses.is_empty() { "NXDOMAIN" } else { "NOERROR" };
        self.harness.eventually(&format!("{expected} {addresses:?} from DNS for {service}"), seconds(10), || {
            let (status, actual) = self.dns_in_pod(process, service)?;
            if status == expected && actual == addresses { Ok(()) } else { Err(format!("{status} {actual:?}")) }
        })
    }

    /// Queries a pod's sidecar for a service. Returns the response code and the addresses.
    fn dns_in_pod(&self, process: &Process, service: &str) -> Outcome<(String, Vec<String>)> {
        let name = format!("{service}.service.consul");
        let query = ["dig", "@127.0.0.1", "-p", "8600", "+tries=1", "+time=3", &name, "A"];
        let text = self.harness.run_in_pod(process, seconds(10), &query)?;
        let status = text.split("status: ").nth(1).and_then(|rest| rest.split(',').next()).unwrap_or("none");
        let addresses = text.lines().filter(|line| !line.starts_with(';')).filter_map(|line| {
            let parts: Vec<&str> = line.split_whitespace().collect();
            (parts.get(3) == Some(&"A")).then(|| parts.last().map(|part| (*part).to_owned())).flatten()
        });
        Ok((status.to_owned(), addresses.collect()))
    }
}

pub(crate) fn appear_in_the_catalog(fixture: &Fixture) -> Outcome {
    for service in ["web", "api"] {
        fixture.wait_for_instance(service)?;
        let instances = fixture.get_json(&format!("/v1/catalog/service/{service}-sidecar-proxy"))?;
        if instances[0]["ServicePort"] != 20000 {
            return Err(format!("the sidecar of {service} should be in the catalog with port 20000, not {instances}"));
        }
    }
    let (web, api) = (fixture.harness.pod(APPS, "web")?, fixture.harness.pod(APPS, "api")?);
    let process = fixture.harness.process(&web)?;
    let url = "http://127.0.0.1:8500/v1/catalog/service/api";
    let response = fixture.harness.curl_in_pod(&process, &[url])?;
    if response.status != 200 || !response.body.contains(&api.address) {
        return Err(format!("the sidecar's own HTTP API returned {}: {}", response.status, response.body));
    }
    fixture.wait_for_dns(&process, "api", &[&api.address])
}

/// A manifest written for Consul on Kubernetes.
pub(crate) fn consul_annotations_work(fixture: &Fixture) -> Outcome {
    let annotations = &[
        ("consul.hashicorp.com/connect-inject", "true"),
        ("consul.hashicorp.com/connect-service", "legacy"),
        ("consul.hashicorp.com/connect-service-port", "8080"),
        ("consul.hashicorp.com/connect-service-upstreams", "api:9090"),
    ];
    let workload = Workload { annotations, with_port: false, ..Workload::injected("legacy", WEB_ARGUMENTS) };
    fixture.harness.apply(&manifests::list([workload.account(), workload.pod()]))?;
    fixture.harness.kubectl(&["wait", "-n", APPS, "--for=condition=Ready", "pod/legacy", "--timeout=25s"])?;
    fixture.wait_for_instance("legacy")?;
    fixture.harness.kubectl(&["delete", "pod", "legacy", "-n", APPS, "--wait=false"]).map(drop)
}

/// The webhook rejects invalid injection requests with an error that names the fix.
pub(crate) fn invalid_pods_are_rejected(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.apply(&manifests::namespace(OUTSIDE))?;
    harness.apply(&manifests::service_account(OUTSIDE, "api"))?;
    harness.apply(&manifests::service_account(OUTSIDE, "web"))?;
    let base = || Workload { name: "wrong", ..Workload::injected("web", WEB_ARGUMENTS) };
    let cases = [
        (
            "a service of another ServiceAccount",
            Workload { annotations: &[INJECT, ("lictor.dev/services", "api:8080")], ..base() },
            &["api", "bindings"][..],
        ),
        (
            "the same name in another namespace",
            Workload { namespace: OUTSIDE, service_account: "api", ..base() },
            &[OUTSIDE, "namespaces"],
        ),
        (
            "the ServiceAccount default",
            Workload { service_account: "default", ..base() },
            &["default", "serviceAccountName"],
        ),
    ];
    for (what, workload, parts) in cases {
        let file = harness.write("manifest.yaml", &workload.pod().to_string())?;
        let output = harness.try_run(seconds(20), &["kubectl", "create", "-f", &file])?;
        if output.success {
            return Err(format!("a pod with {what} was admitted"));
        }
        if let Some(part) = parts.iter().find(|part| !output.err.contains(**part)) {
            return Err(format!("a pod with {what} was rejected, but the error lacks {part:?}: {}", output.err));
        }
        harness.log(&format!("{what}: {}", output.err.trim()));
    }
    // The webhook ignores pods that do not request injection.
    let file = harness
        .write("manifest.yaml", &Workload { annotations: &[], namespace: OUTSIDE, ..base() }.pod().to_string())?;
    harness.kubectl(&["create", "--dry-run=server", "-f", &file]).map(drop)
}
