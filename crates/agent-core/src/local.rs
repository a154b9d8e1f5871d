//! The agent's local services and checks: registered through the API or configuration files, checked here, and synced
//! to the catalog.
//!
//! ```text
//! API, files ──register──> Local ──changes──> anti-entropy ──Datacenter──> catalog
//!                            ^  │                └─ full sync at startup, on reconnect, and every minute or two
//!                observe ────┘  └─start/stop──> runner ──> probe (network or script), TTL or alias
//! ```
//!
//! Invariants
//! - An acknowledged change is on disk, if there is a data directory. It is also in the catalog, unless no server
//!   accepted writes for eight seconds, in which case it is still being retried.
//! - Only changes are sent. Catalog entries of this node that are unknown here are removed, except the leader's own.
//! - Each check has one task, which stops when the check is removed. The numbers of services and checks are bounded.
//! - No script runs unless the configuration allows scripts for the definition's source.

mod alias;
mod anti_entropy;
mod batch;
mod check_results;
mod check_tls;
mod consul_import;
mod diff;
mod exposed;
mod files;
mod health;
mod journal;
mod last_seen;
mod maintenance;
mod mass_expiry;
mod probe;
mod registration;
mod runner;
mod sidecar;
mod start;
mod state;
mod thresholds;
mod transaction;
#[doc(hidden)]
pub mod unsynced;
mod warnings;
mod webhook;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use lictor_config::{CheckSettings, Config, Host, TlsFiles};
use lictor_rpc::SharedDatacenter;
use lictor_runtime::{Rng, Tasks};
use lictor_types::{ApiError, CheckId, Credential, HealthCheck, Locality, NodeService, ServiceId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::agent::AgentIdentity;
use crate::tokens::{AgentTokens, TokenKind};
use batch::{Added, Change};
use files::Files;
use journal::JournalStore;
use runner::Running;
use state::LocalState;

#[doc(hidden)]
pub use diff::POD_READY_CHECK;
pub use health::ServiceHealth;
use lictor_config::registration::sidecar::SidecarPorts;
pub use mass_expiry::{Expiries, Group, Verdict};
pub use registration::{unknown_check, unknown_service};
pub use start::LocalSettings;
pub use webhook::ask_url;

/// The default of `limits.max_services`.
pub const SERVICES_MAX: usize = 65_536;
/// The limit on checks that follows from it.
pub const CHECKS_MAX: usize = CHECKS_PER_SERVICE * SERVICES_MAX;
const CHECKS_PER_SERVICE: usize = 2;
/// How long a change waits for the catalog before it is acknowledged anyway. Matches the RPC hold timeout.
const SETTLE_LIMIT: Duration = Duration::from_secs(8);
/// The shorter wait once servers have been unreachable for [`SETTLE_LIMIT`]. A recovered server responds within it.
const SETTLE_LIMIT_ALONE: Duration = Duration::from_millis(500);

/// The node attributes that are synced to the catalog and can change on reload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// Node meta, including the version.
    pub meta: BTreeMap<String, String>,
    /// The node's region and zone.
    pub locality: Option<Locality>,
}

impl NodeFacts {
    /// Reads the attributes from `config`.
    pub fn new(config: &Config) -> Self {
        Self { meta: crate::agent::node_meta(config), locality: config.locality.clone() }
    }
}

/// The agent's own services and checks.
pub struct Local {
    identity: AgentIdentity,
    node: Mutex<NodeFacts>,
    tokens: Arc<AgentTokens>,
    persist_tokens: bool,
    settings: Mutex<CheckSettings>,
    sidecar_ports: SidecarPorts,
    exposed_ports: Option<(u16, u16)>,
    sidecars: sidecar::Sidecars,
    dialler: probe::Dialler,
    rng: Arc<dyn Rng>,
    tasks: Tasks,
    store: Option<JournalStore>,
    /// Queue to the task that applies changes.
    changes: mpsc::Sender<Change>,
    added: Mutex<Added>,
    max_services: AtomicUsize,
    /// Held while a token is persisted and activated, so that both happen in the same order.
    replacing_token: tokio::sync::Mutex<()>,
    /// Definitions from configuration files.
    files: Mutex<Files>,
    state: Mutex<LocalState>,
    running: Mutex<BTreeMap<CheckId, Running>>,
    expiries: Mutex<Expiries>,
    /// The catalog, once anti-entropy has started.
    datacenter: watch::Sender<Option<SharedDatacenter>>,
    /// Counts changes.
    changed: watch::Sender<u64>,
    /// The latest change that the catalog has accepted or rejected.
    synced: watch::Sender<u64>,
    /// Since when no server has been reachable for writes; `None` while one is.
    alone_since: Mutex<Option<Instant>>,
    syncing: AtomicBool,
    /// Whether anti-entropy combines its writes; see [`Local::combine_writes`].
    combines_writes: AtomicBool,
    /// See [`Local::postpone_syncs`].
    postpones_syncs: AtomicBool,
    /// Whether the agent had checks before it started, and was down for so long that their results may be wrong.
    was_away: AtomicBool,
}

