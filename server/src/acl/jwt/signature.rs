//! Parses a signed JWT and verifies its signature.
//!
//! The `jsonwebtoken` crate supplies keys and most algorithms. Its own parser rejects header fields that are not
//! strings, and it lacks ES512.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use serde_json::{Map, Value};

/// An asymmetric signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    Common(jsonwebtoken::Algorithm),
    Es512,
}

impl Algorithm {
    /// `None` for unknown names, `none` and HMAC.
    pub(super) fn named(name: &str) -> Option<Self> {
        if name == "ES512" {
            return Some(Self::Es512);
        }
        name.parse::<jsonwebtoken::Algorithm>().ok().filter(|it| it.family() != AlgorithmFamily::Hmac).map(Self::Common)
    }
}

/// A token whose signature has not been verified.
pub(super) struct Unverified<'a> {
    pub(super) key_id: Option<String>,
    algorithm: Algorithm,
    /// The header and the claims, as signed.
    message: &'a str,
    signature: &'a str,
    claims: Map<String, Value>,
}

impl<'a> Unverified<'a> {
    /// Parses a token in compact form that is signed with one of `accepted`.
    pub(super) fn parse(token: &'a str, accepted: &[Algorithm]) -> Result<Self, String> {
        let parts =
            token.trim().rsplit_once('.').and_then(|(message, end)| Some((message, message.split_once('.')?, end)));
        let (message, (header, claims), signature) = parts.ok_or("it does not have three parts")?;
        let (header, claims) = (object("header", header)?, object("payload", claims)?);
        if header.contains_key("crit") {
            return Err("its header has critical extensions, which are not supported".into());
        }
        let name = header.get("alg").and_then(Value::as_str).unwrap_or_default();
        let algorithm = Algorithm::named(name).filter(|it| accepted.contains(it));
        let algorithm = algorithm.ok_or_else(|| format!("its algorithm \"{name:.16}\" is not in JWTSupportedAlgs"))?;
        let key_id = header.get("kid").and_then(super::text);
        Ok(Self { key_id, algorithm, message, signature: signature.trim_end_matches('='), claims })
    }

    /// The claims, if one of `keys` made the signature.
    pub(super) fn claims_signed_by<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k DecodingKey>,
    ) -> Option<Map<String, Value>> {
        keys.any(|key| self.is_signed_by(key)).then(|| self.claims.clone())
    }

    fn is_signed_by(&self, key: &DecodingKey) -> bool {
        let message = self.message.as_bytes();
        match self.algorithm {
            Algorithm::Common(algorithm) if algorithm.family() == key.family() => {
                jsonwebtoken::crypto::verify(self.signature, message, key, algorithm).unwrap_or(false)
            }
            Algorithm::Es512 if key.family() == AlgorithmFamily::Ec => {
                let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, key.as_bytes());
                BASE64URL_NOPAD.decode(self.signature.as_bytes()).is_ok_and(|it| key.verify(message, &it).is_ok())
            }
            _ => false,
        }
    }
}

fn object(what: &str, part: &str) -> Result<Map<String, Value>, String> {
    let bytes = BASE64URL_NOPAD.decode(part.trim_end_matches('=').as_bytes());
    let object = bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    object.ok_or_else(|| format!("its {what} is not a JSON object in base64url"))
}
