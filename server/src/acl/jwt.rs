//! The `jwt` auth method: accepts JSON Web Tokens signed by a trusted key.

mod identity;
mod key_sets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::DecodingKey;
use lictor_agent_core::http_client;
use lictor_agent_core::jwt::{Algorithm, Unverified, audiences};
use lictor_runtime::Resolver;
use lictor_types::acl::method_config;
use lictor_types::json::Opaque;
use lictor_types::{ApiError, duration};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::login::Outsider;
pub(super) use identity::{is_complete, outsider};
pub(crate) use key_sets::KeySets;
pub(super) use key_sets::{Published, Source, is_confidential};

/// The auth method's `Type`.
pub(super) const KIND: &str = "jwt";
/// The default tolerance for clock skew.
const SKEW: Duration = Duration::from_secs(60);
/// The default leeway used to derive a missing `exp` or `nbf` claim.
const LEEWAY: Duration = Duration::from_secs(150);

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Config {
    #[serde(rename = "JWTValidationPubKeys")]
    public_keys: Vec<String>,
    #[serde(rename = "JWKSURL")]
    keys_url: String,
    #[serde(rename = "JWKSCACert")]
    keys_ca: String,
    #[serde(rename = "OIDCDiscoveryURL")]
    discovery_url: String,
    #[serde(rename = "OIDCDiscoveryCACert")]
    discovery_ca: String,
    #[serde(rename = "JWTSupportedAlgs")]
    algorithms: Vec<String>,
    pub(super) bound_audiences: Vec<String>,
    bound_issuer: String,
    claim_mappings: BTreeMap<String, String>,
    list_claim_mappings: BTreeMap<String, String>,
    expiration_leeway: Value,
    not_before_leeway: Value,
    clock_skew_leeway: Value,
}

/// Decodes an auth method's configuration. It skips unknown keys, which a stored method may have.
pub(super) fn decode<T: serde::de::DeserializeOwned>(config: &Opaque) -> Result<T, String> {
    lictor_config::decode::known_fields(method_config::normalized(config).into())
        .map_err(|error| format!("Config: {error}"))
}

impl Config {
    pub(super) fn read(config: &Opaque) -> Result<Self, String> {
        decode(config)
    }

    /// Whether a claim is mapped to the selector `of.key`, such as `list.groups`.
    pub(super) fn maps(&self, of: &str, key: &str) -> bool {
        let mappings = if of == "list" { &self.list_claim_mappings } else { &self.claim_mappings };
        mappings.values().any(|mapped| mapped == key)
    }

    /// The accepted algorithms. Only asymmetric ones are allowed.
    fn algorithms(&self) -> Result<Vec<Algorithm>, String> {
        if self.algorithms.is_empty() {
            return Ok(vec![Algorithm::RS256]);
        }
        let known =
            |name: &String| Algorithm::named(name).ok_or_else(|| format!("Invalid supported algorithm: {name}"));
        self.algorithms.iter().map(known).collect()
    }

    pub(super) fn source(&self) -> Source {
        let is_discovery = self.keys_url.is_empty();
        let (url, ca) =
            if is_discovery { (&self.discovery_url, &self.discovery_ca) } else { (&self.keys_url, &self.keys_ca) };
        Source { url: url.clone(), ca: ca.clone(), is_discovery }
    }

    fn own_keys(&self) -> Result<Vec<DecodingKey>, String> {
        let read = |(at, pem): (usize, &String)| {
            let pem = pem.as_bytes();
            let key = DecodingKey::from_rsa_pem(pem).or_else(|_| DecodingKey::from_ec_pem(pem));
            key.or_else(|_| DecodingKey::from_ed_pem(pem)).map_err(|_| {
                format!(
                    "error parsing public key JWTValidationPubKeys[{at}]: data does not contain any valid RSA, ECDSA, or \
                     ED25519 public keys"
                )
            })
        };
        self.public_keys.iter().enumerate().map(read).collect()
    }
}

/// Parses a Go duration or nanoseconds. Null and 0 select `otherwise`; a negative value disables the leeway.
fn leeway(value: &Value, otherwise: Duration) -> Result<Duration, String> {
    let text = match value {
        Value::Null => return Ok(otherwise),
        Value::Number(number) => {
            return Ok(match number.as_i64().unwrap_or_default() {
                0 => otherwise,
                nanos => Duration::from_nanos(u64::try_from(nanos).unwrap_or_default()),
            });
        }
        Value::String(text) => text,
        other => return Err(format!("{other} is not a duration")),
    };
    if text.starts_with('-') {
        return Ok(Duration::ZERO);
    }
    duration::parse(text).map(|it| if it.is_zero() { otherwise } else { it })
}

/// Validates the auth method's configuration.
pub(super) fn check(config: &Opaque) -> Result<(), String> {
    let config = Config::read(config)?;
    let sources = [config.public_keys.is_empty(), config.keys_url.is_empty(), config.discovery_url.is_empty()];
    if sources.iter().filter(|is_empty| !**is_empty).count() != 1 {
        return Err(
            "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\""
                .into(),
        );
    }
    config.algorithms()?;
    config.own_keys()?;
    for value in [&config.expiration_leeway, &config.not_before_leeway, &config.clock_skew_leeway] {
        leeway(value, SKEW)?;
    }
    for (name, ca) in [("JWKSCACert", &config.keys_ca), ("OIDCDiscoveryCACert", &config.discovery_ca)] {
        if !ca.is_empty() {
            http_client::roots_of(ca).map_err(|error| format!("{name}: {error}"))?;
        }
    }
    Ok(())
}

