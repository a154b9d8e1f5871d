//! How long the holder of a lock may believe in it after its side has stopped accepting clients. Pure.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;

use crate::output::some_of;
use crate::{Error, Result};

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Session {
    #[serde(rename = "ID")]
    pub id: String,
    name: String,
    pub behavior: String,
    /// Empty or zero for none.
    #[serde(rename = "TTL")]
    ttl: String,
    /// In nanoseconds.
    lock_delay: u64,
}

impl Session {
    pub(super) fn ttl(&self) -> Option<Duration> {
        lictor_types::duration::parse(&self.ttl).ok().filter(|ttl| !ttl.is_zero())
    }
}

impl fmt::Display for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {:?}", self.id, self.name)
    }
}

/// A holder gives up a TTL after its last renewal, and has its lock delay to finish. Without a TTL, only the user knows
/// how soon it notices the loss: that is `without_ttl`.
pub(super) fn wait_for(holder: &Session, without_ttl: Duration) -> Duration {
    holder.ttl().unwrap_or(without_ttl) + Duration::from_nanos(holder.lock_delay)
}

/// The longest wait for any of `holders`.
pub(super) fn wait(holders: &[Session], without_ttl: Option<Duration>) -> Result<Duration> {
    let unbounded = Vec::from_iter(holders.iter().filter(|holder| holder.ttl().or(without_ttl).is_none()));
    if !unbounded.is_empty() {
        return Err(Error::new(format!(
            "sessions without a TTL hold locks ({}): stop their holders, or set --lock-wait to the time in which they \
             notice a lost lock",
            some_of(unbounded.iter().map(ToString::to_string))
        )));
    }

    Ok(holders.iter().map(|holder| wait_for(holder, without_ttl.unwrap_or_default())).max().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_covers_the_longest_holder_and_is_never_guessed() {
        let holder = |ttl: &str, delay: u64| Session {
            id: "1".into(),
            name: "job".into(),
            behavior: "release".into(),
            ttl: ttl.into(),
            lock_delay: delay * 1_000_000_000,
        };
        let seconds = |holders: &[Session], given: Option<u64>| {
            wait(holders, given.map(Duration::from_secs)).map(|wait| wait.as_secs()).ok()
        };

        assert_eq!(seconds(&[], Some(9)), Some(0));
        assert_eq!(seconds(&[holder("15s", 15), holder("20s", 0)], None), Some(30));
        assert_eq!(seconds(&[holder("15s", 15), holder("", 1)], Some(60)), Some(61));
        assert_eq!(seconds(&[holder("0s", 15)], None), None);
    }
}
