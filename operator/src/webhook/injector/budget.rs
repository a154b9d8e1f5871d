//! Raises what the sidecar would take from the application: the grace period, and the resources of the whole pod. Pure.

use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::containers::drain_seconds;
use super::probes::has_pre_stop;
use super::resources::{exceeds, thousandths};
use crate::k8s::pod_spec::grace_seconds;

/// The longest wait of the injected `preStop` hook.
const HOLD_SECONDS_MAX: u32 = 12;
/// The kubelet counts the hook's time in whole seconds.
const ROUNDING_SECONDS: u32 = 1;
const GRACE_PERIOD: &str = "/terminationGracePeriodSeconds";

/// One field of a pod's spec that the injection has raised.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Raise {
    /// A JSON pointer.
    field: String,
    /// Null if the field was absent.
    from: Value,
    to: Value,
}

/// The longest wait of the injected hook. `None` if no container gets one, or the pod stops at once.
pub(super) fn hold_seconds(spec: &PodSpec) -> Option<u32> {
    let gets_hook = !spec.containers.iter().all(has_pre_stop);
    // A pod that is meant to stop fast still does.
    let seconds = drain_seconds(spec).div_ceil(2).min(HOLD_SECONDS_MAX);

    (gets_hook && seconds > 0).then_some(seconds)
}

/// Adds the hook's `hold_seconds` to the grace period, and the `sidecar`'s requests to the pod's own.
pub(super) fn raise(spec: &mut PodSpec, hold_seconds: Option<u32>, sidecar: &ResourceRequirements) -> Vec<Raise> {
    let mut raised = Vec::new();
    if let Some(seconds) = hold_seconds {
        let longer = i64::from(grace_seconds(spec)) + i64::from(seconds + ROUNDING_SECONDS);
        let from = spec.termination_grace_period_seconds.replace(longer);
        raised.push(Raise { field: GRACE_PERIOD.to_owned(), from: json!(from), to: json!(longer) });
    }

    let Some(ResourceRequirements { requests, limits, .. }) = &mut spec.resources else { return raised };
    for (resource, added) in sidecar.requests.iter().flatten() {
        let mut add = |side: &str, own: &mut Quantity| {
            let Some(sum) = sum(resource, own, added) else { return };
            let from = std::mem::replace(own, sum);
            raised.push(Raise { field: format!("/resources/{side}/{resource}"), from: json!(from), to: json!(own) });
        };

        let mut request = requests.as_mut().and_then(|requests| requests.get_mut(resource));
        if let Some(request) = &mut request {
            add("requests", request);
        }

        // A limit stays as it was written, unless the pod would exceed it. An absent request defaults to at most the limit.
        if let Some(limit) = limits.as_mut().and_then(|limits| limits.get_mut(resource))
            && request.is_none_or(|request| exceeds(Some(&request.0), Some(&limit.0)))
        {
            add("limits", limit);
        }
    }
    raised
}

/// Undoes `raised` in `spec`, except where something else has changed the field since.
pub(super) fn restore(spec: &mut Value, raised: &[Raise]) {
    // The API server rewrites a quantity in its canonical form.
    let amount = |value: &Value| value.as_str().and_then(thousandths).or(value.as_f64());

    for Raise { field, from, to } in raised {
        if let Some(current) = spec.pointer_mut(field).filter(|current| amount(current) == amount(to)) {
            current.clone_from(from);
        }
    }

    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

fn sum(resource: &str, one: &Quantity, other: &Quantity) -> Option<Quantity> {
    let total = (thousandths(&one.0)? + thousandths(&other.0)?) as u64;
    if resource == "cpu" {
        return Some(Quantity(format!("{total}m")));
    }

    let bytes = total.div_ceil(1000);
    Some(Quantity(if bytes.is_multiple_of(1 << 20) { format!("{}Mi", bytes >> 20) } else { bytes.to_string() }))
}
