//! The instances that proxies have recently reported as avoided. A proxy repeats its report with each summary.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use lictor_types::traffic::{AVOIDED_MAX, AvoidedInstance, Direction, Edge};
use lictor_types::{Node, NodeService, Timestamp};

/// How long a report counts. A proxy sends none while it makes no calls.
const LIFETIME: Duration = Duration::from_secs(30);
/// Maximum edges with avoided instances, in all and of one calling service.
const EDGES_MAX: usize = 2048;
const SERVICE_EDGES_MAX: usize = 64;
/// A hostname with a port.
const ADDRESS_BYTES_MAX: usize = 260;
const REASON_BYTES_MAX: usize = 32;

/// The reports of each edge, by address.
#[derive(Default)]
pub(super) struct Avoided(BTreeMap<Edge, BTreeMap<String, Report>>);

struct Report {
    reason: String,
    expires: Timestamp,
}

impl Avoided {
    /// Adds a proxy's reasons, by address. Ignores those beyond a limit, which must not cost the summary its counts.
    pub(super) fn add(&mut self, now: Timestamp, edge: &Edge, reasons: BTreeMap<String, String>) {
        if edge.direction != Direction::Outbound || !self.has_room(edge) {
            return;
        }

        let reports = self.0.entry(edge.clone()).or_default();
        reports.retain(|_, report| now < report.expires);
        for (address, reason) in reasons {
            let is_valid = is_printable(&address, ADDRESS_BYTES_MAX) && is_printable(&reason, REASON_BYTES_MAX);
            if is_valid && (reports.len() < AVOIDED_MAX || reports.contains_key(&address)) {
                reports.insert(address, Report { reason, expires: now.after(LIFETIME) });
            }
        }
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, reports| reports.values().any(|report| now < report.expires));
    }

    /// The instances that the edge's service avoids. `node_at` returns the node of an address.
    pub(super) fn instances(
        &self,
        now: Timestamp,
        edge: &Edge,
        mut node_at: impl FnMut(&str) -> String,
    ) -> Option<BTreeSet<AvoidedInstance>> {
        let current = self.0.get(edge)?.iter().filter(|(_, report)| now < report.expires);
        let instances = current.map(|(address, report)| {
            let mut instance = AvoidedInstance::default();
            instance.address.clone_from(address);
            instance.reason.clone_from(&report.reason);
            instance.node = node_at(address);
            instance
        });

        Some(instances.collect())
    }

    fn has_room(&self, edge: &Edge) -> bool {
        let first = Edge::new(&edge.service, Direction::Outbound, "", false);
        let siblings = self.0.range(first..).take_while(|(other, _)| other.service == edge.service);

        self.0.contains_key(edge) || self.0.len() < EDGES_MAX && siblings.count() < SERVICE_EDGES_MAX
    }
}

/// The nodes of `instances`, by the address that a proxy reports.
pub(super) fn nodes_by_address<'a>(
    instances: impl Iterator<Item = (&'a Node, &'a NodeService)>,
) -> BTreeMap<String, &'a str> {
    let entries = instances.map(|(node, service)| {
        let host = if service.address.is_empty() { &node.address } else { &service.address };
        let address = match host.parse() {
            Ok(ip) => SocketAddr::new(ip, service.port).to_string(),
            Err(_) => format!("{host}:{}", service.port),
        };
        (address, node.name.as_str())
    });

    entries.collect()
}

fn is_printable(value: &str, bytes_max: usize) -> bool {
    value.len() <= bytes_max && value.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp(0);

    fn edge(service: &str, peer: usize) -> Edge {
        Edge::new(service, Direction::Outbound, peer.to_string(), true)
    }

    fn reasons(count: usize, reason: &str) -> BTreeMap<String, String> {
        (0..count).map(|port| (format!("192.0.2.1:{port}"), reason.to_owned())).collect()
    }

    fn count(avoided: &Avoided, now: Timestamp, edge: &Edge) -> usize {
        avoided.instances(now, edge, |_| String::new()).unwrap_or_default().len()
    }

    #[test]
    fn report_expires_unless_it_is_repeated() {
        let mut avoided = Avoided::default();
        avoided.add(START, &edge("web", 0), reasons(2, "slow"));
        avoided.add(START.after(LIFETIME / 2), &edge("web", 0), reasons(1, "slow"));

        assert_eq!(count(&avoided, START.after(LIFETIME), &edge("web", 0)), 1);
        avoided.expire(START.after(2 * LIFETIME));
        assert!(avoided.0.is_empty());
    }

    #[test]
    fn one_service_neither_displaces_others_nor_writes_to_a_terminal() {
        let mut avoided = Avoided::default();
        for peer in 0..EDGES_MAX {
            avoided.add(START, &edge("noisy", peer), reasons(20, "slow"));
        }
        avoided.add(START, &edge("web", 0), reasons(1, "slow"));
        avoided.add(START, &edge("web", 1), reasons(1, "\x1b[2J"));

        let counts = [edge("noisy", 0), edge("web", 0), edge("web", 1)].map(|edge| count(&avoided, START, &edge));
        assert_eq!(counts, [AVOIDED_MAX, 1, 0]);
    }
}
