//! Adds `ports` to a ServiceIntentions CRD of an earlier release. Helm upgrades no CRD, and Kubernetes drops a field that
//! the CRD lacks before any webhook sees it, so such a source would be allowed at every port.
//!
//! Invariants
//! - The CRD of consul-k8s is never changed.
//! - A leader changes the CRD at most once, so it does not contend with a tool that restores the old one.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{Patch, PatchParams};
use lictor_crds::policy::{Kind, REVISION_WITH_PORTS};
use lictor_runtime::Backoff;
use serde_json::{Value, json};

use super::status::Reporter;
use super::watches::Watches;
use crate::k8s::error::ApiError;
use crate::k8s::names::FIELD_MANAGER;
use crate::supervisor::Reconciles;

/// The reason of the Events.
pub(super) const REASON: &str = "CrdOutdated";
/// Reported while the CRD lacks the field.
pub(crate) const DROPS_PORTS: &str = "the ServiceIntentions CRD is older than the operator, so Kubernetes drops `ports` \
     and such a source may call every port: apply the chart's crds/, and then the resources again";
const ADDED_PORTS: &str = "the ServiceIntentions CRD was older than the operator, which added `ports` to it: apply the \
     chart's crds/ for the other new fields, and then the resources that use any of them again";

const PORTS: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/sources/items/properties/ports";
const REVISION: &str = "/metadata/annotations/lictor.dev~1crd-revision";
/// Between failed attempts. An earlier chart does not grant the right to patch.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// Waits until the CRD is outdated, and returns once it has added the field.
pub(super) async fn add_ports(watches: &Watches, reporter: &Reporter) {
    let mut changes = watches.changes(&[]);
    let reconciles = Reconciles::of_cluster("outdated CRD", BACKOFF);
    loop {
        if !watches.prunes_ports() {
            changes.next().await;
        } else if reconciles.run(patch_crd(reporter)).await.is_ok() {
            break;
        } else {
            tokio::time::sleep(reconciles.backoff()).await;
        }
    }

    tracing::warn!("{ADDED_PORTS}");
    for datacenter in watches.datacenters.all() {
        reporter.events.warning(&kube::Resource::object_ref(&*datacenter, &()), REASON, ADDED_PORTS).await;
    }
}

async fn patch_crd(reporter: &Reporter) -> Result<(), ApiError> {
    let name = Kind::ServiceIntentions.definition_name();
    let failed = || ApiError::of("patch the CRD", &name);
    let operations = serde_json::from_value(operations()).map_err(kube::Error::SerdeError).map_err(failed())?;

    let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    let definitions = Api::<CustomResourceDefinition>::all(reporter.client.clone());
    definitions.patch_metadata(&name, &params, &Patch::<()>::Json(operations)).await.map(drop).map_err(failed())
}

/// The JSON patch. It fails if another CRD has replaced the cached one.
fn operations() -> Value {
    json!([
        { "op": "test", "path": REVISION, "value": "1" },
        { "op": "add", "path": PORTS, "value": Kind::ServiceIntentions.definition().pointer(PORTS) },
        { "op": "replace", "path": REVISION, "value": REVISION_WITH_PORTS.to_string() },
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(crd: &mut Value, operations: Value) -> Result<(), json_patch::PatchError> {
        json_patch::patch(crd, &serde_json::from_value::<json_patch::Patch>(operations).unwrap())
    }

    #[test]
    fn only_the_outdated_crd_of_lictor_gains_ports() {
        let current = Kind::ServiceIntentions.definition();
        let mut outdated = current.clone();
        let removal = json!([{"op": "remove", "path": PORTS}, {"op": "replace", "path": REVISION, "value": "1"}]);
        apply(&mut outdated, removal).unwrap();
        let mut foreign = outdated.clone();
        foreign["metadata"]["annotations"] = json!({});

        apply(&mut outdated, operations()).unwrap();

        assert_eq!(outdated, current);
        assert!(apply(&mut foreign, operations()).is_err());
        assert!(apply(&mut outdated, operations()).is_err(), "a CRD that has the field is not overwritten");
    }
}
