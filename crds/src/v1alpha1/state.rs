//! Whether the servers hold the datacenter's state. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::spec::ConsulDatacenter;
use super::status::ConsulDatacenterStatus;

/// The annotation of a `ConsulDatacenter` that confirms an action. A condition's message has the value.
pub const CONFIRM_ANNOTATION: &str = "lictor.dev/confirm";

/// The identity of the stored state, and whether the servers hold it.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct StateStatus {
    /// The identity of the state, derived from the mesh's trust domain. An empty start changes it, and a restore
    /// brings back that of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// `Present`; `Lost` if every server has an empty volume; `Replaced` if the servers hold another state;
    /// `Restoring` until `spec.restoreFrom` is restored.
    pub phase: StatePhase,
    /// A digest of the `spec.restoreFrom` that has been restored, and so is not restored again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
}

/// Whether the servers hold the datacenter's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum StatePhase {
    /// They do, as far as is known.
    #[default]
    Present,
    /// Every server has an empty volume.
    Lost,
    /// They hold another state, such as the empty one of an abandoned restore.
    Replaced,
    /// They are empty until `spec.restoreFrom` is restored.
    Restoring,
}

impl ConsulDatacenter {
    /// Whether `spec.restoreFrom` has yet to be restored.
    pub fn awaits_restore(&self) -> bool {
        self.spec.restore_from.is_some() && self.status.as_ref().is_none_or(|status| status.restored_at.is_none())
    }

    /// False while the servers' state must not be served, saved or synced: it awaits a restore, or it is lost and no
    /// empty start is confirmed.
    pub fn has_its_state(&self) -> bool {
        !self.awaits_restore() && self.status.as_ref().is_none_or(ConsulDatacenterStatus::has_its_state)
    }

    /// Returns `status.state.id`.
    pub fn state_id(&self) -> Option<&str> {
        self.status.as_ref()?.state.as_ref()?.id.as_deref()
    }
}

impl ConsulDatacenterStatus {
    /// Like [`ConsulDatacenter::has_its_state`], as of the last reconcile.
    pub fn has_its_state(&self) -> bool {
        // An outdated CRD stores the conditions, but not `state`.
        let is_stalled = self.conditions.iter().any(|it| matches!(it.reason.as_str(), "StateLost" | "StateReplaced"));
        !is_stalled && self.state.as_ref().is_none_or(|state| state.phase == StatePhase::Present)
    }
}
