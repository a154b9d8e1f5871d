//! Reports a permissive namespace, which is easy to leave so, and whose annotation is easy to misspell.

use k8s_openapi::api::core::v1::Namespace;
use kube::ResourceExt;
use lictor_crds::policy::{MTLS_MODE, PERMISSIVE, STRICT};

use crate::checks::Check;

const NAME: &str = "permissive";

pub(super) fn finding(namespace: &Namespace) -> Option<Check> {
    let name = namespace.name_any();
    match namespace.annotations().get(MTLS_MODE)?.as_str() {
        STRICT => None,
        PERMISSIVE => {
            let message =
                format!("namespace {name} is annotated to accept calls without mTLS, to which no intention applies");
            let fix = format!(
                "once 'kubectl lictor doctor -n {name}' names no pod or caller without a sidecar, require mTLS"
            );
            let command = format!("kubectl annotate namespace {name} {MTLS_MODE}-");
            Some(Check::warning(NAME, message, fix).with_command(command))
        }
        other => {
            let message = format!("namespace {name} has {MTLS_MODE}: {other:?}, which counts as {STRICT}");
            Some(Check::failed(NAME, message, format!("set it to {PERMISSIVE} or {STRICT}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checks::Outcome;

    #[test]
    fn permissive_mode_is_a_warning_and_a_misspelled_mode_fails() {
        let outcomes = ["permissive", "strict", "PERMISSIVE"].map(|mode| {
            let namespace = json!({"metadata": {"name": "shop", "annotations": {MTLS_MODE: mode}}});
            finding(&serde_json::from_value(namespace).unwrap()).map(|check| check.result)
        });
        assert_eq!(outcomes, [Some(Outcome::Warning), None, Some(Outcome::Failed)]);
    }
}
