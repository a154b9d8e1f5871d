//! The keys of an auth method's `Config`. As in Consul, their case does not matter. Internal.

use serde_json::{Map, Value};

use crate::json::Opaque;

/// Of the types `jwt` and `oidc`.
const SHARED: [&str; 13] = [
    "BoundAudiences",
    "BoundIssuer",
    "ClaimMappings",
    "ClockSkewLeeway",
    "ExpirationLeeway",
    "JWKSCACert",
    "JWKSURL",
    "JWTSupportedAlgs",
    "JWTValidationPubKeys",
    "ListClaimMappings",
    "NotBeforeLeeway",
    "OIDCDiscoveryCACert",
    "OIDCDiscoveryURL",
];
const OIDC: [&str; 8] = [
    "AllowedRedirectURIs",
    "OIDCACRValues",
    "OIDCClientAssertion",
    "OIDCClientID",
    "OIDCClientSecret",
    "OIDCClientUsePKCE",
    "OIDCScopes",
    "VerboseOIDCLogging",
];
const KUBERNETES: [&str; 3] = ["CACert", "Host", "ServiceAccountJWT"];
/// Consul Enterprise's, for its namespaces. None of them restricts who may log in.
const ENTERPRISE: [&str; 3] = ["ConsulNamespaceOverrides", "ConsulNamespacePrefix", "MapNamespaces"];
/// Each CA, with the URL that it applies to.
const CAS: [(&str, &str); 2] = [("JWKSCACert", "JWKSURL"), ("OIDCDiscoveryCACert", "OIDCDiscoveryURL")];

/// The manual's spelling of `key`, if any type of method has that key.
pub fn spelling(key: &str) -> Option<&'static str> {
    SHARED.into_iter().chain(OIDC).chain(KUBERNETES).find(|known| known.eq_ignore_ascii_case(key))
}

/// The known keys of `config` that are not null, in the manual's spelling. Of two spellings, the manual's counts.
pub fn normalized(config: &Opaque) -> Map<String, Value> {
    let mut normalized = Map::new();
    for (key, value) in config.iter().filter(|(_, value)| !value.is_null()) {
        if let Some(known) = spelling(key)
            && (known == key || !normalized.contains_key(known))
        {
            normalized.insert(known.to_owned(), value.clone());
        }
    }

    normalized
}

/// Describes each key that a method of the type `kind` would ignore.
pub fn ignored_keys(kind: &str, config: &Opaque) -> Vec<String> {
    let normalized = normalized(config);
    let is_set = |key: &str| normalized.get(key).is_some_and(|value| !is_zero(value));
    let applies = |key: &str| match kind {
        "kubernetes" => KUBERNETES.contains(&key),
        "oidc" => SHARED.contains(&key) || OIDC.contains(&key),
        _ => SHARED.contains(&key),
    };

    let mut ignored = Vec::new();
    for (key, value) in config.iter() {
        let problem = match spelling(key) {
            None if kind == "kubernetes" && ENTERPRISE.contains(&key.as_str()) => continue,
            None => "is unknown".to_owned(),
            // Consul's Go client sends every key of both types.
            Some(_) if is_zero(value) => continue,
            Some(known) if !applies(known) => format!("does not apply to the type {kind}"),
            Some(known) if normalized.get(known) != Some(value) => "is set twice, in different case".to_owned(),
            Some(known) => match CAS.iter().find(|(ca, url)| *ca == known && !is_set(url)) {
                Some((_, url)) => format!("has no effect without {url}"),
                None => continue,
            },
        };
        ignored.push(format!("the key \"{:.64}\" {problem}", key.escape_debug().to_string()));
    }

    ignored
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_on) => !is_on,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(string) => string.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn key_without_effect_is_named() {
        for (kind, config, expected) in [
            ("oidc", json!({"oidcacrvalues": ["mfa"], "JWKSURL": "", "BoundIssuer": null}), ""),
            ("oidc", json!({"OIDCACRValue": ["mfa"]}), "the key \"OIDCACRValue\" is unknown"),
            ("jwt", json!({"OIDCACRValues": null, "OIDCClientID": "", "VerboseOIDCLogging": false}), ""),
            ("jwt", json!({"OIDCACRValues": ["mfa"]}), "the key \"OIDCACRValues\" does not apply to the type jwt"),
            (
                "jwt",
                json!({"BoundIssuer": "a", "boundissuer": "b"}),
                "the key \"boundissuer\" is set twice, in different case",
            ),
            (
                "jwt",
                json!({"JWKSURL": "https://a", "OIDCDiscoveryCACert": "PEM"}),
                "the key \"OIDCDiscoveryCACert\" has no effect without OIDCDiscoveryURL",
            ),
            ("kubernetes", json!({"host": "a", "MapNamespaces": true}), ""),
            ("kubernetes", json!({"BoundNamespaces": ["a"]}), "the key \"BoundNamespaces\" is unknown"),
        ] {
            let config = serde_json::from_value(config).unwrap();

            assert_eq!(ignored_keys(kind, &config).join("; "), expected);
        }
    }
}
