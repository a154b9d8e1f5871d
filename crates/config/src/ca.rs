//! Settings of the mesh CA, as `connect.ca_config` and the CA configuration endpoint spell them.

mod vault;

use std::time::Duration;

use lictor_identity::RootPair;
use lictor_types::ca::{CaSettings, GivenRoot};
use lictor_types::issuer::{EXTERNAL, Provider, VAULT};
use lictor_types::{ApiError, Credential, duration};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::decode::{self, Names};
#[doc(hidden)]
pub use vault::{VaultAuth, VaultConfig};

/// The built-in provider: the servers store the keys, sealed.
pub const PROVIDER: &str = "consul";
/// The key type of all mesh certificates.
pub const KEY_TYPE: &str = "ec";
/// The keys of `Config` that hold no secret, including two without effect.
const PUBLIC_KEYS: [&str; 9] = [
    "CSRMaxConcurrent",
    "CSRMaxPerSecond",
    "ClusterID",
    "IntermediateCertTTL",
    "LeafCertTTL",
    "PrivateKeyBits",
    "PrivateKeyType",
    "RootCertTTL",
    "RotationPeriod",
];

/// The request body. Read-only fields that Consul clients send back are accepted and ignored.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[allow(dead_code, reason = "read-only fields that clients send back are accepted and ignored")]
struct ConfigurationBody {
    provider: String,
    config: ConfigBody,
    state: Option<Value>,
    force_without_cross_signing: bool,
    create_index: u64,
    modify_index: u64,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
struct ConfigBody {
    #[serde(rename = "LeafCertTTL", with = "duration::optional")]
    leaf_cert_ttl: Option<Duration>,
    #[serde(rename = "IntermediateCertTTL", with = "duration::optional")]
    intermediate_cert_ttl: Option<Duration>,
    #[serde(rename = "RootCertTTL", with = "duration::optional")]
    root_cert_ttl: Option<Duration>,
    private_key_type: Option<String>,
    private_key_bits: Option<u32>,
    #[serde(rename = "CSRMaxPerSecond")]
    csr_max_per_second: Option<f64>,
    #[serde(rename = "CSRMaxConcurrent")]
    csr_max_concurrent: Option<u32>,
    private_key: Option<String>,
    root_cert: Option<String>,
}

/// Parses the body of `PUT /v1/connect/ca/configuration`.
///
/// # Errors
/// 400: the body is malformed, or holds a setting that cannot take effect.
pub fn from_request(body: &[u8]) -> Result<CaSettings, ApiError> {
    settings(decode::decode(body, Names::SnakeToo)?)
}

/// Like [`from_request`], for any provider.
#[doc(hidden)]
pub fn with_provider(mut body: Value) -> Result<(CaSettings, Provider), ApiError> {
    let name = decode::text_field(&body, "Provider").to_owned();
    let provider = match &*name {
        PROVIDER => Provider::BuiltIn,
        EXTERNAL => Provider::External,
        VAULT => {
            let config = body.as_object_mut().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case("Config"));
            let vault = VaultConfig::take_from(config.map_or(&mut Value::Null, |(_, config)| config))?;
            Provider::Vault(Credential::new(json!(vault).to_string()))
        }
        // The error must name the provider, not one of its keys.
        _ => return Err(unknown_provider(&name)),
    };
    let body = decode::from_value(body, Names::SnakeToo)?;
    Ok((settings(ConfigurationBody { provider: PROVIDER.into(), ..body })?, provider))
}

/// The keys of a request's `Config` that [`CaSettings`] covers, as they are written. It lacks the root and its key.
#[doc(hidden)]
pub fn written_settings(body: &Value) -> Map<String, Value> {
    let config = body.as_object().into_iter().flatten().find(|(key, _)| key.eq_ignore_ascii_case("Config"));
    let mut config = config.and_then(|(_, config)| config.as_object()).cloned().unwrap_or_default();

    config.retain(|key, _| PUBLIC_KEYS.iter().any(|public| public.eq_ignore_ascii_case(&key.replace('_', ""))));
    config
}

fn unknown_provider(name: &str) -> ApiError {
    ApiError::bad_request(format!("unknown CA provider {name:?}: use {PROVIDER:?}, {VAULT:?} or {EXTERNAL:?}"))
}

/// Parses `connect.ca_config` from a configuration file. It has the format of the endpoint's `Config` field.
///
/// # Errors
/// The same errors as the endpoint, but for lifetimes that only Consul accepts. The first leader checks whether a custom
/// root suits the mesh and is valid for long enough.
pub(crate) fn from_file(config: Value, warnings: &mut Vec<String>) -> Result<CaSettings, String> {
    let body = json!({ "Provider": PROVIDER, "Config": config });
    let mut body: ConfigurationBody = decode::from_value(body, Names::SnakeToo).map_err(|error| error.text)?;

    let least = Duration::from_secs(CaSettings::INTERMEDIATE_SECONDS_MIN);
    let config = &mut body.config;
    for (key, lifetime) in
        [("intermediate_cert_ttl", &mut config.intermediate_cert_ttl), ("root_cert_ttl", &mut config.root_cert_ttl)]
    {
        if lifetime.is_some_and(|lifetime| lifetime < least) {
            *lifetime = Some(least);
            warnings.push(format!(
                "connect.ca_config.{key} is raised to its minimum of {}, three times the life of an agent's certificate",
                duration::format(least)
            ));
        }
    }

    let settings = settings(body).map_err(|error| error.text)?;
    if let Some(root) = &settings.root {
        RootPair::from_pem(&root.certificate, &root.key).map_err(|error| error.to_string())?;
    }
    Ok(settings)
}

fn settings(body: ConfigurationBody) -> Result<CaSettings, ApiError> {
    let ConfigurationBody { provider, config, .. } = body;
    if provider != PROVIDER {
        return Err(unknown_provider(&provider));
    }
    let [certificate, key] = [config.root_cert, config.private_key].map(Option::unwrap_or_default);
    if certificate.is_empty() && !key.is_empty() {
        return Err(ApiError::bad_request("PrivateKey requires the matching root certificate in RootCert"));
    }
    if config.private_key_type.as_deref().is_some_and(|it| it != KEY_TYPE) {
        return Err(ApiError::bad_request("PrivateKeyType: only \"ec\" is supported"));
    }
    let default = CaSettings::default();
    let signatures_per_second = match config.csr_max_per_second {
        // Unlike Consul, no fixed rate by default: the signing queue bounds the CPU time.
        None => 0,
        Some(given) if (0.0..=1e6).contains(&given) => given.ceil() as u32,
        Some(given) => {
            return Err(ApiError::bad_request(format!(
                "CSRMaxPerSecond {given} must be between 0 (unlimited) and 1000000"
            )));
        }
    };
    let settings = CaSettings {
        leaf_seconds: config.leaf_cert_ttl.map_or(default.leaf_seconds, |it| it.as_secs()),
        signatures_per_second,
        key_bits: config.private_key_bits,
        root_seconds: config.root_cert_ttl.map(|it| it.as_secs()),
        intermediate_seconds: config.intermediate_cert_ttl.map(|it| it.as_secs()),
        signatures_at_once: config.csr_max_concurrent.filter(|it| *it != 0),
        root: (!certificate.is_empty()).then(|| GivenRoot { certificate, key, sealed_key: Vec::new() }),
        ..default
    };
    settings.check().map_err(ApiError::bad_request)?;
    Ok(settings)
}
