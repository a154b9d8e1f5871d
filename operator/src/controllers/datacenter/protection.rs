//! Keeps pruning tools and the garbage collector away from the keys and volumes, also while no object is applied.
//!
//! The StatefulSet creates the claims, and their template is immutable. A Secret may come from an earlier release or
//! from a saved copy, where an apply could not remove the label of another field manager.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::{Patch, PatchParams};
use kube::{Resource, ResourceExt};
use lictor_crds::pruning::{is_protected, protection};
use lictor_crds::v1alpha1::DeletionPolicy;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::Pass;
use super::fetch::ObservedSecret;
use crate::k8s::error::brief;
use crate::k8s::names::{DATACENTER_LABEL, FIELD_MANAGER, INSTANCE_LABEL};

/// Annotates the keys and the claims, and applies a change of the deletion policy to `Retain`.
pub(super) async fn protect(pass: &mut Pass<'_>) {
    let mut keys = std::mem::take(&mut pass.observed.keys);
    for (name, secret) in [
        (pass.names.seal_key(), &mut keys.seal_key),
        (pass.names.server_ca(), &mut keys.server_ca),
        (pass.names.bootstrap_token(), &mut keys.bootstrap_token),
        (pass.names.wan_state(), &mut keys.wan_state),
    ] {
        if let Some(secret) = secret {
            protect_secret(pass, &name, secret).await;
        }
    }
    pass.observed.keys = keys;

    protect_claims(pass).await;
}

fn retains(pass: &Pass<'_>) -> bool {
    pass.datacenter.spec.deletion_policy == DeletionPolicy::Retain
}

async fn protect_secret(pass: &Pass<'_>, name: &str, secret: &mut ObservedSecret) {
    let mut metadata = Value::Null;

    // The label is removed only once: an Application that has this Secret in its repository sets it again.
    if !is_protected(&secret.annotations) {
        metadata["annotations"] = json!(protection(&secret.annotations));
        metadata["labels"] = json!({ INSTANCE_LABEL: null, DATACENTER_LABEL: pass.names.name });
    }

    let others = secret.owners.iter().filter(|owner| Some(&owner.uid) != pass.datacenter.metadata.uid.as_ref());
    let others = Vec::from_iter(others);
    if retains(pass) && others.len() < secret.owners.len() {
        metadata["ownerReferences"] = if others.is_empty() { Value::Null } else { json!(others) };
    }

    if metadata.is_null() {
        return;
    }
    metadata["resourceVersion"] = json!(secret.resource_version);
    if let Some(patched) = patch::<Secret>(pass, name, json!({ "metadata": metadata })).await {
        // The data is still as observed, and a later step may write it on this condition.
        secret.resource_version = patched.resource_version();
    }
}

async fn protect_claims(pass: &Pass<'_>) {
    // The claims keep their labels, by which earlier operators and backup tools find them.
    for claim in pass.observed.claims.iter().filter(|claim| !is_protected(claim.annotations())) {
        let metadata = json!({ "annotations": protection(claim.annotations()) });
        patch::<PersistentVolumeClaim>(pass, &claim.name_any(), json!({ "metadata": metadata })).await;
    }

    let own_set = pass.observed.stateful_set.as_ref().filter(|set| pass.owns(&set.metadata));
    let policy = own_set.and_then(|set| set.spec.as_ref()?.persistent_volume_claim_retention_policy.as_ref());
    if retains(pass) && policy.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")) {
        let spec = json!({ "persistentVolumeClaimRetentionPolicy": { "whenDeleted": "Retain" } });
        patch::<StatefulSet>(pass, &pass.names.server(), json!({ "spec": spec })).await;
    }
}

/// A rejection is reported, and stops no later step.
async fn patch<K>(pass: &Pass<'_>, name: &str, patch: Value) -> Option<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + DeserializeOwned + Debug,
{
    let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };

    match pass.api::<K>().patch(name, &params, &Patch::Merge(patch)).await {
        Ok(patched) => Some(patched),
        Err(error) => {
            let note = format!("failed to protect {} {name} from deletion: {}", K::kind(&()), brief(&error));
            pass.warning("NotProtected", &note).await;
            None
        }
    }
}
