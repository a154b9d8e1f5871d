//! Evaluates NetworkPolicies, and finds the rules that a pod needs only because it has a sidecar. Pure.
//!
//! Invariant
//! - What cannot be decided counts as admitted, so that nothing is reported as blocked on a guess.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use lictor_runtime::Cidr;
use serde_json::{Value, json};

use super::cache::CachedPod;
use super::labels::inbound_ports;
use super::names::{Names, RPC_PORT};

/// The label with a namespace's own name, which the API server sets.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
const DNS_PORT: u16 = 53;

type Labels = BTreeMap<String, String>;

/// One end of a connection.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Endpoint {
    namespace: String,
    namespace_labels: Labels,
    labels: Labels,
    address: Option<IpAddr>,
    named_ports: Vec<(String, u16)>,
}

/// Which end's policies decide.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Direction {
    Ingress,
    Egress,
}

/// A rule that a pod's policies lack.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingRule {
    /// The policies that select the pod. The rule may go into any of them.
    pub policies: Vec<String>,
    /// What they block.
    pub blocked: &'static str,
    pub direction: Direction,
    pub rule: Value,
}

/// An ingress or an egress rule.
struct Rule<'a> {
    namespace: &'a str,
    peers: &'a [NetworkPolicyPeer],
    ports: &'a [NetworkPolicyPort],
}

/// The policies that select one pod in one direction, with their rules.
#[doc(hidden)]
pub struct Isolation<'a> {
    direction: Direction,
    pod: &'a Endpoint,
    names: Vec<String>,
    rules: Vec<Rule<'a>>,
}

impl Endpoint {
    /// `namespace` is that of `pod`.
    pub fn from_pod(pod: &Pod, namespace: &Namespace) -> Self {
        let mut endpoint = Self::from_cached(&pod.into(), namespace.labels());

        // A policy may name the sidecar's ports too.
        let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        endpoint
            .named_ports
            .extend(ports.filter_map(|port| Some((port.name.clone()?, port.container_port.try_into().ok()?))));
        endpoint
    }

    pub(crate) fn from_cached(pod: &CachedPod, namespace_labels: &Labels) -> Self {
        let mut named_ports = pod.named_ports.clone();
        let inbound = inbound_ports(pod.services.len()).enumerate();
        named_ports.extend(inbound.map(|(index, port)| (format!("lictor-mesh-{index}"), port)));
        named_ports.extend(pod.merged_metrics.map(|(listener, _)| ("lictor-metrics".to_owned(), listener)));

        Self {
            namespace: pod.namespace.clone(),
            namespace_labels: namespace_labels.clone(),
            labels: pod.labels.clone(),
            address: pod.ips.first().copied(),
            named_ports,
        }
    }

    /// Any server of the datacenter `names`, whose namespace has `namespace_labels`.
    pub fn servers(names: &Names, namespace_labels: &Labels) -> Self {
        let namespace_labels = namespace_labels.clone();

        Self { namespace: names.namespace.clone(), namespace_labels, labels: names.labels(), ..Self::default() }
    }
}