/// Verifies `token` and returns the identity in its claims.
pub(super) async fn verify(
    resolver: &Resolver,
    keys: &KeySets,
    config: &Opaque,
    token: &str,
    now: SystemTime,
) -> Result<Outsider, ApiError> {
    let config = Config::read(config).map_err(ApiError::failed)?;
    Ok(outsider(&config, &[&verified_claims(resolver, keys, &config, token, now).await?]))
}

pub(super) async fn verified_claims(
    resolver: &Resolver,
    keys: &KeySets,
    config: &Config,
    token: &str,
    now: SystemTime,
) -> Result<Map<String, Value>, ApiError> {
    let (claims, issuer) = signed_claims(resolver, keys, config, token).await?;

    check_types(&claims).map_err(invalid)?;
    check_times(config, &claims, now).map_err(invalid)?;
    check_origin(config, issuer.as_deref(), &claims).map_err(invalid)?;
    Ok(claims)
}

/// Checks only the signature. Returns the claims, and the issuer that discovery named.
pub(super) async fn signed_claims(
    resolver: &Resolver,
    keys: &KeySets,
    config: &Config,
    token: &str,
) -> Result<(Map<String, Value>, Option<String>), ApiError> {
    let algorithms = config.algorithms().map_err(ApiError::failed)?;
    let token = Unverified::parse(token, |algorithm| algorithms.contains(&algorithm)).map_err(invalid)?;

    let signed = if config.public_keys.is_empty() {
        signed_by_issuer(resolver, keys, &config.source(), &token).await?
    } else {
        token.claims_signed_by(config.own_keys().map_err(ApiError::failed)?.iter()).map(|claims| (claims, None))
    };
    signed.ok_or_else(|| invalid("no configured key matches its signature"))
}

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::permission_denied(format!("invalid JWT: {reason}"))
}

/// A restriction of another type would count as absent.
fn check_types(claims: &Map<String, Value>) -> Result<(), String> {
    for (name, value) in claims.iter().filter(|(_, value)| !value.is_null()) {
        let is_readable = match (name.as_str(), value) {
            ("exp" | "nbf" | "iat", _) => value.is_number(),
            ("aud", Value::Array(audiences)) => audiences.iter().all(Value::is_string),
            ("aud" | "azp", _) => value.is_string(),
            _ => true,
        };
        if !is_readable {
            return Err(format!("its claim {name} has the wrong type"));
        }
    }

    Ok(())
}

/// Returns the claims and the discovered issuer, if a published key signed `token`. Keys are fetched again if no cached
/// one did, because the issuer may have rotated them.
async fn signed_by_issuer(
    resolver: &Resolver,
    keys: &KeySets,
    source: &Source,
    token: &Unverified<'_>,
) -> Result<Option<(Map<String, Value>, Option<String>)>, ApiError> {
    let signed_by = |it: &Published| Some((it.keys.verify(token)?, it.issuer.clone()));
    if let Some(signed) = keys.cached(source).and_then(|keys| signed_by(&keys)) {
        return Ok(Some(signed));
    }
    let keys = keys.refresh(resolver, source).await;
    let keys = keys.map_err(|error| ApiError::failed(format!("failed to fetch the auth method's JWKS: {error}")))?;
    Ok(signed_by(&keys))
}

fn check_times(config: &Config, claims: &Map<String, Value>, now: SystemTime) -> Result<(), String> {
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = |name: &str| {
        let seconds = claims.get(name).and_then(Value::as_f64).filter(|it| *it > 0.0)?;
        Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
    };
    let (issued, not_before, expires) = (time("iat"), time("nbf"), time("exp"));
    if issued.or(not_before).or(expires).is_none() {
        return Err("it has no time claim: one of iat, nbf and exp is required".into());
    }
    let skew = leeway(&config.clock_skew_leeway, SKEW)?;
    // A missing time claim is derived from the others.
    let begins = match (not_before, issued, expires) {
        (Some(time), ..) | (None, Some(time), _) => time,
        (None, None, Some(time)) => time.saturating_sub(leeway(&config.not_before_leeway, LEEWAY)?),
        (None, None, None) => Duration::ZERO,
    };
    let expires_at = match expires {
        Some(time) => time,
        None => {
            let last = issued.max(not_before).unwrap_or_default();
            last.saturating_add(leeway(&config.expiration_leeway, LEEWAY)?)
        }
    };
    if now.saturating_add(skew) < begins {
        return Err("it is not valid yet".into());
    }
    if now > expires_at.saturating_add(skew) {
        return Err("it has expired".into());
    }
    Ok(())
}

/// Checks the issuer and the audience. `BoundIssuer` overrides the issuer that discovery named.
fn check_origin(config: &Config, discovered: Option<&str>, claims: &Map<String, Value>) -> Result<(), String> {
    let issuer = claims.get("iss").and_then(Value::as_str).unwrap_or_default();
    let expected = Some(&*config.bound_issuer).filter(|it| !it.is_empty()).or(discovered);
    // Google documents both spellings of its issuer.
    let is_google = issuer == "accounts.google.com" && expected == Some("https://accounts.google.com");
    if let Some(expected) = expected.filter(|expected| *expected != issuer && !is_google) {
        return Err(format!("it is issued by {issuer:?} and not by {expected:?}"));
    }
    let audiences = audiences(claims);
    match (config.bound_audiences.is_empty(), audiences.is_empty()) {
        (true, true) => Ok(()),
        (true, false) => Err("it is for an audience, but the auth method has no BoundAudiences".into()),
        (false, _) if audiences.iter().any(|it| config.bound_audiences.iter().any(|bound| bound == it)) => Ok(()),
        (false, _) => Err(format!("it is for {audiences:?} and not for one of {:?}", config.bound_audiences)),
    }
}
