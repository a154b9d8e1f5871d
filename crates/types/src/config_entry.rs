//! Config entries: central configuration for services, proxies and gateways.
//!
//! An entry has a kind, a name and a body. The body is the normalized JSON of all other fields (`canonical`), which
//! is the form that reads return and the log stores. `schema` lists the fields of each kind and `validate` checks
//! their values. Other code reads an entry through its view in `crate::policy`. `service-intentions` entries are
//! represented only by `crate::ServiceIntentions`.
//!
//! Invariants
//! - A body from `ConfigEntry::parse` contains only fields of its kind, correctly typed and normalized, so equal
//!   settings produce equal bodies.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use minicbor::{Decode, Encode};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::json::Opaque;
use crate::name::NAME_BYTES_MAX;
use crate::{Index, ServiceIntentions};

mod canonical;
mod defaults;
mod mistyped;
mod schema;
mod validate;

pub use canonical::fold;
#[doc(hidden)]
pub use schema::stored_fields;
pub use validate::CIPHER_SUITES;
pub(crate) use validate::{check_exposed, is_method};

/// Maximum size in bytes of a body.
pub const BODY_BYTES_MAX: usize = 512 * 1024;
/// The only name of a `proxy-defaults`.
pub const PROXY_DEFAULTS_NAME: &str = "global";
/// The only name of a `mesh`.
pub const MESH_NAME: &str = "mesh";
/// The protocol of a service that configures none.
pub const DEFAULT_PROTOCOL: &str = "tcp";

/// The kinds of config entries, `service-intentions` excepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum ConfigKind {
    /// Defaults for one service.
    #[n(0)]
    ServiceDefaults,
    /// Defaults for all proxies.
    #[n(1)]
    ProxyDefaults,
    /// Subsets, redirects and failover for a service.
    #[n(2)]
    ServiceResolver,
    /// Weighted traffic splitting for a service.
    #[n(3)]
    ServiceSplitter,
    /// L7 routing for a service.
    #[n(4)]
    ServiceRouter,
    /// Mesh-wide settings.
    #[n(5)]
    Mesh,
    /// Services exported to peers.
    #[n(6)]
    ExportedServices,
    /// Listeners and services of an ingress gateway.
    #[n(7)]
    IngressGateway,
    /// Services outside of the mesh that are called through a gateway.
    #[n(8)]
    TerminatingGateway,
    /// Listeners of an API gateway.
    #[n(9)]
    ApiGateway,
    /// What an API gateway has bound; only a controller writes it.
    #[n(10)]
    BoundApiGateway,
    /// HTTP routes of API gateways.
    #[n(11)]
    HttpRoute,
    /// TCP routes of API gateways.
    #[n(12)]
    TcpRoute,
    /// A certificate with its key.
    #[n(13)]
    InlineCertificate,
    /// A certificate in the files of a gateway.
    #[n(14)]
    FileSystemCertificate,
    /// A JWT issuer.
    #[n(15)]
    JwtProvider,
}

impl ConfigKind {
    /// All kinds.
    pub const ALL: [Self; 16] = [
        Self::ServiceDefaults,
        Self::ProxyDefaults,
        Self::ServiceResolver,
        Self::ServiceSplitter,
        Self::ServiceRouter,
        Self::Mesh,
        Self::ExportedServices,
        Self::IngressGateway,
        Self::TerminatingGateway,
        Self::ApiGateway,
        Self::BoundApiGateway,
        Self::HttpRoute,
        Self::TcpRoute,
        Self::InlineCertificate,
        Self::FileSystemCertificate,
        Self::JwtProvider,
    ];

    /// Consul's name for the kind.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ServiceDefaults => "service-defaults",
            Self::ProxyDefaults => "proxy-defaults",
            Self::ServiceResolver => "service-resolver",
            Self::ServiceSplitter => "service-splitter",
            Self::ServiceRouter => "service-router",
            Self::Mesh => "mesh",
            Self::ExportedServices => "exported-services",
            Self::IngressGateway => "ingress-gateway",
            Self::TerminatingGateway => "terminating-gateway",
            Self::ApiGateway => "api-gateway",
            Self::BoundApiGateway => "bound-api-gateway",
            Self::HttpRoute => "http-route",
            Self::TcpRoute => "tcp-route",
            Self::InlineCertificate => "inline-certificate",
            Self::FileSystemCertificate => "file-system-certificate",
            Self::JwtProvider => "jwt-provider",
        }
    }

    /// Whether the kind is part of a discovery chain.
    pub fn is_of_chain(self) -> bool {
        matches!(self, Self::ServiceResolver | Self::ServiceSplitter | Self::ServiceRouter)
    }
}

impl fmt::Display for ConfigKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for ConfigKind {
    type Err = String;

    /// Reads `service-defaults`, `ServiceDefaults` and `service_defaults` as one.
    fn from_str(text: &str) -> Result<Self, String> {
        let written = fold(text);
        let kind = Self::ALL.into_iter().find(|kind| fold(kind.as_str()) == written);
        kind.ok_or_else(|| format!("invalid config entry kind: {text}"))
    }
}

/// Whether `kind` names [`ServiceIntentions`], in any spelling.
pub fn is_intentions(kind: &str) -> bool {
    fold(kind) == fold(ServiceIntentions::KIND)
}

