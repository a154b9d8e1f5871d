//! The addresses of the load balancers: the mesh gateway's, or each server's. Gossip advertises only IP addresses, so
//! the servers' host names are resolved.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use lictor_crds::v1alpha1::Advertise;
use lictor_runtime::Resolver;

use super::Problem;
use crate::controllers::datacenter::Pass;
use crate::controllers::gateways::mesh;
use crate::controllers::policy::gateways::may_run;
use crate::k8s::error::ApiError;

/// Updates `addresses` by ordinal. A server keeps its last one while a Service is recreated or a lookup fails.
pub(super) async fn find(pass: &Pass<'_>, addresses: &mut BTreeMap<i32, IpAddr>) -> Result<Option<Problem>, ApiError> {
    let count = if pass.datacenter.spec.federation.advertise == Advertise::LoadBalancer { pass.size } else { 0 };
    addresses.retain(|ordinal, _| *ordinal < count);
    let mut pending = Vec::new();
    for ordinal in 0..count {
        let name = pass.names.wan(ordinal);
        let service = pass.api::<Service>().get_opt(&name).await.map_err(ApiError::of("read Service", &name))?;
        let ingress = service.and_then(|service| service.status?.load_balancer?.ingress).unwrap_or_default();
        match candidates(&ingress).await {
            Ok(candidates) => addresses.extend(choose(&candidates, addresses.get(&ordinal)).map(|it| (ordinal, it))),
            Err(why) => pending.push(format!("Service {name} {why}")),
        }
    }
    Ok((!pending.is_empty()).then(|| {
        let hint = "its load balancer must support TCP and UDP on one port; see the Service's Events";
        ("LoadBalancerPending", format!("{}: {hint}", pending.join(", ")))
    }))
}

/// Updates `address`, which likewise stays while the Service has none.
pub(super) async fn find_gateway(pass: &Pass<'_>, address: &mut Option<String>) -> Result<Option<Problem>, ApiError> {
    let Some(gateway) = pass.datacenter.spec.gateways.mesh.as_ref().filter(|gateway| gateway.federation) else {
        *address = None;
        return Ok(None);
    };
    if !may_run(pass.datacenter) {
        return Ok(Some(("NoGateway", "spec.gateways.mesh needs the chart value gateways.enabled".to_owned())));
    }
    let name = pass.names.mesh_gateway();
    let service = pass.api::<Service>().get_opt(&name).await.map_err(ApiError::of("read Service", &name))?;
    match mesh::address(gateway, service.unwrap_or_default()) {
        Ok((host, port)) => *address = Some(lictor_peering::names::address(&host, port)),
        // A secondary gets its gateway after it has joined, and this would hide why it cannot.
        Err(_) if super::is_joining(pass) => {}
        Err(why) => return Ok(Some(("LoadBalancerPending", format!("{name}: {why}")))),
    }
    Ok(None)
}

async fn candidates(ingress: &[LoadBalancerIngress]) -> Result<Vec<IpAddr>, String> {
    if let Some(address) = ingress.iter().find_map(|ingress| ingress.ip.as_ref()?.parse().ok()) {
        return Ok(vec![address]);
    }
    let host = ingress.iter().find_map(|ingress| ingress.hostname.as_ref()).ok_or("has no address yet")?;
    let resolved = Resolver::from_system().resolve_host(host).await;
    resolved.map_err(|error| format!("has the host name {host}, which does not resolve ({error})"))
}

/// A new address restarts the servers, so neither the order of a DNS response nor an added record changes the choice.
fn choose(candidates: &[IpAddr], current: Option<&IpAddr>) -> Option<IpAddr> {
    current.filter(|current| candidates.contains(current)).or(candidates.iter().min()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_stays_while_the_name_resolves_to_it() {
        let [low, high, gone] = [1, 2, 3].map(|last| IpAddr::from([192, 0, 2, last]));
        for (current, chosen) in [(None, low), (Some(&high), high), (Some(&gone), low)] {
            assert_eq!(choose(&[high, low], current), Some(chosen));
        }
    }
}
