//! Polls a condition with a deadline, for tests: [`eventually`] in async code and [`blocking::eventually`] elsewhere.
//!
//! This crate depends on no other Lictor crate, so each of them can use it as a dev-dependency.

use std::fmt::Display;
use std::future::{Future, Ready, ready};
use std::time::Duration;

use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `attempt` until it succeeds. Uses tokio's clock, so it works under paused time.
///
/// # Panics
///
/// With the last error, if an attempt fails after `limit`.
pub async fn eventually<T, E: Display, F: Future<Output = Result<T, E>>>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) if Instant::now() >= deadline => panic!("{}", timeout_message(what, limit, &error)),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Makes an attempt for [`eventually`] from a condition: `|| holds(node.is_leader())`.
pub fn holds(condition: bool) -> Ready<Result<(), &'static str>> {
    ready(if condition { Ok(()) } else { Err("the condition is false") })
}

/// Polling for tests without a runtime.
pub mod blocking {
    use std::fmt::Display;
    use std::time::{Duration, Instant};

    use super::{POLL_INTERVAL, timeout_message};

    /// Long waits back off to this interval, because an attempt often starts a process.
    const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

    /// Polls `attempt` until it succeeds.
    ///
    /// # Errors
    ///
    /// The last error, if an attempt fails after `limit`. Callers own child processes and collect their logs first.
    pub fn eventually<T, E: Display>(
        what: &str,
        limit: Duration,
        mut attempt: impl FnMut() -> Result<T, E>,
    ) -> Result<T, String> {
        let start = Instant::now();
        loop {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) if start.elapsed() >= limit => return Err(timeout_message(what, limit, &error)),
                Err(_) => std::thread::sleep((start.elapsed() / 10).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)),
            }
        }
    }
}

fn timeout_message(what: &str, limit: Duration, error: &dyn Display) -> String {
    format!("{what}: not within {limit:?}: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn returns_as_soon_as_the_condition_holds() {
        let (start, delay) = (Instant::now(), 5 * POLL_INTERVAL);
        eventually("the delay", HOUR, || holds(start.elapsed() >= delay)).await;
        assert_eq!(start.elapsed(), delay);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "a leader: not within 1s: no quorum")]
    async fn panics_with_the_last_error_at_the_deadline() {
        eventually("a leader", Duration::from_secs(1), || ready(Err::<(), _>("no quorum"))).await;
    }

    #[test]
    fn blocking_returns_the_first_success_or_the_last_error() {
        let mut results = [Err("first"), Ok(2), Err("third")].into_iter();
        let mut attempt = || results.next().expect("no more than three attempts");
        assert_eq!(blocking::eventually("a value", HOUR, &mut attempt), Ok(2));
        let error = blocking::eventually("a value", Duration::ZERO, &mut attempt);
        assert_eq!(error, Err("a value: not within 0ns: third".to_owned()));
    }
}
