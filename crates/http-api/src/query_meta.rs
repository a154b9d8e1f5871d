//! Consul's `QueryMeta`, which some response bodies embed.

use lictor_types::Index;
use serde::Serialize;

use crate::extract::Meta;

/// The query metadata that Consul leaves in the body of some responses.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct QueryMeta {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
    not_modified: bool,
    backend: u8,
    #[serde(rename = "ResultsFilteredByACLs")]
    results_filtered_by_acls: bool,
}

impl QueryMeta {
    /// For a read that cannot block.
    pub(crate) fn of(meta: &Meta) -> Self {
        Self {
            index: 0,
            last_contact: meta.last_contact_millis,
            known_leader: meta.known_leader,
            consistency_level: meta.consistency_name(),
            not_modified: false,
            backend: 0,
            results_filtered_by_acls: meta.filtered,
        }
    }

    /// For a read-only transaction, where Consul leaves the consistency level empty.
    pub(crate) fn of_transaction(meta: &Meta) -> Self {
        Self { consistency_level: "", ..Self::of(meta) }
    }

    /// For a response from the leader at `index`.
    pub(crate) fn of_leader(index: Index) -> Self {
        Self {
            index: index.0,
            last_contact: 0,
            known_leader: true,
            consistency_level: "leader",
            not_modified: false,
            backend: 0,
            results_filtered_by_acls: false,
        }
    }
}
