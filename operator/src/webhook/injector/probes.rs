//! A pod's probes and hooks: which ones the sidecar runs for readiness, and which it relays for the kubelet.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{self as k8s, Container, HTTPGetAction, LifecycleHandler, PodSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use lictor_pod::{Action, ContainerProbes, HOLD_PATH, HttpGet, PodConfig, Probe, Readiness};

use super::handlers::UnknownActions;
use crate::k8s::labels::HEALTH_PORT;
use crate::k8s::pod_spec::{grace_seconds, named_port, running_containers};

/// Timeout of a relayed `postStart` hook. The kubelet sets none.
const POST_START_SECONDS: i32 = 600;
/// The last segment of a relayed liveness probe's path.
pub(super) const LIVENESS: &str = "livez";
/// What the kubelet's timeout of a relayed liveness probe has beyond the application's, which the sidecar applies. In
/// that time a hung sidecar fails its own liveness or startup probe.
pub(super) const LIVENESS_MARGIN_SECONDS: i32 = 120;

/// The probes that the sidecar runs itself, and whether they are all that readiness depends on.
pub(super) fn readiness(spec: &PodSpec, unknown: &UnknownActions) -> Readiness {
    let is_alone = running_containers(spec).count() == 1;
    let mut probes =
        Readiness { containers: Vec::new(), needs_operator: spec.readiness_gates.iter().flatten().count() > 0 };
    for container in running_containers(spec) {
        let declared = [&container.startup_probe, &container.readiness_probe];
        let [startup, readiness] = [("startupz", &container.startup_probe), ("readyz", &container.readiness_probe)]
            .map(|(kind, probe)| {
                convert(container, probe.as_ref().filter(|_| !unknown.contains_key(&path(&container.name, kind)))?)
            });
        let count = [&startup, &readiness].into_iter().flatten().count();
        // The sidecar does not know when a container started, and an open port does not show that a delay has passed.
        let has_delay = |probe: &Probe| probe.action == Action::Tcp && probe.initial_delay_seconds > 0;
        probes.needs_operator |= count < declared.into_iter().flatten().count()
            || [&startup, &readiness].into_iter().flatten().any(has_delay)
            // Without a probe, a container is ready while it runs. The service's TCP check shows that for only one.
            || readiness.is_none() && !is_alone;
        if count > 0 {
            probes.containers.push(ContainerProbes { name: container.name.clone(), startup, readiness });
        }
    }
    probes
}

/// The value of the annotation that names who determines the pod's readiness.
pub(super) fn readiness_source(config: &PodConfig) -> &'static str {
    if config.readiness.as_ref().is_none_or(|readiness| readiness.needs_operator) { "operator" } else { "sidecar" }
}

/// The probes and hooks that the kubelet would send to the pod's address, by their path on the health port.
pub(super) fn relayed(spec: &PodSpec) -> BTreeMap<String, Probe> {
    let grace = i32::try_from(grace_seconds(spec)).unwrap_or(i32::MAX);
    let mut probes = BTreeMap::new();
    for container in running_containers(spec) {
        let hooks = container.lifecycle.clone().unwrap_or_default();
        let as_probe = |hook: Option<LifecycleHandler>, seconds| {
            hook.map(|hook| k8s::Probe {
                http_get: hook.http_get,
                timeout_seconds: Some(seconds),
                ..Default::default()
            })
        };
        for (name, probe) in [
            (LIVENESS, container.liveness_probe.clone()),
            ("readyz", container.readiness_probe.clone()),
            ("startupz", container.startup_probe.clone()),
            ("poststart", as_probe(hooks.post_start, POST_START_SECONDS)),
            ("prestop", as_probe(hooks.pre_stop, grace)),
        ] {
            let probe = probe.and_then(|probe| convert(container, &probe));
            probes.extend(probe.map(|probe| (path(&container.name, name), probe)));
        }
    }
    probes
}

