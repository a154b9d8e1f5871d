//! Actions that wait until a user annotates the datacenter with a code. Pure.

use kube::ResourceExt;
use lictor_crds::v1alpha1::{CONFIRM_ANNOTATION, ConsulDatacenter};
use serde_json::json;

use crate::k8s::digest::digest;
use crate::k8s::names::Names;

/// Succeeds if `action` is confirmed. The error is the command that confirms it.
///
/// The code depends on the resource's UID and on `subject`, which must differ each time that the action is needed. An
/// annotation that is left behind, or in Git, then confirms nothing later.
pub(super) fn require(datacenter: &ConsulDatacenter, action: &str, subject: &str) -> Result<(), String> {
    let code = format!("{action}-{:.8}", digest(&json!([datacenter.uid(), subject])));
    let codes = datacenter.annotations().get(CONFIRM_ANNOTATION);
    if codes.is_some_and(|codes| codes.split(',').any(|it| it.trim() == code)) {
        return Ok(());
    }
    let Names { namespace, name } = Names::new(datacenter);
    Err(format!("kubectl -n {namespace} annotate --overwrite consuldatacenter {name} {CONFIRM_ANNOTATION}={code}"))
}
