//! Traffic through two `lictor connect proxy` processes, compared with what works without them, and across clusters.

mod conformance;
mod differential;
mod failover;
mod pair;
mod process;
mod servers;
mod small_frames;
mod soak;
mod twin;

/// Returns the number in the environment variable `name`, if it is set.
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a number")))
}
