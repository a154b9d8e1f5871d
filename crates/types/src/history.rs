//! The history of changes: who changed what, and when. Internal.

pub mod difference;
mod secrets;
pub mod source_field;

use std::net::IpAddr;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{ConfigKind, Index, Timestamp};

/// The feature of servers that record changes.
pub const FEATURE: &str = "change-history";
/// The HTTP endpoint of a [`HistoryPage`].
pub const PATH: &str = "/v1/changes";
/// The query parameter of a write that names [`Origin::user`].
pub const USER_PARAMETER: &str = "applied-by";
/// The query parameter that sets [`Origin::reads_unsynced_policy`].
#[doc(hidden)]
pub const UNSYNCED_POLICY_PARAMETER: &str = "unsynced-policy";
/// The environment variable from which the CLI takes [`USER_PARAMETER`].
pub const USER_VARIABLE: &str = "LICTOR_APPLIED_BY";
/// The accessor of the token with which the operator writes.
pub const OPERATOR_ACCESSOR: &str = "6c696374-6f72-4000-8000-00000000006f";
/// The most changes of one page.
pub const LIMIT_MAX: u32 = 1_000;

/// The kinds of changes, besides those of config entries.
pub mod kind {
    pub const INTENTIONS: &str = "service-intentions";
    pub const KV: &str = "kv";
    pub const CA: &str = "ca";
    pub const PEERING: &str = "peering";
    pub const SNAPSHOT: &str = "snapshot";
    pub const KUBERNETES: &str = "kubernetes";
    pub const POLICY: &str = "acl-policy";
    pub const ROLE: &str = "acl-role";
    pub const TOKEN: &str = "acl-token";
    pub const AUTH_METHOD: &str = "acl-auth-method";
    pub const BINDING_RULE: &str = "acl-binding-rule";
    pub const JOIN_TOKEN: &str = "join-token";

    pub const ACL: [&str; 6] = [POLICY, ROLE, TOKEN, AUTH_METHOD, BINDING_RULE, JOIN_TOKEN];
}

/// The kinds that `name`, of a kind or a group, stands for. `None` if it is unknown.
pub fn kinds_of(name: &str) -> Option<Vec<&'static str>> {
    let config = || ConfigKind::ALL.into_iter().map(ConfigKind::as_str).chain([kind::INTENTIONS]);
    let mesh = || config().chain(kind::ACL).chain([kind::CA, kind::PEERING, kind::SNAPSHOT, kind::KUBERNETES]);
    Some(match name {
        "intention" | "intentions" => vec![kind::INTENTIONS],
        "acl" => kind::ACL.into(),
        "config" => config().collect(),
        "mesh-policy" => mesh().collect(),
        _ => vec![mesh().chain([kind::KV]).find(|kind| *kind == name)?],
    })
}

/// Where a request comes from. Every hop passes it on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct Origin {
    /// The HTTP client, as its agent saw it.
    #[n(0)]
    pub address: Option<IpAddr>,
    /// The client agent, by its certificate.
    #[n(1)]
    pub agent: Option<String>,
    /// The user for whom the caller claims to write. It counts only from a token with `operator:write`.
    #[n(2)]
    pub user: Option<String>,
    /// Identifies an extended write across its retries.
    #[n(3)]
    #[doc(hidden)]
    pub request_id: Option<Box<crate::RequestId>>,
    /// Whether the caller requests a large KV listing in pages once the server has rejected it as too large.
    #[n(4)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub reads_pages: bool,
    /// The node ID of an agent that leaves. Its credential is then the token of its login, or anonymous.
    #[n(5)]
    #[doc(hidden)]
    pub leaving_node_id: Option<Box<str>>,
    /// Whether the caller requests restored policy that the operator has not synced yet. It counts only from a token
    /// with `acl:write`. It is never sent, because a request can cause another one with a replication token.
    #[cbor(skip)]
    #[doc(hidden)]
    pub reads_unsynced_policy: bool,
}

/// Who made a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Actor {
    /// Absent for an anonymous caller, a login, and the servers themselves.
    #[n(0)]
    #[serde(rename = "AccessorID", skip_serializing_if = "Option::is_none")]
    pub accessor_id: Option<String>,
    /// What the servers have verified: a login's user, a pod's node, the operator, or the servers' own task.
    #[n(1)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The user whom admission has reported to the operator.
    #[n(2)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes_user: Option<String>,
    #[n(3)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_address: Option<IpAddr>,
    #[n(4)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// The claim `sub` of the login.
    #[n(5)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Not verified: any caller with `acl:write` can set it.
    #[n(6)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_description: Option<String>,
    /// Not verified: [`Origin::user`] of a caller that is not the operator.
    #[n(7)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimed_user: Option<String>,
    /// Absent in the records of 0.4.0, whose `identity` and `kubernetes_user` may be mere claims.
    #[n(8)]
    #[serde(skip)]
    pub separates_claims: Option<bool>,
}

/// One changed field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Difference {
    /// Its path, such as `Sources[web].Action`.
    #[n(0)]
    pub field: String,
    #[n(1)]
    pub old: Option<String>,
    #[n(2)]
    pub new: Option<String>,
}

impl Difference {
    /// The size of its path and values.
    pub fn bytes(&self) -> usize {
        self.field.len() + self.old.iter().chain(&self.new).map(String::len).sum::<usize>()
    }
}

/// A change of a Kubernetes object, which the operator reports because the servers do not store that object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct ReportedChange {
    /// When the user requested it, in milliseconds since 1970. With the name, it identifies a repeated report.
    #[n(0)]
    pub requested_at: u64,
    /// `KIND/NAME`.
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub namespace: String,
    #[n(3)]
    pub action: String,
    #[n(4)]
    pub differences: Vec<Difference>,
}

/// One change of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Change {
    /// The changes of one transaction share it.
    #[n(0)]
    pub index: Index,
    /// RFC 3339.
    #[n(1)]
    pub time: String,
    #[n(2)]
    pub kind: String,
    #[n(3)]
    pub name: String,
    /// The Kubernetes namespace of its service or resource, or empty.
    #[n(4)]
    pub namespace: String,
    #[n(5)]
    pub action: String,
    #[n(6)]
    pub actor: Actor,
    #[n(7)]
    pub differences: Vec<Difference>,
}

/// Selects changes. An empty field selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct HistoryQuery {
    #[n(0)]
    pub kinds: Vec<String>,
    /// A final `*` matches any suffix.
    #[n(1)]
    pub names: Vec<String>,
    #[n(2)]
    pub namespace: String,
    /// A part of any field of the actor.
    #[n(3)]
    pub actor: String,
    #[n(4)]
    pub since: Option<Timestamp>,
    #[n(5)]
    pub until: Option<Timestamp>,
    /// Selects the first changes after this index, instead of the last.
    #[n(6)]
    pub after: Option<Index>,
    /// A page ends with all changes of its last index, so it may have more.
    #[n(7)]
    pub limit: u32,
}

/// The result of a [`HistoryQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The oldest first.
    #[n(0)]
    pub changes: Vec<Change>,
    /// The value of [`HistoryQuery::after`] for what follows.
    #[n(1)]
    pub next: Index,
    /// Whether the limit has left changes out.
    #[n(2)]
    pub more: bool,
    /// Whether new changes are recorded.
    #[n(3)]
    pub recording: bool,
}
