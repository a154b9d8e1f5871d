//! Resolves a name as the cluster's DNS does.

use std::fmt::Debug;
use std::net::IpAddr;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::{Api, Resource};
use lictor_operator::admission::{CachedService, TargetPort};
use serde::de::DeserializeOwned;

use super::Step;
use super::route::STEP;
use super::target::Target;
use crate::checks::{Check, Outcome};
use crate::cluster::{Cluster, list};
use crate::output::some_of;
use crate::sidecar::UNFINISHED;
use crate::{Error, Result, pods};

/// Maximum ExternalName Services in a row.
const ALIASES_MAX: usize = 8;

/// What a name leads to.
pub(super) enum Resolved {
    /// A ClusterIP, and one of its ports.
    Service(Box<CachedService>, u16),
    /// An address that was dialled, or that of a pod.
    Address(IpAddr, Option<u16>),
    /// Nothing in the cluster's domain.
    Nothing,
}

/// Follows ExternalName Services, and returns the final name.
pub(super) async fn follow_aliases(cluster: &Cluster, target: &Target, checks: &mut Vec<Check>) -> Step<Target> {
    let mut target = target.clone();
    for _ in 0..ALIASES_MAX {
        let Some(alias) = service_named(cluster, &target).await? else { return Ok(target) };
        let Some(host) = alias.external_name() else { return Ok(target) };
        target.host = host.trim_end_matches('.').to_ascii_lowercase();
        let message = format!("Service {}/{} is an ExternalName for {}", alias.namespace, alias.name, target.host);
        // A resolver applies no search domain to the target of a CNAME.
        let is_relative = match target.host.split('.').collect::<Vec<_>>()[..] {
            [_] | [.., "svc"] => true,
            [_, _] => service_named(cluster, &target).await?.is_some(),
            _ => false,
        };
        if is_relative || target.address().is_some() {
            let fix = "set externalName to a fully qualified name, such as NAME.NAMESPACE.svc.cluster.local";
            return Err(Check::failed(STEP, format!("{message}, which does not resolve"), fix).into());
        }
        checks.push(Check::ok(STEP, message));
    }
    let message = format!("{} is part of a loop of ExternalName Services", target.host);
    Err(Check::failed(STEP, message, "correct their externalName").into())
}

/// Resolves a name that is no alias, in the order of a pod's search domains.
pub(super) async fn resolve(cluster: &Cluster, target: &Target) -> Step<Resolved> {
    if let Some(address) = target.address().or_else(|| target.pod_address()) {
        return Ok(Resolved::Address(address, target.port));
    }
    let mut missing_member = None;
    if let Some((host, name, namespace)) = target.kubernetes_member(cluster.namespace())
        && let Some(service) = service(cluster, name, namespace).await?
    {
        let selected = selected_pods(cluster, &service).await?;
        match selected.iter().find(|pod| has_host_name(pod, host, name)) {
            Some(pod) => return member(target, &service, pod),
            None => missing_member = Some(format!("Service {namespace}/{name} has no pod with the host name {host}")),
        }
    }
    match (service_named(cluster, target).await?, missing_member) {
        (Some(service), _) if service.is_headless && service.selector.is_empty() => {
            Ok(Resolved::Address(manual_endpoint(cluster, &service).await?, target.port))
        }
        (Some(service), _) if service.is_headless => member(target, &service, &endpoints(cluster, &service).await?[0]),
        (Some(service), _) => {
            let port = service_port(target, &service)?;
            Ok(Resolved::Service(Box::new(service), port))
        }
        (None, Some(message)) => {
            Err(Check::failed(STEP, message, "correct the name, or the StatefulSet's serviceName").into())
        }
        (None, None) => Ok(Resolved::Nothing),
    }
}

/// The pods that get a Service's calls. There is at least one.
pub(super) async fn endpoints(cluster: &Cluster, service: &CachedService) -> Step<Vec<Pod>> {
    let mut selected = selected_pods(cluster, service).await?;
    selected.retain(|pod| is_published(service, pod));
    match selected.is_empty() {
        true => Err(no_pods(&format!("Service {}/{}", service.namespace, service.name), Some(service)).into()),
        false => Ok(selected),
    }
}

pub(super) fn no_pods(what: &str, service: Option<&CachedService>) -> Check {
    let fix = "compare its selector with the pods' labels and readiness";
    let check = Check::failed("endpoints", format!("{what} has no ready pod"), fix);
    match service.filter(|service| !service.selector.is_empty()) {
        Some(service) => {
            check.with_command(format!("kubectl -n {} get pods -l {}", service.namespace, selector(service)))
        }
        None => check,
    }
}

/// Lists all namespaces, or only the caller's if the user may not.
pub(super) async fn list_visible<K>(cluster: &Cluster, params: ListParams) -> Result<Vec<K>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    let (client, plural) = (&cluster.client, K::plural(&()));
    match list(&Api::<K>::all(client.clone()), params.clone(), &plural).await {
        Err(error) if error.is_forbidden() => {
            (cluster.note)(&format!("warning: you may not list all {plural}, so only the pod's namespace is searched"));
            list(&Api::<K>::namespaced(client.clone(), cluster.namespace()), params, &plural).await
        }
        listed => listed,
    }
}

