//! Intentions: which service may call which.
//!
//! Source and destination names are case-insensitive, as in the catalog: a token that may register `web` can also get a
//! certificate for `Web`.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::config_entry::is_method;
use crate::intention_ports::PortSelector;
use crate::intention_rule::is_reserved_meta_key;
use crate::{Index, Timestamp, json, namespace_wildcard};

/// The name that stands for every service.
pub const WILDCARD: &str = "*";
/// The reserved source that puts its destination in audit mode: the built-in proxy allows and counts the calls that only
/// the default policy would deny. Its action is deny, so it changes nothing for a proxy that does not know it.
pub const AUDIT_SOURCE: &str = "lictor.audit";

/// The action of an intention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The source may call the destination.
    #[n(0)]
    Allow,
    /// The call is denied.
    #[n(1)]
    #[default]
    Deny,
}

/// One source within the intentions of a destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Deserialize)]
#[cbor(map)]
#[serde(try_from = "WrittenSource")]
pub struct SourceIntention {
    /// The calling service, or [`WILDCARD`].
    #[n(0)]
    pub name: String,
    /// The action. Deny if `permissions` is set, which is what L4-only consumers see.
    #[n(1)]
    pub action: Action,
    /// Which of several matching intentions counts: the highest. Computed by the servers.
    #[n(2)]
    pub precedence: u32,
    /// Always `consul`.
    #[n(3)]
    pub kind: String,
    /// A human-readable description.
    #[n(4)]
    pub description: String,
    /// The creation time, stamped by the leader.
    #[n(5)]
    pub created_at: Timestamp,
    /// The modification time, stamped by the leader.
    #[n(6)]
    pub updated_at: Timestamp,
    /// L7 permissions; the first match wins. An L4-only proxy treats them as deny. Empty if `action` covers all
    /// requests.
    #[n(7)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub permissions: Vec<IntentionPermission>,
    /// Per-source metadata, set through the ID-based legacy API. If empty, reads return the metadata of the
    /// destination's entry.
    #[n(8)]
    #[cbor(default, skip_if = "BTreeMap::is_empty")]
    pub own_meta: BTreeMap<String, String>,
}

/// The JSON of a [`SourceIntention`].
#[derive(Deserialize)]
#[serde(rename = "SourceIntention", rename_all = "PascalCase", deny_unknown_fields)]
struct WrittenSource {
    name: String,
    action: Option<Action>,
    #[serde(default)]
    precedence: u32,
    #[serde(rename = "Type", default = "SourceIntention::consul_type")]
    kind: String,
    #[serde(default)]
    description: String,
    #[serde(default, deserialize_with = "json::null_is_default")]
    permissions: Vec<IntentionPermission>,
    #[serde(default, deserialize_with = "json::null_is_default")]
    legacy_meta: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "json::null_is_default")]
    ports: Vec<PortSelector>,
    #[serde(default, deserialize_with = "json::null_is_default")]
    port_permissions: Vec<IntentionPermission>,
}

impl TryFrom<WrittenSource> for SourceIntention {
    type Error = &'static str;

    fn try_from(written: WrittenSource) -> Result<Self, Self::Error> {
        let WrittenSource { name, action, precedence, kind, description, legacy_meta, ports, .. } = written;
        if !ports.is_empty() && action == Some(Action::Deny) {
            return Err("Ports cannot be specified with the action 'deny'");
        }

        let mut source = Self {
            precedence,
            kind,
            description,
            own_meta: legacy_meta,
            ..Self::new(name, action.unwrap_or_default())
        };
        source.permissions.clone_from(&written.permissions);
        source.set_port_rule(ports, [written.permissions, written.port_permissions].concat());
        Ok(source)
    }
}

/// What a source allows, as JSON has it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Grant<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<Action>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    permissions: &'a Vec<IntentionPermission>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PortSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    port_permissions: Vec<IntentionPermission>,
}

impl<'a> From<&'a SourceIntention> for Grant<'a> {
    fn from(source: &'a SourceIntention) -> Self {
        let rule = source.port_rule();
        let action = source.action_of_all().filter(|_| rule.is_none());
        let (ports, port_permissions) = rule.map(|rule| (rule.ports, rule.permissions)).unwrap_or_default();

        Self { action, permissions: &source.permissions, ports, port_permissions }
    }
}

/// An L7 permission.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct IntentionPermission {
    /// The action for matching requests.
    #[n(0)]
    pub action: Action,
    /// The requests to match.
    #[n(1)]
    #[serde(rename = "HTTP", default, deserialize_with = "json::null_is_default")]
    pub http: HttpPermission,
}

