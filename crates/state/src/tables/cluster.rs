//! Cluster-wide state: identity, mesh CA, removed servers and service ownership.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use lictor_types::autopilot::{AutopilotConfig, AutopilotSet};
use lictor_types::ca::{CaRecord, CaReplacement, CaSettings};
use lictor_types::command::{ClusterIdentity, Effect, ServiceClaim};
use lictor_types::error::ErrorKind;
use lictor_types::issuer::{Issuer, IssuerChange};
use lictor_types::{ApiError, CaRoots, Index};

use super::Key;
use crate::changes::{Commit, Table};
use crate::indexes::Indexes;

#[derive(Clone, Default)]
pub(crate) struct Cluster {
    pub(crate) identity: Option<Arc<ClusterIdentity>>,
    pub(crate) authority: Option<Arc<CaRecord>>,
    pub(crate) issuer: Option<Arc<Issuer>>,
    /// The index of the issuer's last change, or 0.
    pub(crate) issuer_index: Index,
    pub(crate) written_ca_config: Option<Arc<str>>,
    pub(crate) autopilot: Option<Arc<AutopilotConfig>>,
    /// Raft ids of removed servers.
    pub(crate) removed_servers: OrdSet<Key>,
    /// Maps a lower-case service name to its Kubernetes namespace.
    pub(crate) claims: OrdMap<Key, Key>,
}

impl Cluster {
    pub(crate) fn initialize(&mut self, identity: &ClusterIdentity) -> Effect {
        match &self.identity {
            Some(known) if **known == *identity => Effect::Applied,
            Some(_) => Effect::NotApplied,
            None => {
                self.identity = Some(Arc::new(identity.clone()));
                Effect::Applied
            }
        }
    }

    pub(crate) fn initialize_ca(&mut self, commit: &mut Commit, indexes: &mut Indexes, authority: &CaRecord) -> Effect {
        if self.authority.is_some() {
            return Effect::NotApplied;
        }
        let mut authority = authority.clone();
        authority.root.create_index = commit.at;
        authority.root.modify_index = commit.at;
        self.authority = Some(Arc::new(authority));
        indexes.changed(commit, Table::Authority, Key::from(""));
        Effect::Applied
    }

    /// Rotates the CA only if the expected intermediate is still active. The proposer may have lost leadership or
    /// missed another rotation.
    pub(crate) fn replace_ca(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        replacement: &CaReplacement,
    ) -> Effect {
        let present = self.authority.as_deref().filter(|it| it.root.signing_key_id == replacement.follows);
        let Some(present) = present else { return Effect::NotApplied };
        let mut next = CaRecord { settings: present.settings.clone(), ..replacement.record.clone() };
        next.root.create_index = if next.root.id == present.root.id { present.root.create_index } else { commit.at };
        next.root.modify_index = commit.at;
        self.authority = Some(Arc::new(next));
        indexes.changed(commit, Table::Authority, Key::from(""));
        Effect::Applied
    }

    pub(crate) fn configure_ca(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        settings: &CaSettings,
    ) -> Result<Effect, ApiError> {
        settings.check().map_err(ApiError::bad_request)?;
        let Some(authority) = &self.authority else {
            return Err(ApiError::failed(
                "the mesh CA does not exist yet: the leader has not created it; retry shortly",
            ));
        };
        if self.issuer.is_some() && settings.root.is_some() {
            return Err(ApiError::bad_request("RootCert and PrivateKey cannot be used with an outside issuer"));
        }
        let old = authority.settings.clone().unwrap_or_default();
        // A custom root stays until another one replaces it.
        let root = settings.root.clone().or_else(|| old.root.clone());
        let settings = CaSettings { modify_index: old.modify_index, root, ..settings.clone() };
        let retired = authority.retired.as_ref().map_or(0, Vec::len);
        if authority.root_differs(&settings) && retired >= CaRecord::RETIRED_MAX {
            return Err(ApiError::failed(format!(
                "the mesh still trusts {retired} previous roots, which is the limit: rotate again once the \
                 oldest root's certificates have expired"
            )));
        }
        if settings == old {
            return Ok(Effect::Applied);
        }
        let settings = Some(CaSettings { modify_index: commit.at, ..settings });
        self.authority = Some(Arc::new(CaRecord { settings, ..CaRecord::clone(authority) }));
        indexes.changed(commit, Table::Authority, Key::from(""));
        Ok(Effect::Applied)
    }

