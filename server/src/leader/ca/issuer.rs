//! Users' commands for the outside issuer of the mesh CA. They run on the leader.
//!
//! ```text
//! request (its key is sealed) ─> the issuer signs ─> chain verified and stored ─> root announced ─> active
//! ```
//!
//! Invariants
//! - Only a verified chain is stored, and only a configuration of Vault that has worked.
//! - Each step follows from stored state, so a new leader continues.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_agent_core::serf::Pools;
use lictor_config::ca::VaultConfig;
use lictor_identity::{MeshCa, SealKey, bundle, certificate_facts};
use lictor_runtime::{Clock, Resolver, Rng};
use lictor_state::access::{Authorized, LeaderTask};
use lictor_state::published::Published;
use lictor_state::{ExtendedChange, Store};
use lictor_types::ca::{CaRecord, CaSettings};
use lictor_types::error::ErrorKind;
use lictor_types::issuer::{self, Issuer, IssuerChange, IssuerCommand, IssuerRequest, IssuerStatus, Provider};
use lictor_types::{ApiError, Credential, Report, Requirement, Resource, Timestamp};
use serde_json::json;

use super::vault::{Purpose, Vault};
use super::{SEAL_CONTEXT_ROOT, failed, is_issued, opened};
use crate::cluster::Cluster;
use crate::datacenter::ServerSettings;
use crate::datacenter::writer::RaftWriter;
use crate::features::Features;
use crate::operations::stored_ca;
use crate::options::ServerOptions;
use crate::permissions::Permissions;
use crate::shared::Shared;
use crate::wan::OtherDatacenters;

const SEAL_CONTEXT_VAULT: &[u8] = b"mesh-authority/vault";

/// Verifies and stores what certifies the mesh CA from outside: a custom root, Vault, or any other issuer.
pub(crate) struct Issuers {
    /// Resolves the address of Vault.
    resolver: Option<Resolver>,
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    writer: Arc<RaftWriter>,
    features: Arc<Features>,
    pub(super) published: Arc<Published>,
    pools: Arc<Pools>,
    remote_datacenters: Arc<OtherDatacenters>,
    pub(super) seal: Arc<SealKey>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) rng: Arc<dyn Rng>,
    pub(super) settings: Arc<ServerSettings>,
    options: Arc<ServerOptions>,
}

