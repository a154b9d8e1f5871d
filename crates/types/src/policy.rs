//! The typed model of config entries: one view for each kind that Lictor acts on. Internal.
//!
//! An entry is stored as JSON, and [`crate::config_entry`] parses and validates it. All other code reads a view:
//!
//! ```text
//! let defaults: ServiceDefaults = entry.view()?;
//! if defaults.mutual_tls_mode != MutualTlsMode::Permissive {
//! ```
//!
//! Invariants
//! - Every body from [`ConfigEntry::parse`] decodes, whatever its values. A view skips the fields that it does not know.
//! - An absent field and null are the field's default, as in Go.
//! - A reader that cannot decode an entry closes what the entry guards.

use std::collections::BTreeMap;
use std::ops::Deref;

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::json::Opaque;
use crate::{ConfigEntry, ConfigKind};

/// Declares structs as views. Their JSON keys are the names of their fields in Pascal case.
macro_rules! views {
    ($($(#[$attribute:meta])* pub struct $name:ident { $($fields:tt)* })*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, serde::Deserialize, serde::Serialize)]
        #[serde(rename_all = "PascalCase", default)]
        #[non_exhaustive]
        pub struct $name { $($fields)* }

        // Not generic, so that the decoder is compiled once.
        impl $crate::policy::View for $name {
            fn from_object(object: &$crate::policy::Object) -> Result<Self, $crate::policy::DecodeError> {
                $crate::policy::decode::object(object)
            }
        }
    )*};
}

mod decode;
mod defaults;
mod gateways;
mod jwt;
mod mesh;
pub mod proxy_config;
mod scalars;
mod sources;
mod traffic;
mod verbatim;

pub use decode::DecodeError;
pub use defaults::*;
pub use gateways::*;
pub use jwt::*;
pub use mesh::*;
pub use scalars::*;
pub use sources::*;
pub use traffic::*;
pub use verbatim::Verbatim;

/// A JSON object.
pub type Object = Map<String, Value>;

/// A config entry's body or a part of it.
pub trait View: Default {
    fn from_object(object: &Object) -> Result<Self, DecodeError>;

    fn from_opaque(object: &Opaque) -> Result<Self, DecodeError> {
        Self::from_object(object.as_map())
    }

    /// Null is the default.
    fn from_json(json: &Value) -> Result<Self, DecodeError> {
        match json {
            Value::Object(object) => Self::from_object(object),
            Value::Null => Ok(Self::default()),
            _ => Err(DecodeError::expected("an object")),
        }
    }
}

/// The view of a complete body.
pub trait KindView: View {
    const KIND: ConfigKind;

    /// `None` for a body of another kind.
    fn within(body: &Body) -> Option<&Self>;
}

/// Declares [`Body`] from the kinds, whose views have their names.
macro_rules! bodies {
    ($($kind:ident),* $(,)?) => {
        /// The view of an entry of any kind.
        #[derive(Clone, Debug)]
        #[non_exhaustive]
        pub enum Body {
            $($kind(Box<$kind>),)*
            /// A kind of Consul's API gateway, which is only stored and returned.
            Unread,
        }

        impl Body {
            pub fn decode(kind: ConfigKind, body: &Object) -> Result<Self, DecodeError> {
                match kind {
                    $(ConfigKind::$kind => Ok(Self::$kind(Box::new($kind::from_object(body)?))),)*
                    _ => Ok(Self::Unread),
                }
            }
        }

        $(impl KindView for $kind {
            const KIND: ConfigKind = ConfigKind::$kind;

            fn within(body: &Body) -> Option<&Self> {
                if let Body::$kind(view) = body { Some(view) } else { None }
            }
        })*
    };
}

bodies!(
    ServiceDefaults,
    ProxyDefaults,
    ServiceResolver,
    ServiceSplitter,
    ServiceRouter,
    Mesh,
    ExportedServices,
    IngressGateway,
    TerminatingGateway,
    JwtProvider,
);

views! {
    /// The fields that every entry has in the HTTP API.
    pub struct Header {
        pub kind: String,
        /// Empty for `mesh`.
        pub name: String,
        pub meta: BTreeMap<String, String>,
        pub modify_index: u64,
    }
}

/// An entry as the HTTP API returns it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Listed<V> {
    pub header: Header,
    pub view: V,
}

impl Header {
    /// Whether an operator has written the entry for a Kubernetes resource.
    pub fn is_from_kubernetes(&self) -> bool {
        self.meta.get("external-source").is_some_and(|source| source == "kubernetes")
    }
}

#[doc(hidden)]
impl ConfigEntry {
    /// Decodes the body.
    ///
    /// # Errors
    /// The entry is of another kind, or a field has the wrong type.
    pub fn view<V: KindView>(&self) -> Result<V, DecodeError> {
        if self.kind != V::KIND {
            return Err(DecodeError::expected(&format!("an entry of the kind {}", V::KIND)));
        }

        V::from_opaque(&self.body)
    }

    /// Decodes the body of any kind.
    pub fn decode_body(&self) -> Result<Body, DecodeError> {
        Body::decode(self.kind, self.body.as_map())
    }

    /// The view without the fields of the wrong type, for a reader whose only safe choice is to go on.
    pub fn readable<V: KindView + Clone>(&self) -> V {
        V::within(&self.readable_body().0).cloned().unwrap_or_default()
    }

    /// The body without its fields of the wrong type, and the first of those.
    ///
    /// Released servers read such a field as absent, and the state machine must reach the same results as they do.
    pub fn readable_body(&self) -> (Body, Option<DecodeError>) {
        match self.decode_body() {
            Ok(body) => (body, None),
            Err(error) => (Body::decode(self.kind, &self.without_mistyped()).unwrap_or(Body::Unread), Some(error)),
        }
    }
}

impl<V: View> View for Listed<V> {
    fn from_object(object: &Object) -> Result<Self, DecodeError> {
        Ok(Self { header: Header::from_object(object)?, view: V::from_object(object)? })
    }
}

impl<'de, V: View> Deserialize<'de> for Listed<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        embedded(deserializer)
    }
}

impl<V> Deref for Listed<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.view
    }
}

/// Reads a view within other JSON, for serde's `deserialize_with`.
pub fn embedded<'de, D: Deserializer<'de>, V: View>(deserializer: D) -> Result<V, D::Error> {
    V::from_json(&Value::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests;
