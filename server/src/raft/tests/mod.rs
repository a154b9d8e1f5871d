//! Raft tests with in-memory disks, an in-memory network and virtual time.

mod cluster;
mod commits;
pub(super) mod crash_points;
mod golden;
mod harness;
mod old_copies;
mod recoveries;
mod regressions;
mod slow_links;
mod snapshots;
mod store;
mod threads;
