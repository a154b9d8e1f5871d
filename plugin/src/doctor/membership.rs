//! Reports a datacenter that takes all labelled namespaces, although its own namespace is not trusted.
//!
//! The chart's admission policy checks the author of such a datacenter, but that of a release before 0.7.0 does not.

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::Membership;

use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;

/// The annotation of the policy that checks `spec.membership`.
const TRUSTED_NAMESPACES: &str = "lictor.dev/trusted-namespaces";

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    if datacenter.spec.membership != Membership::Label || datacenter.spec.inject.namespace_selector.is_some() {
        return Ok(Vec::new());
    }

    let api = Api::<PartialObjectMeta<ValidatingAdmissionPolicy>>::all(cluster.client.clone());
    let policies = list(&api, ListParams::default(), "ValidatingAdmissionPolicies").await?;
    let trusted = policies.iter().find_map(|policy| policy.annotations().get(TRUSTED_NAMESPACES));

    Ok(Vec::from_iter(finding(datacenter, trusted.map(String::as_str))))
}

/// `trusted` is separated by commas.
fn finding(datacenter: &Datacenter, trusted: Option<&str>) -> Option<Check> {
    let (cause, fix) = match trusted {
        Some(trusted) if trusted.split(',').any(|name| name == datacenter.names.namespace) => return None,
        Some(_) => (
            "its own namespace is not trusted",
            "if an administrator created it, add its namespace to the chart value trustedNamespaces; otherwise set \
             spec.membership: Listed",
        ),
        None => ("the installed chart does not check who creates such a datacenter", "upgrade the chart"),
    };

    let message = format!("{datacenter} takes every namespace with the label lictor.dev/inject=enabled, and {cause}");
    Some(Check::warning("membership", message, fix))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::datacenter;

    #[test]
    fn datacenter_is_listed_unless_the_chart_trusts_its_namespace() {
        let datacenter = datacenter(json!({"membership": "Label"}), json!({}));

        let is_listed = [Some("consul,lictor-system"), Some("consul-b"), None]
            .map(|trusted| finding(&datacenter, trusted).is_some());

        assert_eq!(is_listed, [false, true, true]);
    }
}