impl Issuers {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        writer: &Arc<RaftWriter>,
        features: &Arc<Features>,
    ) -> Self {
        Self {
            resolver: shared.logins.resolver.clone(),
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            writer: Arc::clone(writer),
            features: Arc::clone(features),
            published: Arc::clone(&shared.published),
            pools: Arc::clone(&shared.pools),
            remote_datacenters: Arc::clone(&shared.remote_datacenters),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
            settings: Arc::clone(&shared.settings),
            options: Arc::clone(&shared.options),
        }
    }

    pub(crate) async fn execute(&self, credential: &Credential, command: IssuerCommand) -> Result<(), ApiError> {
        self.cluster.fresh().await?;
        self.cluster.wait_for_setup().await;
        self.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
        self.store(self.change_for(command).await?).await
    }

    pub(super) async fn change_for(&self, command: IssuerCommand) -> Result<IssuerChange, ApiError> {
        self.options.require_mesh()?;
        if let Some(primary) = &self.settings.primary {
            return Err(ApiError::bad_request(format!(
                "the primary datacenter {primary} signs this one's CA: set the issuer there"
            )));
        }
        let store = self.published.load();
        if store.issuer_index().0 == 0 {
            self.features.require(issuer::FEATURE, "an outside issuer").await?;
        }
        let record = stored_ca(&store)?;
        let settings = record.settings.clone().unwrap_or_default();
        let mut issuer = store.issuer().cloned().unwrap_or_default();
        issuer.error.clear();
        let mut change = IssuerChange::new(store.issuer_index(), None);
        match command {
            IssuerCommand::Configure(settings, provider) => {
                change.issuer = self.configured(record, issuer, &settings, provider).await?;
                change.settings = Some(self.prepared_ca_settings(settings)?);
            }
            IssuerCommand::Request { name, new_key } => {
                if !name.is_empty() && name != issuer.name {
                    issuer = Issuer::default();
                    issuer.name = name;
                }
                // A retry must not invalidate a request that is at its issuer.
                if issuer.request.as_ref().is_none_or(|it| new_key && it.sealed_key == record.sealed_root_key) {
                    issuer.request = Some(self.new_request(record, &settings, new_key)?);
                }
                change.issuer = Some(issuer);
            }
            IssuerCommand::Install(chain) => {
                let absent = || ApiError::bad_request("no signing request is open: run `lictor connect ca csr` first");
                let request = issuer.request.as_mut().ok_or_else(absent)?;
                issuer.warnings = logged(self.accept_chain(record, &settings, request, &chain.secret).await?);
                change.issuer = Some(issuer);
            }
            IssuerCommand::Remove => {}
            _ => return Err(lictor_rpc::extension::unsupported()),
        }
        Ok(change)
    }

    async fn configured(
        &self,
        record: &CaRecord,
        mut issuer: Issuer,
        settings: &CaSettings,
        provider: Provider,
    ) -> Result<Option<Issuer>, ApiError> {
        if !issuer.name.is_empty() && provider != Provider::External {
            let name = &issuer.name;
            return Err(ApiError::bad_request(format!(
                "spec.meshIssuerRef selects {name}: remove it, or write the Provider \"external\""
            )));
        }
        let Provider::Vault(written) = provider else {
            issuer.sealed_vault.clear();
            return Ok(Some(issuer).filter(|_| provider == Provider::External));
        };
        let mut config = decode_vault(written.secret.as_bytes())?;
        let stored = self.vault_of(&issuer)?;
        // Clients write back what they have read. After any other change, the secrets could reach another server.
        config.token = config.token.trim().to_owned();
        if stored.clone().is_some_and(|stored| stored == config || stored.without_secrets() == config) {
            return Ok(Some(issuer));
        }

        let is_same_engine = stored.as_ref().is_some_and(|stored| engine_of(stored) == engine_of(&config));
        let purpose = if is_same_engine { Purpose::NewSettings } else { Purpose::NewEngine };
        let mut request = self.new_request(record, settings, false)?;
        let signed = self.vault(&config)?.sign(&request.csr_pem, settings, purpose).await?;
        let warnings = self.accept_chain(record, settings, &mut request, &signed.chain).await?;

        // For a new token, the signature has only proved its policy.
        if stored.is_none_or(|stored| stored.without_secrets() != config.clone().without_secrets()) {
            issuer.request = Some(request);
            issuer.warnings = logged([signed.warnings, warnings].concat());
        }

        if !config.intermediate_path.is_empty() {
            tracing::warn!("IntermediatePKIPath has no effect: the servers hold the CA's key and sign leaves");
        }
        let sealed = self.seal.seal(json!(config).to_string().as_bytes(), SEAL_CONTEXT_VAULT);
        issuer.sealed_vault = sealed.map_err(|error| failed(&error))?;
        Ok(Some(issuer))
    }

    /// A renewal retains the key unless `new_key` is set, so no proxy or peer has to learn a root.
    pub(super) fn new_request(
        &self,
        record: &CaRecord,
        settings: &CaSettings,
        new_key: bool,
    ) -> Result<IssuerRequest, ApiError> {
        let new_key = new_key || !is_issued(record) || record.root_differs(settings);
        if new_key && record.retired.iter().flatten().count() >= CaRecord::RETIRED_MAX {
            return Err(ApiError::failed(
                "the mesh trusts too many previous roots: retry once the oldest one's leaves have expired",
            ));
        }
        let key_bits = new_key.then(|| settings.key_bits());
        let request = opened(record, &self.seal)?.issuer_request(key_bits, self.clock.now(), &*self.rng);
        let request = request.map_err(|error| failed(&error))?;
        let sealed_key = if new_key {
            self.seal.seal(request.key_pem.as_bytes(), SEAL_CONTEXT_ROOT).map_err(|error| failed(&error))?
        } else {
            record.sealed_root_key.clone()
        };
        Ok(IssuerRequest::new(request.csr_pem, sealed_key))
    }

    /// Verifies `chain`, adds it to `request`, and returns the warnings about it.
    pub(super) async fn accept_chain(
        &self,
        record: &CaRecord,
        settings: &CaSettings,
        request: &mut IssuerRequest,
        chain: &str,
    ) -> Result<Vec<String>, ApiError> {
        // It is stored unsealed, and a leader of 0.4.0 reads only plain PEM.
        let chain = bundle::to_pem(chain.as_bytes()).map_err(|cause| rejected(&cause))?;
        let (next, warnings) = self.issued_ca(record, settings, request, &chain)?;
        let datacenters = self.remote_datacenters.list(&self.pools, &self.settings.datacenter).await;
        if matches!(datacenters, Report::Datacenters(all) if all.len() > 1) {
            next.check_room_for_secondaries().map_err(|cause| rejected(&cause))?;
        }

        request.chain_pem = Some(chain);
        Ok(warnings)
    }

    pub(super) fn issued_ca(
        &self,
        record: &CaRecord,
        settings: &CaSettings,
        request: &IssuerRequest,
        chain: &str,
    ) -> Result<(MeshCa, Vec<String>), ApiError> {
        let key = self.seal.unseal(&request.sealed_key, SEAL_CONTEXT_ROOT).map_err(|error| failed(&error))?;
        let leaf_lifetime = Duration::from_secs(settings.leaf_seconds);
        opened(record, &self.seal)?
            .with_issued(chain, &String::from_utf8_lossy(&key), leaf_lifetime, self.clock.now(), &*self.rng)
            .map_err(|cause| rejected(&cause))
    }

    pub(super) async fn store(&self, change: IssuerChange) -> Result<(), ApiError> {
        let change = Authorized::system(LeaderTask::Authority, ExtendedChange::Issuer(Box::new(change)));
        let is_applied = self.writer.propose_extended(self.features.request_id().await, change).await?;
        is_applied.then_some(()).ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "the issuer has just changed"))
    }

    pub(super) fn vault<'a>(&'a self, config: &'a VaultConfig) -> Result<Vault<'a>, ApiError> {
        Vault::new(self.resolver.as_ref(), config)
    }

    pub(super) fn vault_of(&self, issuer: &Issuer) -> Result<Option<VaultConfig>, ApiError> {
        if issuer.sealed_vault.is_empty() {
            return Ok(None);
        }
        unsealed_vault(&self.seal, &issuer.sealed_vault).map(Some)
    }

    pub(crate) fn status(&self, store: &Store) -> Result<Option<Box<IssuerStatus>>, ApiError> {
        let Some(issuer) = store.issuer().filter(|_| self.settings.primary.is_none()) else { return Ok(None) };
        let record = stored_ca(store)?;
        let vault = self.vault_of(issuer)?;
        let mut status = Box::<IssuerStatus>::default();
        status.provider = if vault.is_some() { issuer::VAULT } else { issuer::EXTERNAL }.into();
        status.vault = json!(vault.map(VaultConfig::without_secrets)).to_string();
        status.name.clone_from(&issuer.name);
        status.error.clone_from(&issuer.error);
        status.warnings.clone_from(&issuer.warnings);
        status.lifetime_seconds = record.settings.clone().unwrap_or_default().intermediate_seconds();
        if let Some(renew_at) = renewal_time(record) {
            status.not_after.clone_from(&record.root.not_after);
            status.renew_at = Timestamp::from(renew_at).to_rfc3339();
        }
        match &issuer.request {
            Some(request) if request.chain_pem.is_none() => status.request.clone_from(&request.csr_pem),
            request => status.installing = request.is_some(),
        }
        Ok(Some(status))
    }
}

