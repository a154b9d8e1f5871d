//! Timestamps as Kubernetes stores them.

use std::time::SystemTime;

use k8s_openapi::jiff::Timestamp;

/// Truncates to seconds, as Kubernetes does, so that a timestamp read back equals the one written.
pub(crate) fn whole_second(moment: SystemTime) -> Timestamp {
    let seconds = moment.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    Timestamp::from_second(i64::try_from(seconds).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}
