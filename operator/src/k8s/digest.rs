//! Digests for the names and annotations of objects.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

/// A short, stable digest of `value`.
pub(crate) fn digest(value: &serde_json::Value) -> String {
    HEXLOWER.encode(&Sha256::digest(value.to_string())[..8])
}
