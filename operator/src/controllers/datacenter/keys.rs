//! A datacenter's keys and certificates: reuses existing ones and generates missing ones. Pure, given time and
//! randomness.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_identity::CaError;
use lictor_runtime::Rng;
use lictor_types::token::ANONYMOUS_SECRET;
use serde_json::json;

use super::certificate::{self, Certificate};
use super::fetch::{ObservedKeys, ObservedSecret, SecretData};
use super::server_ca::CaState;
use super::{build, federation};
use crate::k8s::names::Names;
use crate::servers::Credentials;

/// Length of the seal key and of gossip keys.
const KEY_BYTES: usize = 32;

/// All keys of a datacenter. The Secrets that outlive it have data here only if it must be written.
pub(super) struct Keys {
    /// See [`CaState`].
    pub server_ca: Option<SecretData>,
    /// `seal.key`.
    pub seal_key: Option<SecretData>,
    /// `token`, `acl.json`.
    pub bootstrap_token: Option<SecretData>,
    pub server_tls: Certificate,
    /// The token of DNS queries, if `spec.dns.enabled` is set.
    pub dns_token: Option<String>,
    /// The token with which each server writes its own node, unless `spec.servers.extraConfig` sets one.
    pub agent_token: Option<String>,
    /// How often a CA rotation has needed a restart of the servers.
    pub restarts: u32,
    /// Filled in by [`federation::prepare`].
    pub federation: federation::State,
}

/// Keys or certificates could not be loaded or generated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeysError {
    /// The CA could not be created or parsed, or failed to sign.
    #[error("failed to use the server CA in Secret {secret}")]
    Ca {
        /// Name of the Secret.
        secret: String,
        /// The CA error.
        #[source]
        source: CaError,
    },
    /// A Secret lacks a key.
    #[error("Secret {secret} has no valid {key:?}: restore it, or delete the Secret if the datacenter is new")]
    Incomplete {
        /// Name of the Secret.
        secret: String,
        /// The key.
        key: &'static str,
    },
}

/// Credentials for querying the servers, if a CA is known. A lost or overwritten Secret must not hide a healthy quorum,
/// so they include the CAs that the servers have loaded, and fall back to the anonymous token.
pub(super) fn credentials(observed: &ObservedKeys) -> Option<Credentials> {
    let stored = observed.server_ca.as_ref().and_then(|secret| CaState::read(&secret.data).ok());
    let mut ca_pem = stored.map(|ca_state| ca_state.bundle()).unwrap_or_default();
    let loaded = observed.server_tls.as_ref().and_then(|secret| string(&secret.data, "ca.crt"));
    ca_pem.extend(loaded.filter(|loaded| !ca_pem.contains(loaded)));
    let token = observed.bootstrap_token.as_ref().and_then(|secret| string(&secret.data, "token"));
    if ca_pem.is_empty() {
        return None;
    }

    let is_management = token.is_some();
    Some(Credentials { ca_pem, token: token.unwrap_or_else(|| ANONYMOUS_SECRET.to_owned()), is_management })
}

/// The trimmed UTF-8 value of `key`, if it is not empty.
pub(super) fn string(data: &SecretData, key: &str) -> Option<String> {
    let value = data.get(key)?;
    Some(std::str::from_utf8(value).ok()?.trim().to_owned()).filter(|string| !string.is_empty())
}

/// Reuses the keys in `observed` and generates the missing ones.
pub(super) fn complete(
    datacenter: &ConsulDatacenter,
    observed: &ObservedKeys,
    ca_state: &CaState,
    random: &dyn Rng,
    now: SystemTime,
) -> Result<Keys, KeysError> {
    let names = Names::new(datacenter);
    let is_stored =
        observed.server_ca.as_ref().is_some_and(|stored| CaState::read(&stored.data).as_ref() == Ok(ca_state));
    let server_tls = certificate::complete(datacenter, observed, ca_state, now)
        .map_err(|source| KeysError::Ca { secret: names.server_ca(), source })?
        .ok_or_else(|| KeysError::Incomplete { secret: names.server_ca(), key: "ca.key" })?;
    let seal_key = is_missing(observed.seal_key.as_ref(), names.seal_key(), "seal.key")?
        .then(|| secret([("seal.key", &random_key(random))]));
    let bootstrap_token = is_missing(observed.bootstrap_token.as_ref(), names.bootstrap_token(), "token")?.then(|| {
        let token = random.uuid();
        let configuration = json!({ "acl": { "tokens": { "initial_management": token } } }).to_string();
        secret([("token", &token), ("acl.json", &configuration)])
    });
    let token = |stored: &Option<ObservedSecret>| {
        stored.as_ref().and_then(|secret| string(&secret.data, "token")).unwrap_or_else(|| random.uuid())
    };
    let dns_token = datacenter.spec.dns.enabled.then(|| token(&observed.dns_token));
    let agent_token = build::needs_agent_token(datacenter).then(|| token(&observed.agent_token));
    let (server_ca, restarts) = ((!is_stored).then(|| ca_state.data()), ca_state.record.restarts);
    Ok(Keys {
        server_ca,
        seal_key,
        bootstrap_token,
        server_tls,
        dns_token,
        agent_token,
        restarts,
        federation: federation::State::default(),
    })
}

/// A new 256-bit key, in base64.
pub(super) fn random_key(random: &dyn Rng) -> String {
    let mut bytes = [0; KEY_BYTES];
    random.fill(&mut bytes);
    BASE64.encode(bytes)
}

pub(super) fn secret<const N: usize>(entries: [(&str, &str); N]) -> SecretData {
    BTreeMap::from(entries.map(|(key, value)| (key.to_owned(), value.as_bytes().to_vec())))
}

/// Whether the Secret must be created. One that exists without `key` is an error.
fn is_missing(observed: Option<&ObservedSecret>, secret: String, key: &'static str) -> Result<bool, KeysError> {
    match observed {
        Some(observed) if string(&observed.data, key).is_none() => Err(KeysError::Incomplete { secret, key }),
        observed => Ok(observed.is_none()),
    }
}
