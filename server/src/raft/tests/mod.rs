//! Whole servers in memory: their disks, their network and their time are the test's.

mod cluster;
mod commits;
mod golden;
pub(super) mod moments;
mod regressions;
mod store;
mod world;
