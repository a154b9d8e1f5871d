//! Reports audit mode, which is easy to leave on, and whose annotation is easy to misspell.

use k8s_openapi::api::core::v1::Namespace;
use kube::ResourceExt;
use lictor_crds::policy::{AUDIT, ENFORCE, INTENTIONS_MODE};

use crate::checks::Check;

pub(super) fn finding(namespace: &Namespace) -> Option<Check> {
    let name = namespace.name_any();
    match namespace.annotations().get(INTENTIONS_MODE)?.as_str() {
        ENFORCE => None,
        AUDIT => {
            let message = format!("namespace {name} is in audit mode, which allows the calls that match no intention");
            let commands = format!(
                "kubectl lictor intentions suggest -n {name} | kubectl apply -f -\n\
                 kubectl -n {name} wait serviceintentions --all --for=condition=Synced\n\
                 kubectl annotate namespace {name} {INTENTIONS_MODE}-"
            );
            Some(Check::warning("audit", message, "once every call has been observed, enforce").with_command(commands))
        }
        other => {
            let message = format!("namespace {name} has {INTENTIONS_MODE}: {other:?}, which counts as {ENFORCE}");
            Some(Check::failed("audit", message, format!("set it to {AUDIT} or {ENFORCE}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checks::Outcome;

    #[test]
    fn audit_mode_is_a_warning_and_a_misspelled_mode_fails() {
        let outcomes = ["audit", "enforce", "Audit"].map(|mode| {
            let namespace = json!({"metadata": {"name": "shop", "annotations": {INTENTIONS_MODE: mode}}});
            finding(&serde_json::from_value(namespace).unwrap()).map(|check| check.result)
        });
        assert_eq!(outcomes, [Some(Outcome::Warning), None, Some(Outcome::Failed)]);
    }
}
