//! Server mode: Raft, the replicated state, RPC and the leader tasks.
//!
//! ```text
//!  handlers (HTTP, DNS, checks) ──┐
//!  rpc (port 8300) ───────────────┼─> ServerDatacenter ── write ─> ACLs ─> raft ─> Fsm::apply ─> Published
//!  leader tasks ──────────────────┘        └───────────── read ── barrier ─> Published snapshot + watches
//! ```
//!
//! `ServerDatacenter` routes each request. A feature, such as peering or the history, is a struct of its own that holds
//! its state and the few parts that it uses; `core/assembly.rs` builds them all.
//!
//! Invariants
//! - Only `RaftWriter` in [`datacenter`] proposes to Raft, and only authorized commands.
//! - Nothing outside `raft` names the consensus library.
//! - Raft connections require a server certificate. A mesh certificate never qualifies.

mod acl;
mod admission;
pub mod archive;
mod audit_log;
pub mod boot;
pub mod bootstrap;
mod cert_expiry;
mod claims;
mod cluster;
mod compat;
mod consul_data;
pub mod core;
pub mod datacenter;
mod epoch;
mod events;
mod features;
pub mod fsm;
mod gossip;
mod history;
mod kv_listings;
pub mod leader;
mod load;
pub mod login;
pub mod material;
pub mod metrics;
mod monotonic_time;
mod namespaces;
mod operations;
mod options;
mod peering;
mod permissions;
mod policy_hold;
mod prepared_query;
mod quarantine;
pub mod raft;
mod raft_address;
mod raft_operations;
pub mod recover;
pub mod recovery_log;
mod registrations;
mod rejoin;
mod replication;
pub mod rpc;
mod shared;
mod signer;
pub mod state_hash;
#[cfg(test)]
mod testing;
mod traffic;
mod unread_kinds;
pub mod wan;
mod watchdog;

pub use acl::acl_rule_warnings;
pub use boot::{RunningAgent, Server, StartError, run_agent};
#[doc(hidden)]
pub use unread_kinds::unread_kind_warning;

#[doc(hidden)]
pub use compat::*;
