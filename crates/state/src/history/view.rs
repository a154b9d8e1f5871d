//! Values that the state holds but cannot read. The leader adds a view of them to a stamp.

use std::collections::BTreeMap;

use lictor_types::history::difference::Fields;
use minicbor::{Decode, Encode};
use serde_json::Value;

/// A stored value that only a server can read.
#[derive(Clone, Copy)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Unreadable<'a> {
    /// Sealed.
    MethodConfig(&'a [u8]),
    /// Sealed.
    VaultConfig(&'a [u8]),
    /// PEM.
    Chain(&'a str),
}

impl<'a> Unreadable<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Self::MethodConfig(sealed) | Self::VaultConfig(sealed) => sealed,
            Self::Chain(pem) => pem.as_bytes(),
        }
    }
}

/// What the history shows of an [`Unreadable`].
#[derive(Clone, Debug, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct View {
    /// The value itself. Another write may replace it before the entry is applied.
    #[cbor(n(0), with = "minicbor::bytes")]
    of: Vec<u8>,
    /// JSON.
    #[n(1)]
    shown: String,
    /// A keyed digest of each secret field.
    #[n(2)]
    hidden: BTreeMap<String, String>,
}

impl View {
    pub fn new(of: Unreadable<'_>, shown: &Value, hidden: BTreeMap<String, String>) -> Self {
        Self { of: of.bytes().to_vec(), shown: shown.to_string(), hidden }
    }
}

/// Adds `value` at `path`. Without a view, only the fact of a change is recorded.
pub(super) fn add(fields: &mut Fields, path: &str, value: &[u8], views: &[View]) {
    let Some(view) = views.iter().find(|view| view.of == value) else { return fields.add_secret(path, value) };

    fields.add(path, &serde_json::from_str(&view.shown).unwrap_or_default());
    for (name, digest) in &view.hidden {
        fields.add_secret(&format!("{path}.{name}"), digest.as_bytes());
    }
}