/// The address of one pod of a Service.
fn member(target: &Target, service: &CachedService, pod: &Pod) -> Step<Resolved> {
    let Some(address) = pods::addresses(pod).next().filter(|_| is_published(service, pod)) else {
        let message = format!("{} does not resolve, because pod {} is not ready", target.host, pods::qualified(pod));
        let fix =
            "wait for the pod; if members must find each other first, set publishNotReadyAddresses in the Service";
        return Err(Check::failed(STEP, message, fix).into());
    };
    let only_target: Option<&TargetPort> =
        service.ports.first().filter(|_| service.ports.len() == 1).map(|it| &it.target);
    Ok(Resolved::Address(address, target.port.or_else(|| pods::target_port(pod, only_target?))))
}

/// A ready address of a Service without a selector.
async fn manual_endpoint(cluster: &Cluster, CachedService { namespace, name, .. }: &CachedService) -> Step<IpAddr> {
    let api = Api::<EndpointSlice>::namespaced(cluster.client.clone(), namespace);
    let params = ListParams::default().labels(&format!("kubernetes.io/service-name={name}"));
    let endpoints = list(&api, params, "EndpointSlices").await?.into_iter().flat_map(|slice| slice.endpoints);
    let mut ready = endpoints.filter(|it| it.conditions.as_ref().and_then(|it| it.ready) != Some(false));
    let message = format!("Service {namespace}/{name} has no selector and no ready endpoint");
    let address = ready.find_map(|it| it.addresses.first()?.parse().ok());
    address.ok_or_else(|| Check::failed("endpoints", message, "add a selector, or an EndpointSlice").into())
}

fn service_port(target: &Target, service: &CachedService) -> Step<u16> {
    let (name, ports) = (format!("{}/{}", service.namespace, service.name), &service.ports);
    let listed = some_of(ports.iter().map(|it| it.port));
    match (target.port, &ports[..]) {
        (Some(port), _) if ports.iter().any(|it| it.port == port) => Ok(port),
        (None, [only]) => Ok(only.port),
        (None, [_, ..]) => {
            Err(Error::new(format!("Service {name} has the ports {listed}: name one, as {target}:PORT")).into())
        }
        (port, _) => {
            let message = format!("Service {name} has no TCP port {}; it has [{listed}]", port.unwrap_or_default());
            Err(Check::failed(STEP, message, "dial one of its ports, or add this one to the Service").into())
        }
    }
}

fn is_published(service: &CachedService, pod: &Pod) -> bool {
    let is_ready = pods::is_ready(pod) && pod.metadata.deletion_timestamp.is_none();
    (is_ready || service.publishes_not_ready) && pods::addresses(pod).next().is_some()
}

/// An endpoint's host name is that of its pod, or its address with dashes.
fn has_host_name(pod: &Pod, host: &str, service: &str) -> bool {
    let names = pod.spec.as_ref().map(|spec| (spec.hostname.as_deref(), spec.subdomain.as_deref()));
    names == Some((Some(host), Some(service)))
        || pods::addresses(pod).any(|address| address.to_string().replace(['.', ':'], "-") == host)
}

async fn service_named(cluster: &Cluster, target: &Target) -> Result<Option<CachedService>> {
    let Some((name, namespace)) = target.kubernetes_service(cluster.namespace()) else { return Ok(None) };
    service(cluster, name, namespace).await
}

/// Name and namespace of the Service that `target` may name, if the user may not read it.
pub(super) async fn hidden_service<'a>(cluster: &'a Cluster, target: &'a Target) -> Option<(&'a str, &'a str)> {
    let member = target.kubernetes_member(cluster.namespace()).map(|(_, name, namespace)| (name, namespace));
    if let Some((name, namespace)) = member
        && matches!(read_service(cluster, name, namespace).await, Ok(Some(_)))
    {
        return None;
    }
    // `www.example.com` is hardly a pod of the namespace `com`.
    let (name, namespace) =
        target.kubernetes_service(cluster.namespace()).or(member.filter(|_| target.is_in_cluster()))?;
    read_service(cluster, name, namespace).await.is_err_and(|error| error.is_forbidden()).then_some((name, namespace))
}

/// Ends the trace at a hidden Service, unless `target` can be a public name.
pub(super) fn not_followed(target: &Target, name: &str, namespace: &str) -> Step<Check> {
    let message = format!("you may not read Service {namespace}/{name}");
    if target.is_in_cluster() {
        return Err(Check::warning(STEP, message, "give its ClusterIP instead of its name").into());
    }
    Ok(Check::new(STEP, Outcome::Skipped, format!("{message}, so {} is taken for a public name", target.host)))
}

async fn service(cluster: &Cluster, name: &str, namespace: &str) -> Result<Option<CachedService>> {
    match read_service(cluster, name, namespace).await {
        // `hidden_service` reports that.
        Err(error) if error.is_forbidden() => Ok(None),
        read => Ok(read?.as_ref().map(CachedService::from)),
    }
}

async fn read_service(cluster: &Cluster, name: &str, namespace: &str) -> Result<Option<Service>> {
    let service = Api::<Service>::namespaced(cluster.client.clone(), namespace).get_opt(name).await;
    service.map_err(Error::during(format!("read Service {namespace}/{name}")))
}

async fn selected_pods(cluster: &Cluster, service: &CachedService) -> Result<Vec<Pod>> {
    if service.selector.is_empty() {
        return Ok(Vec::new());
    }
    let params = ListParams::default().labels(&selector(service)).fields(UNFINISHED);
    list(&Api::<Pod>::namespaced(cluster.client.clone(), &service.namespace), params, "pods").await
}

fn selector(service: &CachedService) -> String {
    service.selector.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}
