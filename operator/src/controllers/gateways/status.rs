//! Writes the status that the model computes, from a queue of its own, so that no route waits for it.

use std::time::Duration;

use kube::api::{DynamicObject, Patch, PatchParams};
use lictor_gateway_api::{Kind, ObjectKey};
use tokio::time::timeout;

use super::{Context, watches};
use crate::k8s::error::ApiError;
use crate::k8s::names::FIELD_MANAGER;
use crate::k8s::time::whole_second;

/// The most writes in flight.
const IN_FLIGHT_MAX: usize = 16;
/// Minimum interval between the writes of one Gateway, whose status changes with each of its routes.
const GATEWAY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new leader waits to learn the state of the workloads and servers, before it reports them as pending.
const WARM_UP: Duration = Duration::from_secs(15);

/// Never returns.
pub(super) async fn run(context: &Context) {
    context.shared.settled(|_| ()).await;
    // Either outcome starts the writes.
    let _ = timeout(WARM_UP, context.shared.wait(|state| state.is_observed().then_some(()))).await;
    context.shared.queues.statuses.run("gateway status", IN_FLIGHT_MAX, |key| write(context, key)).await;
}

async fn write(context: &Context, key: ObjectKey) -> Result<Duration, ApiError> {
    let now = whole_second(context.clock.now()).to_string();
    let pending =
        context.shared.settled(|state| state.model.status(&key, &now).zip(state.versions.get(&key.kind).cloned()));
    let Some((mut patch, version)) = pending.await else { return Ok(Duration::ZERO) };
    let objects = watches::api::<DynamicObject>(&context.client, &key.namespace, &watches::of(key.kind, &version));
    let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    let mut written = objects.patch_status(&key.name, &params, &Patch::Merge(&patch)).await;
    // Older CRDs have another type for this field, or a lower limit. The class needs its conditions nevertheless.
    if matches!(&written, Err(kube::Error::Api(status)) if status.code == 422)
        && patch["status"].as_object_mut().is_some_and(|status| status.remove("supportedFeatures").is_some())
    {
        written = objects.patch_status(&key.name, &params, &Patch::Merge(&patch)).await;
    }
    match written {
        // The object has changed, so its watch event queues it again.
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
        written => drop(written.map_err(ApiError::of("update the status of", &key.to_string()))?),
    }
    Ok(if key.kind == Kind::Gateway { GATEWAY_INTERVAL } else { Duration::ZERO })
}
