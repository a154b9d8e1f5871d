//! Hedged connection attempts: a silent instance delays a connection by [`HEDGE_DELAY`], not by a connect timeout.
//!
//! No application data is sent during an attempt, so abandoning the slower ones is safe.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::balance::{Endpoint, Load};
use super::dialer::ConnectError;

/// How long the attempts in flight get before as many again are started. A handshake takes a few milliseconds.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Maximum attempts per connection. All of them have started after three delays.
pub const MAX_ATTEMPTS: usize = 8;
/// Failures after which no attempt starts. Two happen during a rollout; three indicate an outage.
const MAX_FAILURES: usize = 3;
/// Per-attempt timeout for the TCP connect and the mTLS handshake.
pub const TRY_LIMIT: Duration = Duration::from_secs(3);

/// The result of one attempt. The outer error is local and not worth retrying; the inner one is the endpoint's.
pub type Attempt<T> = Result<io::Result<T>, ConnectError>;

/// Returns the first connection that an attempt yields within [`TRY_LIMIT`]. `choose` picks an endpoint that is not
/// among those tried, when the earlier attempts have failed or are slow.
pub async fn race<T, F: Future<Output = Attempt<T>>>(
    choose: impl FnMut(&[Arc<Endpoint>]) -> Option<Arc<Endpoint>>,
    attempt: impl Fn(Arc<Endpoint>) -> F,
) -> Result<T, ConnectError> {
    let limited = |endpoint| {
        timeout(TRY_LIMIT, attempt(endpoint)).map(|it| it.unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into()))))
    };
    hedge(choose, limited).await.map(|(connection, _)| connection)
}

/// Returns the first connection that an attempt yields. `choose` picks an endpoint that is not among those tried.
/// Endpoints that fail, or that a later attempt overtakes, are suspended. Each attempt must have a timeout.
pub(crate) async fn hedge<T, F: Future<Output = Attempt<T>>>(
    mut choose: impl FnMut(&[Arc<Endpoint>]) -> Option<Arc<Endpoint>>,
    attempt: impl Fn(Arc<Endpoint>) -> F,
) -> Result<(T, Load), ConnectError> {
    let mut tried: Vec<Arc<Endpoint>> = Vec::new();
    let mut started: Vec<Instant> = Vec::new();
    let mut running = FuturesUnordered::new();
    let (mut to_start, mut failures, mut last_error) = (1, 0, ConnectError::NoInstance);
    loop {
        let now = Instant::now();
        for _ in 0..to_start {
            if failures >= MAX_FAILURES || tried.len() >= MAX_ATTEMPTS {
                break;
            }
            let Some(endpoint) = choose(&tried) else { break };
            let (number, load) = (tried.len(), endpoint.take());
            let attempt = attempt(Arc::clone(&endpoint));
            running.push(async move { (number, load, attempt.await) });
            tried.push(endpoint);
            started.push(now);
        }
        let finished = tokio::select! {
            biased;
            finished = running.next() => finished,
            () = sleep_until(now + HEDGE_DELAY) => {
                to_start = running.len();
                continue;
            }
        };
        let Some((number, load, outcome)) = finished else { return Err(last_error) };
        match outcome? {
            Ok(connection) => {
                let overtaken = tried.iter().zip(&started).filter(|(_, at)| **at < started[number]);
                overtaken.for_each(|(endpoint, _)| endpoint.failed(Instant::now()));
                tried[number].succeeded();
                return Ok((connection, load));
            }
            Err(source) => {
                let address = tried[number].address().to_owned();
                tracing::debug!(address, error = %source, "failed to connect to upstream instance");
                tried[number].failed(Instant::now());
                (to_start, failures) = (1, failures + 1);
                last_error = ConnectError::Unreachable { tries: tried.len(), address, source };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Races over endpoints that behave as they are named, in order. Returns the winner and the time taken.
    async fn run(endpoints: &[Arc<Endpoint>]) -> (Result<String, String>, Duration) {
        let begun = Instant::now();
        let attempt = |endpoint: Arc<Endpoint>| async move {
            match endpoint.address() {
                "silent" => std::future::pending().await,
                "refuses" => Ok(Err(io::ErrorKind::ConnectionRefused.into())),
                other => Ok(Ok(other.to_owned())),
            }
        };
        let won = race(|tried| endpoints.get(tried.len()).cloned(), attempt).await;
        (won.map_err(|error| error.to_string()), begun.elapsed())
    }

    fn endpoints(names: &[&str]) -> Vec<Arc<Endpoint>> {
        names.iter().map(|name| Arc::new(Endpoint::new((*name).into()))).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_instances_delay_a_connection_by_less_than_a_second_and_are_ejected() {
        for (silent, delays) in [(0, 0), (1, 1), (3, 2), (7, 3)] {
            let endpoints = endpoints(&[vec!["silent"; silent], vec!["accepts"]].concat());
            assert_eq!(run(&endpoints).await, (Ok("accepts".into()), HEDGE_DELAY * delays));
        }
        let pair = endpoints(&["silent", "accepts"]);
        run(&pair).await.0.unwrap();
        assert_eq!([&pair[0], &pair[1]].map(|it| it.is_suspended(Instant::now())), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_are_retried_at_once_and_bounded() {
        assert_eq!(run(&endpoints(&["refuses", "refuses", "accepts"])).await, (Ok("accepts".into()), Duration::ZERO));
        let (outcome, _) = run(&endpoints(&["refuses", "refuses", "refuses", "accepts"])).await;
        assert!(outcome.unwrap_err().contains("after 3 attempts"));
        let (outcome, took) = run(&endpoints(&["silent"])).await;
        assert_eq!((outcome.is_err(), took), (true, TRY_LIMIT));
    }
}
