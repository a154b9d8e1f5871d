//! Prepared queries: stored lookups of a service's healthy instances, executed by name.
//!
//! Serialized as Consul's JSON. A query's token is never stored in plaintext: the leader seals it before proposing and
//! stores its HMAC for lookup.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize, Serializer};

use crate::{CheckServiceNode, Index, json};

/// Replaces the token for callers that may not read it.
pub const HIDDEN_TOKEN: &str = "<hidden>";
/// `Near` value that sorts by distance from the agent that received the request.
pub const NEAR_AGENT: &str = "_agent";
/// `Near` value that sorts by distance from the node with the client's IP address.
pub const NEAR_ADDRESS: &str = "_ip";
/// The only type of template there is.
pub const NAME_PREFIX_MATCH: &str = "name_prefix_match";

/// A prepared query.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreparedQuery {
    /// A UUID, made before the log.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// The query's name. For a template, a name prefix.
    #[n(1)]
    pub name: String,
    /// The session whose invalidation deletes the query. Empty for none.
    #[n(2)]
    pub session: String,
    /// The secret of the token it runs with; in the state always empty, see `sealed_token`.
    #[n(3)]
    pub token: String,
    /// Makes the query match every name with its prefix.
    #[n(4)]
    #[serde(deserialize_with = "json::null_is_default")]
    pub template: QueryTemplate,
    /// The service lookup. In a template, every string may contain `${...}`.
    #[n(5)]
    #[serde(deserialize_with = "json::null_is_default")]
    pub service: PreparedService,
    /// DNS options.
    #[n(6)]
    #[serde(rename = "DNS", deserialize_with = "json::null_is_default")]
    pub dns: QueryDns,
    /// The index at which the query was created.
    #[n(7)]
    pub create_index: Index,
    /// The index of the query's last modification.
    #[n(8)]
    pub modify_index: Index,
    /// The HMAC of the token the query runs with.
    #[n(9)]
    #[serde(skip)]
    pub token_lookup: Option<[u8; 32]>,
    /// The token the query runs with, sealed.
    #[cbor(n(10), with = "minicbor::bytes")]
    #[serde(skip)]
    pub sealed_token: Vec<u8>,
}

impl PreparedQuery {
    /// Whether the query is a template.
    pub fn is_template(&self) -> bool {
        !self.template.kind.is_empty()
    }

    /// The name that ACL rules match. `None` for a query that is only reachable by ID.
    pub fn access_name(&self) -> Option<&str> {
        (!self.name.is_empty() || self.is_template()).then_some(self.name.as_str())
    }

    /// Whether it runs with a token of its own.
    pub fn has_token(&self) -> bool {
        self.token_lookup.is_some()
    }
}

impl std::fmt::Debug for PreparedQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PreparedQuery")
            .field("id", &self.id)
            .field("name", &self.name)
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}

/// Template options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryTemplate {
    /// [`NAME_PREFIX_MATCH`]; empty for a query that is no template.
    #[n(0)]
    #[serde(rename = "Type")]
    pub kind: String,
    /// A regular expression whose captures of the name fill `${match(N)}`.
    #[n(1)]
    pub regexp: String,
    /// Leaves out tags that are empty once rendered.
    #[n(2)]
    pub remove_empty_tags: bool,
}

/// The service lookup. In a template, every string may contain `${...}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreparedService {
    /// The service.
    #[n(0)]
    pub service: String,
    /// The failover policy, used when there is no local instance.
    #[n(1)]
    #[serde(deserialize_with = "json::null_is_default")]
    pub failover: QueryFailover,
    /// Also excludes instances in the warning state.
    #[n(2)]
    pub only_passing: bool,
    /// Checks to ignore when filtering by health.
    #[n(3)]
    #[serde(rename = "IgnoreCheckIDs", deserialize_with = "json::null_is_default", serialize_with = "list_or_null")]
    pub ignore_check_ids: Vec<String>,
    /// Sorts by distance from this node. Also accepts [`NEAR_AGENT`] and [`NEAR_ADDRESS`].
    #[n(4)]
    pub near: String,
    /// Tags that an instance must have, or with `!` before it must not have.
    #[n(5)]
    #[serde(deserialize_with = "json::null_is_default", serialize_with = "list_or_null")]
    pub tags: Vec<String>,
    /// Meta that the node must have.
    #[n(6)]
    #[serde(deserialize_with = "json::null_is_default", serialize_with = "map_or_null")]
    pub node_meta: BTreeMap<String, String>,
    /// Meta that the instance must have.
    #[n(7)]
    #[serde(deserialize_with = "json::null_is_default", serialize_with = "map_or_null")]
    pub service_meta: BTreeMap<String, String>,
    /// Returns mesh-capable instances instead of the plain ones.
    #[n(8)]
    pub connect: bool,
    /// The peer to query. Always empty in Lictor.
    #[n(9)]
    pub peer: String,
}

