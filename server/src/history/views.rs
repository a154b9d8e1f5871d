//! What the history shows of values that the state cannot read: sealed settings and certificates.

use data_encoding::HEXLOWER;
use lictor_identity::SealKey;
use lictor_identity::mesh_ca::issuance_of;
use lictor_state::{Unreadable, View};
use lictor_types::acl::{AuthMethod, method_config};
use serde_json::{Map, Value, json};

use crate::acl::unseal_method;
use crate::leader::ca::issuer::unsealed_vault;

/// The keys of an auth method that hold a secret.
const SECRET_KEYS: [&str; 3] = ["OIDCClientAssertion", "OIDCClientSecret", "ServiceAccountJWT"];

/// `None` leaves the value hidden.
pub(super) fn view(seal: &SealKey, value: Unreadable<'_>) -> Option<View> {
    let mut hidden = Map::new();
    let shown = match value {
        Unreadable::MethodConfig(sealed) => {
            let mut method = AuthMethod { sealed_config: sealed.to_vec(), ..AuthMethod::default() };
            unseal_method(seal, &mut method).ok()?;

            let mut shown = Map::new();
            for (key, value) in method.config.iter() {
                let fields = if is_public(key, value) { &mut shown } else { &mut hidden };
                fields.insert(key.clone(), value.clone());
            }
            shown.into()
        }
        Unreadable::VaultConfig(sealed) => {
            let config = unsealed_vault(seal, sealed).ok()?;
            let public = config.clone().without_secrets();

            let mut params = config.auth_method.map(|auth| auth.params).unwrap_or_default();
            params.retain(|name, _| public.auth_method.as_ref().is_some_and(|auth| !auth.params.contains_key(name)));
            hidden.insert("Credentials".into(), json!([config.token, params]));
            json!(public)
        }
        Unreadable::Chain(pem) => {
            let [issuer, serial, not_after] = issuance_of(pem)?;
            json!({ "IssuedBy": issuer, "Serial": serial, "NotAfter": not_after })
        }
        _ => return None,
    };

    // The log entry is not sealed, so it gets only a keyed digest of each secret.
    let digest = |secret: &Value| HEXLOWER.encode(&seal.token_lookup(&json!(["history", secret]).to_string()));
    let hidden = hidden.iter().filter(|(_, secret)| !secret.is_null() && *secret != "");
    Some(View::new(value, &shown, hidden.map(|(key, secret)| (key.clone(), digest(secret))).collect()))
}

fn is_public(key: &str, value: &Value) -> bool {
    let Some(key) = method_config::spelling(key) else { return false };
    let is_url = key.ends_with("URL") || key == "Host";
    let may_have_credentials = is_url && value.as_str().is_some_and(|url| url.contains(['@', '?']));
    !SECRET_KEYS.contains(&key) && !may_have_credentials && !value.to_string().contains("PRIVATE KEY")
}
