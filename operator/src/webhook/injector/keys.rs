//! Every known annotation, with the reason that a warning gives when the injector did not use it.

use super::annotations::{CONSUL, LICTOR};
use crate::k8s::labels::CONSUL_STATUS;

/// The reason for keys that are used whenever they are present.
const ALWAYS_USED: &str = "";
/// Maximum edit distance at which a known key is suggested for an unknown one.
const TYPO_DISTANCE_MAX: usize = 8;

/// Keys without their prefix, grouped by reason.
const KEYS: &[(&str, &[&str])] = &[
    (
        ALWAYS_USED,
        &[
            "connect-inject",
            "connect-service-upstreams",
            "service-tags",
            "transparent-proxy",
            "sidecar-proxy-cpu-request",
            "sidecar-proxy-cpu-limit",
            "sidecar-proxy-memory-request",
            "sidecar-proxy-memory-limit",
            "enable-metrics",
            "consul-envoy-proxy-concurrency",
            "connect-inject-mount-volume",
            "hold-shutdown",
            "fast-start",
        ],
    ),
    ("lictor.dev/services takes precedence", &["connect-service", "connect-service-port"]),
    ("it needs several ports for one service in connect-service-port", &["connect-service-default-port"]),
    (
        "services are named after ServiceAccounts unless spec.inject.naming is Service or Namespaced",
        &["kubernetes-service"],
    ),
    (
        "the pod is not in transparent mode",
        &[
            "transparent-proxy-exclude-inbound-ports",
            "transparent-proxy-exclude-outbound-ports",
            "transparent-proxy-exclude-outbound-cidrs",
            "transparent-proxy-exclude-uids",
            "transparent-proxy-overwrite-probes",
            "transparent-proxy-virtual-interfaces",
            "consul-dns",
        ],
    ),
    ("metrics are not enabled", &["prometheus-scrape-port", "prometheus-scrape-path", "enable-metrics-merging"]),
    ("metrics merging is not enabled", &["service-metrics-port", "service-metrics-path"]),
    ("the sidecar merges metrics without an inner port", &["merged-metrics-port"]),
    (
        "the graceful endpoints are served only under the profile ConsulK8s; a Job ends without them",
        &[
            "sidecar-proxy-lifecycle-graceful-port",
            "sidecar-proxy-lifecycle-graceful-shutdown-path",
            "sidecar-proxy-lifecycle-graceful-startup-path",
        ],
    ),
    (
        "the sidecar always starts first, drains within terminationGracePeriodSeconds, and stops last",
        &[
            "enable-sidecar-proxy-lifecycle",
            "enable-sidecar-proxy-lifecycle-shutdown-drain-listeners",
            "sidecar-proxy-lifecycle-shutdown-grace-period-seconds",
            "sidecar-proxy-lifecycle-startup-grace-period-seconds",
        ],
    ),
    (
        "the sidecar is always a native sidecar, with fixed probes",
        &[
            "enable-consul-dataplane-as-sidecar",
            "sidecar-initial-probe-check-delay-seconds",
            "sidecar-probe-period-seconds",
            "sidecar-probe-failure-threshold",
            "sidecar-probe-check-timeout-seconds",
            "sidecar-proxy-startup-failure-seconds",
            "sidecar-proxy-liveness-failure-seconds",
            "use-proxy-health-check",
        ],
    ),
    (
        "the sidecar is not Envoy",
        &["envoy-extra-args", "proxy-config-map", "consul-sidecar-user-volume", "consul-sidecar-user-volume-mount"],
    ),
    (
        "it is an output of the consul-k8s injector",
        &[
            "connect-inject-status",
            "connect-inject-managed-by",
            "transparent-proxy-status",
            "redirect-traffic-config",
            "dual-stack",
            "original-pod",
            "consul-namespace",
            "consul-k8s-version",
            "connect-k8s-version",
            "consul-sidecar-access-log-enabled",
            "consul-sidecar-access-log-path",
        ],
    ),
    (
        "it belongs on another kind of object",
        &["service-ignore", "peering-version", "peering-token", "telemetry-collector"],
    ),
    ("consul-k8s removed it; set the protocol in a ServiceDefaults resource", &["connect-service-protocol"]),
    ("consul-k8s removed it; use service-tags", &["connect-service-tags"]),
    ("consul-k8s removed it; the sidecar syncs every change immediately", &["connect-sync-period"]),
    (
        "consul-k8s removed it; use sidecar-proxy-cpu-request or sidecar-proxy-cpu-limit",
        &["consul-sidecar-cpu-request", "consul-sidecar-cpu-limit"],
    ),
    (
        "consul-k8s removed it; use sidecar-proxy-memory-request or sidecar-proxy-memory-limit",
        &["consul-sidecar-memory-request", "consul-sidecar-memory-limit"],
    ),
];

