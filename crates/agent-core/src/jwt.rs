//! Verifies the signatures of JSON Web Tokens, for the servers' auth methods and for the proxy.
//!
//! Invariant
//! - Only asymmetric algorithms are accepted, so a public key is never used as an HMAC secret.

mod key_set;
mod signature;

use serde_json::{Map, Value};

pub use key_set::KeySet;
pub use signature::{Algorithm, Unverified};

/// The payload of a token.
pub type Claims = Map<String, Value>;

/// A string, number or boolean as a string.
pub fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    }
}

/// The claim `aud`, which is one string or a list.
pub fn audiences(claims: &Claims) -> Vec<&str> {
    match claims.get("aud") {
        Some(Value::String(one)) => vec![one],
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}
