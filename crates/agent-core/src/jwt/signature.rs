//! Parses a signed JWT and verifies its signature.
//!
//! The `jsonwebtoken` crate supplies keys and most algorithms. Its own parser rejects header fields that are not
//! strings, and it lacks ES512.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use serde_json::Value;

use super::Claims;

/// An asymmetric signature algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Algorithm(Kind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Common(jsonwebtoken::Algorithm),
    Es512,
}

impl Algorithm {
    /// RSA with SHA-256, which every issuer supports.
    pub const RS256: Self = Self(Kind::Common(jsonwebtoken::Algorithm::RS256));

    /// `None` for unknown names, `none` and HMAC.
    pub fn named(name: &str) -> Option<Self> {
        if name == "ES512" {
            return Some(Self(Kind::Es512));
        }
        name.parse::<jsonwebtoken::Algorithm>()
            .ok()
            .filter(|it| it.family() != AlgorithmFamily::Hmac)
            .map(|it| Self(Kind::Common(it)))
    }
}

/// A token whose signature has not been verified.
pub struct Unverified<'a> {
    key_id: Option<String>,
    pub(super) algorithm: Algorithm,
    /// The header and the claims, as signed.
    message: &'a str,
    signature: &'a str,
    claims: Claims,
}

impl<'a> Unverified<'a> {
    /// Parses a token in compact form that is signed with an algorithm that `is_accepted`.
    ///
    /// # Errors
    /// The token is malformed, or has another algorithm. The message continues "invalid JWT: ".
    pub fn parse(token: &'a str, is_accepted: impl Fn(Algorithm) -> bool) -> Result<Self, String> {
        let parts =
            token.trim().rsplit_once('.').and_then(|(message, end)| Some((message, message.split_once('.')?, end)));
        let (message, (header, claims), signature) = parts.ok_or("it does not have three parts")?;
        let (header, claims) = (object("header", header)?, object("payload", claims)?);
        if header.contains_key("crit") {
            return Err("its header has critical extensions, which are not supported".into());
        }
        let name = header.get("alg").and_then(Value::as_str).unwrap_or_default();
        let algorithm = Algorithm::named(name).filter(|it| is_accepted(*it));
        let algorithm = algorithm.ok_or_else(|| format!("its algorithm \"{name:.16}\" is not in JWTSupportedAlgs"))?;
        let key_id = header.get("kid").and_then(super::scalar);
        Ok(Self { key_id, algorithm, message, signature: signature.trim_end_matches('='), claims })
    }

    /// The header's `kid`.
    pub fn key_id(&self) -> Option<&str> {
        self.key_id.as_deref()
    }

    /// The claim `iss`, to select the keys by.
    pub fn issuer(&self) -> Option<&str> {
        self.claims.get("iss")?.as_str()
    }

    /// The claims in base64url, as signed.
    pub fn payload(&self) -> &'a str {
        self.message.split_once('.').unwrap_or_default().1
    }

    /// The claims, if one of `keys` made the signature.
    pub fn claims_signed_by<'k>(&self, mut keys: impl Iterator<Item = &'k DecodingKey>) -> Option<Claims> {
        keys.any(|key| self.is_signed_by(key)).then(|| self.claims.clone())
    }

    fn is_signed_by(&self, key: &DecodingKey) -> bool {
        let message = self.message.as_bytes();
        match self.algorithm.0 {
            Kind::Common(algorithm) if algorithm.family() == key.family() => {
                jsonwebtoken::crypto::verify(self.signature, message, key, algorithm).unwrap_or(false)
            }
            Kind::Es512 if key.family() == AlgorithmFamily::Ec => {
                let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, key.as_bytes());
                BASE64URL_NOPAD.decode(self.signature.as_bytes()).is_ok_and(|it| key.verify(message, &it).is_ok())
            }
            _ => false,
        }
    }
}

fn object(what: &str, part: &str) -> Result<Claims, String> {
    let bytes = BASE64URL_NOPAD.decode(part.trim_end_matches('=').as_bytes());
    let object = bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    object.ok_or_else(|| format!("its {what} is not a JSON object in base64url"))
}
