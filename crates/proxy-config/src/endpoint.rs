//! Turns catalog instances into endpoints: address, health and weight.

use std::collections::BTreeMap;

use lictor_types::discovery_chain::ChainTarget;
use lictor_types::policy::{Subset, View as _};
use lictor_types::{CheckServiceNode, CheckStatus, Locality};
use serde::{Deserialize, Serialize};

/// Maximum endpoint weight.
const WEIGHT_MAX: u32 = 128;
/// The tagged address that other datacenters dial.
const WAN: &str = "wan";
/// Begins the tags of the further mesh gateways through which another datacenter's instance is reached.
const OTHER_GATEWAY: &str = "mesh_gateway_";
/// Added to the priority of an [unheard](Endpoint::unheard_priority) endpoint. The type is released and can gain no
/// field, and a released proxy ignores the priority of an unhealthy endpoint.
const UNHEARD: u8 = 128;

/// An address that a target's traffic may go to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// An IP address or a hostname.
    pub host: String,
    /// The port.
    pub port: u16,
    /// Whether the endpoint may receive traffic.
    pub is_healthy: bool,
    /// The load balancing weight, from 1 to 128.
    pub weight: u32,
    /// Endpoints with the lowest priority are used first: 0 in the caller's zone, 1 in its region, 2 elsewhere.
    pub priority: u8,
}

impl Endpoint {
    /// A healthy endpoint at a host and a port.
    #[doc(hidden)]
    pub fn at((host, port): (String, u16)) -> Self {
        Self { host, port, is_healthy: true, weight: 1, priority: 0 }
    }

    /// The priority of an unhealthy endpoint whose only failing check is `serfHealth`. The servers have not heard from
    /// its agent, which may still serve calls.
    #[doc(hidden)]
    pub fn unheard_priority(&self) -> Option<u8> {
        self.priority.checked_sub(UNHEARD).filter(|_| !self.is_healthy)
    }
}

/// Whether an instance may get calls, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Failing,
    Unheard,
    Healthy,
}

/// How instances are seen from one proxy.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The proxy's datacenter.
    pub datacenter: &'a str,
    /// Whether instances in warning state are unhealthy.
    pub only_passing: bool,
    /// The proxy's locality, if near instances are preferred.
    pub locality: Option<&'a Locality>,
}

impl View<'_> {
    /// Whether the subset of `target` has `OnlyPassing`.
    pub fn is_only_passing(target: &ChainTarget) -> bool {
        Subset::from_opaque(&target.subset).is_ok_and(|subset| subset.only_passing)
    }
}

/// Endpoints sorted by address. Of duplicates the healthier wins: a new pod may reuse an address before the catalog
/// drops the old one.
pub fn endpoints<'a>(view: View<'_>, instances: impl IntoIterator<Item = &'a CheckServiceNode>) -> Vec<Endpoint> {
    let mut known = BTreeMap::<(&str, u16), ((Health, u32), u8)>::new();
    for instance in instances {
        let found = (health(instance, view.only_passing), priority(instance, view.locality));
        let is_near = instance.node.datacenter == view.datacenter;

        let tagged = instance.service.tagged_addresses.iter();
        let other_gateways = tagged.filter(|(tag, _)| !is_near && tag.starts_with(OTHER_GATEWAY));
        let other_gateways = other_gateways.map(|(_, gateway)| (gateway.address.as_str(), gateway.port));

        for address in other_gateways.chain([address(instance, is_near)]) {
            let best = known.entry(address).or_insert(found);
            *best = found.max(*best);
        }
    }
    let known = known.into_iter();
    known
        .map(|((host, port), ((health, weight), priority))| Endpoint {
            host: host.into(),
            port,
            is_healthy: health == Health::Healthy,
            weight,
            priority: if health == Health::Unheard { priority + UNHEARD } else { priority },
        })
        .collect()
}

/// An instance's address: the service's, or else the node's. Remote instances use their WAN addresses.
pub fn address(instance: &CheckServiceNode, is_near: bool) -> (&str, u16) {
    let CheckServiceNode { node, service, .. } = instance;
    let (mut host, mut port, mut of_node) = (&service.address, service.port, &node.address);
    if !is_near {
        of_node = node.tagged_addresses.get(WAN).unwrap_or(of_node);
        if let Some(from_afar) = service.tagged_addresses.get(WAN) {
            host = &from_afar.address;
            port = if from_afar.port == 0 { port } else { from_afar.port };
        }
    }
    (if host.is_empty() { of_node } else { host }, port)
}

/// An instance's health and weight.
fn health(instance: &CheckServiceNode, only_passing: bool) -> (Health, u32) {
    let worst = instance
        .checks
        .iter()
        .filter(|check| !check.is_failed_serf_health())
        .map(|check| check.status)
        .max()
        .unwrap_or(CheckStatus::Passing);
    let weights = instance.service.weights;
    let weight = if worst == CheckStatus::Passing { weights.passing } else { weights.warning };
    let is_healthy = match worst {
        CheckStatus::Passing => true,
        CheckStatus::Warning => !only_passing,
        CheckStatus::Critical => false,
    };
    // Weight 0 means no traffic, but Envoy does not accept it as a weight.
    let health = match instance.checks.iter().find(|check| check.is_failed_serf_health()) {
        _ if !is_healthy || weight == 0 => Health::Failing,
        Some(_) => Health::Unheard,
        None => Health::Healthy,
    };
    (health, weight.clamp(1, WEIGHT_MAX))
}

fn priority(instance: &CheckServiceNode, caller: Option<&Locality>) -> u8 {
    let Some(caller) = caller else { return 0 };
    match instance.service.locality.as_ref().or(instance.node.locality.as_ref()) {
        Some(its) if its == caller => 0,
        Some(its) if its.region == caller.region => 1,
        _ => 2,
    }
}
