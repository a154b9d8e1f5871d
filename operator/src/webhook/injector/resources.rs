//! The sidecar's CPU and memory: the configured values, and defaults that fit the pod and its namespace.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use lictor_crds::v1alpha1::Resources;

use super::annotations::Annotations;
use super::decide::AdmissionContext;
use super::error::AdmissionError;
use super::limit_ranges::{self, Amounts};
use crate::k8s::pod_spec::all_containers;
use crate::k8s::quantity;

/// The CPU limit where one is required, unless every container of the pod has a lower one.
const CPU_LIMIT: &str = "250m";

type Quantities = BTreeMap<String, Quantity>;

/// Determines the sidecar's resources. `configured` is the datacenter's `inject.resources`.
pub(super) fn read(
    annotations: &mut Annotations<'_>,
    spec: &PodSpec,
    configured: Option<&Resources>,
    context: &AdmissionContext<'_>,
) -> Result<ResourceRequirements, AdmissionError> {
    let Resources { mut requests, mut limits } = configured.cloned().unwrap_or_default();
    let is_guaranteed = is_guaranteed(spec);
    let cpu_limit = cpu_limit(spec).filter(|_| is_guaranteed || context.has_cpu_quota);
    for (resource, default_request, default_limit) in [("cpu", "20m", cpu_limit), ("memory", "32Mi", Some("128Mi"))] {
        let mut annotated = |side: &str| {
            let parse = |string: &str| thousandths(string).map(|_| string.to_owned());
            annotations.parse(&format!("sidecar-proxy-{resource}-{side}"), "a quantity such as 100m or 64Mi", parse)
        };
        let (own_request, mut own_limit) = (annotated("request")?, annotated("limit")?);
        if exceeds(own_request.as_deref(), own_limit.as_deref()) {
            let key = format!("sidecar-proxy-{resource}-limit");
            annotations.reject(&key, format!("it is below sidecar-proxy-{resource}-request"))?;
            own_limit = None;
        }
        let chosen = Amounts { request: own_request.clone(), limit: own_limit.clone() };
        let limit_wins = own_limit.is_some() || own_request.is_none() && limits.contains_key(resource);
        let configured = |side: &mut Quantities| side.remove(resource).map(|quantity| quantity.0);
        let (mut request, mut limit) =
            (own_request.or(configured(&mut requests)), own_limit.or(configured(&mut limits)));
        // A pod with its own budget shares it with the sidecar. Defaults could only exceed that budget.
        if !has_pod_level(spec, resource) {
            if is_guaranteed {
                limit = limit.or(request.clone()).or(default_limit.map(str::to_owned));
                request = request.or(limit.clone());
            }
            request = request.or(Some(default_request.to_owned()));
            limit = limit.or(default_limit.map(str::to_owned));
        }
        // The API server rejects a container whose limit exceeds its pod's.
        let pod_limit =
            spec.resources.as_ref().and_then(|resources| Some(&resources.limits.as_ref()?.get(resource)?.0));
        if exceeds(limit.as_deref(), pod_limit.map(String::as_str)) {
            limit = pod_limit.cloned();
        }
        // The value that was set more specifically is kept, and the other yields to it.
        match exceeds(request.as_deref(), limit.as_deref()) {
            true if limit_wins => request.clone_from(&limit),
            true => limit.clone_from(&request),
            false => {}
        }

        // An annotation applies as it is written. If a LimitRange forbids it, the API server says so.
        let mut fitted = Amounts { request, limit };
        limit_ranges::fit(&mut fitted, resource, default_request, spec, context.limit_ranges);
        let request = chosen.request.or(fitted.request);
        let limit = chosen.limit.or(fitted.limit);

        for (side, value) in [(&mut requests, request), (&mut limits, limit)] {
            // As in consul-k8s, zero means none.
            let value = value.filter(|value| thousandths(value) != Some(0.0));
            side.extend(value.map(|value| (resource.to_owned(), Quantity(value))));
        }
    }

    // The defaults of other resources, such as ephemeral storage.
    for range in context.limit_ranges {
        for (side, defaults) in [(&mut requests, &range.default_request), (&mut limits, &range.default)] {
            for (resource, value) in defaults.iter().flatten() {
                side.entry(resource.clone()).or_insert_with(|| value.clone());
            }
        }
    }

    let non_empty = |side: Quantities| Some(side).filter(|side| !side.is_empty());
    Ok(ResourceRequirements { requests: non_empty(requests), limits: non_empty(limits), claims: None })
}

/// Whether a ResourceQuota on `limits.cpu` would change the sidecar's resources.
pub(crate) fn depends_on_quota(spec: &PodSpec) -> bool {
    cpu_limit(spec).is_some() && !is_guaranteed(spec)
}

/// The sidecar's CPU limit, if all containers have one. It never exceeds theirs, which a LimitRange has accepted.
fn cpu_limit(spec: &PodSpec) -> Option<&str> {
    let limits: Vec<&str> = all_containers(spec).map(|container| limit_of(container, "cpu")).collect::<Option<_>>()?;
    let largest = limits.into_iter().reduce(|one, other| if exceeds(Some(other), Some(one)) { other } else { one })?;
    Some(if exceeds(Some(largest), Some(CPU_LIMIT)) { CPU_LIMIT } else { largest })
}

/// Whether the pod has the QoS class Guaranteed. An absent request defaults to the limit.
fn is_guaranteed(spec: &PodSpec) -> bool {
    let is_fixed = |container: &Container, resource: &str| {
        let request = container.resources.as_ref().and_then(|it| it.requests.as_ref()?.get(resource));
        let limit = limit_of(container, resource);
        limit.is_some() && !exceeds(limit, request.map(|request| request.0.as_str()))
    };
    all_containers(spec).all(|container| is_fixed(container, "cpu") && is_fixed(container, "memory"))
}

fn has_pod_level(spec: &PodSpec, resource: &str) -> bool {
    let sides = spec.resources.iter().flat_map(|resources| [&resources.requests, &resources.limits]);
    sides.flatten().any(|side| side.contains_key(resource))
}

pub(super) fn limit_of<'a>(container: &'a Container, resource: &str) -> Option<&'a str> {
    Some(container.resources.as_ref()?.limits.as_ref()?.get(resource)?.0.as_str())
}

/// Whether both quantities are present, `other` is not zero, and `one` is larger.
pub(super) fn exceeds(one: Option<&str>, other: Option<&str>) -> bool {
    let (one, other) = (one.and_then(thousandths), other.and_then(thousandths));
    one.zip(other).is_some_and(|(one, other)| other > 0.0 && one > other)
}

/// A quantity in thousandths, rounded, so that equal quantities compare as equal.
pub(super) fn thousandths(value: &str) -> Option<f64> {
    quantity::parse(value).map(|value| (value * 1000.0).round())
}
