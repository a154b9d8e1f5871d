//! The replicated state machine. It is pure: commands go in, outcomes and changes come out.
//!
//! ```text
//!  Command ─> Authorizer ─> Authorized<Command> ─> raft log ─> Store::apply ─> Outcome
//!                                                                   └─> Changes ─> Published ─> Watches wake readers
//!  Query ──> Authorizer ─> Authorized<Query> ───────────────────> Store::answer ─> Answered
//! ```
//!
//! Invariants
//! - Deterministic: no clock, randomness or IO, and every map is ordered. The same log produces the same bytes.
//! - [`Store::answer`] takes an [`access::Authorized`] query, which only [`access`] can create, so no read skips
//!   authorization.
//! - Every command gets its own index, even if it is rejected. A repeated request ID gets the original outcome and no
//!   new index.
//! - The index returned for a given query never decreases and is never 0.

pub mod access;
mod acl;
mod address_table;
mod authorize;
mod catalog;
mod central_config;
mod chain;
mod changes;
mod compat;
mod config_entry;
mod dedup;
mod dependencies;
mod discovery;
mod extension;
mod failover;
mod gateways;
mod health;
mod history;
mod import;
mod indexes;
mod intention_queries;
mod kv_keys;
mod login;
mod near;
mod node_size;
mod peering;
mod prepared_query;
pub mod published;
mod query;
mod query_cache;
mod re2;
mod restore;
mod reverse_lookup;
mod route_table;
mod select;
mod sessions;
mod snapshot;
pub mod snapshot_chunks;
mod store;
mod tables;
mod template;
mod transaction;
mod trie;
mod usage;
mod virtual_addresses;
mod wakeups;
pub mod watches;

pub use acl::check_acl_row;
pub use address_table::AddressReader;
pub use changes::Changes;
#[doc(hidden)]
pub use extension::{ExtendedChange, ExtendedEnvelope};
pub use health::TurnedCritical;
#[doc(hidden)]
pub use history::{Author, Recorded, Stamp, Unreadable, View};
pub use import::Dates;
pub use query::Answered;
pub use route_table::{RowChange, StoredScope};
pub use snapshot::{SnapshotError, section_name};
pub use store::{Applied, Store};
pub use tables::checks::Checks;
pub use transaction::registered_nodes;

#[doc(hidden)]
pub use compat::*;
