//! Creates and deletes the datacenter, and checks the CRD's rules, `helm test` and the operator's permissions.

use std::{collections::BTreeSet, fs};

use serde_json::{Value, json};

use super::{Datacenter, NAME, WORKLOADS, expect};
use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, parse, repository},
    manifests::{self, INJECT, SYSTEM, Workload},
    seconds,
};

const OPERATOR: &str = "system:serviceaccount:lictor-system:lictor-operator";

/// Every CEL rule of the servers, TLS, gossip and DNS accepts what it should and names what it rejects.
pub(crate) fn cel_rules_hold(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.apply(&resource("default", "rules", json!({"paused": true})))?;
    let kubectl = |arguments: &[&str]| harness.kubectl(&[&["-n", "default"], arguments].concat());
    for (spec, message) in [
        (json!({"servers": {"replicas": 1}}), Some("needs spec.servers.allowSingle")),
        (json!({"servers": {"replicas": 4}}), Some("must be 1, 3 or 5")),
        (json!({"servers": {"allowedCIDRs": ["10.0.0.1"]}}), Some("must list networks")),
        (json!({"servers": {"allowedCIDRs": ["10.0.0.1/8"]}}), Some("without host bits")),
        (json!({"tls": {"caSecretName": "a", "issuerRef": {"name": "b"}}}), Some("exclude each other")),
        (json!({"tls": {"lifetime": "59m"}}), Some("from 1h to 43800h")),
        (json!({"gossip": {"rotateEvery": "10s"}}), Some("at least 1h")),
        (json!({"dns": {"clusterIP": "10.96.0"}}), Some("must be an IP address")),
        (
            json!({
                "servers": {"replicas": 1, "allowSingle": true, "allowedCIDRs": ["10.0.0.0/8", "fd00::/64"]},
                "tls": {"caSecretName": "a", "lifetime": "1h30m", "extraNames": ["*.example.com", "fd00::1"]},
                "gossip": {"rotateEvery": "720h"},
                "dns": {"clusterIP": "fd00::35"},
            }),
            None,
        ),
    ] {
        let patch = json!({"spec": spec}).to_string();
        match (kubectl(&["patch", "cdc/rules", "--dry-run=server", "--type=merge", "-p", &patch]), message) {
            (Ok(_), None) => {}
            (Err(error), Some(message)) if error.contains(message) => {}
            (result, _) => return Err(format!("{patch} should give {message:?}, not {result:?}")),
        }
    }
    if kubectl(&["scale", "cdc/rules", "--replicas=1"]).is_ok() {
        return Err("the scale subresource bypasses allowSingle".to_owned());
    }
    kubectl(&["delete", "cdc/rules"]).map(drop)
}

pub(crate) fn helm_test_passes(fixture: &Fixture) -> Outcome {
    let log = fixture.harness.run(seconds(60), &["helm", "test", "lictor", "-n", SYSTEM, "--logs"])?;
    fixture.harness.kubectl(&["delete", "pod", "lictor-self-test", "-n", SYSTEM])?;
    let is_complete = log.contains("responds with a trusted certificate") && log.contains("is Ready");
    if is_complete { Ok(()) } else { Err(format!("helm test did not check the webhook and a datacenter: {log}")) }
}

/// Confines the operator, and creates a datacenter that uses the optional fields, with two workloads.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    harness.apply(&manifests::list([manifests::namespace(NAME), manifests::namespace(WORKLOADS)]))?;
    confine(harness, &format!("{{{SYSTEM},{NAME}}}"))?;
    // The default only prefers to spread, and the node faults need one server per node.
    let spread = json!({"topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"});
    harness.apply(&resource(
        NAME,
        NAME,
        json!({
            "datacenter": NAME,
            "deletionPolicy": "Delete",
            "servers": {
                "storage": {"size": "1Gi"},
                "podTemplate": {"metadata": {"labels": {"team": "mesh"}}, "spec": {"topologySpreadConstraints": [spread]}},
                "extraConfig": "autopilot { server_stabilization_time = \"2s\" }",
            },
            "acl": {"anonymousRead": true},
            "dns": {"enabled": true},
            "expose": {"ui": true, "http": true, "aliases": ["consul-ui"]},
            "inject": {"namespaces": [WORKLOADS]},
        }),
    ))?;
    let status = datacenter.settle()?;
    let annotations = &[INJECT, ("lictor.dev/upstreams", "api:9090")];
    let web = Workload::injected("web", &["web", "8080", "--api", "127.0.0.1:9090"]);
    let web = Workload { namespace: WORKLOADS, annotations, ..web };
    // The other nodes fail in later phases.
    let [api_pod, web_pod] = [api(), web].map(|workload| deployment_on(&workload, CONTROL_PLANE_NODE));
    harness.apply(&manifests::list([api().account(), api_pod, web.account(), web_pod]))?;
    set_intention(datacenter, "allow")?;
    wait_for_call(harness, true)?;

    let labelled = datacenter.kubectl(&["get", "pods", "-l", "team=mesh", "-o", "name"])?;
    expect("the count of pods with the template's label", &json!(labelled.lines().count()), json!(3))?;
    let alias = datacenter.kubectl(&["get", "service/consul-ui", "-o", "jsonpath={.spec.clusterIP}"])?;
    for (path, status, text) in [("/ui/", 200, "<html"), ("/v1/catalog/services", 200, "api"), ("/v1/kv/a", 403, "")] {
        let response = harness.curl(&[&format!("http://{alias}{path}")])?;
        if response.status != status || !response.body.contains(text) {
            return Err(format!("GET {path} without a token: status {}: {}", response.status, response.body));
        }
    }
    // Without anonymous reads, only the DNS token can resolve the name.
    datacenter.edit(json!({"acl": null}))?;
    datacenter.settle()?;
    let services = harness.curl(&[&format!("http://{alias}/v1/catalog/services")])?.body;
    expect("the catalog without a token", &parse(&services)?, json!({}))?;
    let (server, pod) =
        (format!("@{}", status["dnsAddress"].as_str().unwrap_or_default()), harness.pod(WORKLOADS, "api")?);
    for transport in ["+notcp", "+tcp"] {
        harness.eventually("the address of api from DNS", seconds(20), || {
            let actual = harness.run(seconds(10), &["dig", &server, "+short", transport, "api.service.consul"])?;
            expect("api.service.consul", &json!(actual.trim()), json!(pod.address))
        })?;
    }
    Ok(())
}

