//! A datacenter's keys and certificates: reuses existing ones and generates missing ones. Pure, given time and
//! randomness.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use k8s_openapi::jiff::Timestamp;
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_identity::{CaError, ServerCa, ServerCertificateRequest};
use lictor_runtime::Rng;
use serde_json::json;

use super::fetch::{FoundKeys, FoundSecret, SecretData};
use super::whole_second;
use crate::names::{DNS_DOMAIN, Names, RENEW_AFTER};
use crate::server_client::Access;

/// Lifetime of the server certificate.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Percentage of its lifetime after which the certificate is renewed.
const RENEW_AT_PERCENT: u32 = 60;
/// Length of the seal key.
const KEY_BYTES: usize = 32;

/// All keys of a datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    /// `ca.crt`, `ca.key`.
    pub server_ca: RetainedData,
    /// `ca.crt`, `tls.crt`, `tls.key`.
    pub server_tls: SecretData,
    /// Renewal time of the server certificate.
    pub renew_after: String,
    /// `seal.key`.
    pub seal_key: RetainedData,
    /// `token`, `acl.json`.
    pub bootstrap_token: RetainedData,
    /// The token of DNS queries, if `spec.dns.enabled` is set.
    pub dns_token: Option<String>,
}

/// The data of a create-once Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetainedData {
    /// The Secret's data.
    pub data: SecretData,
    /// Whether the data was just generated, so the Secret must be created.
    pub fresh: bool,
}

/// Keys or certificates could not be loaded or generated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeysError {
    /// The CA could not be created or parsed, or failed to sign.
    #[error("failed to use the server CA in Secret {secret}")]
    Authority {
        /// Name of the Secret.
        secret: String,
        /// The CA error.
        #[source]
        source: CaError,
    },
    /// A Secret lacks a key.
    #[error("Secret {secret} has no value for {key:?}: restore it, or delete the Secret if the datacenter is new")]
    Incomplete {
        /// Name of the Secret.
        secret: String,
        /// The key.
        key: &'static str,
    },
}

/// Credentials for querying the servers, if the Secrets exist.
pub(super) fn access(found: &FoundKeys) -> Option<Access> {
    let ca_pem = text(&found.server_ca.as_ref()?.data, "ca.crt")?;
    Some(Access { ca_pem, token: text(&found.bootstrap_token.as_ref()?.data, "token")? })
}

/// The trimmed UTF-8 value of `key`, if it is not empty.
pub(crate) fn text(data: &SecretData, key: &str) -> Option<String> {
    let value = data.get(key)?;
    Some(std::str::from_utf8(value).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Reuses the keys in `found` and generates the missing ones.
pub(super) fn complete(
    datacenter: &ConsulDatacenter,
    found: &FoundKeys,
    random: &dyn Rng,
    now: SystemTime,
) -> Result<Keys, KeysError> {
    let names = Names::of(datacenter);
    let in_authority = |source| KeysError::Authority { secret: names.server_ca(), source };
    let (authority, server_ca) = match &found.server_ca {
        Some(FoundSecret { data, .. }) => {
            let part = |key: &'static str| {
                // Normalize trailing whitespace, which a restore may change: certificates are compared as strings.
                let text = text(data, key).map(|text| text + "\n");
                text.ok_or_else(|| KeysError::Incomplete { secret: names.server_ca(), key })
            };
            let authority = ServerCa::from_pem(&part("ca.crt")?, &part("ca.key")?).map_err(in_authority)?;
            (authority, RetainedData { data: data.clone(), fresh: false })
        }
        None => {
            let authority = ServerCa::create(&datacenter.spec.datacenter, DNS_DOMAIN, now).map_err(in_authority)?;
            let data = secret([("ca.crt", authority.certificate_pem()), ("ca.key", authority.key_pem())]);
            (authority, RetainedData { data, fresh: true })
        }
    };
    let (server_tls, renew_after) = match usable_certificate(found.server_tls.as_ref(), &authority, now) {
        Some(kept) => kept,
        None => issue(datacenter, &names, &authority, now).map_err(in_authority)?,
    };
    let seal_key = match &found.seal_key {
        Some(FoundSecret { data, .. }) if text(data, "seal.key").is_none() => {
            return Err(KeysError::Incomplete { secret: names.seal_key(), key: "seal.key" });
        }
        Some(FoundSecret { data, .. }) => RetainedData { data: data.clone(), fresh: false },
        None => {
            let mut bytes = [0; KEY_BYTES];
            random.fill(&mut bytes);
            RetainedData { data: secret([("seal.key", BASE64.encode(bytes).as_str())]), fresh: true }
        }
    };
    let bootstrap_token = match &found.bootstrap_token {
        Some(FoundSecret { data, .. }) if text(data, "token").is_none() => {
            return Err(KeysError::Incomplete { secret: names.bootstrap_token(), key: "token" });
        }
        Some(FoundSecret { data, .. }) => RetainedData { data: data.clone(), fresh: false },
        None => {
            let token = random.uuid();
            let configuration = json!({ "acl": { "tokens": { "initial_management": token } } }).to_string();
            RetainedData {
                data: secret([("token", token.as_str()), ("acl.json", configuration.as_str())]),
                fresh: true,
            }
        }
    };
    let dns_token = datacenter.spec.dns.enabled.then(|| {
        found.dns_token.as_ref().and_then(|secret| text(&secret.data, "token")).unwrap_or_else(|| random.uuid())
    });
    Ok(Keys { server_ca, server_tls, renew_after, seal_key, bootstrap_token, dns_token })
}

/// The existing certificate, if this CA issued it and it is not due for renewal.
fn usable_certificate(
    found: Option<&FoundSecret>,
    authority: &ServerCa,
    now: SystemTime,
) -> Option<(SecretData, String)> {
    let FoundSecret { data, annotations, .. } = found?;
    let renew_after = annotations.get(RENEW_AFTER)?;
    let due: Timestamp = renew_after.parse().ok()?;
    let whole = ["tls.crt", "tls.key"].into_iter().all(|key| text(data, key).is_some());
    let ours = text(data, "ca.crt")? == authority.certificate_pem().trim();
    (whole && ours && now < SystemTime::from(due)).then(|| (data.clone(), renew_after.clone()))
}

fn issue(
    datacenter: &ConsulDatacenter,
    names: &Names,
    authority: &ServerCa,
    now: SystemTime,
) -> Result<(SecretData, String), CaError> {
    let mut request = ServerCertificateRequest::new(&datacenter.spec.datacenter, DNS_DOMAIN);
    request.dns_names = names.certificate_names();
    request.ip_addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
    request.valid_for = CERTIFICATE_LIFETIME;
    let issued = authority.sign_server(&request, now)?;
    let data = secret([
        ("ca.crt", authority.certificate_pem()),
        ("tls.crt", issued.chain_pem.as_str()),
        ("tls.key", issued.key_pem.as_str()),
    ]);
    Ok((data, renewal_time(now, CERTIFICATE_LIFETIME, authority.not_after())))
}

/// The renewal time of a certificate issued at `now`, formatted for the annotation.
pub(crate) fn renewal_time(now: SystemTime, lifetime: Duration, authority_ends: SystemTime) -> String {
    let left = authority_ends.duration_since(now).unwrap_or_default();
    let due = now + lifetime.min(left) * RENEW_AT_PERCENT / 100;
    whole_second(due).to_string()
}

pub(super) fn secret<const N: usize>(entries: [(&str, &str); N]) -> SecretData {
    BTreeMap::from(entries.map(|(key, value)| (key.to_owned(), value.as_bytes().to_vec())))
}
