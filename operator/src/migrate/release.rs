//! Finds what depends on the objects of consul-k8s' Helm release. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use lictor_crds::v1alpha1::Decision;
use serde_json::Value;

use super::input::{Input, Object, Workload};
use super::{Finding, Outcome};
use crate::k8s::pod_spec::all_containers;

/// The label `chart` of the release's objects.
pub(super) const CHART: &str = "consul-helm";
const EXPOSE: &str = "'kubectl lictor adopt' keeps it; otherwise list the name in spec.expose.aliases of the \
                      ConsulDatacenter and dial it in that namespace, set spec.expose.http for port 8500, and give the \
                      client an ACL token";
/// The fields of an object that no program reads as its configuration.
const NOT_CONTENT: [&str; 8] =
    ["metadata", "status", "selector", "image", "subjects", "roleRef", "serviceAccount", "serviceAccountName"];
/// How the names of the containers begin that consul-k8s injects.
const INJECTED: [&str; 5] =
    ["consul-connect-", "consul-dataplane", "consul-sidecar", "envoy-sidecar", "copy-consul-bin"];
/// How the metrics of Envoy's traffic begin, each with the one that replaces them.
const METRICS: [(&str, &str); 5] = [
    ("envoy_cluster_upstream_rq_time", "lictor_sidecar_request_duration_seconds"),
    ("envoy_http_downstream_rq_time", "lictor_sidecar_request_duration_seconds"),
    ("envoy_cluster_upstream_rq", "lictor_sidecar_requests_total"),
    ("envoy_http_downstream_rq", "lictor_sidecar_requests_total"),
    ("envoy_cluster_", "a metric lictor_sidecar_*"),
];
/// How the names of the release's objects end, with their kind and their replacement.
const OBJECTS: [(&str, &str, &str); 9] = [
    ("consul-server", "Service", EXPOSE),
    ("consul-ui", "Service", EXPOSE),
    ("consul-expose-servers", "Service", EXPOSE),
    ("consul-dns", "Service", "set spec.dns.enabled in the ConsulDatacenter, and use its Service NAME-dns"),
    ("consul-server-cert", "Secret", "use a certificate of your own"),
    ("consul-ca-cert", "Secret", "use status.serverCa of the ConsulDatacenter"),
    ("consul-ca-key", "Secret", "use a CA of your own"),
    ("consul-bootstrap-acl-token", "Secret", "create a ConsulACLToken"),
    ("consul-gossip-encryption-key", "Secret", "see \"Join a machine\" in the manual"),
];

/// A warning for each release of consul-k8s whose uninstall would delete some of these CRDs.
pub fn owned_definitions<'a>(definitions: impl IntoIterator<Item = &'a ObjectMeta>) -> Vec<String> {
    let release_of = |definition: &ObjectMeta| {
        definition.labels.as_ref()?.get("chart").filter(|it| *it == CHART)?;
        definition.annotations.as_ref()?.get("meta.helm.sh/release-name").cloned()
    };
    let mut groups: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for definition in definitions {
        if let Some(release) = release_of(definition) {
            let name = definition.name.as_deref().and_then(|name| name.split_once('.'));
            groups.entry(release).or_default().extend(name.map(|(_, group)| group));
        }
    }
    let warning = |(release, groups): (String, BTreeSet<&str>)| {
        format!(
            "the Helm release {release} owns CRDs of {}: uninstalling it deletes all their resources, and a Gateway's load \
             balancer with it",
            Vec::from_iter(groups).join(" and ")
        )
    };
    groups.into_iter().map(warning).collect()
}

/// The words in the strings of `value` that could be the name of an object, and each `NAME.NAMESPACE` that could be a
/// Service of the release.
pub(super) fn words(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::String(text) => {
            let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '-');
            found.extend(words.filter(|it| (1..=63).contains(&it.len())).map(str::to_owned));
            for host in text.split(|it: char| !it.is_ascii_alphanumeric() && !"-.".contains(it)) {
                let mut labels = host.split('.');
                let name =
                    labels.next().filter(|name| ["-server", "-servers", "-ui"].iter().any(|it| name.ends_with(it)));
                found.extend(name.zip(labels.next()).map(|(name, namespace)| format!("{name}.{namespace}")));
            }
        }
        Value::Array(items) => items.iter().for_each(|it| words(it, found)),
        Value::Object(fields) => {
            fields.iter().filter(|(key, _)| !NOT_CONTENT.contains(&key.as_str())).for_each(|(_, it)| words(it, found));
        }
        _ => {}
    }
}

/// The variables, such as `$(HOST_IP)`, in the strings of `value` that name Consul, or whose `key` does.
pub(super) fn consul_variables(key: &str, value: &Value, variables: &mut BTreeSet<String>) {
    match value {
        Value::String(string) if is_consul(key) || is_consul(string) => {
            for reference in string.split('$').skip(1) {
                let mut parts =
                    reference.trim_start_matches(['(', '{']).split(|it: char| !it.is_alphanumeric() && it != '_');
                variables.extend(parts.next().map(str::to_owned));
            }

            // A script may fill in a bare name, as that of Vault's chart does for `HOST_IP:8500`.
            for (end, _) in string.match_indices(":850") {
                let mut parts = string[..end].rsplit(|letter: char| !letter.is_alphanumeric() && letter != '_');
                variables.extend(parts.next().map(str::to_owned));
            }
        }
        Value::Array(items) => items.iter().for_each(|it| consul_variables(key, it, variables)),
        Value::Object(fields) => {
            for (key, field) in fields.iter().filter(|(key, _)| !NOT_CONTENT.contains(&key.as_str())) {
                consul_variables(key, field, variables);
            }
        }
        _ => {}
    }
}