    pub(crate) fn change_issuer(
        &mut self,
        commit: &mut Commit,
        indexes: &mut Indexes,
        change: &IssuerChange,
    ) -> Result<Effect, ApiError> {
        if change.follows != self.issuer_index {
            return Ok(Effect::NotApplied);
        }
        let mut next = Self { issuer: change.issuer.clone().map(Arc::new), issuer_index: commit.at, ..self.clone() };
        if let Some(settings) = &change.settings {
            next.configure_ca(commit, indexes, settings)?;
        } else if let Some(replacement) = &change.replacement {
            if next.replace_ca(commit, indexes, replacement) == Effect::NotApplied {
                return Ok(Effect::NotApplied);
            }
            // The key of a custom root leaves the state with its root.
            if let Some(settings) = next.authority.as_mut().and_then(|it| Arc::make_mut(it).settings.as_mut()) {
                settings.root = None;
            }
        }
        // This wakes the leader's task, which must not skip its backoff for its own error.
        if change.issuer.as_ref().is_none_or(|it| it.error.is_empty()) {
            commit.touch(Table::Authority, Key::from(""));
        }
        *self = next;
        Ok(Effect::Applied)
    }

    /// The public view of the mesh CA.
    pub(crate) fn roots(&self) -> Option<CaRoots> {
        self.authority.as_deref().map(CaRecord::roots)
    }

    pub(crate) fn claim(&mut self, claim: &ServiceClaim) -> Result<Effect, ApiError> {
        let service = Key::from(claim.service.to_ascii_lowercase());
        match self.claims.get(&service) {
            Some(owner) if **owner != *claim.namespace => Err(ApiError::new(
                ErrorKind::Conflict,
                format!(
                    "service {:?} belongs to namespace {owner:?} and cannot be claimed from namespace {:?}: one \
                     service belongs to one namespace. Name the service after another ServiceAccount, or bind another \
                     name with spec.inject.bindings[] {{namespace: {:?}, serviceAccount: ..., services: [...]}}",
                    claim.service, claim.namespace, claim.namespace
                ),
            )),
            Some(_) => Ok(Effect::Applied),
            None => {
                self.claims.insert(service, Key::from(&*claim.namespace));
                Ok(Effect::Applied)
            }
        }
    }

    pub(crate) fn release(&mut self, claim: &ServiceClaim) -> Effect {
        let service = Key::from(claim.service.to_ascii_lowercase());
        if self.claims.get(&service).is_none_or(|owner| **owner != *claim.namespace) {
            return Effect::NotApplied;
        }
        self.claims.remove(&service);
        Effect::Applied
    }

    pub(crate) fn set_autopilot(&mut self, commit: &mut Commit, indexes: &mut Indexes, set: &AutopilotSet) -> Effect {
        let stored = self.autopilot.as_ref();
        if set.cas.is_some_and(|cas| cas != stored.map_or(Index(0), |it| it.modify_index)) {
            return Effect::NotApplied;
        }
        let create_index = stored.map_or(commit.at, |it| it.create_index);
        let config = AutopilotConfig { create_index, modify_index: commit.at, ..set.config.clone() };
        self.autopilot = Some(Arc::new(config));
        indexes.changed(commit, Table::Autopilot, Key::from(""));
        Effect::Applied
    }

    pub(crate) fn remember_removed(&mut self, server_id: &str) -> Effect {
        self.removed_servers.insert(Key::from(server_id));
        Effect::Applied
    }
}
