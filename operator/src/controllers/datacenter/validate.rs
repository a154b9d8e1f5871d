//! Decides whether a datacenter may be reconciled. Pure.
//!
//! The CRD schema rejects invalid specs. This module checks what depends on existing resources.

use lictor_crds::v1alpha1::ConsulDatacenter;

use super::fetch::Observed;
use super::observation::UNKNOWN_DOMAIN;
use super::state::{Record, State};
use super::{build, confirmation};
use crate::k8s::names::Names;

/// Why a datacenter is not reconciled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValidationError {
    /// `spec.paused` is set.
    #[error("reconciliation is paused; set spec.paused to false to resume")]
    Paused,
    /// The Secret with the seal key is missing.
    #[error(
        "Secret {secret} is missing, and neither the volumes nor the backups can be read without it: restore it from your \
         saved copy, and restart no server until then. Without a copy, the only way on is to delete this \
         ConsulDatacenter, its volumes and its Secrets, which destroys the data"
    )]
    SealKeyLost {
        /// Name of the Secret.
        secret: String,
    },
    /// Secrets that protect no data are missing.
    #[error(
        "the data is intact, but Secret {secrets} must be restored from your saved copy; apply no other. Without a copy, \
         the operator can generate what is missing and restart the servers ({consequence}): {command}"
    )]
    KeyLost {
        /// Names of the Secrets.
        secrets: String,
        /// What regenerating them breaks.
        consequence: String,
        /// The command that confirms it.
        command: String,
    },
    /// The datacenter has had state, and no server has it.
    #[error(
        "this datacenter has had state, and no server's volume has it. Bring the volumes back, or restore a backup with \
         a ConsulRestore or spec.restoreFrom. To give up the state, start empty and then restart the meshed pods: \
         {command}"
    )]
    StateLost {
        /// The command that confirms an empty start.
        command: String,
    },
    /// The servers hold another state than the datacenter had.
    #[error(
        "the servers hold another state than this datacenter had, such as the empty one of an unfinished restore. \
         Restore a backup with a ConsulRestore or spec.restoreFrom, unless one is running. To give up the old state \
         and go on with this one: {command}"
    )]
    StateReplaced {
        /// The command that confirms it.
        command: String,
    },
    /// The CA of the servers' certificate has expired.
    #[error(
        "the server CA expired at {at}, and no client accepts the servers: increase spec.tls.rotation, or renew the CA \
         that spec.tls names, and then restart the meshed pods"
    )]
    CaExpired {
        /// The time of the expiry.
        at: String,
    },
    /// `spec.servers.podTemplate` is invalid.
    #[error("invalid spec.servers.podTemplate: {0}")]
    InvalidPodTemplate(String),
    /// `spec.servers.extraConfig` is invalid.
    #[error("invalid spec.servers.extraConfig: {0}")]
    InvalidConfig(String),
    /// The Secret of `spec.configSecretName` is missing or invalid.
    #[error("{0}")]
    InvalidSecretConfig(String),
    /// An alias has the name of another Service of the datacenter.
    #[error("invalid spec.expose.aliases: the operator uses the name {0} for another Service")]
    InvalidAlias(String),
    /// `spec.restoreFrom` cannot be restored.
    #[error("spec.restoreFrom: {}", .0.message)]
    Restore(crate::backup_job::task::Problem),
}

impl ValidationError {
    /// The `reason` of the resulting condition.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Paused => "Paused",
            Self::SealKeyLost { .. } | Self::KeyLost { .. } => "KeyLost",
            Self::StateLost { .. } => "StateLost",
            Self::StateReplaced { .. } => "StateReplaced",
            Self::CaExpired { .. } => "CaExpired",
            Self::InvalidPodTemplate(_) => "InvalidPodTemplate",
            Self::InvalidConfig(_) | Self::InvalidSecretConfig(_) => "InvalidConfig",
            Self::InvalidAlias(_) => "InvalidAlias",
            Self::Restore(problem) => problem.reason.as_str(),
        }
    }
}

/// A Secret that protects no data, so that the operator can generate it again.
struct ReplaceableSecret {
    name: String,
    is_missing: bool,
    /// What regenerating it breaks.
    consequence: &'static str,
}

/// Checks that the datacenter is not paused, has valid aliases and has not lost a key.
pub(super) fn validate(
    datacenter: &ConsulDatacenter,
    observed: &Observed,
    state: &State,
) -> Result<(), ValidationError> {
    if datacenter.spec.paused {
        return Err(ValidationError::Paused);
    }

    let names = Names::new(datacenter);
    let own_services = [names.server(), names.client(), names.dns()];
    if let Some(alias) = datacenter.spec.expose.aliases.iter().find(|alias| own_services.contains(alias)) {
        return Err(ValidationError::InvalidAlias(alias.clone()));
    }

    // A new datacenter has no keys yet, and a later step generates them.
    if !has_had_keys(datacenter, observed, state) {
        return Ok(());
    }
    if observed.keys.seal_key.is_none() {
        return Err(ValidationError::SealKeyLost { secret: names.seal_key() });
    }

    check_replaceable_secrets(datacenter, observed, &names)
}

fn has_had_keys(datacenter: &ConsulDatacenter, observed: &Observed, state: &State) -> bool {
    let bootstrapped = datacenter.status.as_ref().is_some_and(|status| status.bootstrapped);
    // Keys are created before the first volume, so a volume implies keys, possibly of an earlier resource with this
    // name.
    let has_volumes = observed.claims.iter().any(|claim| claim.metadata.deletion_timestamp.is_none());
    // Its backups need its seal key too, also after the state is given up. A restore may name another Secret for it.
    let has_had_state = matches!(&state.record, Record::Id(id) | Record::Discarded(id) if id != UNKNOWN_DOMAIN)
        && !datacenter.awaits_restore();

    bootstrapped || has_volumes || has_had_state
}

/// Fails if the server CA or the bootstrap token is lost, until a user confirms that the operator replaces it.
fn check_replaceable_secrets(
    datacenter: &ConsulDatacenter,
    observed: &Observed,
    names: &Names,
) -> Result<(), ValidationError> {
    let replaceable = [
        ReplaceableSecret {
            name: names.server_ca(),
            is_missing: observed.keys.server_ca.is_none(),
            consequence: "meshed pods must restart, and other clients need the new CA",
        },
        ReplaceableSecret {
            name: names.bootstrap_token(),
            is_missing: observed.keys.bootstrap_token.is_none(),
            consequence: "the old token stays valid until you delete it",
        },
    ];

    let mut missing = Vec::new();
    let mut consequences = Vec::new();
    for secret in replaceable.iter().filter(|secret| secret.is_missing) {
        missing.push(secret.name.clone());
        consequences.push(secret.consequence);
    }
    if missing.is_empty() {
        return Ok(());
    }

    // The StatefulSet changes only after all new Secrets are stored, so the code outlasts a reconcile that fails in
    // between. It does not cover a Secret that is lost later.
    let generation = observed.stateful_set.as_ref().and_then(|set| set.metadata.generation);
    let require = |secrets: &[String]| {
        let subject = format!("{:?} {generation:?} {secrets:?}", build::config_digest(observed));
        confirmation::require(datacenter, "new-secrets", &subject)
    };

    // A code for both Secrets still counts after one of them has been stored.
    let both = replaceable.map(|secret| secret.name);
    if require(&both).is_ok() {
        return Ok(());
    }

    require(&missing).map_err(|command| ValidationError::KeyLost {
        secrets: missing.join(" and Secret "),
        consequence: consequences.join("; "),
        command,
    })
}
