//! The protocol that the ports of Services declare for each mesh service, under the profile `Kubernetes`. Pure.
//!
//! Invariant
//! - A service is HTTP only if the main port of each of its pods is declared so. That protocol applies to the main port
//!   alone. Each pod's other ports have their own, in the address table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lictor_types::namespaced::join;

use super::authorize::{Owner, Owners, is_outside};
use super::workloads::{Workloads, short_name, target_port};
use crate::k8s::cache::{CachedPod, CachedService, CachedServicePort};

const TCP: &str = "tcp";
const HTTP: &str = "http";
const HTTP2: &str = "http2";
const GRPC: &str = "grpc";

/// By mesh name.
pub(super) type Protocols = BTreeMap<String, Declared>;

/// A protocol, and a Service that declares it.
#[derive(Clone)]
pub(super) struct Declared {
    pub protocol: &'static str,
    pub service: Arc<CachedService>,
}

/// What a pod and its Services declare about its ports.
pub(crate) struct PodPorts {
    /// Sorted.
    pub names: Vec<(String, u16)>,
    /// The ports that have HTTP, other than the main ones. Sorted.
    pub http: Vec<u16>,
}

/// From the ports of the Services that select `pod`, each with its target. A declaration of TCP wins over one of HTTP.
pub(crate) fn of_pod<'a>(
    pod: &CachedPod,
    targets: impl Iterator<Item = (&'a CachedService, &'a CachedServicePort, u16)>,
) -> PodPorts {
    let mut names = BTreeSet::from_iter(pod.named_ports.iter().cloned());
    let mut http = BTreeSet::new();
    let mut excluded = BTreeSet::from_iter(pod.services.iter().map(|(_, main)| *main));

    for (service, port, target) in targets {
        if !port.name.is_empty() {
            names.insert((port.name.clone(), target));
        }
        if is_http(service, port) {
            http.insert(target);
        } else if of_port(service, port).is_some() {
            excluded.insert(target);
        }
    }

    PodPorts { names: Vec::from_iter(names), http: http.difference(&excluded).copied().collect() }
}

/// Whether a port declares any version of HTTP.
pub(crate) fn is_http(service: &CachedService, port: &CachedServicePort) -> bool {
    of_port(service, port).is_some_and(|protocol| protocol != TCP)
}

/// The protocol that a port declares by `appProtocol`, else by its name.
pub(crate) fn of_port(service: &CachedService, port: &CachedServicePort) -> Option<&'static str> {
    if let Some(declared) = service.app_protocol(port.port).filter(|it| !it.is_empty()) {
        return Some(match declared.to_ascii_lowercase().as_str() {
            "http" | "grpc-web" | "kubernetes.io/ws" => HTTP,
            "http2" | "h2c" | "kubernetes.io/h2c" => HTTP2,
            "grpc" => GRPC,
            _ => TCP,
        });
    }
    let parts: Vec<_> = port.name.split('-').collect();
    match parts[..] {
        _ if parts.iter().any(|part| matches!(*part, "https" | "tls" | "ssl" | "secure")) => Some(TCP),
        ["http" | "ws", ..] | ["grpc", "web", ..] => Some(HTTP),
        ["http2" | "h2c", ..] => Some(HTTP2),
        ["grpc", ..] => Some(GRPC),
        ["tcp", ..] => Some(TCP),
        _ => None,
    }
}

/// The declared protocols. `owners` keeps a namespace from declaring that of another's global name.
pub(super) fn declared(workloads: &Workloads, owners: &Owners, is_member: impl Fn(&str) -> bool) -> Protocols {
    let mut protocols = Protocols::new();
    // Before the first pod, so that routes and L7 intentions can be applied in any order. Its main port will be the first.
    for service in workloads.services().filter(|it| workloads.is_namespaced() && !it.is_ignored) {
        let protocol = service.ports.first().and_then(|port| of_port(service, port));
        if let Some(protocol) = protocol.filter(|_| service.external_name().is_none() && is_member(&service.namespace))
        {
            protocols.insert(join(&service.namespace, &service.name), Declared { protocol, service: service.clone() });
        }
    }
    protocols.retain(|name, _| !is_outside(owners, name));
    for (name, pods) in workloads.mesh_services() {
        let is_own = |pod: &&Arc<CachedPod>| match owners.get(name) {
            Some(Owner::Namespace(owner)) => *owner == pod.namespace,
            owner => owner.is_none(),
        };
        let of_pods: Vec<_> = pods
            .iter()
            .filter(is_own)
            .filter_map(|pod| {
                let (_, main) = pod.services.iter().find(|(provided, _)| provided.eq_ignore_ascii_case(name))?;
                Some(of_main_port(workloads.services_in(&pod.namespace), name, pod, *main))
            })
            .collect();
        if of_pods.is_empty() {
            continue;
        }
        match agree(of_pods) {
            Some(declared) => protocols.insert(name.clone(), declared),
            None => protocols.remove(name),
        };
    }
    protocols
}

/// The Service named like the mesh service counts for all its pods, so that moving its selector changes nothing.
fn of_main_port(services: &[Arc<CachedService>], name: &str, pod: &CachedPod, main: u16) -> Option<Declared> {
    let services = services.iter().filter(|it| it.name == short_name(name) || it.selects(&pod.labels));
    let declared = services.flat_map(|service| {
        let ports = service.ports.iter().filter(|port| target_port(port, pod) == Some(main));
        ports.filter_map(move |port| Some((of_port(service, port)?, service)))
    });
    // `http` also carries gRPC, so it serves a port that is declared as both.
    let rank = |protocol| [TCP, HTTP, HTTP2, GRPC].iter().position(|it| *it == protocol);
    let (protocol, service) = declared.min_by_key(|(protocol, _)| rank(*protocol))?;
    Some(Declared { protocol, service: service.clone() })
}

/// Pods that contradict each other make the service TCP. One that declares nothing leaves it to `ProxyDefaults`.
fn agree(of_pods: Vec<Option<Declared>>) -> Option<Declared> {
    let is_complete = of_pods.iter().all(Option::is_some);
    let protocols: BTreeSet<_> = of_pods.iter().flatten().map(|it| it.protocol).collect();
    let first = of_pods.into_iter().flatten().min_by(|one, other| one.service.name.cmp(&other.service.name))?;
    if protocols.len() > 1 || protocols.contains(TCP) {
        return Some(Declared { protocol: TCP, ..first });
    }
    is_complete.then_some(first)
}
