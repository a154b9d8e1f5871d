//! The callers that cannot reach a meshed application: they use no mTLS, or dial a port of the sidecar. Pure.

use k8s_openapi::api::core::v1::PodSpec;
use lictor_redirect::RedirectConfig;

use super::cache::{CachedService, CachedServicePort, TargetPort};
use super::labels::HEALTH_PORT;
use super::pod_spec::resolve_port;

/// The port of the pod that `target` leads to.
pub(crate) fn resolve_target(spec: &PodSpec, target: &TargetPort) -> Option<u16> {
    match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Name(name) => resolve_port(spec, name),
    }
}

/// Whether the Service's manifest shows callers without a sidecar.
pub(crate) fn has_plain_callers(service: &CachedService) -> bool {
    let is_scraped = !service.scraped_ports.is_empty() || service.ports.iter().any(|port| is_metrics_name(&port.name));
    let is_called = !service.api_server_ports.is_empty() || !service.ingress_ports.is_empty();

    external_callers(service).is_some() || is_scraped || is_called
}

/// Whether a Service's port with this name is meant for a ServiceMonitor.
#[doc(hidden)]
pub fn is_metrics_name(name: &str) -> bool {
    name.split('-').any(|part| ["metrics", "prometheus", "prom"].contains(&part))
}

/// The warnings about those callers of the Service that a strict pod resets.
pub(crate) fn plain_callers(service: &CachedService, spec: &PodSpec, rules: &RedirectConfig) -> Vec<String> {
    let ports = service.ports.iter().filter_map(|port| resolve_target(spec, &port.target));
    let external = external_callers(service).and_then(|callers| reset_warning(&callers, ports, rules));
    let scraped = service.scraped_ports.iter().filter_map(|target| resolve_target(spec, target));
    let scrapes = format!("scrapes by the prometheus.io annotations of the Service {:?}", service.name);

    let called = service.ports.iter().filter(|port| service.api_server_ports.contains(&port.port));
    let called = called.filter_map(|port| resolve_target(spec, &port.target));
    let calls = format!("the API server's calls of the Service {:?}", service.name);

    let mut warnings = vec![external, reset_warning(&scrapes, scraped, rules), reset_warning(&calls, called, rules)];
    // The annotations have had their own warning.
    let monitored = service
        .ports
        .iter()
        .filter(|port| is_metrics_name(&port.name) && !service.scraped_ports.contains(&port.target));
    let monitors = format!("scrapes of the Service {:?} by a Prometheus without a sidecar", service.name);
    warnings.push(reset_warning(&monitors, monitored.filter_map(|port| resolve_target(spec, &port.target)), rules));

    if let Some((ingress, _)) = service.ingress_ports.first() {
        let calls = format!("calls for the Ingress {ingress:?} by a controller without a sidecar");
        let ports = service.ingress_ports.iter().filter_map(|(_, target)| resolve_target(spec, target));
        warnings.push(reset_warning(&calls, ports, rules));
    }
    warnings.into_iter().flatten().collect()
}

/// The warning for `callers` that dial `ports` without mTLS. `None` if the rules redirect none of them.
pub(crate) fn reset_warning(callers: &str, ports: impl Iterator<Item = u16>, rules: &RedirectConfig) -> Option<String> {
    let mut ports: Vec<u16> = ports.filter(|port| is_redirected(*port, rules)).collect();
    ports.sort_unstable();
    ports.dedup();
    let list = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    (!ports.is_empty()).then(|| {
        format!(
            "the sidecar resets {callers}, which use no mTLS: set the pod annotation \
             lictor.dev/transparent-proxy-exclude-inbound-ports: \"{list}\", or mutualTLSMode: permissive in a \
             ServiceDefaults"
        )
    })
}

/// Whether the sidecar receives plain connections to `port`.
pub(crate) fn is_redirected(port: u16, rules: &RedirectConfig) -> bool {
    !rules.sidecar_ports.contains(&port) && !rules.exclude_inbound_ports.contains(&port)
}

/// The first port of the Service whose numeric target is among `sidecar_ports`, with that target. The health port
/// serves the sidecar's metrics too, so a port or Service that is named for metrics may target it.
pub(crate) fn sidecar_target<'a>(
    service: &'a CachedService,
    sidecar_ports: &[u16],
) -> Option<(&'a CachedServicePort, u16)> {
    service.ports.iter().find_map(|port| {
        let TargetPort::Number(target) = port.target else { return None };
        let is_scrape = target == HEALTH_PORT && [&port.name, &service.name].iter().any(|it| it.contains("metrics"));
        (sidecar_ports.contains(&target) && !is_scrape).then_some((port, target))
    })
}

fn external_callers(service: &CachedService) -> Option<String> {
    match service.service_type() {
        kind @ ("NodePort" | "LoadBalancer") => Some(format!("callers of the {kind} Service {:?}", service.name)),
        _ if service.sync.external_ips.is_empty() => None,
        _ => Some(format!("callers of the externalIPs of the Service {:?}", service.name)),
    }
}
