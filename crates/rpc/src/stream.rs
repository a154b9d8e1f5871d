//! The update stream: one gRPC call on which a sidecar subscribes to topics, in place of its blocking queries.
//!
//! ```text
//!  QueryWatcher ─> Subscription <─ Subscriptions <─ the forwarder's stream task ══ wire ══> a server's topics
//!                                                     └─ blocking queries, if the server has no stream
//! ```
//!
//! The value of every [`Topic`] is a set of [`Records`], sent as a snapshot and then as deltas ([`patch`]).
//!
//! Invariants
//! - Equal topics share one subscription, and one blocking query where the stream is unavailable. Only the
//!   followers of a scope have one each, because they take its changes.
//! - A subscriber never gets an older value than the last one, unless a restore has replaced the state.
//! - While no server responds, there is no event, and the last value stays.

mod endpoints;
pub mod patch;
mod saved;
mod scope;
pub(crate) mod subscriptions;
mod topic;
mod watcher;
pub mod wire;

pub use patch::Records;
#[doc(hidden)]
pub use saved::{RestoredTopics, TopicStore};
pub use scope::{ScopeChanges, ScopeFollower};
pub use subscriptions::{Event, Subscription};
pub use topic::Topic;
