//! Finds what depends on the objects of consul-k8s' Helm release. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lictor_crds::v1alpha1::Decision;
use serde_json::Value;

use super::input::{Input, Object, Workload};
use super::{Finding, Outcome};
use crate::k8s::pod_spec::all_containers;

/// The label `chart` of the release's objects.
pub(super) const CHART: &str = "consul-helm";
const EXPOSE: &str = "list the name in spec.expose.aliases of the ConsulDatacenter and dial it in that namespace, set \
                      spec.expose.http for port 8500, and give the client an ACL token";
/// The fields of an object that no program reads as its configuration.
const NOT_CONTENT: [&str; 4] = ["metadata", "status", "selector", "image"];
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

fn is_consul(string: &str) -> bool {
    string.to_ascii_lowercase().contains("consul")
}

pub(super) fn review(input: &Input, findings: &mut [Finding]) {
    for (at, object) in input.objects.iter().filter(|(_, it)| !it.is_generated) {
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
    for workload in input.workloads.iter().filter(|it| calls_node_agent(input, it)) {
        let words = &input.objects[&workload.at].words;
        let fix = match with_agents {
            None => "set spec.nodeAgents.enabled in the ConsulDatacenter",
            Some(_) if words.contains("8501") || words.contains("8502") => "it serves only HTTP on port 8500",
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
