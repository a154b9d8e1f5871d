//! ACL policies, roles, auth methods and binding rules, serialized as Consul's JSON.
//!
//! The leader parses a policy's rule source before proposing it, so the state machine only evaluates [`Rule`]s and
//! never parses.

#[doc(hidden)]
pub mod method_config;
pub mod templates;

use std::collections::BTreeMap;

use minicbor::data::Type;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};
use serde::{Deserialize, Serialize};

use crate::access::Rule;
use crate::{Index, Token, json};

/// ID of the built-in policy that allows everything. It always exists.
pub const GLOBAL_MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
/// ID of the built-in policy that allows all reads. It always exists.
pub const GLOBAL_READ_ONLY: &str = "00000000-0000-0000-0000-000000000002";

/// A row of one of the ACL tables.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AclRow {
    /// A policy.
    #[n(0)]
    Policy(#[n(0)] Box<Policy>),
    /// A role.
    #[n(1)]
    Role(#[n(0)] Box<Role>),
    /// A token.
    #[n(2)]
    Token(#[n(0)] Box<Token>),
    /// An auth method.
    #[n(3)]
    AuthMethod(#[n(0)] Box<AuthMethod>),
    /// A binding rule.
    #[n(4)]
    BindingRule(#[n(0)] Box<BindingRule>),
}

/// Identifies an ACL table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum AclKind {
    /// Policies, keyed by ID and by name.
    #[n(0)]
    Policy,
    /// Roles, keyed by ID and by name.
    #[n(1)]
    Role,
    /// Tokens, keyed by accessor ID.
    #[n(2)]
    Token,
    /// Auth methods, keyed by name.
    #[n(3)]
    AuthMethod,
    /// Binding rules, keyed by ID.
    #[n(4)]
    BindingRule,
}

/// Adds or replaces a row.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AclSet {
    /// The row with its id.
    #[n(0)]
    pub row: AclRow,
    /// If true, the row must not exist yet. If false, it must exist.
    #[n(1)]
    pub create: bool,
    /// A token's TTL in nanoseconds. The leader converts it to an expiration time.
    #[n(2)]
    pub lifetime_nanos: Option<u64>,
}

/// Deletes a row. Deleting a missing row is a no-op.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AclDelete {
    /// The table.
    #[n(0)]
    pub kind: AclKind,
    /// The row's ID, or the name of an auth method.
    #[n(1)]
    pub id: String,
}

/// Creates the initial management token.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AclBootstrap {
    /// The token.
    #[n(0)]
    pub token: Token,
    /// The index of the last bootstrap, read from the reset file on the leader. Permits bootstrapping again.
    #[n(1)]
    pub reset: Option<Index>,
}

/// Rows of one table.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AclQuery {
    /// The table.
    #[n(0)]
    pub kind: AclKind,
    /// The rows to return.
    #[n(1)]
    pub which: AclWhich,
}

/// Selects rows of an ACL table.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AclWhich {
    /// All objects, in the order of their ids.
    #[n(0)]
    All,
    /// The object with this id.
    #[n(1)]
    Id(#[n(0)] String),
    /// The object with this name.
    #[n(2)]
    Name(#[n(0)] String),
    /// The caller's token. Every token may read itself.
    #[n(3)]
    Own,
}

/// A reference to another row. Requests may give the ID or the name; the state stores the ID and returns both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct Link {
    /// The linked object's id.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// The linked object's name.
    #[n(1)]
    #[cbor(default, skip_if = "String::is_empty")]
    pub name: String,
}

impl Link {
    /// To the row with this id.
    pub fn to(id: impl Into<String>) -> Self {
        Self { id: id.into(), name: String::new() }
    }
}

/// The name of the role that the pods of a Kubernetes ServiceAccount get at login, if such a role exists.
pub fn service_account_role(datacenter: &str, namespace: &str, service_account: &str) -> String {
    // Role names cannot contain `.`, and Kubernetes names cannot contain `_`.
    format!("kubernetes_{datacenter}_{namespace}_{}", service_account.replace('.', "_"))
}

