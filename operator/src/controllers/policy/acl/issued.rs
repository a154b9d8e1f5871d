//! A record in the KV store of the value that each `ConsulACLToken` was last issued with.
//!
//! A token can be missing because it was revoked, or because a restore removed it. A revocation leaves the record in
//! place, while a restore takes it back with the token (decision 0066).

use serde_json::{Value, json};

use crate::controllers::policy::pass::Pass;
use crate::k8s::digest::digest;
use crate::servers::ServerError;

/// Followed by the resource's namespace and name.
const PREFIX: &str = "/v1/kv/lictor/acl-tokens/";

/// Whether this datacenter's state knows that `token` was issued for the resource `owner`.
pub(super) async fn is_recorded(pass: &Pass<'_>, owner: &str, token: &str) -> Result<bool, ServerError> {
    match pass.servers.get::<Value>(&format!("{PREFIX}{owner}"), &[("raw", "")]).await {
        Err(ServerError::Refused { status: 404, .. }) => Ok(false),
        stored => Ok(stored? == entry(pass, token)),
    }
}

pub(super) async fn record(pass: &Pass<'_>, owner: &str, token: &str) -> Result<(), ServerError> {
    pass.servers.put(&format!("{PREFIX}{owner}"), &[], &entry(pass, token)).await.map(drop)
}

pub(super) async fn forget(pass: &Pass<'_>, owner: &str) -> Result<(), ServerError> {
    pass.servers.delete(&format!("{PREFIX}{owner}"), &[]).await.map(drop)
}

/// A datacenter that is created again revokes the restored tokens whose resources are not applied yet. With its UID in
/// the digest, that does not count against them.
fn entry(pass: &Pass<'_>, token: &str) -> Value {
    digest(&json!([pass.datacenter.metadata.uid, token])).into()
}
