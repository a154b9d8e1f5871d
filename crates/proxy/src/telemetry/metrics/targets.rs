//! Gauges of the instances and pooled connections of upstream targets. They are read at each scrape.

use std::collections::BTreeMap;

use lictor_runtime::metrics::prometheus::{Encoder, Family};
use lictor_types::traffic::{Counts, Edge};

/// The most upstream targets whose instances and pools are reported.
const TARGETS_MAX: usize = 100;

const INSTANCES: Family = Family::new("lictor_sidecar_instances", "An upstream's instances, by state.");
const POOL_CONNECTIONS: Family =
    Family::new("lictor_sidecar_pool_connections", "HTTP connections to an upstream, by state.");

/// Something that has upstream targets.
pub(crate) trait ReportTargets: Send + Sync {
    /// Adds each of its targets to `gauges`.
    fn report(&self, gauges: &mut TargetGauges);

    /// Adds the instances that it avoids to the edges of `summary`.
    fn report_avoided(&self, summary: &mut BTreeMap<Edge, Counts>);
}

/// The gauges of one scrape, by peer.
#[derive(Default)]
pub(crate) struct TargetGauges(BTreeMap<String, PeerGauges>);

/// Several backends and upstreams may lead to one target and share its pools. The keys make each count once.
#[derive(Default)]
struct PeerGauges {
    /// By datacenter.
    instances: BTreeMap<String, [usize; 4]>,
    /// By the pool's id.
    pools: BTreeMap<usize, [usize; 2]>,
}

impl TargetGauges {
    /// Adds a target's healthy, avoided, ejected and unhealthy `instances`, and each pool's id with its idle and
    /// active connections.
    pub(crate) fn add(
        &mut self,
        name: &str,
        datacenter: &str,
        instances: [usize; 4],
        pools: impl Iterator<Item = (usize, [usize; 2])>,
    ) {
        let peer = self.0.entry(name.to_ascii_lowercase()).or_default();
        peer.instances.insert(datacenter.to_owned(), instances);
        peer.pools.extend(pools);
    }

    pub(super) fn render(&self, out: &mut Encoder) {
        for (peer, PeerGauges { instances, pools }) in self.0.iter().take(TARGETS_MAX) {
            for (at, state) in ["healthy", "avoided", "ejected", "unhealthy"].into_iter().enumerate() {
                let total: usize = instances.values().map(|counts| counts[at]).sum();
                out.gauge(INSTANCES, &[("peer", peer), ("state", state)], total);
            }
            for (at, state) in ["idle", "active"].into_iter().enumerate() {
                let total: usize = pools.values().map(|counts| counts[at]).sum();
                out.gauge(POOL_CONNECTIONS, &[("peer", peer), ("state", state)], total);
            }
        }
    }
}
