//! `spec.membership`, and which namespaces are members. Doc comments become the CRD's descriptions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::spec::ConsulDatacenterSpec;

/// The key and value of the namespace label that gives every new pod a sidecar.
pub const INJECT_LABEL: (&str, &str) = ("lictor.dev/inject", "enabled");

/// What an unset `inject.namespaceSelector` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum Membership {
    /// No namespace.
    #[default]
    Listed,
    /// The namespaces with the label `lictor.dev/inject=enabled`.
    Label,
}

impl Membership {
    pub(super) fn is_listed(&self) -> bool {
        *self == Self::Listed
    }
}

impl ConsulDatacenterSpec {
    /// Returns `inject.namespaceSelector`, or the default of `membership`.
    #[doc(hidden)]
    pub fn namespace_selector(&self) -> Option<Cow<'_, LabelSelector>> {
        match (&self.inject.namespace_selector, self.membership) {
            (Some(selector), _) => Some(Cow::Borrowed(selector)),
            (None, Membership::Listed) => None,
            (None, Membership::Label) => {
                let (key, value) = INJECT_LABEL;
                let match_labels = Some([(key.to_owned(), value.to_owned())].into());
                Some(Cow::Owned(LabelSelector { match_labels, match_expressions: None }))
            }
        }
    }

    /// Returns whether the namespace is listed or selected. An invalid selector selects none.
    #[doc(hidden)]
    pub fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.inject.namespaces.iter().any(|name| name == namespace)
            || self.namespace_selector().is_some_and(|selector| matches(&selector, labels))
    }

    /// Returns whether the namespace is listed, is selected, or has a binding.
    #[doc(hidden)]
    pub fn is_member(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.selects(namespace, labels) || self.inject.bindings.iter().any(|binding| binding.namespace == namespace)
    }

    /// Returns whether the namespace is a member, or becomes one with [`INJECT_LABEL`].
    #[doc(hidden)]
    pub fn is_member_once_labelled(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        let (key, value) = INJECT_LABEL;
        let mut labelled = labels.clone();
        labelled.insert(key.to_owned(), value.to_owned());

        self.is_member(namespace, labels) || self.is_member(namespace, &labelled)
    }
}

pub(super) fn matches(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn label_makes_a_member_only_in_place_of_an_unset_selector() {
        let labelled = [(INJECT_LABEL.0.to_owned(), INJECT_LABEL.1.to_owned())].into();
        let of_team = json!({ "matchLabels": { "team": "a" } });

        for (spec, is_member) in [
            (json!({}), false),
            (json!({ "membership": "Label" }), true),
            (json!({ "membership": "Label", "inject": { "namespaces": ["blog"] } }), true),
            (json!({ "membership": "Label", "inject": { "namespaceSelector": of_team } }), false),
        ] {
            let parsed: ConsulDatacenterSpec = serde_json::from_value(spec.clone()).unwrap();

            assert_eq!(parsed.is_member("shop", &labelled), is_member, "{spec}");
            assert_eq!(parsed.is_member_once_labelled("shop", &BTreeMap::new()), is_member, "{spec}");
            assert!(!parsed.is_member("shop", &BTreeMap::new()), "{spec}");
        }
    }
}