/// Keys that exist only under Lictor's prefix.
const OWN_KEYS: [&str; 5] = ["inject", "services", "upstreams", "datacenter", "source-address"];
/// Keys that the injector writes under Lictor's prefix, and overwrites in a copied pod.
const OWN_OUTPUTS: [&str; 9] = [
    "status",
    "injected-by",
    "warnings",
    "readiness-source",
    "derived-name",
    "redirect-config",
    "proxy-id",
    "server-ca",
    // `kubectl lictor upgrade-sidecars` writes it to a running pod, and a copy of that must not be rejected.
    "sidecar-upgrade",
];

/// Keys of gateway pods, which the injector does not support.
pub(super) const GATEWAY_KEYS: [&str; 7] = [
    "gateway-kind",
    "gateway-consul-service-name",
    "gateway-namespace",
    "gateway-wan-address-source",
    "gateway-wan-address-static",
    "gateway-wan-port",
    "mesh-gateway-container-port",
];
/// Keys that request metrics over TLS, which the sidecar does not support.
pub(super) const METRICS_TLS_KEYS: [&str; 4] =
    ["prometheus-ca-file", "prometheus-ca-path", "prometheus-cert-file", "prometheus-key-file"];

/// Whether the injector writes the annotation `key`.
pub(super) fn is_output(key: &str) -> bool {
    key == CONSUL_STATUS || key.strip_prefix(LICTOR).is_some_and(|name| OWN_OUTPUTS.contains(&name))
}

/// Why the unused annotation `key` has no effect. `None` for a key that is not addressed to the injector.
pub(super) fn why_unused(key: &str) -> Option<String> {
    let (prefix, name) = [LICTOR, CONSUL].into_iter().find_map(|prefix| Some((prefix, key.strip_prefix(prefix)?)))?;
    if prefix == LICTOR && OWN_OUTPUTS.contains(&name) {
        return None;
    }
    if let Some((reason, _)) = KEYS.iter().find(|(reason, names)| *reason != ALWAYS_USED && names.contains(&name)) {
        return Some((*reason).to_owned());
    }
    let shared = KEYS.iter().flat_map(|(_, names)| names.iter()).map(|candidate| (prefix, *candidate));
    let candidates = shared.chain(OWN_KEYS.map(|candidate| (LICTOR, candidate)));
    let nearest = candidates.map(|(prefix, candidate)| (strsim::levenshtein(name, candidate), prefix, candidate)).min();
    Some(match nearest.filter(|(distance, ..)| *distance <= TYPO_DISTANCE_MAX.min(name.len() / 2)) {
        Some((_, prefix, candidate)) => format!("unknown key; did you mean {prefix}{candidate}?"),
        None => "unknown key".to_owned(),
    })
}

#[cfg(test)]
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    KEYS.iter().flat_map(|(_, names)| names.iter().copied()).chain(GATEWAY_KEYS).chain(METRICS_TLS_KEYS)
}