/// One config entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ConfigEntry {
    /// The entry's kind.
    #[n(0)]
    pub kind: ConfigKind,
    /// The entry's name; unique within its kind.
    #[n(1)]
    pub name: String,
    /// User-defined metadata.
    #[n(2)]
    pub meta: BTreeMap<String, String>,
    /// All other fields, normalized.
    #[n(3)]
    pub body: Opaque,
    /// The index at which the entry was created.
    #[n(4)]
    pub create_index: Index,
    /// The index of the entry's last modification.
    #[n(5)]
    pub modify_index: Index,
}

impl ConfigEntry {
    /// Parses a request body whose kind is already known.
    ///
    /// # Errors
    /// A field is unknown or has the wrong type. The message names it.
    pub fn parse(kind: ConfigKind, written: &Value) -> Result<Self, String> {
        let Value::Object(written) = written else { return Err("a config entry must be a JSON object".into()) };
        let mut rest = serde_json::Map::new();
        let mut entry = Self {
            kind,
            name: String::new(),
            meta: BTreeMap::new(),
            body: Opaque::default(),
            create_index: Index(0),
            modify_index: Index(0),
        };
        for (key, value) in written {
            match fold(key).as_str() {
                // Ignore the indexes and hash that clients echo back from a read.
                "kind" | "createindex" | "modifyindex" | "hash" => {}
                "name" => entry.name = canonical::text(value).ok_or("Name must be a text")?,
                "meta" => entry.meta = canonical::text_map(value).ok_or("Meta must be an object of texts")?,
                _ => drop(rest.insert(key.clone(), value.clone())),
            }
        }
        let mut body = canonical::body(&rest, schema::of(kind)).map_err(|problem| problem.to_string())?;
        defaults::fill(kind, &mut body);
        entry.body = body.into();
        match kind {
            ConfigKind::ProxyDefaults if entry.name.is_empty() => entry.name = PROXY_DEFAULTS_NAME.into(),
            ConfigKind::Mesh if entry.name.is_empty() => entry.name = MESH_NAME.into(),
            _ => {}
        }
        Ok(entry)
    }

    /// Admission check for new entries: [`Self::validate`] plus the rules added since. Call this on user input.
    ///
    /// # Errors
    /// Validation failed. The message is Consul's.
    pub fn admit(&self) -> Result<(), String> {
        self.validate()?;
        self.decode_body().map_err(|error| error.to_string())?;
        validate::admission_rules(self)
    }

    /// Validates the entry in isolation, without following references to other entries.
    ///
    /// The state machine runs this on every log entry, including those written by older releases, and must reach the
    /// same result as they did. Never add or change a rule here; add it to [`Self::admit`].
    ///
    /// # Errors
    /// Validation failed. The message is Consul's.
    pub fn validate(&self) -> Result<(), String> {
        if self.name.len() > NAME_BYTES_MAX || self.name.chars().any(char::is_control) {
            return Err(format!("Name must have at most {NAME_BYTES_MAX} bytes and no control characters"));
        }
        validate::meta(&self.meta)?;
        let size = serde_json::to_vec(&self.body).map_or(usize::MAX, |bytes| bytes.len());
        if size > BODY_BYTES_MAX {
            return Err(format!("the entry has {size} bytes, at most {BODY_BYTES_MAX} are allowed"));
        }
        validate::entry(self)
    }

    /// The body field `name`, or null if it is absent.
    pub fn field(&self, name: &str) -> &Value {
        self.body.get(name).unwrap_or(&Value::Null)
    }

    /// The rows of the list under `name`.
    pub fn rows(&self, name: &str) -> &[Value] {
        self.field(name).as_array().map_or(&[], Vec::as_slice)
    }

    pub(crate) fn without_mistyped(&self) -> serde_json::Map<String, Value> {
        let mut body = self.body.to_map();
        mistyped::remove(&mut body, schema::of(self.kind));
        body
    }

    /// A hash of everything except the indexes.
    pub fn hash(&self) -> u64 {
        // FNV-1a over the JSON, whose keys are sorted.
        let text = (self.kind.as_str(), &self.name, &self.meta, &self.body);
        let bytes = serde_json::to_vec(&text).unwrap_or_default();
        bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        })
    }
}

impl Serialize for ConfigEntry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("Kind", self.kind.as_str())?;
        // Consul omits the name of a `mesh` entry, which is fixed.
        if self.kind != ConfigKind::Mesh {
            map.serialize_entry("Name", &self.name)?;
        }
        for (key, value) in self.body.iter() {
            map.serialize_entry(key, value)?;
        }
        if !self.meta.is_empty() {
            map.serialize_entry("Meta", &self.meta)?;
        }
        map.serialize_entry("Hash", &self.hash())?;
        map.serialize_entry("CreateIndex", &self.create_index)?;
        map.serialize_entry("ModifyIndex", &self.modify_index)?;
        map.end()
    }
}

/// Sets a config entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ConfigEntrySet {
    /// The new entry.
    #[n(0)]
    pub entry: ConfigEntry,
    /// Check-and-set: the expected modify index. 0 requires that the entry does not exist.
    #[n(1)]
    pub cas: Option<Index>,
}

/// Removes a config entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ConfigEntryDelete {
    /// The entry's kind and name.
    #[n(0)]
    pub key: ConfigEntryKey,
    /// Check-and-set: the expected modify index.
    #[n(1)]
    pub cas: Option<Index>,
}

/// Identifies a config entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ConfigEntryKey {
    /// The entry's kind.
    #[n(0)]
    pub kind: ConfigKind,
    /// The entry's name.
    #[n(1)]
    pub name: String,
}

#[cfg(test)]
mod tests;
