//! The containers that the injector adds.
//!
//! Only flags that release 0.1.0 knows are passed, so an older `spec.image` starts. Newer settings are variables. The
//! `postStart` hook is newer too, and is used only with the operator's own image (decision 0072).

use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EnvVar, ExecAction, Lifecycle, LifecycleHandler, PodSpec, Probe,
    SeccompProfile, SecurityContext, VolumeMount,
};
use lictor_redirect::RedirectConfig;

use super::injection::Injection;
use super::ports::http_variable;
use super::probes::health_get;
use crate::k8s::container::{
    BINARY, IDENTITY_DIRECTORY, confined, document, key_exchange_variable, login_variables, port,
};
use crate::k8s::labels::{HEALTH_PORT, IDENTITY_VOLUME, SIDECAR, inbound_ports};
use crate::k8s::names::{Names, RPC_PORT};
use crate::k8s::pod_spec::grace_seconds;

/// Name of the init container that sets the redirection rules.
pub(super) const NET: &str = "lictor-net";
/// Startup timeout, after which the kubelet restarts the sidecar.
const START_LIMIT_SECONDS: i32 = 120;
/// The sidecar's default for `-drain-seconds`.
const DEFAULT_DRAIN_SECONDS: u32 = 25;
/// The part of the grace period that is left for leaving the datacenter after the drain.
const STOP_SECONDS: u32 = 5;
/// The port in the `-service` flag of a pure client. Older sidecars require one; newer ones ignore it.
const PLACEHOLDER_PORT: u16 = 9;

/// The sidecar: an init container with `restartPolicy: Always`.
pub(super) fn sidecar(injection: &Injection<'_>, spec: &PodSpec) -> Container {
    Container {
        restart_policy: Some("Always".to_owned()),
        args: Some(arguments(injection, spec)),
        env: Some(variables(injection)),
        ports: Some(container_ports(injection)),
        startup_probe: (!injection.starts_fast).then(|| probe("/started", 1, START_LIMIT_SECONDS)),
        readiness_probe: Some(probe("/ready", 3, 3)),
        liveness_probe: Some(liveness_probe()),
        lifecycle: Some(Lifecycle {
            post_start: injection.starts_fast.then(|| hook("wait")),
            pre_stop: Some(hook("drain")),
            ..Lifecycle::default()
        }),
        security_context: Some(running_as(injection.uid)),
        volume_mounts: Some(vec![read_only_mount(IDENTITY_VOLUME, IDENTITY_DIRECTORY)]),
        ..base(SIDECAR, injection)
    }
}

/// The init container that sets the rules. It runs as root, because other users get no effective capabilities.
pub(super) fn net(injection: &Injection<'_>, rules: &RedirectConfig) -> Container {
    let only = |name: &str| Some(vec![name.to_owned()]);
    let capabilities = Some(Capabilities { add: only("NET_ADMIN"), drop: only("ALL") });

    Container {
        args: Some(vec!["redirect".to_owned(), "apply".to_owned()]),
        env: Some(vec![document(lictor_redirect::CONFIG_VARIABLE, rules)]),
        security_context: Some(SecurityContext { capabilities, ..running_as(0) }),
        ..base(NET, injection)
    }
}

/// A read-only mount of `volume` at `path`.
pub(super) fn read_only_mount(volume: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: volume.to_owned(),
        mount_path: path.to_owned(),
        read_only: Some(true),
        ..VolumeMount::default()
    }
}

fn base(name: &str, injection: &Injection<'_>) -> Container {
    Container {
        name: name.to_owned(),
        image: Some(injection.image.to_owned()),
        image_pull_policy: injection.datacenter.spec.image_pull_policy.map(|policy| policy.as_str().to_owned()),
        command: Some(vec![BINARY.to_owned()]),
        // The same for both containers: they never run together, so the pod's total counts them once.
        resources: Some(injection.resources.clone()),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Container::default()
    }
}

