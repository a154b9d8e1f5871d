//! What errors advise a user who has no datacenter, or whose namespace is no member.
//!
//! Invariant: no advice leads to plain text without saying so.

use lictor_crds::v1alpha1::{ConsulDatacenterSpec, INJECT_LABEL, Membership, Profile};

/// How to get a datacenter that encrypts the calls of labelled namespaces.
pub const CREATE_DATACENTER: &str = "upgrade the chart with --set datacenter.create=true, or apply {apiVersion: \
    lictor.dev/v1, kind: ConsulDatacenter, metadata: {name: dc1, namespace: lictor-system}, spec: {}}";

/// How a namespace joins a datacenter that is not known.
pub(crate) const JOIN_ANY: &str =
    "add it to spec.inject.namespaces of one, or label it lictor.dev/inject=enabled if one has spec.membership: Label";

/// How a namespace becomes a member of the datacenter with this spec.
pub fn how_to_join(spec: &ConsulDatacenterSpec) -> String {
    let (key, value) = INJECT_LABEL;
    let selects_label = match &spec.inject.namespace_selector {
        Some(selector) => {
            let only_the_label = [(key.to_owned(), value.to_owned())].into();
            selector.match_expressions.is_none() && selector.match_labels == Some(only_the_label)
        }
        None => spec.membership == Membership::Label,
    };

    let advice = if selects_label {
        format!("label it {key}={value}, which gives all its new pods a sidecar, or add it to spec.inject.namespaces")
    } else {
        "add it to spec.inject.namespaces, or select it with spec.inject.namespaceSelector".to_owned()
    };
    advice + plain_text_caveat(spec)
}

/// What to append to an advice that would give a pod a sidecar, but no mTLS. Empty if the user has chosen that.
pub(crate) fn plain_text_caveat(spec: &ConsulDatacenterSpec) -> &'static str {
    if spec.profile != Profile::Lictor || spec.inject.transparent.is_some() {
        return "";
    }

    "; this datacenter has no profile, so calls by Service name would be plain text: if it is new, first set its \
     spec.profile to Kubernetes"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn advice_names_the_label_only_if_it_works_and_warns_of_plain_text() {
        let selector = json!({ "matchLabels": { "lictor.dev/inject": "enabled" } });

        for (spec, names_label, warns) in [
            (json!({}), false, true),
            (json!({ "inject": { "transparent": false } }), false, false),
            (json!({ "profile": "Kubernetes" }), false, false),
            (json!({ "profile": "Kubernetes", "membership": "Label" }), true, false),
            (json!({ "profile": "Kubernetes", "inject": { "namespaceSelector": selector } }), true, false),
        ] {
            let advice = how_to_join(&serde_json::from_value(spec).unwrap());
            assert_eq!((advice.contains("label it"), advice.contains("plain text")), (names_label, warns), "{advice}");
        }
    }
}
