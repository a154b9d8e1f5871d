//! The gauges of one datacenter, from its status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use lictor_crds::datacenter::ConsulDatacenter;

use super::DATACENTER_LABEL;
use super::exposition::Exposition;
use crate::k8s::names::Names;

/// Adds the gauges whose value is known.
pub(super) fn render(out: &mut Exposition, datacenter: &ConsulDatacenter, ghost_nodes: Option<usize>) {
    let Some(status) = &datacenter.status else { return };
    let name = Names::of(datacenter).full_name();
    let label = (DATACENTER_LABEL, name.as_str());
    for Condition { type_, status, reason, .. } in &status.conditions {
        let labels = [label, ("type", type_), ("status", status), ("reason", reason)];
        out.gauge("lictor_operator_datacenter_condition", &labels, 1);
    }
    if let Some(quorum) = &status.quorum {
        out.gauge("lictor_operator_datacenter_voters", &[label], quorum.voters);
        out.gauge("lictor_operator_datacenter_quorum_margin", &[label], quorum.healthy - quorum.needed);
    }
    if let Some(expiry) = status.tls.as_ref().and_then(|tls| tls.ca_not_after.parse::<Timestamp>().ok()) {
        out.gauge("lictor_operator_datacenter_ca_expiry_timestamp_seconds", &[label], expiry.as_second());
    }
    if let Some(backup) = &status.last_backup {
        let completed = backup.completed_at.0.as_second();
        out.gauge("lictor_operator_datacenter_last_backup_timestamp_seconds", &[label], completed);
    }
    if let Some(count) = ghost_nodes {
        out.gauge("lictor_operator_datacenter_ghost_nodes", &[label], count);
    }
}
