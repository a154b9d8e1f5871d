//! The condition that says whether calls to Kubernetes Services pass the mesh. Pure.

use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterSpec, Profile};

use super::conditions::Condition;
use super::status::Outcome;

const CONDITION: &str = "ServiceCallsEncrypted";
const EFFECT: &str =
    "calls to a Service are plain text and bypass intentions, unless their pods request transparent mode";

/// Sets the condition. A datacenter without member namespaces has no mesh, and so no such condition.
pub(super) fn report(datacenter: &ConsulDatacenter, outcome: &mut Outcome) {
    if !has_members(&datacenter.spec) {
        return outcome.status.conditions.retain(|condition| condition.type_ != CONDITION);
    }

    outcome.conditions.push(match cause(&datacenter.spec) {
        None => Condition::new(CONDITION, true, "Transparent", "injected pods are transparent by default"),
        Some((reason, message)) => Condition::new(CONDITION, false, reason, message),
    });
}

/// The reason and message of the condition, if the datacenter has a mesh whose calls to Services are plain text.
pub(crate) fn cause(spec: &ConsulDatacenterSpec) -> Option<(&'static str, String)> {
    if spec.transparent() || !has_members(spec) {
        return None;
    }

    Some(if spec.profile == Profile::Lictor && spec.inject.transparent.is_none() {
        let fix = "set spec.inject.transparent: true, or move the datacenter to profile: Kubernetes";
        ("NoProfile", format!("without a profile, {EFFECT}: {fix}"))
    } else {
        ("NotTransparent", format!("spec.inject.transparent is false, so {EFFECT}"))
    })
}

fn has_members(spec: &ConsulDatacenterSpec) -> bool {
    !spec.inject.namespaces.is_empty() || !spec.inject.bindings.is_empty() || spec.namespace_selector().is_some()
}
