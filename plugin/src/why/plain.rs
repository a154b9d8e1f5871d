//! Calls without mTLS: the pods that kube-proxy or the network delivers them to, and whether those accept them.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::admission::CachedService;

use super::lookup::{self, Resolved};
use super::target::Target;
use super::{Step, caller, port, route};
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::mtls::{ADMIT_PLAIN_TEXT, MtlsModes};
use crate::sidecar::{Sidecar, UNFINISHED};
use crate::{Error, Result, pods, viewer};

pub(super) const STEP: &str = "mtls";

/// Where a plain connection arrives. Empty if that is not a pod.
#[derive(Default)]
pub(super) struct Receivers {
    /// The node port, host port or external address that leads to them.
    pub entry: Option<String>,
    /// Each pod, with the port on it.
    pods: Vec<(Pod, u16)>,
}

/// Traces the call of a pod without a sidecar.
pub(super) async fn follow(cluster: &Cluster, pod: &Pod, target: &Target, checks: &mut Vec<Check>) -> Step<()> {
    checks.push(caller::without_sidecar(cluster, pod).await);
    if target.consul_service().is_some_and(|name| name.is_virtual) {
        let message = format!("{} is a virtual address, which only a transparent sidecar can reach", target.host);
        return Err(Check::failed(route::STEP, message, "request a sidecar, or dial a Service").into());
    }
    if target.consul_service().is_some() || target.address().is_some_and(|address| address.is_loopback()) {
        let message = format!("cannot follow {target} for a pod without a sidecar: name a Service or a pod's address");
        return Err(Error::new(message).into());
    }
    let target = lookup::follow_aliases(cluster, target, checks).await?;
    if let Some((name, namespace)) = lookup::hidden_service(cluster, &target).await {
        checks.push(lookup::not_followed(&target, name, namespace)?);
    }
    let resolved = lookup::resolve(cluster, &target).await?;
    if matches!(resolved, Resolved::Nothing) && target.is_in_cluster() {
        let message = format!("{} is no Service of the cluster, so it does not resolve", target.host);
        return Err(Check::failed(route::STEP, message, "correct the name, or deploy the service").into());
    }
    let receivers = Receivers::find(cluster, &target, &resolved).await?;
    checks.extend(receivers.entry.iter().map(|entry| Check::ok(route::STEP, format!("{target} is {entry}"))));
    receivers.check(cluster, checks).await
}

impl Receivers {
    pub(super) async fn find(cluster: &Cluster, target: &Target, resolved: &Resolved) -> Step<Self> {
        let (host, port) = match resolved {
            Resolved::Service(service, port) => return Self::of_service(cluster, service, *port, None).await,
            Resolved::Address(address, port) => {
                if let Some(pod) = pod_at(cluster, *address).await? {
                    let port = port.or_else(|| Some(Sidecar::of(pod.clone())?.services().next()?.1));
                    return Ok(Self { entry: None, pods: port.map(|port| (pod, port)).into_iter().collect() });
                }
                (address.to_string(), *port)
            }
            Resolved::Nothing => (target.host.clone(), target.port),
        };
        match port {
            Some(port) => Self::at_entry(cluster, &host, port).await,
            None => Ok(Self::default()),
        }
    }

    /// Those of the pods that are in a mesh, with the port.
    pub(super) fn sidecars(&self) -> impl Iterator<Item = (Sidecar, u16)> {
        self.pods.iter().filter_map(|(pod, port)| Some((Sidecar::of(pod.clone())?, *port)))
    }

    /// Stops if a pod resets the call, or does not listen.
    pub(super) async fn check(&self, cluster: &Cluster, checks: &mut Vec<Check>) -> Step<()> {
        let sidecars: Vec<(Sidecar, u16)> = self.sidecars().collect();
        let Some((first, first_port)) = sidecars.first() else { return Ok(()) };
        let mut reason = if first.redirect().is_some() { "the port is excluded" } else { "it is not transparent" };
        if let Some((intercepting, _)) = sidecars.iter().find(|(sidecar, port)| sidecar.intercepts(*port)) {
            let (_, servers) = viewer::connect(cluster, Some(intercepting)).await?;
            let modes = MtlsModes::read(&servers).await?;
            if let Some((strict, port)) = sidecars.iter().find(|(sidecar, port)| modes.resets(sidecar, *port)) {
                let message = format!("pod {strict} is strict, so it resets calls without mTLS to its port {port}");
                let fix = format!("call its Service through the mesh; or {ADMIT_PLAIN_TEXT}");
                return Err(Check::failed(STEP, message, fix).into());
            }
            reason = "its service is permissive";
        }
        checks.push(Check::ok(STEP, format!("pod {first} accepts calls without mTLS to port {first_port}: {reason}")));
        checks.push(port::check_plain(cluster, sidecars).await?);
        Ok(())
    }