/// The advice for the first of Envoy's metrics that `content` names.
pub(super) fn envoy_metric(content: &str) -> Option<String> {
    let (start, ours) = METRICS.iter().find_map(|(prefix, ours)| Some((content.find(prefix)?, ours)))?;
    let name = content[start..].split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').next()?;

    Some(format!(
        "queries {name}, which the sidecar lacks: use {ours}, as in \"Replace Envoy's metrics\" in the manual"
    ))
}

/// Removes from a running pod what its successor will not have.
pub(super) fn remove_injected_containers(object: &mut Value) {
    if object["kind"] != "Pod"
        || object["metadata"]["annotations"]["consul.hashicorp.com/connect-inject-status"] != "injected"
    {
        return;
    }

    for list in ["/spec/containers", "/spec/initContainers"] {
        if let Some(Value::Array(containers)) = object.pointer_mut(list) {
            let is_injected = |name: &str| INJECTED.iter().any(|prefix| name.starts_with(prefix));
            containers.retain(|container| !container["name"].as_str().is_some_and(is_injected));
        }
    }
}

fn is_consul(string: &str) -> bool {
    string.to_ascii_lowercase().contains("consul")
}

pub(super) fn review(input: &Input, findings: &mut [Finding]) {
    for (at, service) in input.of_consul_pods.iter().filter(|(at, _)| !input.objects[at].is_generated) {
        let is_own =
            |workload: &Workload| !input.objects[&workload.at].is_generated && service.selects(workload.pod.labels());
        if !input.workloads.iter().any(is_own) {
            let message = "selects Consul's pods: 'kubectl lictor adopt' switches it; otherwise select \
                           app.kubernetes.io/name=lictor and app.kubernetes.io/component=server";
            findings[*at].note(Outcome::Warning, message);
        }
    }

    for (at, object) in input.objects.iter().chain(&input.others).filter(|(_, object)| !object.is_generated) {
        if let Some(message) = &object.envoy_metric {
            findings[*at].note(Outcome::Warning, message);
        }

        for word in &object.words {
            let suffix = input.full_name.as_deref().and_then(|name| word.strip_prefix(name));
            let is_named =
                |end: &str| word.ends_with(end) || suffix.is_some_and(|it| end.strip_prefix("consul") == Some(it));
            if let Some((_, kind, fix)) = OBJECTS.iter().find(|(end, ..)| is_named(end))
                && !is_provided(input, kind, word, object)
            {
                findings[*at].note(Outcome::Warning, format!("names the {kind} {word} of consul-k8s' chart: {fix}"));
            }
        }
    }
    let with_agents = input.snapshot.datacenters.iter().find(|it| it.spec.enabled_node_agents().is_some());
    let has_https =
        with_agents.and_then(|datacenter| datacenter.spec.enabled_node_agents()).is_some_and(|agents| agents.https);
    for workload in input.workloads.iter().filter(|it| calls_node_agent(input, it)) {
        let words = &input.objects[&workload.at].words;
        let fix = match with_agents {
            None => "set spec.nodeAgents.enabled in the ConsulDatacenter",
            Some(_) if words.contains("8502") => "it serves only HTTP and HTTPS, not gRPC",
            Some(_) if words.contains("8501") && !has_https => "it serves only HTTP without spec.nodeAgents.https",
            Some(it) if it.spec.acl.default_policy == Decision::Deny => {
                "it needs a token, such as that of a ConsulACLToken"
            }
            Some(_) => continue,
        };
        findings[workload.at].note(Outcome::Warning, format!("calls the agent on its node: {fix}"));
    }
    // One finding stands for the dozens of CRDs.
    if let Some((at, _)) = input.definitions.iter().find(|(_, it)| !owned_definitions([it]).is_empty()) {
        for warning in owned_definitions(input.definitions.iter().map(|(_, it)| it)) {
            findings[*at].note(Outcome::Warning, format!("{warning}; follow \"Remove consul-k8s\" in the manual"));
        }
    }
}

fn is_provided(input: &Input, kind: &str, name: &String, user: &Object) -> bool {
    let dialled = user.words.iter().find_map(|it| it.strip_prefix(name)?.strip_prefix('.')).unwrap_or(&user.namespace);
    let datacenters = input.snapshot.datacenters.iter().filter(|it| it.metadata.namespace.as_deref() == Some(dialled));
    datacenters
        .map(|it| &it.spec.expose)
        .any(|it| it.aliases.contains(name) && (it.http || !user.words.contains("8500")))
        || input.objects.values().any(|it| it.kind == kind && it.name == *name && !it.is_generated)
}

fn calls_node_agent(input: &Input, workload: &Workload) -> bool {
    let object = &input.objects[&workload.at];
    let is_used =
        |it: &&Object| it.kind == "ConfigMap" && it.namespace == object.namespace && object.words.contains(&it.name);
    let configuration = || input.objects.values().filter(is_used).chain([object]);
    let variables = || workload.pod.spec.iter().flat_map(all_containers).flat_map(|it| it.env.iter().flatten());
    let mut of_node = variables().filter(|variable| {
        let field = variable.value_from.as_ref().and_then(|it| it.field_ref.as_ref());
        field.is_some_and(|it| matches!(&*it.field_path, "status.hostIP" | "spec.nodeName"))
    });
    let spec = serde_json::json!(workload.pod.spec).to_string();
    !object.is_generated
        && of_node.any(|node| {
            let is_passed_on = |value: &String| value.contains(&node.name);
            is_consul(&node.name)
                || configuration().any(|it| it.consul_variables.contains(&node.name))
                || ["):850", "}:850", ":850"].iter().any(|port| spec.contains(&format!("{}{port}", node.name)))
                || variables().any(|it| is_consul(&it.name) && it.value.as_ref().is_some_and(is_passed_on))
        })
}
