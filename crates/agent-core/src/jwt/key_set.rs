//! JSON Web Key Sets.

use jsonwebtoken::DecodingKey;
use serde::Deserialize;
use serde_json::Value;

/// The keys of a JWKS that can verify signatures.
pub struct KeySet(Vec<(Option<String>, DecodingKey)>);

#[derive(Deserialize)]
struct Jwks {
    keys: Vec<Value>,
}

impl KeySet {
    /// Parses a JWKS, and ignores keys of other types and uses.
    ///
    /// # Errors
    /// `json` is not an object with a list of `keys`.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let Jwks { keys } = serde_json::from_slice(json)?;
        Ok(Self(keys.iter().filter_map(|jwk| Some((super::scalar(&jwk["kid"]), signing_key(jwk)?))).collect()))
    }

    /// The keys that may have signed a token with this `kid`.
    pub fn with_id(&self, id: Option<&str>) -> impl Iterator<Item = &DecodingKey> {
        self.0.iter().filter(move |(its, _)| id.is_none() || its.is_none() || its.as_deref() == id).map(|it| &it.1)
    }
}

/// `None` for a key of another type or use, which RFC 7517, section 5, says to ignore.
fn signing_key(jwk: &Value) -> Option<DecodingKey> {
    let field = |name: &str| jwk[name].as_str().map(|it| it.trim_end_matches('='));
    match (field("kty")?, field("crv")) {
        _ if field("use") == Some("enc") => None,
        ("RSA", _) => DecodingKey::from_rsa_components(field("n")?, field("e")?).ok(),
        ("EC", Some("P-256" | "P-384" | "P-521")) => DecodingKey::from_ec_components(field("x")?, field("y")?).ok(),
        ("OKP", Some("Ed25519")) => DecodingKey::from_ed_components(field("x")?).ok(),
        _ => None,
    }
}
