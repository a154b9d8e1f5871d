//! JSON Web Key Sets.

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::DecodingKey;
use serde::Deserialize;
use serde_json::Value;

use super::{Algorithm, Claims, Unverified};

/// The most skipped keys of one set that are logged.
const LOGGED_MAX: usize = 16;
const MALFORMED: &str = "a number is missing, too long or not in base64url";

/// The keys of a JWKS that can verify signatures.
pub struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    /// The only algorithm that the key is for (RFC 8725, section 3.1).
    algorithm: Option<Algorithm>,
    public: DecodingKey,
}

#[derive(Deserialize)]
struct Jwks {
    /// Required, but Go encodes an empty list as `null`.
    #[serde(deserialize_with = "Option::deserialize")]
    keys: Option<Vec<Value>>,
}

impl KeySet {
    /// Parses a JWKS. Logs and skips keys of other types and uses, as RFC 7517, section 5, says.
    ///
    /// # Errors
    /// `json` is not an object with a list of `keys`.
    pub fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let Jwks { keys } = serde_json::from_slice(json)?;
        let mut usable = Vec::new();
        for (at, jwk) in keys.iter().flatten().enumerate() {
            match Key::parse(jwk) {
                Ok(key) => usable.push(key),
                Err(cause) if at - usable.len() < LOGGED_MAX => {
                    let kid = format!("{:.64}", super::scalar(&jwk["kid"]).unwrap_or_default());
                    tracing::info!(kid, cause, "skipping a key of a JWKS");
                }
                Err(_) => {}
            }
        }
        Ok(Self(usable))
    }

    /// The keys that may have signed a token with this `kid`, whatever its algorithm.
    pub fn with_id(&self, id: Option<&str>) -> impl Iterator<Item = &DecodingKey> {
        self.0.iter().filter(move |key| key.fits_id(id)).map(|key| &key.public)
    }

    /// The claims of `token`, if a key for its `kid` and algorithm has signed it.
    #[doc(hidden)]
    pub fn verify(&self, token: &Unverified<'_>) -> Option<Claims> {
        let fits = |key: &&Key| key.fits_id(token.key_id()) && key.algorithm.is_none_or(|it| it == token.algorithm);
        token.claims_signed_by(self.0.iter().filter(fits).map(|key| &key.public))
    }
}

impl Key {
    fn parse(jwk: &Value) -> Result<Self, &'static str> {
        let operations = jwk["key_ops"].as_array().filter(|it| !it.is_empty());
        // Some issuers copy `sign` from the private key.
        if jwk["use"] == "enc" || operations.is_some_and(|all| !all.iter().any(|it| it == "verify" || it == "sign")) {
            return Err("its use or key_ops exclude signatures");
        }
        let algorithm = match jwk["alg"].as_str() {
            None | Some("") => None,
            // The name in RFC 9864.
            Some("Ed25519") => Algorithm::named("EdDSA"),
            Some(name) => Some(Algorithm::named(name).ok_or("its alg is no supported signature algorithm")?),
        };
        Ok(Self { id: super::scalar(&jwk["kid"]), algorithm, public: public_key(jwk)? })
    }

    fn fits_id(&self, id: Option<&str>) -> bool {
        id.is_none() || self.id.is_none() || self.id.as_deref() == id
    }
}

fn public_key(jwk: &Value) -> Result<DecodingKey, &'static str> {
    let padded = |name: &str, length: usize| {
        let number = number(&jwk[name])?;
        let zeros = vec![0; length.checked_sub(number.len()).ok_or(MALFORMED)?];
        Ok::<_, &str>(BASE64URL_NOPAD.encode(&[zeros, number].concat()))
    };
    let point =
        |length| DecodingKey::from_ec_components(&padded("x", length)?, &padded("y", length)?).map_err(|_| MALFORMED);
    match (jwk["kty"].as_str().unwrap_or_default(), jwk["crv"].as_str().unwrap_or_default()) {
        ("RSA", _) => {
            let modulus = number(&jwk["n"])?;
            if !(256..=1024).contains(&modulus.len()) {
                return Err("an RSA key must have 2048 to 8192 bits");
            }
            Ok(DecodingKey::from_rsa_raw_components(&modulus, &number(&jwk["e"])?))
        }
        ("EC", "P-256") => point(32),
        ("EC", "P-384") => point(48),
        ("EC", "P-521") => point(66),
        ("OKP", "Ed25519") => DecodingKey::from_ed_components(&padded("x", 32)?).map_err(|_| MALFORMED),
        _ => Err("it is no key of RSA, P-256, P-384, P-521 or Ed25519"),
    }
}

/// The bytes of a number without leading zeros. Java adds one as a sign (RFC 7518, section 6.3.1.1).
fn number(field: &Value) -> Result<Vec<u8>, &'static str> {
    let encoded = field.as_str().ok_or(MALFORMED)?.trim_end_matches('=');
    let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_| MALFORMED)?;
    Ok(bytes.into_iter().skip_while(|byte| *byte == 0).collect())
}
