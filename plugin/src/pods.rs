//! What the manifest and status of any pod say about its addresses, ports and users.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod};
use kube::ResourceExt;
use lictor_operator::admission::TargetPort;

/// `namespace/name`.
pub(crate) fn qualified(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

/// The pod's addresses, the primary one first.
pub(crate) fn addresses(pod: &Pod) -> impl Iterator<Item = IpAddr> {
    let all = pod.status.iter().flat_map(|it| it.pod_ip.iter().chain(it.pod_ips.iter().flatten().map(|it| &it.ip)));
    all.filter_map(|address| address.parse().ok())
}

/// Whether `address` is the pod's, and not that of its node.
pub(crate) fn has_own_address(pod: &Pod, address: IpAddr) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true)) && addresses(pod).any(|it| it == address)
}

/// The `Ready` condition.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The TCP ports that the containers declare.
pub(crate) fn ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    containers.flat_map(|it| it.ports.iter().flatten()).filter(|it| it.protocol.as_deref().is_none_or(|it| it == "TCP"))
}

/// The number of a Service's target port on this pod.
pub(crate) fn target_port(pod: &Pod, target: &TargetPort) -> Option<u16> {
    match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Name(name) => ports(pod).find(|it| it.name.as_ref() == Some(name))?.container_port.try_into().ok(),
    }
}

/// Each application container with its user. The `USER` of an image is known only if the runtime reports it.
pub(crate) fn users(pod: &Pod) -> impl Iterator<Item = (&str, Option<i64>)> {
    let user = |container: &Container| {
        let mut states = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let state = states.find(|state| state.name == container.name);
        let reported = state.and_then(|state| Some(state.user.as_ref()?.linux.as_ref()?.uid));
        let of_pod = || pod.spec.as_ref()?.security_context.as_ref()?.run_as_user;
        reported.or_else(|| container.security_context.as_ref()?.run_as_user).or_else(of_pod)
    };
    pod.spec.iter().flat_map(|spec| &spec.containers).map(move |container| (container.name.as_str(), user(container)))
}
