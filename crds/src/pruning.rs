//! The annotations that keep Helm, Argo CD and Flux from deleting an object. Internal to Lictor's crates.

use std::collections::BTreeMap;

/// The annotations that hold one value.
const SWITCHES: [(&str, &str); 2] =
    [("helm.sh/resource-policy", "keep"), ("kustomize.toolkit.fluxcd.io/prune", "disabled")];
/// The annotations that hold a list, each with one of its options.
const OPTIONS: [(&str, &str); 3] = [
    ("argocd.argoproj.io/sync-options", "Delete=false"),
    ("argocd.argoproj.io/sync-options", "Prune=false"),
    // Without it, an Application that may not prune the object is out of sync forever.
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

/// The annotations to set on an object that has `existing`. Its other options stay.
pub fn protection(existing: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut annotations = BTreeMap::from(SWITCHES.map(|(key, value)| (key.to_owned(), value.to_owned())));

    for (key, option) in OPTIONS {
        let list = annotations.entry(key.to_owned()).or_insert_with(|| existing.get(key).cloned().unwrap_or_default());
        if list.split(',').any(|listed| listed.trim() == option) {
            continue;
        }

        if !list.is_empty() {
            list.push(',');
        }
        list.push_str(option);
    }

    annotations
}

/// Whether an object with these annotations needs no further one.
pub fn is_protected(annotations: &BTreeMap<String, String>) -> bool {
    protection(annotations).iter().all(|(key, value)| annotations.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_the_user_stay() {
        let key = OPTIONS[0].0;
        let existing = BTreeMap::from([(key.to_owned(), "Replace=true, Prune=false".to_owned())]);
        assert!(!is_protected(&existing));

        let annotations = protection(&existing);
        assert_eq!(annotations[key], "Replace=true, Prune=false,Delete=false");
        assert!(is_protected(&annotations));
    }
}
