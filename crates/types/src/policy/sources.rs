//! The view of a `service-intentions` entry in the HTTP API, whose sources may be of peers.

use serde::Deserialize;
use serde_json::json;

use super::{Verbatim, View};
use crate::SourceIntention;

views! {
    pub struct SourceList {
        pub sources: Vec<Verbatim<ListedSource>>,
    }

    /// Who a source is. [`Verbatim::intention`] decodes what it may do.
    pub struct ListedSource {
        pub name: String,
        pub peer: String,
        pub sameness_group: String,
    }
}

impl ListedSource {
    /// The JSON of `source`, which is of `peer` unless that is empty.
    pub fn encode(source: &SourceIntention, peer: &str) -> Verbatim<Self> {
        // The JSON of a source is an object whose name is a string.
        let mut listed = Verbatim::<Self>::from_json(&json!(source)).unwrap_or_default();

        listed.edit(|listed| listed.peer = peer.to_owned());
        listed
    }

    pub fn is_local(&self) -> bool {
        self.peer.is_empty() && self.sameness_group.is_empty()
    }
}

impl Verbatim<ListedSource> {
    /// The source without its peer.
    ///
    /// # Errors
    /// It is invalid, or has a field that this release does not know.
    pub fn intention(&self) -> Result<SourceIntention, serde_json::Error> {
        let mut json = self.json().clone();
        json.remove("Peer");

        SourceIntention::deserialize(json.to_map())
    }
}
