//! Orders prepared query results for HTTP and DNS.
//!
//! The state store only selects the instances. Shuffling and sorting by distance happen here.

use lictor_rpc::wan_addresses;
use lictor_runtime::Rng;
use lictor_types::CheckServiceNode;
use lictor_types::prepared_query::PreparedQueryFound;

use crate::agent::Agent;

/// How many leading rows are searched for an instance on the origin node.
const NEAREST_DEPTH: usize = 10;

/// Orders the results from datacenter `queried`, truncates them to `limit` (0 for no limit) and translates WAN
/// addresses. Returns the datacenter that the results came from.
pub fn finish(agent: &Agent, queried: &str, result: &mut PreparedQueryFound, limit: usize) -> String {
    arrange(&*agent.rng, result, limit);
    let datacenter = result.failover.as_ref().map_or(queried, |it| &it.datacenter).to_owned();
    if agent.config.load().translate_wan_addresses && !datacenter.eq_ignore_ascii_case(&agent.identity.datacenter) {
        wan_addresses::instances(&mut result.rows);
    }
    datacenter
}

/// Shuffles the results, sorts them by distance if requested, and truncates them to `limit` (0 for no limit).
fn arrange(rng: &dyn Rng, result: &mut PreparedQueryFound, limit: usize) {
    let PreparedQueryFound { rows: instances, origin, distances, .. } = result;
    for last in (1..instances.len()).rev() {
        let other = rng.below(last as u64 + 1) as usize;
        instances.swap(last, other);
        if let Some(distances) = distances.as_mut().filter(|distances| last < distances.len()) {
            distances.swap(last, other);
        }
    }
    if let Some(origin) = origin {
        by_distance(instances, distances.as_deref().unwrap_or_default());
        own_first(instances, origin);
    }
    if limit > 0 {
        instances.truncate(limit);
    }
}

/// Sorts by distance. The sort is stable, so ties stay shuffled.
fn by_distance(instances: &mut Vec<CheckServiceNode>, distances: &[u64]) {
    if distances.len() != instances.len() {
        return;
    }
    let mut measured: Vec<(u64, CheckServiceNode)> = distances.iter().copied().zip(std::mem::take(instances)).collect();
    measured.sort_by_key(|(distance, _)| *distance);
    instances.extend(measured.into_iter().map(|(_, instance)| instance));
}

/// An instance on the origin node comes first, regardless of coordinates.
fn own_first(instances: &mut [CheckServiceNode], node: &str) {
    let is_it = |instance: &CheckServiceNode| instance.node.name.as_str().eq_ignore_ascii_case(node);
    if let Some(at) = instances.iter().take(NEAREST_DEPTH).position(is_it) {
        instances.swap(0, at);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lictor_runtime::SeededRng;
    use lictor_types::prepared_query::{PreparedService, QueryDns};
    use lictor_types::{Index, Node, NodeService};

    use super::*;

    fn query_result(origin: Option<&str>, nodes: &[(&str, u64)]) -> PreparedQueryFound {
        let instance = |name: &str| CheckServiceNode {
            node: Node {
                id: String::new(),
                name: name.parse().unwrap(),
                address: "10.0.0.1".into(),
                datacenter: "dc1".into(),
                tagged_addresses: BTreeMap::new(),
                meta: BTreeMap::new(),
                locality: None,
                create_index: Index(1),
                modify_index: Index(1),
            },
            service: NodeService::new("web".parse().unwrap()),
            checks: Vec::new(),
        };
        PreparedQueryFound {
            service: PreparedService::default(),
            dns: QueryDns::default(),
            rows: nodes.iter().map(|(name, _)| instance(name)).collect(),
            origin: origin.map(str::to_owned),
            distances: origin.map(|_| nodes.iter().map(|(_, far)| *far).collect()),
            failover: None,
        }
    }

    fn names(result: &PreparedQueryFound) -> Vec<&str> {
        result.rows.iter().map(|instance| instance.node.name.as_str()).collect()
    }

    #[test]
    fn nearest_come_first_ties_are_shuffled_and_unknown_come_last() {
        let nodes = [("far", 9), ("lost", u64::MAX), ("near", 1), ("middle-1", 5), ("middle-2", 5)];
        let mut firsts = [0, 0];
        for seed in 0..40 {
            let mut result = query_result(Some("elsewhere"), &nodes);
            arrange(&SeededRng::new(seed), &mut result, 0);
            let names = names(&result);
            assert_eq!((names[0], names[3], names[4]), ("near", "far", "lost"), "{names:?}");
            firsts[usize::from(names[1] == "middle-2")] += 1;
        }
        assert!(firsts.iter().all(|count| *count > 5), "{firsts:?}");
        let mut limited = query_result(Some("far"), &nodes);
        arrange(&SeededRng::new(1), &mut limited, 2);
        assert_eq!(names(&limited)[0], "far", "the node itself is the nearest");
        assert_eq!(limited.rows.len(), 2);
    }

    #[test]
    fn results_are_shuffled_without_origin() {
        let nodes = [("a", 0), ("b", 0), ("c", 0)];
        let firsts: std::collections::BTreeSet<String> = (0..40)
            .map(|seed| {
                let mut result = query_result(None, &nodes);
                arrange(&SeededRng::new(seed), &mut result, 0);
                names(&result)[0].to_owned()
            })
            .collect();
        assert_eq!(firsts.len(), 3);
    }
}