/// Points the container's probes and hooks that the sidecar relays at its ports.
pub(super) fn rewrite(container: &mut Container, config: &PodConfig) {
    let Container { name, liveness_probe, readiness_probe, startup_probe, lifecycle, .. } = container;
    let relay = |kind: &str| {
        let path = path(name, kind);
        config.app_health.contains_key(&path).then(|| health_get(&path))
    };

    for (kind, probe) in [(LIVENESS, liveness_probe), ("readyz", readiness_probe), ("startupz", startup_probe)] {
        let (Some(probe), Some(mut get)) = (probe, relay(kind)) else { continue };
        if kind == LIVENESS {
            get.port = IntOrString::Int(config.liveness_port.unwrap_or(HEALTH_PORT).into());
            probe.timeout_seconds =
                Some(probe.timeout_seconds.unwrap_or(1).max(1).saturating_add(LIVENESS_MARGIN_SECONDS));
        }
        (probe.http_get, probe.tcp_socket, probe.grpc) = (Some(get), None, None);
    }

    let Some(hooks) = lifecycle else { return };
    for (kind, hook) in [("poststart", &mut hooks.post_start), ("prestop", &mut hooks.pre_stop)] {
        if let (Some(hook), Some(get)) = (hook, relay(kind)) {
            hook.http_get = Some(get);
        }
    }
}

/// Whether the container has a `preStop` hook of its own.
pub(super) fn has_pre_stop(container: &Container) -> bool {
    container.lifecycle.as_ref().is_some_and(|hooks| hooks.pre_stop.is_some())
}

/// Delays the container's SIGTERM until callers have left, unless it has a `preStop` hook of its own.
pub(super) fn hold(container: &mut Container) {
    let hook = LifecycleHandler { http_get: Some(health_get(HOLD_PATH)), ..LifecycleHandler::default() };
    container.lifecycle.get_or_insert_default().pre_stop.get_or_insert(hook);
}

/// A GET of `path` on the sidecar's health port.
pub(super) fn health_get(path: &str) -> HTTPGetAction {
    HTTPGetAction {
        path: Some(path.to_owned()),
        port: IntOrString::Int(HEALTH_PORT.into()),
        ..HTTPGetAction::default()
    }
}

/// The path on the health port that relays this kind of probe or hook.
pub(super) fn path(container: &str, kind: &str) -> String {
    format!("/app-health/{container}/{kind}")
}

/// `None` for a probe that the sidecar cannot run: a command, another host, or a port name that does not exist.
fn convert(container: &Container, probe: &k8s::Probe) -> Option<Probe> {
    let port_of = |host: &Option<String>, port: &IntOrString| match port {
        _ if host.as_ref().is_some_and(|host| !host.is_empty()) => None,
        IntOrString::Int(number) => u16::try_from(*number).ok(),
        IntOrString::String(name) => named_port(container, name),
    };
    let (port, action) = match (&probe.http_get, &probe.tcp_socket, &probe.grpc) {
        (Some(http), ..) => (port_of(&http.host, &http.port)?, Action::Http(http_get(http))),
        (_, Some(tcp), _) => (port_of(&tcp.host, &tcp.port)?, Action::Tcp),
        (.., Some(grpc)) => (u16::try_from(grpc.port).ok()?, Action::Grpc(grpc.service.clone().unwrap_or_default())),
        _ => return None,
    };
    let or = |value: Option<i32>, default| value.filter(|value| *value > 0).map_or(default, i32::unsigned_abs);
    Some(Probe {
        port,
        action,
        timeout_seconds: or(probe.timeout_seconds, 1),
        initial_delay_seconds: or(probe.initial_delay_seconds, 0),
        period_seconds: or(probe.period_seconds, 10),
        success_threshold: or(probe.success_threshold, 1),
        failure_threshold: or(probe.failure_threshold, 3),
    })
}

fn http_get(http: &HTTPGetAction) -> HttpGet {
    let path = http.path.as_deref().unwrap_or_default();
    HttpGet {
        path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
        is_https: http.scheme.as_deref() == Some("HTTPS"),
        headers: http.http_headers.iter().flatten().map(|header| (header.name.clone(), header.value.clone())).collect(),
    }
}
