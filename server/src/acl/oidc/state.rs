//! The `state` parameter: a login in progress, authenticated with the seal key's HMAC.

use std::collections::BTreeMap;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use data_encoding::BASE64URL_NOPAD;
use lictor_identity::SealKey;
use lictor_types::{ApiError, Credential, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::json;

const LIFETIME: Duration = Duration::from_secs(600);
/// The state is part of a URL.
const META_BYTES_MAX: usize = 512;

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    /// Random. The ID token must repeat it.
    pub(super) nonce: String,
    pub(super) redirect_uri: String,
    pub(super) meta: BTreeMap<String, String>,
    expires_at: u64,
}

impl State {
    pub(super) fn new(
        nonce: String,
        redirect_uri: String,
        meta: BTreeMap<String, String>,
        now: Timestamp,
    ) -> Result<Self, ApiError> {
        if json!(meta).to_string().len() > META_BYTES_MAX {
            return Err(ApiError::bad_request(format!("login Meta is too large: the limit is {META_BYTES_MAX} bytes")));
        }
        Ok(Self { nonce, redirect_uri, meta, expires_at: now.after(LIFETIME).0 })
    }

    /// Binds it to the method and to the client's nonce, which the provider and the URL never see.
    pub(super) fn sign(&self, seal: &SealKey, method: &str, client_nonce: &Credential) -> String {
        let payload = BASE64URL_NOPAD.encode(json!(self).to_string().as_bytes());
        let tag = seal.token_lookup(&json!(["oidc-state", method, client_nonce.secret, payload]).to_string());
        format!("{payload}.{}", BASE64URL_NOPAD.encode(&tag))
    }

    pub(super) fn verify(
        signed: &str,
        seal: &SealKey,
        method: &str,
        client_nonce: &Credential,
        now: Timestamp,
    ) -> Result<Self, ApiError> {
        let decode =
            || serde_json::from_slice::<Self>(&BASE64URL_NOPAD.decode(signed.split_once('.')?.0.as_bytes()).ok()?).ok();
        decode()
            .filter(|it| {
                verify_slices_are_equal(it.sign(seal, method, client_nonce).as_bytes(), signed.as_bytes()).is_ok()
            })
            .filter(|it| now.0 < it.expires_at)
            .ok_or_else(|| {
                ApiError::permission_denied("the login's state has expired, or is of another client: begin again")
            })
    }

    /// PKCE's secret.
    pub(super) fn verifier(&self, seal: &SealKey) -> String {
        BASE64URL_NOPAD.encode(&seal.token_lookup(&json!(["oidc-verifier", self.nonce]).to_string()))
    }

    pub(super) fn accessor_id(&self, seal: &SealKey) -> String {
        let hash = seal.token_lookup(&json!(["oidc-accessor", self.nonce]).to_string());
        uuid::Builder::from_random_bytes(std::array::from_fn(|at| hash[at])).into_uuid().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_expires_and_belongs_to_its_method() {
        let seal = SealKey::generate(&lictor_runtime::SystemRng).unwrap();
        let client = Credential::new("client");
        let signed =
            State::new("n".into(), "u".into(), BTreeMap::new(), Timestamp(0)).unwrap().sign(&seal, "sso", &client);
        for (method, now, is_valid) in [("sso", 599_999, true), ("sso", 600_000, false), ("other", 0, false)] {
            assert_eq!(State::verify(&signed, &seal, method, &client, Timestamp(now)).is_ok(), is_valid);
        }
    }
}
