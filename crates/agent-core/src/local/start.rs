//! Startup: loads services and checks from configuration files and the data directory.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_config::{CheckDefinition, CheckSettings, Config, ServiceDefinition, SidecarPorts, TlsFiles};
use lictor_runtime::fs::Fs;
use lictor_runtime::{Clock, Resolver, Rng, Tasks};
use lictor_types::{ApiError, CheckId, CheckStatus, Credential, ServiceId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::check_tls::Trust;
use super::files::{Files, check_taken};
use super::journal::{JournalStore, PersistedCheck, PersistedState, PersistedStatus, Record};
use super::probe::Dialler;
use super::sidecar::Sidecars;
use super::state::LocalState;
use super::{Local, NodeFacts, batch, check_results, last_seen, runner};
use crate::agent::AgentIdentity;
use crate::tokens::{AgentTokens, TokenKind};

/// The inputs for starting [`Local`].
pub struct LocalSettings {
    /// The agent.
    pub identity: AgentIdentity,
    /// The node attributes to sync to the catalog.
    pub node: NodeFacts,
    /// For the node itself, and for services and checks that name no token.
    pub tokens: Arc<AgentTokens>,
    /// Whether tokens set through the API are persisted.
    pub persist_tokens: bool,
    /// Health check settings.
    pub settings: CheckSettings,
    /// The range assigned to sidecars registered without a port.
    pub sidecar_ports: SidecarPorts,
    /// The inclusive range on which proxies expose checks; `None` if disabled.
    pub exposed_ports: Option<(u16, u16)>,
    /// Instances from files.
    pub services: Vec<ServiceDefinition>,
    /// Checks from files.
    pub checks: Vec<CheckDefinition>,
    /// Where registrations are persisted; `None` keeps them in memory.
    pub data: Option<(Arc<dyn Fs>, PathBuf)>,
    /// Resolves the hosts of checks.
    pub resolver: Resolver,
    /// The agent's TLS files, if checks use them.
    pub check_tls: Option<TlsFiles>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// Owner of the tasks.
    pub tasks: Tasks,
}

impl LocalSettings {
    /// The settings that `config` gives.
    pub fn new(
        identity: AgentIdentity,
        config: &Config,
        fs: Arc<dyn Fs>,
        resolver: Resolver,
        clock: Arc<dyn Clock>,
        rng: Arc<dyn Rng>,
        tasks: Tasks,
    ) -> Self {
        Self {
            identity,
            node: NodeFacts::new(config),
            tokens: Arc::new(AgentTokens::of(config)),
            persist_tokens: config.acl.persist_tokens,
            settings: config.check_settings,
            sidecar_ports: config.ports.sidecars,
            exposed_ports: config.ports.exposed,
            services: config.services.clone(),
            checks: config.checks.clone(),
            data: config.data_dir.clone().map(|directory| (fs, directory)),
            resolver,
            check_tls: config.check_tls.clone(),
            clock,
            rng,
            tasks,
        }
    }
}

impl Local {
    /// Loads the configured and persisted definitions, and starts the checks.
    ///
    /// # Errors
    /// The data directory is unusable, or a definition from a file is invalid.
    pub fn start(settings: LocalSettings) -> io::Result<Arc<Self>> {
        let store = match &settings.data {
            Some((fs, directory)) => Some(JournalStore::open(Arc::clone(fs), directory, &settings.identity.node_id)?),
            None => None,
        };
        let (changes, waiting) = mpsc::channel(batch::WAITING_MAX);
        let local = Arc::new(Self {
            identity: settings.identity,
            node: Mutex::new(settings.node),
            tokens: settings.tokens,
            persist_tokens: settings.persist_tokens,
            settings: Mutex::new(settings.settings),
            sidecar_ports: settings.sidecar_ports,
            exposed_ports: settings.exposed_ports,
            sidecars: Sidecars::default(),
            dialler: Dialler::new(settings.resolver, Trust::new(settings.check_tls)),
            rng: settings.rng,
            tasks: settings.tasks.child(),
            store,
            changes,
            added: Mutex::default(),
            max_services: super::SERVICES_MAX.into(),
            replacing_token: tokio::sync::Mutex::new(()),
            files: Mutex::default(),
            state: Mutex::new(LocalState::default()),
            running: Mutex::new(BTreeMap::new()),
            expiries: Mutex::default(),
            datacenter: watch::channel(None).0,
            changed: watch::channel(0).0,
            synced: watch::channel(0).0,
            alone_since: Mutex::default(),
            syncing: AtomicBool::new(false),
            combines_writes: AtomicBool::new(false),
            postpones_syncs: AtomicBool::new(false),
            was_away: AtomicBool::new(false),
        });
        local.load_tokens()?;
        let now = settings.clock.unix_millis();
        local.store.as_ref().map_or(Ok(()), |store| store.inherit(now))?;
        let persisted = local.store.as_ref().map(JournalStore::load).transpose()?.unwrap_or_default();
        for service in &persisted.services {
            if let Err(error) = local.take_service(&service.definition) {
                tracing::error!(%error, "failed to restore a persisted service");
            }
        }
        local.load_files(settings.services, settings.checks).map_err(|error| io::Error::other(error.text))?;
        let away = last_seen::away(persisted.alive, now);
        let had_checks = persisted.alive.is_some() || !persisted.checks.is_empty() || !persisted.statuses.is_empty();
        local.was_away.store(had_checks && !away.is_zero(), Ordering::Release);
        local.load_persisted_checks(persisted, away)?;
        if let Some(store) = local.store.clone() {
            // Not cancelled on shutdown, and awaited with the agent, because it persists the stop time last.
            settings.tasks.spawn_to_end(last_seen::note(Arc::clone(&local), store, settings.clock));
        }
        local.tasks.spawn(batch::carry_out_all(Arc::clone(&local), waiting));
        local.tasks.spawn(check_results::reap(Arc::clone(&local)));
        Ok(local)
    }

    /// Restores persisted checks. A definition in a file wins, and the persisted one is dropped. The status is restored
    /// unless the downtime `away` has made it stale.
    fn load_persisted_checks(self: &Arc<Self>, mut persisted: PersistedState, away: Duration) -> io::Result<()> {
        let services = persisted.services.iter().map(|service| service.definition.id_text());
        let of_a_file = |id: &&str| id.parse().is_ok_and(|id: ServiceId| self.files.lock().services.contains_key(&id));
        let mut lost: Vec<Record> = services.filter(of_a_file).map(|id| Record::ServiceGone(id.into())).collect();
        for mut check in persisted.checks {
            let Ok(id) = check.definition.id_text().parse::<CheckId>() else { continue };
            if self.files.lock().checks.contains_key(&id) {
                let status = PersistedStatus { check: id.to_string(), status: check.status, output: check.output };
                lost.extend(check_taken(&status));
                persisted.statuses.push(status);
                continue;
            }
            if check.status != CheckStatus::Critical && last_seen::outlasts(away, &check.definition) {
                let output =
                    if check.definition.ttl.is_some() { runner::expired(&check.output) } else { String::new() };
                check = PersistedCheck { status: CheckStatus::Critical, output, ..check };
                // Persist this, so that the old status does not return after a shorter restart.
                lost.push(Record::Check(Box::new(check.clone())));
            }
            let PersistedCheck { definition, status, output } = check;
            if !definition.service_id.is_empty() && self.service_named(&definition.service_id).is_none() {
                tracing::warn!(check = %id, service = definition.service_id, "dropping orphaned persisted check");
                lost.push(Record::CheckGone(id.to_string()));
                continue;
            }
            // The configuration may no longer allow this check.
            let allowed = self.may_run(&definition, true);
            if let Err(error) = allowed.and_then(|()| self.take_check(definition, true)) {
                tracing::warn!(check = %id, %error, "failed to restore a persisted check; dropping it");
                lost.push(Record::CheckGone(id.to_string()));
                continue;
            }
            self.state.lock().restore(&id, status, &output, Instant::now());
        }
        for PersistedStatus { check, status, output } in persisted.statuses {
            let Ok(id) = check.parse::<CheckId>() else { continue };
            let counts = |check: &CheckDefinition| check.kind() == "ttl" && !last_seen::outlasts(away, check);
            if self.files.lock().checks.get(&id).is_some_and(counts) {
                self.state.lock().restore(&id, status, &output, Instant::now());
            } else {
                lost.push(Record::StatusGone(check));
            }
        }
        self.restore_ports(persisted.exposed);

        let Some(store) = &self.store else { return Ok(()) };
        match store.append(&lost) {
            // The next start derives the same records again.
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                tracing::warn!(%error, "the data directory is full, so this agent accepts no registrations");
                store.distrust_statuses();
                Ok(())
            }
            result => result,
        }
    }

    fn load_files(
        self: &Arc<Self>,
        services: Vec<ServiceDefinition>,
        checks: Vec<CheckDefinition>,
    ) -> Result<(), ApiError> {
        let services = self.with_sidecars(&services)?;
        let files = Files::of(&services, &checks)?;
        files.checks.values().try_for_each(|check| self.may_run(check, false))?;
        *self.files.lock() = files;
        for service in services {
            let of_it = service.all_checks();
            self.take_service(&service)?;
            for check in of_it {
                self.take_check(check, false)?;
            }
        }
        for check in checks {
            self.must_have_service(&check.service_id)?;
            self.take_check(check, false)?;
        }
        Ok(())
    }

    fn load_tokens(&self) -> io::Result<()> {
        let Some(store) = self.store.as_ref().filter(|_| self.persist_tokens) else { return Ok(()) };
        for (name, secret) in store.load_tokens()? {
            if let Some(kind) = TokenKind::named(&name) {
                self.tokens.keep(kind, Credential::new(secret));
            }
        }
        Ok(())
    }
}
