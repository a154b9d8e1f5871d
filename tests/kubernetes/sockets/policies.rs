//! Draws NetworkPolicies from a seed. The choices follow the fields of `networking.k8s.io/v1`.

use std::collections::BTreeMap;

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::{
    pick,
    side::{CALLERS, DATACENTER, FAR, MEMBER_LABEL, PART_LABEL, WITNESSES, namespace_of},
};
use crate::manifests;

/// The end of the one range that includes the sidecar's inbound port.
const WIDE_RANGE_END: u16 = 25_000;

/// The pods' addresses, by their names.
pub(super) type Addresses = BTreeMap<&'static str, String>;

struct Generator<'a> {
    rng: SeededRng,
    side: &'a str,
    addresses: &'a Addresses,
}

/// The same seed gives both sides the same policies, but for namespaces and addresses.
pub(super) fn generate(seed: u64, side: &str, addresses: &Addresses) -> Vec<Value> {
    let generator = Generator { rng: SeededRng::new(seed), side, addresses };

    (0..=generator.rng.below(3)).map(|index| generator.policy(&format!("drawn-{index}"))).collect()
}

pub(super) fn policy(namespace: &str, name: &str, spec: Value) -> Value {
    manifests::object("networking.k8s.io/v1", "NetworkPolicy", namespace, name, spec)
}

pub(super) fn names_a_port(policies: &[Value]) -> bool {
    // The rules for DNS and the servers come last in `egress`, and concern no scrape.
    let drawn_rules = |policy: &Value| {
        let rules = |direction: &str| policy["spec"][direction].as_array().cloned().unwrap_or_default();
        rules("ingress").into_iter().chain(rules("egress").into_iter().rev().skip(2))
    };

    policies.iter().flat_map(drawn_rules).any(|rule| rule["ports"].as_array().is_some_and(|ports| !ports.is_empty()))
}

pub(super) fn has_wide_range(policies: &[Value]) -> bool {
    policies.iter().any(|policy| policy.to_string().contains(&format!("\"endPort\":{WIDE_RANGE_END}")))
}

impl Generator<'_> {
    fn policy(&self, name: &str) -> Value {
        let types = pick(&self.rng, &[&["Ingress"][..], &["Ingress"], &["Egress"], &["Ingress", "Egress"]]);
        let mut spec = json!({"podSelector": self.pod_selector(), "policyTypes": types});

        if types.contains(&"Ingress") {
            spec["ingress"] = self.rules("from").into();
        }
        if types.contains(&"Egress") {
            let dns = json!({"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]});
            let datacenter = json!({"matchLabels": {"kubernetes.io/metadata.name": DATACENTER}});
            let servers = json!({"to": [{"namespaceSelector": datacenter}], "ports": [{"port": 8300}]});
            spec["egress"] = [self.rules("to"), vec![dns, servers]].concat().into();
        }

        let neighbour = pick(&self.rng, &["near", "near", "near", "near", FAR]);
        policy(&namespace_of(self.side, neighbour), name, spec)
    }

    fn rules(&self, peers_field: &str) -> Vec<Value> {
        let rule = |_| {
            let peers = Vec::from_iter((0..self.rng.below(3)).map(|_| self.peer()));
            let ports = Vec::from_iter((0..pick(&self.rng, &[0, 1, 1, 2, 3])).map(|_| self.port()));
            json!({peers_field: peers, "ports": ports})
        };

        (0..pick(&self.rng, &[0, 1, 1, 2, 2, 3])).map(rule).collect()
    }

    fn pod_selector(&self) -> Value {
        let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": values}]});

        match self.rng.below(6) {
            0 => json!({}),
            1 => expression("Exists", &[]),
            2 => expression("In", &[self.pod(), self.pod()]),
            3 => expression("NotIn", &[self.pod()]),
            4 => expression("In", &WITNESSES),
            _ => json!({"matchLabels": {"app": self.pod()}}),
        }
    }

    fn peer(&self) -> Value {
        let namespaces = json!({"matchLabels": {MEMBER_LABEL: self.side, PART_LABEL: pick(&self.rng, &["near", FAR])}});
        let block = format!("{}/32", self.addresses[self.pod()]);

        match self.rng.below(6) {
            0 => json!({"namespaceSelector": {}}),
            1 => json!({"namespaceSelector": namespaces}),
            2 => json!({"namespaceSelector": namespaces, "podSelector": self.pod_selector()}),
            3 => json!({"ipBlock": {"cidr": block}}),
            4 => json!({"ipBlock": {"cidr": "10.244.0.0/16", "except": [block]}}),
            _ => json!({"podSelector": self.pod_selector()}),
        }
    }

    fn port(&self) -> Value {
        let number = pick(&self.rng, &[7000, 7001, 8080, 9102, 80]);

        match self.rng.below(16) {
            0 => json!({"protocol": "TCP"}),
            1 => json!({"protocol": "UDP", "port": number}),
            2 => json!({"port": 8000, "endPort": WIDE_RANGE_END}),
            3 | 4 => json!({"port": number, "endPort": number + pick(&self.rng, &[1, 1100, 2500])}),
            5..=8 => json!({"port": pick(&self.rng, &["stream", "greeting", "http", "metrics"])}),
            _ => json!({"port": number}),
        }
    }

    fn pod(&self) -> &'static str {
        pick(&self.rng, &[&CALLERS[..], &WITNESSES].concat())
    }
}
