//! The leader's gauges of each peering.

use lictor_peering::PeeringState;
use lictor_runtime::metrics::{Gauge, LabeledGauge};

use super::Peerings;
use crate::raft::Role;

/// A peering that no peer has dialled yet, or that is being deleted, has none.
pub(crate) fn gauges(peerings: &Peerings) -> Vec<LabeledGauge> {
    let mut gauges = Vec::new();
    if peerings.consensus.status().role != Role::Leader {
        return gauges;
    }
    let store = peerings.published.load();
    let streams = peerings.streams();
    for peering in store.peerings().filter(|it| !matches!(it.state, PeeringState::Pending | PeeringState::Deleting)) {
        let labels = vec![("peer_id", peering.id.clone()), ("peer_name", peering.name.clone())];
        let mut add = |name, value| gauges.push((Gauge { name, value }, labels.clone()));
        add("peering.healthy", f64::from(u8::from(peering.state == PeeringState::Active)));
        add("peering.exported_services", store.exported_to(&peering.name).len() as f64);
        if let Some(received) = streams.get(&peering.name).and_then(|stream| stream.last_receive) {
            add("peering.last_message_age", peerings.now().0.saturating_sub(received.0) as f64);
        }
    }
    gauges.sort_by_key(|(gauge, _)| gauge.name);
    gauges
}
