//! Metrics, access logs and tracing spans.

pub(crate) mod access_log;
pub(crate) mod metrics;
pub(crate) mod span;

pub use metrics::{Counters, DirectionMetrics, Metrics, count};
pub use span::spawn_connection;