/// The failover policy, used when there is no local instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryFailover {
    /// How many of the nearest datacenters to try first.
    #[n(0)]
    pub nearest_n: i64,
    /// Datacenters to try next.
    #[n(1)]
    #[serde(deserialize_with = "json::null_is_default", serialize_with = "list_or_null")]
    pub datacenters: Vec<String>,
    /// An ordered list of targets, as an alternative to the fields above.
    #[n(2)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<QueryFailoverTarget>,
}

/// A failover target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryFailoverTarget {
    /// A peer.
    #[n(0)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// A datacenter.
    #[n(1)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub datacenter: String,
}

/// DNS options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryDns {
    /// The TTL as a Go duration. Empty uses the service's TTL.
    #[n(0)]
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// Stores a query.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PreparedQuerySet {
    /// The query with its id.
    #[n(0)]
    pub query: PreparedQuery,
    /// If true, the query must not exist yet. If false, it must exist.
    #[n(1)]
    pub create: bool,
    /// The stored query's name at authorization. If it has changed since, nothing is written.
    #[n(2)]
    pub authorized: Option<String>,
}

/// Removes a query.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PreparedQueryDelete {
    /// The query's id.
    #[n(0)]
    pub id: String,
    /// As in [`PreparedQuerySet`].
    #[n(1)]
    pub authorized: Option<String>,
}

/// Executes a prepared query.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PreparedQueryExecute {
    /// The id or the name.
    #[n(0)]
    pub name: String,
    /// Forces mesh-capable instances, overriding the query.
    #[n(1)]
    pub connect: bool,
    /// Overrides the query's `Near`: a node name, [`NEAR_AGENT`] or [`NEAR_ADDRESS`].
    #[n(2)]
    pub near: Option<String>,
    /// The node of the agent that received the request.
    #[n(3)]
    pub agent: Option<String>,
    /// The client's IP address.
    #[n(4)]
    pub client: Option<String>,
    /// A lookup to run instead of a stored query. Set when another datacenter fails over to this one.
    #[n(5)]
    pub service: Option<Box<PreparedService>>,
}

impl PreparedQueryExecute {
    /// Executes the query with this name or ID, without caller context.
    pub fn of(name: impl Into<String>) -> Self {
        Self { name: name.into(), connect: false, near: None, agent: None, client: None, service: None }
    }

    /// Builds the request that fails a lookup over to another datacenter.
    pub fn failing_over(service: PreparedService) -> Self {
        Self { service: Some(Box::new(service)), ..Self::of("") }
    }
}

/// The results of a prepared query, in unspecified order.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct PreparedQueryFound {
    /// The service lookup after template rendering.
    #[n(0)]
    pub service: PreparedService,
    /// DNS options.
    #[n(1)]
    pub dns: QueryDns,
    /// The instances.
    #[n(2)]
    pub rows: Vec<CheckServiceNode>,
    /// The node that distances are measured from.
    #[n(3)]
    pub origin: Option<String>,
    /// Each instance's distance from `origin` in nanoseconds. `None` if the origin has no coordinate.
    #[n(4)]
    pub distances: Option<Vec<u64>>,
    /// Set if the query failed over to other datacenters.
    #[n(5)]
    pub failover: Option<FailedOver>,
}

/// The result of a prepared query's failover.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct FailedOver {
    /// The last datacenter queried, which is where the instances are.
    #[n(0)]
    pub datacenter: String,
    /// How many datacenters were queried.
    #[n(1)]
    pub asked: u32,
}

/// Go serializes a nil slice as null.
fn list_or_null<S: Serializer, T: Serialize>(list: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    if list.is_empty() { serializer.serialize_none() } else { list.serialize(serializer) }
}

fn map_or_null<S: Serializer>(map: &BTreeMap<String, String>, serializer: S) -> Result<S::Ok, S::Error> {
    if map.is_empty() { serializer.serialize_none() } else { map.serialize(serializer) }
}