/// Halfway from the installation to the expiry, so that an issuer that backdates causes no loop. `None` for a built-in CA.
pub(super) fn renewal_time(record: &CaRecord) -> Option<SystemTime> {
    let root = certificate_facts(&record.root.root_cert).ok().filter(|_| is_issued(record))?;
    Some(root.not_before + root.not_after.duration_since(root.not_before).ok()? / 2)
}

/// Logs the warnings about a chain, and returns them as they are stored.
pub(super) fn logged(warnings: Vec<String>) -> Option<Vec<String>> {
    for warning in &warnings {
        tracing::warn!(warning, "the issuer's chain for the mesh CA is accepted with a warning");
    }

    Some(warnings).filter(|warnings| !warnings.is_empty())
}

/// The address is no part of it: another node of the same Vault must not get a root where an engine has been moved.
fn engine_of(config: &VaultConfig) -> [&str; 2] {
    let namespace = if config.root_namespace.is_empty() { &config.namespace } else { &config.root_namespace };
    [namespace, &config.root_path].map(|path| path.trim_matches('/'))
}

/// Unseals the stored settings of Vault.
pub(crate) fn unsealed_vault(seal: &SealKey, sealed: &[u8]) -> Result<VaultConfig, ApiError> {
    decode_vault(&seal.unseal(sealed, SEAL_CONTEXT_VAULT).map_err(|error| failed(&error))?)
}

/// Another agent has sent it, so it is validated again.
fn decode_vault(json: &[u8]) -> Result<VaultConfig, ApiError> {
    VaultConfig::take_from(&mut lictor_config::decode::parse(json)?)
}

fn rejected(cause: &dyn std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("the issuer's chain is rejected, and the current CA stays: {cause}"))
}
