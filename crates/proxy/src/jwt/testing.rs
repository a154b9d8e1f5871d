//! An issuer of tokens, for tests.

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use serde_json::{Value, json};

/// Signs with one key, whose `kid` is its name.
pub(crate) struct Issuer(&'static str, Ed25519KeyPair);

impl Issuer {
    pub(crate) fn new(name: &'static str) -> Self {
        Self(name, Ed25519KeyPair::generate().unwrap())
    }

    pub(crate) fn jwks(&self) -> String {
        let key = BASE64URL_NOPAD.encode(self.1.public_key().as_ref());
        json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": self.0, "x": key}]}).to_string()
    }

    /// The config entry of this issuer, with further `fields`.
    pub(crate) fn entry(&self, mut fields: Value) -> Value {
        fields["Name"] = self.0.into();
        fields["JSONWebKeySet"] = json!({"Local": {"JWKS": BASE64.encode(self.jwks().as_bytes())}});
        fields
    }

    pub(crate) fn token(&self, claims: Value) -> String {
        let message = format!("{}.{}", encode(&json!({"alg": "EdDSA", "kid": self.0})), encode(&claims));
        format!("{message}.{}", BASE64URL_NOPAD.encode(self.1.sign(message.as_bytes()).as_ref()))
    }
}

pub(crate) fn encode(part: &Value) -> String {
    BASE64URL_NOPAD.encode(part.to_string().as_bytes())
}
