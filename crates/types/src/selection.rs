//! Query post-processing: `?filter`, `?near` and `?merge-central-config`.
//!
//! The server applies these, so unwanted rows are never sent. The index and watches are those of the inner query plus
//! those of any merged config.

use minicbor::{Decode, Encode};

use crate::Query;

/// Post-processing of a query's rows, in this order: merge, filter, sort. Field number 3 is retired.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Selection {
    /// The inner query, which must not be a selection.
    #[cbor(n(0), decode_with = "decode_plain")]
    pub query: Query,
    /// An expression that a row must satisfy; empty for every row.
    #[n(1)]
    pub filter: String,
    /// Nearest rows first.
    #[n(2)]
    pub near: Option<Near>,
    /// What to merge into the rows before filtering.
    #[n(80)]
    pub merge: Option<Merge>,
}

/// What to merge into the rows before filtering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Merge {
    /// The config entries of proxies and services.
    #[n(0)]
    CentralConfig,
}

/// The node to sort by distance from.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Near {
    /// A node, by name.
    #[n(0)]
    Node(#[n(0)] String),
    /// The node at the client's IP address.
    #[n(1)]
    Address(#[n(0)] String),
}

/// The number of `Query::Selected`.
const SELECTED: u32 = 30;

/// Decodes any query except a selection, whose nesting depth would be bounded only by the message size.
fn decode_plain<C>(decoder: &mut minicbor::Decoder<'_>, context: &mut C) -> Result<Query, minicbor::decode::Error> {
    let mut probe = decoder.probe();
    probe.array()?;
    if probe.u32()? == SELECTED {
        return Err(minicbor::decode::Error::message("a selection within a selection"));
    }
    decoder.decode_with(context)
}