impl Direction {
    /// The field of a policy's spec with its rules.
    pub fn field(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

impl<'a> Isolation<'a> {
    /// `policies` may be those of any namespaces.
    pub fn new(policies: impl IntoIterator<Item = &'a NetworkPolicy>, pod: &'a Endpoint, direction: Direction) -> Self {
        let mut isolation = Self { direction, pod, names: Vec::new(), rules: Vec::new() };

        for policy in policies.into_iter().filter(|policy| policy.metadata.namespace.as_ref() == Some(&pod.namespace)) {
            let Some(spec) = &policy.spec else { continue };
            // The API server fills in the types.
            let has_type = spec.policy_types.iter().flatten().any(|name| name.eq_ignore_ascii_case(direction.field()));
            if !has_type || !selects(spec.pod_selector.as_ref(), &pod.labels) {
                continue;
            }

            let rule = |peers: &'a Option<Vec<_>>, ports: &'a Option<Vec<_>>| Rule {
                namespace: &pod.namespace,
                peers: peers.as_deref().unwrap_or_default(),
                ports: ports.as_deref().unwrap_or_default(),
            };
            isolation.names.push(policy.name_any());
            match direction {
                Direction::Ingress => {
                    isolation.rules.extend(spec.ingress.iter().flatten().map(|one| rule(&one.from, &one.ports)))
                }
                Direction::Egress => {
                    isolation.rules.extend(spec.egress.iter().flatten().map(|one| rule(&one.to, &one.ports)))
                }
            }
        }
        isolation
    }

    /// The names of the policies.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether a TCP connection to `port` passes between the pod and `other`.
    pub fn admits(&self, other: &Endpoint, port: u16) -> bool {
        let destination = if self.direction == Direction::Ingress { self.pod } else { other };

        self.names.is_empty()
            || self.rules.iter().any(|rule| rule.has_peer(other) && rule.has_port("TCP", port, Some(destination)))
    }

    /// The peers of the ingress rules that admit `port` and not `substitute`, unless one rule admits all to that.
    fn cut_off(&self, port: u16, substitute: u16) -> Option<Vec<&'a NetworkPolicyPeer>> {
        let admitting = |port| self.rules.iter().filter(move |rule| rule.has_port("TCP", port, Some(self.pod)));
        let covers = |other: &Rule<'_>, rule: &Rule<'_>| {
            other.peers.is_empty() || !rule.peers.is_empty() && rule.peers.iter().all(|peer| other.peers.contains(peer))
        };

        let uncovered = admitting(port).filter(|rule| !admitting(substitute).any(|other| covers(other, rule)));
        let uncovered = Vec::from_iter(uncovered);
        if uncovered.iter().any(|rule| rule.peers.is_empty()) {
            // An empty list admits every peer.
            return Some(Vec::new());
        }
        (!uncovered.is_empty()).then(|| uncovered.iter().flat_map(|rule| rule.peers).collect())
    }

    fn missing(&self, blocked: &'static str, rule: Value) -> MissingRule {
        MissingRule { policies: self.names.clone(), blocked, direction: self.direction, rule }
    }

    /// The ingress rule that admits to `substitute` the callers of `port`, if it is missing.
    fn missing_port(&self, blocked: &'static str, port: u16, substitute: u16) -> Option<MissingRule> {
        let peers = self.cut_off(port, substitute)?;

        let mut rule = json!({"ports": [{"port": substitute}]});
        if !peers.is_empty() {
            rule["from"] = json!(peers);
        }
        Some(self.missing(blocked, rule))
    }
}

impl Rule<'_> {
    fn has_peer(&self, other: &Endpoint) -> bool {
        let matches = |peer: &NetworkPolicyPeer| {
            if let Some(block) = &peer.ip_block {
                let Some(address) = other.address else { return true };
                let holds = |cidr: &String| cidr.parse::<Cidr>().is_ok_and(|cidr| cidr.holds(address));
                return holds(&block.cidr) && !block.except.iter().flatten().any(holds);
            }

            let is_in_scope = match &peer.namespace_selector {
                Some(selector) => selects(Some(selector), &other.namespace_labels),
                None => other.namespace == self.namespace,
            };
            is_in_scope && selects(peer.pod_selector.as_ref(), &other.labels)
        };

        self.peers.is_empty() || self.peers.iter().any(matches)
    }

    /// Any name matches if the `destination` is unknown.
    fn has_port(&self, protocol: &str, port: u16, destination: Option<&Endpoint>) -> bool {
        let matches = |listed: &NetworkPolicyPort| match &listed.port {
            None => true,
            Some(IntOrString::Int(first)) => (*first..=listed.end_port.unwrap_or(*first)).contains(&port.into()),
            Some(IntOrString::String(name)) => {
                destination.is_none_or(|pod| pod.named_ports.iter().any(|(own, number)| own == name && *number == port))
            }
        };

        let mut of_protocol =
            self.ports.iter().filter(|listed| listed.protocol.as_deref().unwrap_or("TCP") == protocol);
        self.ports.is_empty() || of_protocol.any(matches)
    }
}

impl MissingRule {
    /// The finding and its fix in one line.
    pub fn note(&self) -> String {
        format!("{}: add this rule to its {}: {}", self.finding(), self.direction.field(), self.rule)
    }

    /// What is blocked, and by which policy.
    pub fn finding(&self) -> String {
        format!("the NetworkPolicy {} blocks {}", self.policies.join(" or "), self.blocked)
    }
}

