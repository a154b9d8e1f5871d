//! Checks that the NetworkPolicies of meshed pods admit what their sidecars need, and nothing more.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::network_policy::{Endpoint, bypassed_policies, missing_rules};
use serde_json::json;

use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::sidecar::Sidecar;
use crate::{Error, Result};

const NAME: &str = "network";
/// Maximum findings, each of which prints a rule.
const FINDINGS_MAX: usize = 20;

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter, sidecars: &[Sidecar]) -> Result<Vec<Check>> {
    let client = &cluster.client;
    let policies = list(&Api::<NetworkPolicy>::all(client.clone()), ListParams::default(), "NetworkPolicies").await?;
    let namespaces = list(&Api::<Namespace>::all(client.clone()), ListParams::default(), "namespaces").await?;
    let servers = servers(cluster, datacenter).await?;

    let mut checks = Vec::new();
    for namespace in &namespaces {
        let name = namespace.name_any();
        let own = Vec::from_iter(policies.iter().filter(|policy| policy.namespace().as_ref() == Some(&name)).cloned());
        let pods = sidecars.iter().filter(|sidecar| sidecar.namespace() == name && !sidecar.is_terminating());

        checks.extend(findings(&own, pods.map(|sidecar| &sidecar.pod), namespace, &servers));
    }

    if checks.len() > FINDINGS_MAX {
        let more = checks.split_off(FINDINGS_MAX).len();
        let fix = "run 'kubectl lictor doctor -n NAMESPACE' for each namespace of applications";
        checks.push(Check::warning(NAME, format!("{more} more NetworkPolicies need a change"), fix));
    }
    Ok(checks)
}

/// Any server of `datacenter`, as a policy would select it.
pub(super) async fn servers(cluster: &Cluster, datacenter: &Datacenter) -> Result<Endpoint> {
    let name = &datacenter.names.namespace;
    let namespace = Api::<Namespace>::all(cluster.client.clone()).get_opt(name).await;
    let namespace = namespace.map_err(Error::during(format!("read namespace {name}")))?.unwrap_or_default();

    Ok(Endpoint::servers(&datacenter.names, namespace.labels()))
}

/// The findings for the injected `pods` of `namespace`, which has `policies`.
pub(super) fn findings<'a>(
    policies: &[NetworkPolicy],
    pods: impl Iterator<Item = &'a Pod>,
    namespace: &Namespace,
    servers: &Endpoint,
) -> Vec<Check> {
    let name = namespace.name_any();
    let mut missing = Vec::new();
    let mut bypassed = BTreeSet::new();

    for pod in pods.filter(|_| !policies.is_empty()) {
        for rule in missing_rules(policies, pod, namespace, servers) {
            if !missing.contains(&rule) {
                missing.push(rule);
            }
        }
        bypassed.extend(bypassed_policies(policies, pod, namespace));
    }

    let mut checks = Vec::new();
    for rule in missing {
        let field = rule.direction.field();
        let check =
            Check::warning(NAME, format!("in {name}, {}", rule.finding()), format!("add this rule to its {field}"));
        checks.push(check.with_manifest(&json!({ field: [rule.rule] })));
    }

    if !bypassed.is_empty() {
        let message = format!(
            "in {name}, the NetworkPolicy {} limits ports but admits the sidecar's inbound port, at which a caller in the \
             mesh reaches every port",
            some_of(bypassed)
        );
        let fix = "remove port 20000 from its rules, unless a mesh gateway, another datacenter, Envoy or a sidecar of an \
                   earlier release takes part in these calls";
        checks.push(Check::warning(NAME, message, fix));
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;
    use crate::testing::{self, assert_has};

    fn report(spec: Value, redirect: Option<Value>) -> String {
        let policy = from_value(json!({"metadata": {"namespace": "demo", "name": "db"}, "spec": spec})).unwrap();
        let pod = testing::pod("db", &[], redirect);
        let namespace = from_value(json!({"metadata": {"name": "demo"}})).unwrap();
        let names = lictor_operator::shared::Names { namespace: "consul".into(), name: "dc1".into() };

        let checks = findings(&[policy], [&pod].into_iter(), &namespace, &Endpoint::servers(&names, &[].into()));
        Vec::from_iter(checks.iter().map(Check::text)).join("\n")
    }

    #[test]
    fn missing_rule_is_printed_and_an_open_inbound_port_is_named() {
        let admitting = |ports: Value| json!({"policyTypes": ["Ingress"], "ingress": [{"ports": ports}]});
        let transparent = || Some(json!({}));

        assert_eq!(report(admitting(json!([{"port": 8080}])), transparent()), "");
        assert_has(&report(admitting(json!([{"port": 8080}])), None), "- port: 20000");
        assert_has(&report(admitting(json!([{"port": 8080, "endPort": 30000}])), transparent()), "reaches every port");
        let egress = json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": 8300, "endPort": 32767}]}]});
        assert_has(&report(egress, transparent()), "reaches every port");
        assert_has(&report(json!({"policyTypes": ["Egress"]}), transparent()), "- port: 8300");
    }
}
