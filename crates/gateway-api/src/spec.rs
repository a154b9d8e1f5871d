//! The fields that the model reads, as serde types.
//!
//! Enumerations are strings, so that a value of a later Gateway API release is reported at its field. Types whose
//! unknown fields could be conditions or protections deny them.

pub(crate) mod gateway;
pub(crate) mod policy;
pub(crate) mod route;
pub(crate) mod service;

use serde::{Deserialize, Serialize};

use crate::{Kind, ObjectKey};

/// A reference to a parent, backend, Secret or policy target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ObjectRef {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
}

impl ObjectRef {
    /// A complete reference to an object.
    pub(crate) fn to(key: &ObjectKey) -> Self {
        let namespace = Some(key.namespace.clone());
        Self { namespace, name: key.name.clone(), ..Self::default() }.with_defaults(key.kind)
    }

    /// The referent, unless its kind is unknown. `default` and `namespace` fill what the reference omits.
    pub(crate) fn key(&self, default: Kind, namespace: &str) -> Option<ObjectKey> {
        let group = self.group.as_deref().unwrap_or(default.group());
        let kind = Kind::of(if group == "core" { "" } else { group }, self.kind.as_deref().unwrap_or(default.name()))?;
        Some(ObjectKey::new(kind, self.namespace.as_deref().unwrap_or(namespace), &self.name))
    }

    /// The referent of a reference that cannot leave its namespace.
    pub(crate) fn local_key(&self, default: Kind, namespace: &str) -> Option<ObjectKey> {
        self.key(default, namespace).filter(|key| key.namespace == namespace)
    }

    /// The reference as the API server stores it, with group and kind.
    pub(crate) fn with_defaults(mut self, default: Kind) -> Self {
        self.group.get_or_insert_with(|| default.group().to_owned());
        self.kind.get_or_insert_with(|| default.name().to_owned());
        self
    }

    /// The referent's kind and group, for a message.
    pub(crate) fn kind_name(&self) -> String {
        format!("kind {:?} of group {:?}", self.kind.as_deref().unwrap_or(""), self.group.as_deref().unwrap_or(""))
    }
}
