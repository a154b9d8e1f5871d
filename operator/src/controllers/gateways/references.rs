//! Reads the Secrets and ConfigMaps that resources refer to. The content of any other never reaches the operator.

use std::time::Duration;

use kube::api::DynamicObject;
use lictor_gateway_api::ObjectKey;
use serde_json::json;

use super::{Context, watches};
use crate::k8s::error::{ApiError, brief};

/// The most reads in flight.
const IN_FLIGHT_MAX: usize = 16;

/// Never returns.
pub(super) async fn run(context: &Context) {
    context.shared.queues.references.run("gateway references", IN_FLIGHT_MAX, |key| read(context, key)).await;
}

async fn read(context: &Context, key: ObjectKey) -> Result<Duration, ApiError> {
    if !context.shared.read(|state| state.refers_to(&key)) {
        return Ok(Duration::ZERO);
    }
    let mut object = None;
    if context.settings.covers(&key.namespace) && is_name(&key.namespace) && is_name(&key.name) {
        let objects = watches::api::<DynamicObject>(&context.client, &key.namespace, &watches::of(key.kind, "v1"));
        object = match objects.get_opt(&key.name).await {
            // Every write awaits this read, so an error that a retry cannot fix counts as a missing object.
            Err(error) if matches!(&error, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 422)) => {
                tracing::warn!(object = %key, error = brief(&error), "cannot read a referenced object");
                None
            }
            read => read.map_err(ApiError::of("read", &key.to_string()))?,
        };
    }
    context.shared.update(|state| state.set_referenced(&key, object.map(|it| json!(it))));
    Ok(Duration::ZERO)
}

/// A reference may hold any string, and this one becomes part of a URL.
fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
}