/// The rules that `pod` needs beside those for its application. `servers` are those of its datacenter.
#[doc(hidden)]
pub fn missing_rules(
    policies: &[NetworkPolicy],
    pod: &Pod,
    namespace: &Namespace,
    servers: &Endpoint,
) -> Vec<MissingRule> {
    let own = Endpoint::from_pod(pod, namespace);
    let mut missing = missing_egress(policies, &own, servers);

    missing.extend(missing_ingress(policies, &pod.into(), &own));
    missing
}

/// The rules without which the sidecar of `own` cannot start.
pub(crate) fn missing_egress<'a>(
    policies: impl IntoIterator<Item = &'a NetworkPolicy>,
    own: &'a Endpoint,
    servers: &Endpoint,
) -> Vec<MissingRule> {
    let egress = Isolation::new(policies, own, Direction::Egress);
    let mut missing = Vec::new();

    if !egress.admits(servers, RPC_PORT as u16) {
        let peer = json!({"namespaceSelector": {"matchLabels": {NAMESPACE_NAME: servers.namespace}}});
        let rule = json!({"to": [peer], "ports": [{"port": RPC_PORT}]});
        missing.push(egress.missing("the sidecar's connection to the servers", rule));
    }

    // The name servers may be anywhere, so any peer will do.
    if !egress.names.is_empty() && !egress.rules.iter().any(|rule| rule.has_port("UDP", DNS_PORT, None)) {
        let rule = json!({"ports": [{"port": DNS_PORT, "protocol": "UDP"}, {"port": DNS_PORT}]});
        missing.push(egress.missing("the sidecar's DNS query for the servers", rule));
    }
    missing
}

/// The rules for the callers that reach `pod` at a port of its sidecar, in place of the one that a policy admits.
pub(crate) fn missing_ingress<'a>(
    policies: impl IntoIterator<Item = &'a NetworkPolicy>,
    pod: &CachedPod,
    own: &'a Endpoint,
) -> Vec<MissingRule> {
    let ingress = Isolation::new(policies, own, Direction::Ingress);
    let mut missing = Vec::new();

    for ((_, main), inbound) in pod.services.iter().zip(inbound_ports(pod.services.len())) {
        if !pod.redirects(*main) {
            let blocked =
                "mTLS, which needs the sidecar's own port because the pod does not redirect the application's";
            missing.extend(ingress.missing_port(blocked, *main, inbound));
        }
    }

    if let Some((listener, application)) = pod.merged_metrics {
        let blocked = "the scrape of the application's metrics, which the sidecar serves";
        missing.extend(ingress.missing_port(blocked, application, listener));
    }
    missing
}

/// The policies of `pod` that limit ports and yet admit an inbound port, at which a caller reaches every port of a meshed pod.
#[doc(hidden)]
pub fn bypassed_policies(policies: &[NetworkPolicy], pod: &Pod, namespace: &Namespace) -> Vec<String> {
    let cached = CachedPod::from(pod);
    let own = Endpoint::from_pod(pod, namespace);
    // Any other pod needs its inbound ports.
    let is_transparent = cached.services.iter().all(|(_, main)| cached.redirects(*main));
    let own_services = if is_transparent { cached.services.len() } else { 0 };

    let limits_ports =
        |rule: &Rule<'_>| !rule.ports.is_empty() && rule.ports.iter().all(|listed| listed.port.is_some());
    let admits_inbound = |policy: &NetworkPolicy, direction, services, callee| {
        let isolation = Isolation::new([policy], &own, direction);
        let mut limiting = isolation.rules.iter().filter(|rule| limits_ports(rule));
        limiting.any(|rule| inbound_ports(services).any(|port| rule.has_port("TCP", port, callee)))
    };

    let is_bypassed = |policy: &&NetworkPolicy| {
        (own_services > 0 && admits_inbound(policy, Direction::Ingress, own_services, Some(&own)))
            || admits_inbound(policy, Direction::Egress, 1, None)
    };
    policies.iter().filter(is_bypassed).map(ResourceExt::name_any).collect()
}

/// The part of a policy that the operator caches.
pub(crate) fn trim(policy: &NetworkPolicy) -> Option<NetworkPolicy> {
    let ObjectMeta { namespace, name, .. } = policy.metadata.clone();

    Some(NetworkPolicy { metadata: ObjectMeta { namespace, name, ..ObjectMeta::default() }, spec: policy.spec.clone() })
}

/// An absent selector selects everything.
fn selects(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    selector.is_none_or(|selector| Selector::try_from(selector.clone()).is_ok_and(|selector| selector.matches(labels)))
}

#[cfg(test)]
mod tests;
