//! Queries on a pod's spec.

use k8s_openapi::api::core::v1::{Container, ContainerPort, PodSpec};

use super::labels::{SIDECAR, parse_port};

/// The init containers, including native sidecars.
pub(crate) fn init_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.init_containers.iter().flatten()
}

/// All containers, init containers last.
pub(crate) fn all_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(init_containers(spec))
}

/// The containers that run for the pod's lifetime: regular ones, then native sidecars.
pub(crate) fn running_containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(init_containers(spec).filter(|it| it.restart_policy.as_deref() == Some("Always")))
}

/// The declared TCP ports, first to last.
pub(crate) fn tcp_ports(spec: &PodSpec) -> impl Iterator<Item = u16> {
    running_containers(spec).flat_map(tcp_ports_of).filter_map(number)
}

/// The names and numbers of the application's named TCP ports.
pub(crate) fn named_ports(spec: &PodSpec) -> Vec<(String, u16)> {
    let ports = running_containers(spec).filter(|container| container.name != SIDECAR).flat_map(tcp_ports_of);

    ports.filter_map(|port| Some((port.name.clone()?, number(port)?))).collect()
}

/// Resolves a port number, or the name of a TCP port of any container.
pub(crate) fn resolve_port(spec: &PodSpec, port: &str) -> Option<u16> {
    parse_port(port).or_else(|| running_containers(spec).find_map(|container| named_port(container, port)))
}

/// The number of the container's TCP port with this name.
pub(crate) fn named_port(container: &Container, name: &str) -> Option<u16> {
    tcp_ports_of(container).find(|port| port.name.as_deref() == Some(name)).and_then(number)
}

/// The ServiceAccount's name.
pub(crate) fn service_account(spec: &PodSpec) -> &str {
    spec.service_account_name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default")
}

/// The termination grace period, in seconds.
pub(crate) fn grace_seconds(spec: &PodSpec) -> u32 {
    spec.termination_grace_period_seconds.map_or(30, |seconds| u32::try_from(seconds.max(0)).unwrap_or(u32::MAX))
}

fn tcp_ports_of(container: &Container) -> impl Iterator<Item = &ContainerPort> {
    container.ports.iter().flatten().filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"))
}

fn number(port: &ContainerPort) -> Option<u16> {
    u16::try_from(port.container_port).ok()
}