/// By the audit log, the operator was denied nothing, and the phases before this one used every permission that it has
/// in the namespace of a datacenter.
pub(crate) fn rbac_is_minimal(fixture: &Fixture) -> Outcome {
    let (harness, datacenter) = (&fixture.harness, Datacenter(&fixture.harness));
    datacenter.edit(json!({"expose": {"aliases": null}}))?;
    datacenter.settle()?;
    for (verb, resource) in [("get", "secrets"), ("create", "statefulsets"), ("patch", "pods")] {
        if harness.kubectl(&["auth", "can-i", verb, resource, "-n", "kube-system", "--as", OPERATOR]).is_ok() {
            return Err(format!("the confined operator may {verb} {resource} in kube-system"));
        }
    }
    let path = harness.scratch("../log/audit.log")?;
    let log = fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    // The admission plugin OwnerReferencesPermissionEnforcement checks this one without a request.
    let mut used = BTreeSet::from(["delete secrets".to_owned()]);
    for entry in log.lines().filter_map(|line| parse(line).ok()).filter(|entry| entry["objectRef"]["namespace"] == NAME)
    {
        let object = &entry["objectRef"];
        let resource = [&object["resource"], &object["subresource"]].map(Value::as_str);
        let resource = resource.into_iter().flatten().collect::<Vec<_>>().join("/");
        match entry["responseStatus"]["code"].as_u64() {
            Some(403) => return Err(format!("the operator was denied {} {}", entry["verb"], entry["requestURI"])),
            // An apply that creates its object needs both verbs.
            Some(201) => used.extend([format!("create {resource}")]),
            _ => {}
        }
        used.insert(format!("{} {resource}", entry["verb"].as_str().unwrap_or_default()));
    }
    let texts = |list: &Value| -> Vec<String> { serde_json::from_value(list.clone()).unwrap_or_default() };
    let mut granted = BTreeSet::new();
    for role in ["lictor-datacenters", "lictor-secrets"] {
        let role = harness.kubectl_json(&["get", "clusterrole", role])?;
        // Other suites have cert-manager and node agents.
        let is_needed =
            |rule: &&Value| rule["apiGroups"][0] != "cert-manager.io" && rule["resources"] != json!(["daemonsets"]);
        for rule in role["rules"].as_array().into_iter().flatten().filter(is_needed) {
            for resource in texts(&rule["resources"]) {
                granted.extend(texts(&rule["verbs"]).iter().map(|verb| format!("{verb} {resource}")));
            }
        }
    }
    harness.log(&format!("summary: the operator has {} permissions in a datacenter's namespace", granted.len()));
    expect("the list of unused permissions", &json!(granted.difference(&used).collect::<Vec<_>>()), json!([]))
}

pub(crate) fn stop(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.kubectl(&["delete", "deployments", "--all", "-n", WORKLOADS])?;
    Datacenter(harness).kubectl(&["delete", super::RESOURCE])?;
    harness.eventually("the servers, volumes and keys to be gone", seconds(60), || {
        let left = Datacenter(harness).kubectl(&["get", "pods,pvc,secrets,services", "-o", "name"])?;
        if left.trim().is_empty() { Ok(()) } else { Err(left) }
    })?;
    confine(harness, "null")
}

pub(super) fn api() -> Workload<'static> {
    Workload { namespace: WORKLOADS, ..Workload::injected("api", &["api", "8080"]) }
}

/// A Deployment of one pod that runs only on `node`.
pub(super) fn deployment_on(workload: &Workload<'_>, node: &str) -> Value {
    let mut deployment = workload.deployment(1);
    deployment["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    deployment
}

pub(super) fn set_intention(datacenter: Datacenter<'_>, action: &str) -> Outcome {
    let path = "/v1/connect/intentions/exact?source=web&destination=api";
    datacenter.request("PUT", path, &json!({"Action": action}).to_string()).map(drop)
}

/// Waits until `web` reaches `api`, or until it responds that it cannot.
pub(super) fn wait_for_call(harness: &Harness, succeeds: bool) -> Outcome {
    harness.eventually(&format!("a call from web to api to succeed: {succeeds}"), seconds(60), || {
        let response = harness.curl(&[&format!("http://{}:8080/api", harness.pod(WORKLOADS, "web")?.address)])?;
        if (response.status == 200) == succeeds {
            Ok(())
        } else {
            Err(format!("{}: {}", response.status, response.body))
        }
    })
}

pub(super) fn confine(harness: &Harness, namespaces: &str) -> Outcome {
    let (chart, value) =
        (repository().join("charts/lictor").display().to_string(), format!("datacenterNamespaces={namespaces}"));
    let upgrade = ["helm", "upgrade", "lictor", &chart, "-n", SYSTEM, "--reuse-values", "--set", &value];
    harness.run(seconds(60), &upgrade).map(drop)
}

fn resource(namespace: &str, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "namespace": namespace});
    json!({"apiVersion": "lictor.dev/v1alpha1", "kind": "ConsulDatacenter", "metadata": metadata, "spec": spec})
}
