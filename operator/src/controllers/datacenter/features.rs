//! The features that a spec needs of its servers, whose image may be older than the operator. Pure.

use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Profile};
use lictor_types::features;

use super::conditions::Condition;

/// The reason of `Ready: False` while a server lacks a feature.
pub(super) const TOO_OLD: &str = "ServersTooOld";

/// A feature of the servers.
pub(super) struct Feature {
    /// Its key in the login rules, and its name in `Stats.build.features` of `/v1/agent/self`.
    pub key: &'static str,
    /// The setting that needs it.
    setting: &'static str,
}

/// The features that the datacenter's spec needs.
pub(super) fn required(datacenter: &ConsulDatacenter) -> impl Iterator<Item = Feature> {
    let spec = &datacenter.spec;
    let needs = [
        (spec.profile == Profile::Kubernetes, features::RESTRICTED_TOKENS, "spec.profile: Kubernetes"),
        (spec.naming() == Naming::Namespaced, features::NAMESPACED_NAMING, "spec.inject.naming: Namespaced"),
    ];
    needs.into_iter().filter_map(|(is_required, key, setting)| is_required.then_some(Feature { key, setting }))
}

/// `Ready: False`, if the comma-separated features that `server` reports lack a required one.
pub(super) fn check(datacenter: &ConsulDatacenter, server: &str, reported: &str) -> Option<Condition> {
    let missing = required(datacenter).find(|feature| !features::has(reported, feature.key))?;
    let message = format!(
        "the image of {server} does not support {}, and rejects the login of every pod while it leads: update or remove \
         spec.image, or remove that setting",
        missing.setting
    );
    Some(Condition::new("Ready", false, TOO_OLD, message))
}
