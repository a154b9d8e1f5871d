//! `doctor --downgrade`: names each feature in use that the previous release would ignore.

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_crds::policy::{Kind, MTLS_MODE, PERMISSIVE};
use lictor_crds::v1alpha1::{INJECT_LABEL, Membership, Naming, SourceAddress};
use serde_json::{Value, json};

use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::pods::qualified;
use crate::sidecar::Sidecar;

pub(super) const NAME: &str = "downgrade";
/// The release that the findings are about.
const PREVIOUS: &str = "0.6.0";
const SOURCE_ANNOTATION: &str = "lictor.dev/source-address";

pub(super) async fn check(cluster: &Cluster) -> Result<Vec<Check>> {
    let client = &cluster.client;
    let datacenters = cluster.datacenters().await?;
    let namespaces = list(&Api::<Namespace>::all(client.clone()), ListParams::default(), "namespaces").await?;
    let policies = list(&Api::<NetworkPolicy>::all(client.clone()), ListParams::default(), "NetworkPolicies").await?;

    let mut checks = Vec::from_iter(permissive(&namespaces));
    checks.extend(egress_policies(cluster).await?);
    for datacenter in &datacenters {
        let sidecars = Sidecar::all(cluster, datacenter).await?;

        checks.extend(membership(datacenter));
        checks.extend(source_address(datacenter, &sidecars));
        checks.extend(network_policies(&policies, &sidecars));
    }
    if datacenters.iter().any(|datacenter| datacenter.spec.naming() == Naming::Namespaced) {
        checks.extend(dotted_names(cluster).await?);
    }

    if checks.is_empty() {
        checks.push(Check::ok(NAME, format!("nothing is in use that release {PREVIOUS} would ignore")));
    }
    Ok(checks)
}

fn permissive(namespaces: &[Namespace]) -> Option<Check> {
    let is_permissive =
        |namespace: &&Namespace| namespace.annotations().get(MTLS_MODE).is_some_and(|mode| mode == PERMISSIVE);
    let names: Vec<_> = namespaces.iter().filter(is_permissive).map(ResourceExt::name_any).collect();
    if names.is_empty() {
        return None;
    }

    let message = format!(
        "{PREVIOUS} ignores the annotation {MTLS_MODE}, and would reset the callers without a sidecar in {}",
        some_of(&names)
    );
    let command = format!("kubectl annotate namespace {} {MTLS_MODE}-", names.join(" "));
    Some(Check::failed(NAME, message, "give those callers a sidecar, and remove the annotation").with_command(command))
}

fn membership(datacenter: &Datacenter) -> Option<Check> {
    if datacenter.spec.membership == Membership::Listed || datacenter.spec.inject.namespace_selector.is_some() {
        return None;
    }

    let message = format!(
        "{PREVIOUS} ignores spec.membership of {datacenter}: it would reject the pods of the labelled namespaces, and \
         apply none of their intentions, also those that deny"
    );
    let (key, value) = INJECT_LABEL;
    let patch = json!({ "spec": { "inject": { "namespaceSelector": { "matchLabels": { key: value } } } } });
    let names = &datacenter.names;
    let command =
        format!("kubectl -n {} patch consuldatacenter {} --type merge -p '{patch}'", names.namespace, names.name);
    Some(
        Check::failed(NAME, message, "select the same namespaces with spec.inject.namespaceSelector")
            .with_command(command),
    )
}

fn source_address(datacenter: &Datacenter, sidecars: &[Sidecar]) -> Vec<Check> {
    let mut checks = Vec::new();

    let is_annotated =
        |sidecar: &&Sidecar| sidecar.pod.annotations().get(SOURCE_ANNOTATION).is_some_and(|value| value == "caller");
    let annotated: Vec<_> = sidecars.iter().filter(is_annotated).collect();
    if !annotated.is_empty() {
        let message =
            format!("{PREVIOUS} rejects a pod with {SOURCE_ANNOTATION}: caller, such as {}", some_of(annotated));
        checks.push(Check::failed(NAME, message, "remove the annotation from their templates"));
    }

    if datacenter.spec.source_address == SourceAddress::Caller {
        let message = format!(
            "{PREVIOUS} ignores spec.sourceAddress of {datacenter}, so an application would see its own pod's address \
             as every caller's"
        );
        checks.push(Check::warning(NAME, message, "check the applications that allow or deny callers by address"));
    }
    checks
}

fn network_policies(policies: &[NetworkPolicy], sidecars: &[Sidecar]) -> Option<Check> {
    let lacks_inbound_port = |policy: &&NetworkPolicy| {
        let spec = json!(policy.spec);
        cuts_off(&spec["ingress"], "from") || cuts_off(&spec["egress"], "to")
    };
    let is_meshed = |policy: &&NetworkPolicy| {
        sidecars.iter().any(|sidecar| policy.metadata.namespace.as_deref() == Some(sidecar.namespace()))
    };
    let names: Vec<_> = policies.iter().filter(lacks_inbound_port).filter(is_meshed).map(qualified).collect();
    if names.is_empty() {
        return None;
    }

    let message = format!(
        "a sidecar of {PREVIOUS} sends all mTLS to port 20000, which a rule does not admit in {}",
        some_of(names)
    );
    Some(Check::warning(
        NAME,
        message,
        "add that port to each rule for calls between meshed pods; it admits those callers to every port of the pod, so \
         restrict them with intentions first",
    ))
}