/// HTTP match criteria. A request must satisfy all that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct HttpPermission {
    /// An exact path. At most one of the three path fields may be set.
    #[n(0)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path_exact: String,
    /// A path prefix.
    #[n(1)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path_prefix: String,
    /// A regular expression (RE2) for the whole path.
    #[n(2)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path_regex: String,
    /// Header matchers, all of which must match.
    #[n(3)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub header: Vec<HeaderPermission>,
    /// Allowed methods. Empty matches any.
    #[n(4)]
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
}

/// A header matcher. Exactly one match type must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct HeaderPermission {
    /// The header's name.
    #[n(0)]
    pub name: String,
    /// Matches if the header is present.
    #[n(1)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub present: bool,
    /// Matches this exact value.
    #[n(2)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub exact: String,
    /// Matches this prefix.
    #[n(3)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// Matches this suffix.
    #[n(4)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub suffix: String,
    /// Matches this substring.
    #[n(5)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub contains: String,
    /// Matches the entire value against this RE2 expression.
    #[n(6)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub regex: String,
    /// Inverts the match.
    #[n(7)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub invert: bool,
    /// Matches case-insensitively.
    #[n(8)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_case: bool,
}

impl SourceIntention {
    /// Creates an L4 source with all other fields at their defaults.
    pub fn new(name: impl Into<String>, action: Action) -> Self {
        Self {
            name: name.into(),
            action,
            precedence: 0,
            kind: Self::consul_type(),
            permissions: Vec::new(),
            description: String::new(),
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
            own_meta: BTreeMap::new(),
        }
    }

    /// The only type of source there is.
    pub fn consul_type() -> String {
        "consul".into()
    }

    /// The L4 action. `None` if L7 permissions decide per request.
    pub fn action_of_all(&self) -> Option<Action> {
        self.permissions.is_empty().then_some(self.action)
    }
}

impl Serialize for SourceIntention {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Json<'a> {
            name: &'a str,
            #[serde(flatten)]
            grant: Grant<'a>,
            precedence: u32,
            #[serde(rename = "Type")]
            kind: &'a str,
            #[serde(skip_serializing_if = "str::is_empty")]
            description: &'a str,
            #[serde(rename = "LegacyMeta", skip_serializing_if = "BTreeMap::is_empty")]
            own_meta: BTreeMap<String, String>,
        }
        Json {
            name: &self.name,
            grant: self.into(),
            precedence: self.precedence,
            kind: &self.kind,
            description: &self.description,
            own_meta: self.user_meta(),
        }
        .serialize(serializer)
    }
}

impl IntentionPermission {
    /// Validates the permission and upper-cases its methods.
    ///
    /// # Errors
    /// Consul's error message, without the leading field path.
    pub fn normalize(&mut self) -> Result<(), String> {
        self.http.methods.iter_mut().for_each(|method| method.make_ascii_uppercase());
        let HttpPermission { path_exact, path_prefix, path_regex, header, methods } = &self.http;
        for (name, path) in [("PathExact", path_exact), ("PathPrefix", path_prefix)] {
            if !path.is_empty() && !path.starts_with('/') {
                return Err(format!("HTTP.{name} doesn't start with '/': {path:?}"));
            }
        }
        let paths = [path_exact, path_prefix, path_regex].iter().filter(|path| !path.is_empty()).count();
        if paths > 1 {
            return Err("HTTP should only contain at most one of PathExact, PathPrefix, or PathRegex".into());
        }
        for (at, header) in header.iter().enumerate() {
            header.check().map_err(|problem| format!("HTTP.Header[{at}] {problem}"))?;
        }
        for (at, method) in methods.iter().enumerate() {
            if !is_method(method) {
                return Err(format!("HTTP.Methods contains an invalid method {method:?}"));
            }
            if methods[..at].contains(method) {
                return Err(format!("HTTP.Methods contains {method:?} more than once"));
            }
        }
        if paths == 0 && header.is_empty() && methods.is_empty() {
            return Err("HTTP should not be empty".into());
        }
        Ok(())
    }
}

impl HeaderPermission {
    fn check(&self) -> Result<(), &'static str> {
        if self.name.is_empty() {
            return Err("missing required Name field");
        }
        let texts = [&self.exact, &self.prefix, &self.suffix, &self.contains, &self.regex];
        if texts.iter().filter(|text| !text.is_empty()).count() + usize::from(self.present) != 1 {
            return Err("should only contain one of Present, Exact, Prefix, Suffix, Contains, or Regex");
        }
        if self.ignore_case && (self.present || !self.regex.is_empty()) {
            return Err("should set one of Exact, Prefix, Suffix, or Contains when using IgnoreCase");
        }
        Ok(())
    }
}

