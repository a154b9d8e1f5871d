//! Tests of the state store through its public API: scripts, replays, golden snapshots and a reference model.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod address_table;
mod dependencies;
mod failover;
mod golden_snapshot;
mod namespace_wildcards;
mod reference;
mod replay;
mod reserved_keys;
mod rng;
mod script;
mod scripts;
mod service_wakes;
mod undecodable_entries;
mod watching;