/// Whether one of `rules` admits its peers to an application's port, and none admits them to the inbound port.
fn cuts_off(rules: &Value, peers: &str) -> bool {
    /// DNS, the servers and merged metrics, which no sidecar dials with the mesh's mTLS.
    const OUTSIDE_MESH: [u64; 3] = [53, 8300, 20200];
    const INBOUND: u64 = 20000;

    let is_tcp = |port: &&Value| port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP");
    let is_application = |port: &Value| port["port"].as_u64().is_none_or(|number| !OUTSIDE_MESH.contains(&number));
    let is_inbound = |port: &Value| match port["port"].as_u64() {
        Some(first) => (first..=port["endPort"].as_u64().unwrap_or(first)).contains(&INBOUND),
        None => port["port"].is_null() || port["port"] == "lictor-mesh-0",
    };
    let admits_inbound = |rule: &&Value| {
        elements(&rule["ports"]).is_empty() || elements(&rule["ports"]).iter().filter(is_tcp).any(is_inbound)
    };

    elements(rules).iter().any(|rule| {
        let covers = |other: &Value| elements(&other[peers]).is_empty() || other[peers] == rule[peers];

        elements(&rule["ports"]).iter().filter(is_tcp).any(is_application)
            && !elements(rules).iter().filter(admits_inbound).any(covers)
    })
}

fn elements(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

async fn egress_policies(cluster: &Cluster) -> Result<Option<Check>> {
    let mut policies = cluster.policies(Kind::EgressPolicy, None).await?;
    policies.retain(|policy| policy.data["spec"]["mode"] != "Audit");
    if policies.is_empty() {
        return Ok(None);
    }

    let message =
        format!("{PREVIOUS} has no EgressPolicy, and would stop applying {}", some_of(policies.iter().map(qualified)));
    Ok(Some(Check::failed(NAME, message, "replace them by NetworkPolicies or a terminating gateway, and delete them")))
}

async fn dotted_names(cluster: &Cluster) -> Result<Option<Check>> {
    let mut resources = Vec::new();
    for kind in Kind::ALL.iter().filter(|kind| kind.group() == "consul.hashicorp.com" && **kind != Kind::Registration) {
        let listed = cluster.policies(*kind, None).await?;
        let dotted = listed.iter().filter(|resource| has_dotted_name(&resource.data["spec"], ""));
        resources.extend(dotted.map(|resource| format!("{} {}", kind.name(), qualified(resource))));
    }
    if resources.is_empty() {
        return Ok(None);
    }

    let message = format!(
        "{PREVIOUS} cannot read a service as NAME.NAMESPACE, and would stop applying {}, with any denial in them",
        some_of(resources)
    );
    Ok(Some(Check::failed(NAME, message, "write the namespace in the field namespace")))
}

/// Whether `value`, which is in the field `parent`, names a service with a dot that separates its namespace.
fn has_dotted_name(value: &Value, parent: &str) -> bool {
    // Elsewhere, `name` is that of a header, a cookie or a JWT provider.
    const OF_SERVICES: [&str; 4] = ["sources", "destination", "overrides", "services"];

    match value {
        Value::Array(items) => items.iter().any(|item| has_dotted_name(item, parent)),
        Value::Object(fields) => {
            let name = fields.get("service").or(fields.get("name").filter(|_| OF_SERVICES.contains(&parent)));
            let is_literal = fields.contains_key("peer") || value["namespace"] == "service.consul";
            let is_dotted = !is_literal && name.and_then(Value::as_str).is_some_and(|name| name.contains('.'));

            is_dotted || fields.iter().any(|(field, value)| has_dotted_name(value, field))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::datacenter;

    #[test]
    fn only_a_dot_before_a_namespace_counts() {
        for (spec, is_dotted) in [
            (json!({ "sources": [{ "name": "api.blog", "action": "deny" }] }), true),
            (json!({ "routes": [{ "destination": { "service": "api.blog" } }] }), true),
            (json!({ "sources": [{ "name": "api", "namespace": "blog" }] }), false),
            (json!({ "sources": [{ "name": "a.b", "peer": "east" }] }), false),
            (json!({ "sources": [{ "name": "a.b", "namespace": "service.consul" }] }), false),
            (json!({ "routes": [{ "match": { "http": { "header": [{ "name": "x.y" }] } } }] }), false),
        ] {
            assert_eq!(has_dotted_name(&spec, ""), is_dotted, "{spec}");
        }
    }

    #[test]
    fn each_rule_needs_the_inbound_port_for_its_own_peers() {
        let (web, db) = (json!([{ "podSelector": {} }]), json!([{ "namespaceSelector": {} }]));
        let rule = |from: &Value, port: Value| json!({ "from": from, "ports": [port] });
        let application = rule(&web, json!({ "port": 8080 }));

        for (rules, is_cut_off) in [
            (json!([application]), true),
            (json!([application, rule(&db, json!({ "port": 20000 }))]), true),
            (json!([application, rule(&web, json!({ "port": 20000, "protocol": "UDP" }))]), true),
            (json!([application, rule(&web, json!({ "port": 20000 }))]), false),
            (json!([application, {}]), false),
            (json!([rule(&web, json!({ "port": 1024, "endPort": 30000 }))]), false),
            (json!([rule(&web, json!({ "port": 53 }))]), false),
        ] {
            assert_eq!(cuts_off(&rules, "from"), is_cut_off, "{rules}");
        }
    }

    #[test]
    fn membership_counts_unless_a_selector_replaces_it() {
        let finding = |spec| membership(&datacenter(spec, json!({})));

        assert!(finding(json!({ "membership": "Label" })).is_some());
        assert!(finding(json!({ "membership": "Label", "inject": { "namespaceSelector": {} } })).is_none());
        assert!(finding(json!({})).is_none());
    }
}
