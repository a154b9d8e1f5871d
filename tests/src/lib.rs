//! Harness for the system tests, which run real processes on their own loopback addresses.

pub mod cgroup;
pub mod child;
pub mod company;
pub mod conda;
pub mod consul;
pub mod debian;
pub mod dns;
pub mod envoy;
pub mod guide;
pub mod http;
pub mod linearizability;
pub mod manual;
pub mod namespaces;
pub mod peering;
pub mod process;
pub mod relay;
pub mod released;
pub mod size;
pub mod skip;
pub mod stub;
pub mod tools;
pub mod vault;

pub use lictor_eventually::{blocking, eventually, holds};
pub use process::{Agent, TestCluster};
pub use size::sized;
pub use skip::skipped;