/// The config entry of kind `service-intentions`: all intentions of one destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct ServiceIntentions {
    /// Always `service-intentions`.
    #[n(0)]
    #[serde(default = "ServiceIntentions::kind_text")]
    pub kind: String,
    /// The called service, or [`WILDCARD`].
    #[n(1)]
    pub name: String,
    /// The sources of the destination's intentions, most specific first.
    #[n(2)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub sources: Vec<SourceIntention>,
    /// User-defined metadata.
    #[n(3)]
    #[serde(default, deserialize_with = "json::null_is_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
    /// The index at which the entry was created.
    #[n(4)]
    #[serde(default)]
    pub create_index: Index,
    /// The index of the entry's last modification.
    #[n(5)]
    #[serde(default)]
    pub modify_index: Index,
}

impl ServiceIntentions {
    /// The kind of these config entries.
    pub const KIND: &'static str = "service-intentions";

    fn kind_text() -> String {
        Self::KIND.into()
    }
}

/// One intention as `connect/intentions` shows it: a source joined with its destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Intention {
    /// The destination service.
    #[n(0)]
    pub destination: String,
    /// The source service and its permissions.
    #[n(1)]
    pub source: SourceIntention,
    /// When the destination's entry was created.
    #[n(2)]
    pub create_index: Index,
    /// When the destination's entry last changed.
    #[n(3)]
    pub modify_index: Index,
    /// The source's own meta, or that of the destination's entry.
    #[n(4)]
    pub meta: BTreeMap<String, String>,
}

/// The key of `own_meta` that holds an intention's ID if it is not the derived one, as after a change of its source.
pub const ID_META_KEY: &str = "lictor-id";

impl Intention {
    /// The ID for legacy clients.
    pub fn id(&self) -> String {
        self.source.own_meta.get(ID_META_KEY).cloned().unwrap_or_else(|| id_of(&self.source.name, &self.destination))
    }
}

/// The default ID for legacy clients. It is derived from the two names, so it is stable and need not be stored.
pub fn id_of(source: &str, destination: &str) -> String {
    // 128-bit FNV-1a. Names cannot contain the NUL separator.
    let pair = source.bytes().chain([0]).chain(destination.bytes()).map(|byte| byte.to_ascii_lowercase());
    let hash = pair.fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b)
    });
    let digits = format!("{hash:032x}");
    // Custom UUIDs use version 8.
    format!("{}-{}-8{}-8{}-{}", &digits[..8], &digits[8..12], &digits[13..16], &digits[17..20], &digits[20..])
}

impl Serialize for Intention {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Json<'a> {
            #[serde(rename = "ID")]
            id: String,
            #[serde(skip_serializing_if = "str::is_empty")]
            description: &'a str,
            #[serde(rename = "SourceNS")]
            source_ns: &'a str,
            source_name: &'a str,
            #[serde(rename = "DestinationNS")]
            destination_ns: &'a str,
            destination_name: &'a str,
            source_type: &'a str,
            #[serde(flatten)]
            grant: Grant<'a>,
            precedence: u32,
            #[serde(skip_serializing_if = "BTreeMap::is_empty")]
            meta: BTreeMap<&'a String, &'a String>,
            created_at: String,
            updated_at: String,
            create_index: Index,
            modify_index: Index,
        }
        let Self { destination, source, create_index, modify_index, meta } = self;
        Json {
            id: self.id(),
            description: &source.description,
            source_ns: "default",
            source_name: &source.name,
            destination_ns: "default",
            destination_name: destination,
            source_type: &source.kind,
            grant: source.into(),
            precedence: source.precedence,
            meta: meta.iter().filter(|(key, _)| *key != ID_META_KEY && !is_reserved_meta_key(key)).collect(),
            created_at: source.created_at.to_rfc3339(),
            updated_at: source.updated_at.to_rfc3339(),
            create_index: *create_index,
            modify_index: *modify_index,
        }
        .serialize(serializer)
    }
}

/// How specific an intention is; Consul's numbers (without namespaces).
pub fn precedence(source: &str, destination: &str) -> u32 {
    match (source == WILDCARD, destination == WILDCARD) {
        (false, false) => 9,
        (true, false) => 8,
        (false, true) => 6,
        (true, true) => 5,
    }
}

/// The most specific intention that matches a call, if any.
pub fn decide<'a>(
    intentions: impl IntoIterator<Item = &'a Intention>,
    source: &str,
    destination: &str,
) -> Option<&'a Intention> {
    let pattern = namespace_wildcard::pattern_for(source);
    let names = [WILDCARD, pattern.as_deref().unwrap_or(source), source];
    intentions
        .into_iter()
        .filter(|it| it.destination == WILDCARD || it.destination.eq_ignore_ascii_case(destination))
        .filter(|it| names.iter().any(|name| it.source.name.eq_ignore_ascii_case(name)))
        .max_by_key(|it| (it.source.precedence, it.source.name.eq_ignore_ascii_case(source)))
}