impl Local {
    /// Waits until the catalog is available.
    async fn datacenter(&self) -> SharedDatacenter {
        let mut current = self.datacenter.subscribe();
        loop {
            if let Some(datacenter) = current.borrow_and_update().clone() {
                return datacenter;
            }
            if current.changed().await.is_err() {
                // Unreachable, because `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Stops checks and anti-entropy, for an agent that is leaving.
    pub async fn stop(&self, limit: Duration) {
        self.tasks.stop(limit).await;
        self.running.lock().clear();
    }

    /// Every instance by id.
    pub fn services(&self) -> BTreeMap<ServiceId, NodeService> {
        self.state.lock().services.iter().map(|(id, entry)| (id.clone(), entry.service.clone())).collect()
    }

    /// One instance.
    pub fn service(&self, id: &ServiceId) -> Option<NodeService> {
        self.state.lock().services.get(id).map(|entry| entry.service.clone())
    }

    /// Whether an instance is defined or runs on this machine, so that its ID means another instance elsewhere.
    #[doc(hidden)]
    pub fn is_of_this_machine(&self, service: &NodeService) -> bool {
        self.is_own_address(&service.address)
            || service.id.as_ref().is_some_and(|id| self.files.lock().services.contains_key(id))
    }

    /// Whether an IP address or a host name stands for this machine. An empty one does.
    #[doc(hidden)]
    pub fn is_own_address(&self, address: &str) -> bool {
        static HOST: LazyLock<Host> = LazyLock::new(Host::of_this_machine);
        let identity = &self.identity;

        // Agents on loopback all share one machine.
        if identity.address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            return false;
        }
        if identity.tagged_addresses.values().chain([&identity.address]).any(|own| own == address) {
            return true;
        }
        if let Ok(ip) = address.parse::<IpAddr>() {
            return ip.is_loopback() || ip.is_unspecified() || HOST.addresses.iter().any(|own| own.address == ip);
        }

        let first_label = |name: &str| name.split('.').next().map(str::to_ascii_lowercase);
        ["", "localhost", identity.node_name.as_str(), &HOST.name].map(first_label).contains(&first_label(address))
    }

    /// Applies `limits.max_services`.
    #[doc(hidden)]
    pub fn limit_services(&self, limit: Option<u32>) {
        self.max_services.store(limit.map_or(SERVICES_MAX, |limit| limit as usize), Ordering::Relaxed);
    }

    /// Every check by id.
    pub fn checks(&self) -> BTreeMap<CheckId, HealthCheck> {
        self.state.lock().checks.iter().map(|(id, entry)| (id.clone(), entry.check.clone())).collect()
    }

    /// One check.
    pub fn check(&self, id: &CheckId) -> Option<HealthCheck> {
        self.state.lock().checks.get(id).map(|entry| entry.check.clone())
    }

    /// Returns a counter that increments on every change to a service or check.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Returns the agent's own ACL tokens.
    pub fn tokens(&self) -> Arc<AgentTokens> {
        Arc::clone(&self.tokens)
    }

    /// Replaces one of the agent's tokens, and persists it if token persistence is enabled.
    ///
    /// # Errors
    /// The token cannot be persisted; nothing has changed.
    pub async fn replace_token(&self, kind: TokenKind, token: Credential) -> Result<(), ApiError> {
        let Some(store) = self.store.clone().filter(|_| self.persist_tokens) else {
            self.tokens.replace(kind, token);
            return Ok(());
        };
        let _replacing = self.replacing_token.lock().await;
        let mut persisted = self.tokens.persisted();
        persisted.insert(kind.name().to_owned(), token.secret.clone());
        let written = tokio::task::spawn_blocking(move || store.keep_tokens(&persisted)).await;
        batch::persist_result(written.unwrap_or_else(|error| Err(io::Error::other(error))))?;
        self.tokens.keep(kind, token);
        Ok(())
    }

    fn service_named(&self, id: &str) -> Option<NodeService> {
        self.service(&id.parse().ok()?)
    }

    /// Returns the node attributes that are synced to the catalog.
    pub fn node(&self) -> NodeFacts {
        self.node.lock().clone()
    }

    /// Replaces the node attributes and syncs them if they changed.
    pub fn set_node(&self, facts: NodeFacts) {
        let is_same = std::mem::replace(&mut *self.node.lock(), facts.clone()) == facts;
        if !is_same {
            self.state.lock().node_changed();
            self.note_change();
        }
    }

    /// Returns the current check settings.
    fn settings(&self) -> CheckSettings {
        *self.settings.lock()
    }

    /// Replaces the check settings, effective from each check's next run.
    pub fn set_settings(&self, settings: CheckSettings) {
        *self.settings.lock() = settings;
    }

    /// Replaces the TLS files of checks that use the agent's certificate.
    pub fn set_tls_files(&self, files: &TlsFiles) {
        self.dialler.trust.set_files(files);
    }

    fn note_change(&self) {
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// If the catalog may have check results from before a downtime, a future that waits for the next complete sync.
    #[doc(hidden)]
    pub fn outdated_checks_synced(&self) -> Option<impl Future<Output = ()> + use<>> {
        if !self.was_away.load(Ordering::Acquire) {
            return None;
        }

        let mut synced = self.synced.subscribe();
        Some(async move {
            // An error means that the agent is stopping.
            let _ = synced.changed().await;
        })
    }

    /// Waits until all changes so far are synced to the catalog, or until the timeout.
    async fn settle(&self) {
        if !self.syncing.load(Ordering::Acquire) {
            return;
        }
        let change = *self.changed.borrow();
        let mut synced = self.synced.subscribe();
        let alone = self.alone_since.lock().map(|since| since.elapsed()).unwrap_or_default();
        let limit = SETTLE_LIMIT.saturating_sub(alone).max(SETTLE_LIMIT_ALONE);
        // A timeout loses nothing: anti-entropy keeps retrying the change.
        let _ = tokio::time::timeout(limit, synced.wait_for(|synced| *synced >= change)).await;
    }
}
