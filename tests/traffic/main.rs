//! Traffic through two `lictor connect proxy` processes, compared with what works without them, and across clusters.

mod balancer;
mod conformance;
mod differential;
mod failover;
mod pair;
mod process;
mod servers;
mod small_frames;
mod soak;
mod twin;
