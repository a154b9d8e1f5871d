//! Reads and writes of the tables that the operator publishes in the KV store. Values are in base64, as the HTTP API has
//! them.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_types::reserved_keys::digest_entry;
use lictor_types::transaction::OPERATIONS_MAX;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::servers::{Request, ServerError, Servers};

/// The limit of a transaction's keys and values. With the syntax it stays below the servers' 512 KiB.
const PAYLOAD_BYTES_MAX: usize = 496 * 1024;
/// The largest value that fits in a transaction.
pub(super) const TRANSACTION_BYTES_MAX: usize = 480 * 1024;

/// Interval at which a table is compared with what its publisher wrote.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(3);
pub(super) const DIGEST_PATH: &str = "/v1/internal/kv-digest";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    value: Option<String>,
}

/// The values of all keys under `prefix`.
pub(super) async fn read_tree(servers: &Servers, prefix: &str) -> Result<BTreeMap<String, String>, ServerError> {
    let entries: Vec<Entry> = match servers.get(&format!("/v1/kv/{prefix}"), &[("recurse", "")]).await {
        Err(ServerError::Refused { status: 404, .. }) => Vec::new(),
        read => read?,
    };
    Ok(entries.into_iter().map(|it| (it.key, it.value.unwrap_or_default())).collect())
}

/// Whether the keys under `prefix` are known to differ from `entries`. Servers up to 0.3.0 have no digest.
pub(super) async fn differs(
    servers: &Servers,
    prefix: &str,
    entries: &BTreeMap<String, String>,
) -> Result<bool, ServerError> {
    match servers.get::<Vec<u8>>(DIGEST_PATH, &[("prefix", prefix)]).await {
        Err(ServerError::Refused { status: 404, .. }) => Ok(false),
        read => Ok(read? != digest(entries)),
    }
}

/// As [`differs`], for keys that have one writer.
pub(super) async fn is_damaged(
    servers: &Servers,
    prefix: &str,
    entries: &BTreeMap<String, String>,
) -> Result<bool, ServerError> {
    let is_damaged = differs(servers, prefix, entries).await?;
    if is_damaged {
        log_damage(prefix);
    }
    Ok(is_damaged)
}

pub(super) fn log_damage(prefix: &str) {
    tracing::warn!(prefix, "another writer or a restore has changed the table; repairing it");
}

pub(super) fn digest(entries: &BTreeMap<String, String>) -> Vec<u8> {
    let mut hasher = Sha256::new();
    for (key, value) in entries {
        digest_entry(key, &STANDARD.decode(value).unwrap_or_default(), |bytes| hasher.update(bytes));
    }
    hasher.finalize().to_vec()
}

/// Sends one of [`transactions`].
pub(super) async fn commit(servers: &Servers, operations: Vec<Value>) -> Result<(), ServerError> {
    servers.send(Request::put("/v1/txn", &[], Value::from(operations).to_string())).await.map(drop)
}

/// Packs `changes` into as few transactions as their order allows. A key without a value is deleted.
pub(super) fn transactions<'a>(
    changes: Vec<(&'a String, &'a Option<String>)>,
) -> impl Iterator<Item = Vec<Value>> + use<'a> {
    let mut changes = changes.into_iter().peekable();
    // One at a time: the JSON values of a complete table are several times its size.
    std::iter::from_fn(move || {
        let (mut operations, mut bytes) = (Vec::new(), 0);
        let size = |key: &String, value: &Option<String>| key.len() + value.as_ref().map_or(0, String::len);
        while operations.len() < OPERATIONS_MAX
            && let Some((key, value)) =
                changes.next_if(|(key, value)| bytes == 0 || bytes + size(key, value) <= PAYLOAD_BYTES_MAX)
        {
            bytes += size(key, value);
            let (verb, value) = value.as_deref().map_or(("delete", ""), |value| ("set", value));
            operations.push(json!({ "KV": { "Verb": verb, "Key": key, "Value": value } }));
        }
        Some(operations).filter(|operations| !operations.is_empty())
    })
}