    async fn of_service(cluster: &Cluster, service: &CachedService, port: u16, entry: Option<String>) -> Step<Self> {
        let Some(port) = service.ports.iter().find(|it| it.port == port).filter(|_| !service.selector.is_empty())
        else {
            return Ok(Self { entry, pods: Vec::new() });
        };
        let with_port = |pod: Pod| pods::target_port(&pod, &port.target).map(|number| (pod, number));
        let pods: Vec<_> = lookup::endpoints(cluster, service).await?.into_iter().filter_map(with_port).collect();
        if pods.is_empty() {
            let message = format!("no pod of Service {}/{} declares its target port", service.namespace, service.name);
            return Err(Check::failed("endpoints", message, "correct targetPort, or name the container's port").into());
        }
        Ok(Self { entry, pods })
    }

    /// Follows an address of a Service or of a node.
    async fn at_entry(cluster: &Cluster, host: &str, port: u16) -> Step<Self> {
        let services: Vec<Service> = lookup::list_visible(cluster, ListParams::default()).await?;
        if let Some(service) = services.iter().find(|it| has_address(it, host, port)) {
            let entry = format!("an address of Service {}", pods::qualified(service));
            return Self::of_service(cluster, &service.into(), port, Some(entry)).await;
        }
        let node = node_at(cluster, host).await?;
        let behind_node_port = services.iter().map(CachedService::from).find_map(|service| {
            let own = service.ports.iter().find(|it| service.node_port(it.port) == Some(port))?.port;
            Some((service, own))
        });
        match (node, behind_node_port) {
            (NodeMatch::None, _) | (NodeMatch::Unknown, None) => Ok(Self::default()),
            (_, Some((service, own))) => {
                let entry = format!("a node port of Service {}/{}", service.namespace, service.name);
                Self::of_service(cluster, &service, own, Some(entry)).await
            }
            (NodeMatch::Named(node), None) => {
                let params = ListParams::default().fields(&format!("spec.nodeName={node},{UNFINISHED}"));
                let with_port = |pod: Pod| {
                    let own = pods::ports(&pod).find(|it| it.host_port == Some(port.into()))?.container_port;
                    Some((pod, u16::try_from(own).ok()?))
                };
                let owner = lookup::list_visible(cluster, params).await?.into_iter().find_map(with_port);
                let entry = owner.as_ref().map(|(pod, _)| format!("a host port of pod {}", pods::qualified(pod)));
                Ok(Self { entry, pods: owner.into_iter().collect() })
            }
        }
    }
}

enum NodeMatch {
    Named(String),
    None,
    /// The user may not list nodes.
    Unknown,
}

async fn node_at(cluster: &Cluster, host: &str) -> Result<NodeMatch> {
    let has_host = |node: &Node| {
        let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.any(|it| it.address.eq_ignore_ascii_case(host))
    };
    match list(&Api::<Node>::all(cluster.client.clone()), ListParams::default(), "nodes").await {
        Err(error) if error.is_forbidden() => Ok(NodeMatch::Unknown),
        nodes => Ok(nodes?.into_iter().find(has_host).map_or(NodeMatch::None, |it| NodeMatch::Named(it.name_any()))),
    }
}

async fn pod_at(cluster: &Cluster, address: IpAddr) -> Result<Option<Pod>> {
    let params = ListParams::default().fields(&format!("status.podIP={address},{UNFINISHED}"));
    let listed: Vec<Pod> = lookup::list_visible(cluster, params).await?;
    Ok(listed.into_iter().find(|pod| pods::has_own_address(pod, address)))
}

/// Whether the Service has `port` at `host`: a ClusterIP, an external IP or its load balancer.
fn has_address(service: &Service, host: &str, port: u16) -> bool {
    let Some(spec) = &service.spec else { return false };
    let balancers = service.status.iter().flat_map(|it| &it.load_balancer).flat_map(|it| it.ingress.iter().flatten());
    let own = spec.cluster_ips.iter().chain(&spec.external_ips).flatten();
    let mut hosts = own.chain(balancers.flat_map(|it| it.ip.iter().chain(&it.hostname)));
    spec.ports.iter().flatten().any(|it| it.port == i32::from(port)) && hosts.any(|it| it.eq_ignore_ascii_case(host))
}