/// A named set of ACL rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    /// A UUID.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// The unique name.
    #[n(1)]
    pub name: String,
    /// A human-readable description.
    #[n(2)]
    pub description: String,
    /// The rule source as submitted, in HCL or JSON.
    #[n(3)]
    pub rules: String,
    /// The datacenters in which it applies. Empty means all.
    #[n(4)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
    /// The index at which the policy was created.
    #[n(5)]
    pub create_index: Index,
    /// The index of the policy's last modification.
    #[n(6)]
    pub modify_index: Index,
    /// `rules` as parsed by the leader.
    #[n(7)]
    #[serde(skip)]
    pub access: Vec<Rule>,
}

/// A named set of policies and identities that tokens can share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct Role {
    /// A UUID.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// The unique name.
    #[n(1)]
    pub name: String,
    /// A human-readable description.
    #[n(2)]
    pub description: String,
    /// The role's policies.
    #[n(3)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<Link>,
    /// The role's service identities.
    #[n(4)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub service_identities: Vec<ServiceIdentity>,
    /// The role's node identities.
    #[n(5)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub node_identities: Vec<NodeIdentity>,
    /// The role's templated policies.
    #[n(6)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub templated_policies: Vec<TemplatedPolicy>,
    /// The index at which the role was created.
    #[n(7)]
    pub create_index: Index,
    /// The index of the role's last modification.
    #[n(8)]
    pub modify_index: Index,
}

/// A service identity: write on the service and its sidecar proxy, read on all services and nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceIdentity {
    /// The service.
    pub service_name: String,
    /// The datacenters in which it applies. Empty means all.
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
}

/// A node identity: write on the node, read on all services.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeIdentity {
    /// The node.
    pub node_name: String,
    /// The datacenter in which it applies. Empty means all.
    pub datacenter: String,
}

impl<T: Into<String>> From<T> for ServiceIdentity {
    fn from(name: T) -> Self {
        Self { service_name: name.into(), datacenters: Vec::new() }
    }
}

impl<T: Into<String>> From<T> for NodeIdentity {
    fn from(name: T) -> Self {
        Self { node_name: name.into(), datacenter: String::new() }
    }
}

/// Encodes an identity that applies in all datacenters as a bare name (the original format), and any other as an array
/// that starts with the name.
fn encode_named<'a, W: Write>(
    to: &mut Encoder<W>,
    name: &str,
    datacenters: impl ExactSizeIterator<Item = &'a String>,
) -> Result<(), minicbor::encode::Error<W::Error>> {
    if datacenters.len() == 0 {
        return to.str(name)?.ok();
    }
    to.array(1 + datacenters.len() as u64)?.str(name)?;
    for datacenter in datacenters {
        to.str(datacenter)?;
    }
    Ok(())
}

fn decode_named(from: &mut Decoder<'_>) -> Result<(String, Vec<String>), minicbor::decode::Error> {
    if from.datatype()? == Type::String {
        return Ok((from.str()?.to_owned(), Vec::new()));
    }
    let mut texts: Vec<String> = from.decode()?;
    if texts.is_empty() {
        return Err(minicbor::decode::Error::message("an identity has a name"));
    }
    Ok((texts.remove(0), texts))
}

impl<C> Encode<C> for ServiceIdentity {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), minicbor::encode::Error<W::Error>> {
        encode_named(to, &self.service_name, self.datacenters.iter())
    }
}

impl<'b, C> Decode<'b, C> for ServiceIdentity {
    fn decode(from: &mut Decoder<'b>, _: &mut C) -> Result<Self, minicbor::decode::Error> {
        decode_named(from).map(|(service_name, datacenters)| Self { service_name, datacenters })
    }
}

impl<C> Encode<C> for NodeIdentity {
    fn encode<W: Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), minicbor::encode::Error<W::Error>> {
        let datacenter = Some(&self.datacenter).filter(|it| !it.is_empty());
        encode_named(to, &self.node_name, datacenter.iter().copied())
    }
}

impl<'b, C> Decode<'b, C> for NodeIdentity {
    fn decode(from: &mut Decoder<'b>, _: &mut C) -> Result<Self, minicbor::decode::Error> {
        let (node_name, datacenters) = decode_named(from)?;
        Ok(Self { node_name, datacenter: datacenters.into_iter().next().unwrap_or_default() })
    }
}

/// CBOR codec for a token's policies. The original format was a boolean: whether the token has the global management
/// policy.
pub(crate) mod token_policies {
    use super::{Decoder, Encoder, GLOBAL_MANAGEMENT, Link, Type, Write};