fn variables(injection: &Injection<'_>) -> Vec<EnvVar> {
    let mut variables = login_variables(injection.server_ca);
    variables.push(document(lictor_pod::CONFIG_VARIABLE, &injection.config));
    variables.extend(key_exchange_variable(injection.datacenter.spec.post_quantum));

    if let Some(rules) = &injection.redirect {
        variables.push(document(lictor_redirect::CONFIG_VARIABLE, rules));
    }
    if let Some(port) = injection.config.http_port {
        variables.push(http_variable(port));
    }

    variables
}

fn container_ports(injection: &Injection<'_>) -> Vec<ContainerPort> {
    let mut ports = Vec::new();
    for (index, number) in inbound_ports(injection.services.list.len()).enumerate() {
        ports.push(port(&format!("lictor-mesh-{index}"), number.into()));
    }

    ports.push(port("lictor-health", HEALTH_PORT.into()));
    if let Some(metrics) = &injection.config.metrics {
        ports.push(port("lictor-metrics", metrics.port.into()));
    }

    ports
}

fn arguments(injection: &Injection<'_>, spec: &PodSpec) -> Vec<String> {
    let mut args = vec![
        "sidecar".to_owned(),
        format!("-datacenter={}", injection.datacenter.spec.datacenter),
        format!("-server-address={}:{RPC_PORT}", Names::new(injection.datacenter).server_host()),
        format!("-login-token-file={IDENTITY_DIRECTORY}/token"),
    ];

    for service in &injection.services.list {
        args.push(format!("-service={}:{}", service.name, service.port.unwrap_or(PLACEHOLDER_PORT)));
    }
    for upstream in &injection.upstreams {
        args.push(format!("-upstream={upstream}"));
    }

    // An older sidecar does not find these ports in its variable.
    if let Some(port) = injection.config.http_port {
        args.push(format!("-http-address=127.0.0.1:{port}"));
    }
    if let Some(port) = injection.config.dns_port {
        args.push(format!("-dns-address=127.0.0.1:{port}"));
    }

    let drain = drain_seconds(spec);
    if drain != DEFAULT_DRAIN_SECONDS {
        args.push(format!("-drain-seconds={drain}"));
    }
    if let Some(count) = injection.workers {
        args.push(format!("-worker-threads={count}"));
    }

    args
}

/// The part of the pod's grace period that the sidecar's drain may take.
pub(super) fn drain_seconds(spec: &PodSpec) -> u32 {
    let grace = grace_seconds(spec);
    grace - STOP_SECONDS.min(grace / 5)
}

fn running_as(uid: i64) -> SecurityContext {
    SecurityContext {
        run_as_non_root: Some(uid != 0),
        run_as_user: Some(uid),
        run_as_group: Some(uid),
        seccomp_profile: Some(SeccompProfile { type_: "RuntimeDefault".to_owned(), ..SeccompProfile::default() }),
        ..confined()
    }
}

/// Runs `lictor sidecar VERB`; the image has no shell. An `httpGet` hook would not do: `/drain` accepts only loopback
/// requests, and the kubelet neither retries a hook nor reads its status.
fn hook(verb: &str) -> LifecycleHandler {
    let address = format!("-health-address=127.0.0.1:{HEALTH_PORT}");
    let command = Some([BINARY, "sidecar", verb, &address].map(str::to_owned).into());
    LifecycleHandler { exec: Some(ExecAction { command }), ..LifecycleHandler::default() }
}

/// Fails after 15 to 20 s without a response. Every release serves `/started`, and needs no server for it once started.
fn liveness_probe() -> Probe {
    Probe {
        timeout_seconds: Some(5),
        // A hung sidecar completes no `preStop` hook, which would otherwise get the pod's grace period.
        termination_grace_period_seconds: Some(1),
        ..probe("/started", 5, 3)
    }
}

fn probe(path: &str, period_seconds: i32, failure_threshold: i32) -> Probe {
    Probe {
        http_get: Some(health_get(path)),
        timeout_seconds: Some(2),
        period_seconds: Some(period_seconds),
        failure_threshold: Some(failure_threshold),
        ..Probe::default()
    }
}
