//! Optional server settings, which default to the behavior of a server without them.

use std::path::PathBuf;
use std::sync::Arc;

use lictor_config::{Config, Extensions, InitialTokens};
use lictor_types::{ApiError, Command, Query};
use parking_lot::RwLock;

use crate::policy_hold::PolicyHold;

/// Settings beside [`crate::core::CoreSettings`].
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerOptions {
    /// The tokens that a new cluster starts with.
    pub(crate) initial_tokens: InitialTokens,
    /// The first label of a new mesh's trust domain, instead of the cluster id.
    pub(crate) mesh_cluster_id: Option<String>,
    /// `connect.enabled = false`. The mesh CA still exists, because it signs client agents.
    pub(crate) is_mesh_disabled: bool,
    /// `enable_wan_relay = false`.
    pub(crate) is_wan_relay_disabled: bool,
    /// Without a `bootstrap_expect` of its own, the server does not count toward that of another either.
    pub(crate) only_joins: bool,
    /// The memory that the server may use, if it is known. The default limit on watches follows from it.
    pub(crate) memory_bytes: Option<u64>,
    /// Where the audit log stores how far it has written. `None` without a data directory.
    pub(crate) audit_position_file: Option<PathBuf>,
    /// Withholds policy after a restore, if an operator manages it.
    pub(crate) policy_hold: PolicyHold,
    /// Read at each use, because a reload replaces them.
    pub(crate) extensions: Arc<RwLock<Extensions>>,
    /// Wakes the CA's leader task when `extensions` are replaced.
    pub(crate) reloaded: Arc<tokio::sync::Notify>,
    /// The same for the audit log's task.
    pub(crate) audit_reloaded: Arc<tokio::sync::Notify>,
}

impl ServerOptions {
    pub(crate) fn of(config: &Config) -> Self {
        let was_damaged = config.data_dir.as_deref().is_some_and(crate::quarantine::was_damaged);
        // The operator withholds a bootstrap by `bootstrap_expect = 0` (decision 0064).
        let is_on_kubernetes = config.kubernetes_login_file.is_some();

        Self {
            initial_tokens: config.initial_tokens.clone(),
            mesh_cluster_id: config.mesh_cluster_id.clone(),
            is_mesh_disabled: !config.mesh_enabled,
            is_wan_relay_disabled: !config.wan_relay_enabled,
            only_joins: config.read_replica || was_damaged || is_on_kubernetes,
            memory_bytes: None,
            audit_position_file: config.data_dir.as_ref().map(|data| data.join(crate::audit_log::POSITION_FILE)),
            // Without a mesh there is no proxy, and the operator notices no restore.
            policy_hold: PolicyHold::new(config.kubernetes_login_file.as_deref().filter(|_| config.mesh_enabled)),
            extensions: Arc::default(),
            reloaded: Arc::default(),
            audit_reloaded: Arc::default(),
        }
    }

    /// Fails with Consul's error if the mesh is disabled.
    pub(crate) fn require_mesh(&self) -> Result<(), ApiError> {
        if self.is_mesh_disabled {
            return Err(ApiError::failed("Connect must be enabled in order to use this endpoint"));
        }
        Ok(())
    }

    /// Rejects a query of the mesh if it is disabled. As in Consul, config entries stay available.
    pub(crate) fn admit_query(&self, query: &Query) -> Result<(), ApiError> {
        match query {
            Query::Selected(selected) => self.admit_query(&selected.query),
            Query::CaRoots
            | Query::AuthoritySettings
            | Query::Intentions
            | Query::IntentionExact(_)
            | Query::IntentionMatch(_)
            | Query::IntentionCheck(_)
            | Query::DiscoveryChain(_) => self.require_mesh(),
            _ => Ok(()),
        }
    }

    /// Like [`Self::admit_query`], for a command.
    pub(crate) fn admit_command(&self, command: &Command) -> Result<(), ApiError> {
        match command {
            Command::IntentionUpsert(_) | Command::IntentionDelete(_) | Command::AuthorityConfigure(_) => {
                self.require_mesh()
            }
            _ => Ok(()),
        }
    }
}