    pub(crate) fn encode<C, W: Write>(
        policies: &[Link],
        to: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        match policies {
            [] => to.bool(false)?.ok(),
            [only] if only.id == GLOBAL_MANAGEMENT && only.name.is_empty() => to.bool(true)?.ok(),
            more => to.encode_with(more, context)?.ok(),
        }
    }

    pub(crate) fn decode<C>(from: &mut Decoder<'_>, context: &mut C) -> Result<Vec<Link>, minicbor::decode::Error> {
        if from.datatype()? != Type::Bool {
            return from.decode_with(context);
        }
        Ok(from.bool()?.then(|| Link::to(GLOBAL_MANAGEMENT)).into_iter().collect())
    }
}

/// A policy rendered from a built-in template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplatedPolicy {
    /// The template, such as `builtin/service`.
    #[n(0)]
    pub template_name: String,
    /// The template's variables.
    #[n(1)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Option::is_none")]
    pub template_variables: Option<TemplateVariables>,
    /// The datacenters in which it applies. Empty means all.
    #[n(2)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
    /// The rendered rules as parsed by the leader.
    #[n(3)]
    #[serde(skip)]
    pub access: Vec<Rule>,
}

/// Variables substituted into a template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemplateVariables {
    /// The value of `${name}` in the template.
    #[n(0)]
    pub name: String,
}

/// Writes the variable under both spellings: Consul returns `name`, and release 0.1.0 returned `Name`.
impl Serialize for TemplateVariables {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([("Name", &self.name), ("name", &self.name)])
    }
}

/// An auth method: verifies the credentials of workloads that log in.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthMethod {
    /// The unique name, which is the primary key.
    #[n(0)]
    pub name: String,
    /// `kubernetes` or `jwt`.
    #[n(1)]
    #[serde(rename = "Type")]
    pub kind: String,
    /// A name for display.
    #[n(2)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// A human-readable description.
    #[n(3)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// TTL of the tokens that the auth method issues, as a Go duration. If empty, they are valid until logout.
    #[n(4)]
    #[serde(rename = "MaxTokenTTL", skip_serializing_if = "String::is_empty")]
    pub max_token_ttl: String,
    /// `local` or `global`; empty for local.
    #[n(5)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_locality: String,
    /// Type-specific configuration, including secrets. Always empty in the state; see `sealed_config`.
    #[n(6)]
    pub config: json::Opaque,
    /// The index at which the auth method was created.
    #[n(7)]
    pub create_index: Index,
    /// The index of the auth method's last modification.
    #[n(8)]
    pub modify_index: Index,
    /// `config` as JSON text, sealed.
    #[cbor(n(9), with = "minicbor::bytes")]
    #[serde(skip)]
    pub sealed_config: Vec<u8>,
}

impl std::fmt::Debug for AuthMethod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthMethod").field("name", &self.name).field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Maps an identity verified by an auth method to a role, policy or identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindingRule {
    /// A UUID.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// A human-readable description.
    #[n(1)]
    pub description: String,
    /// The method.
    #[n(2)]
    pub auth_method: String,
    /// A filter expression over the verified identity. Empty matches every login.
    #[n(3)]
    pub selector: String,
    /// `service`, `node`, `role`, `policy` or `templated-policy`.
    #[n(4)]
    pub bind_type: String,
    /// The name to bind, with `${...}` placeholders for verified identity fields.
    #[n(5)]
    pub bind_name: String,
    /// Variables for a templated policy.
    #[n(6)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub bind_vars: BTreeMap<String, String>,
    /// The index at which the binding rule was created.
    #[n(7)]
    pub create_index: Index,
    /// The index of the binding rule's last modification.
    #[n(8)]
    pub modify_index: Index,
}

/// A login through an auth method.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AclLogin {
    /// The auth method's name.
    #[n(0)]
    pub auth_method: String,
    /// The login credential. Secret.
    #[n(1)]
    pub bearer_token: String,
    /// Metadata to record in the token's description.
    #[n(2)]
    pub meta: BTreeMap<String, String>,
}

impl std::fmt::Debug for AclLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AclLogin").field("auth_method", &self.auth_method).finish_non_exhaustive()
    }
}
