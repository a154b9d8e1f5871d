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

use super::affinity::Affinity;
use super::balance::{Endpoint, Load};
use super::dialer::ConnectError;
use super::handshake::is_port_refusal;

/// How long the attempts in flight get before as many again are started. A handshake takes a few milliseconds.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Maximum attempts per connection. All of them have started after three delays.
const MAX_ATTEMPTS: usize = 8;
/// Failures after which no attempt starts. Two happen during a rollout; three indicate an outage.
const MAX_FAILURES: usize = 3;
/// Per-attempt timeout for the TCP connect and the mTLS handshake.
pub const TRY_LIMIT: Duration = Duration::from_secs(3);

/// The result of one attempt. The outer error is local and not worth retrying; the inner one is the endpoint's.
pub type Attempt<T> = Result<io::Result<T>, ConnectError>;

/// When the next attempt starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pacing {
    /// When one fails, or those in flight are slow.
    Hedged,
    /// Only when one fails.
    Sequential,
}

impl Pacing {
    /// A slow handshake must not move a session to another instance.
    pub fn of(affinity: Option<&Affinity>) -> Self {
        if affinity.is_some() { Self::Sequential } else { Self::Hedged }
    }
}

/// Returns the first connection that an attempt yields within [`TRY_LIMIT`]. `choose` picks an endpoint that is not
/// among those tried, when the earlier attempts have failed or are slow.
pub async fn race<T, F: Future<Output = Attempt<T>>>(
    pacing: Pacing,
    choose: impl FnMut(&[Arc<Endpoint>]) -> Option<Arc<Endpoint>>,
    attempt: impl Fn(Arc<Endpoint>) -> F,
) -> Result<T, ConnectError> {
    let limited = |endpoint| {
        timeout(TRY_LIMIT, attempt(endpoint)).map(|it| it.unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into()))))
    };
    hedge(pacing, choose, limited, |_| ()).await.map(|(connection, _)| connection)
}

/// Returns the first connection that an attempt yields. `choose` picks an endpoint that is not among those tried.
/// Endpoints that fail are suspended. `overtaken` gets those that a later attempt has beaten, which may only be slow.
/// Each attempt must have a timeout.
pub(crate) async fn hedge<T, F: Future<Output = Attempt<T>>>(
    pacing: Pacing,
    mut choose: impl FnMut(&[Arc<Endpoint>]) -> Option<Arc<Endpoint>>,
    attempt: impl Fn(Arc<Endpoint>) -> F,
    overtaken: impl Fn(&Arc<Endpoint>),
) -> Result<(T, Load), ConnectError> {
    let mut tried: Vec<Arc<Endpoint>> = Vec::new();
    // `None` once an attempt has failed.
    let mut started: Vec<Option<Instant>> = Vec::new();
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
            started.push(Some(now));
        }
        let finished = tokio::select! {
            biased;
            finished = running.next() => finished,
            () = sleep_until(now + HEDGE_DELAY), if pacing == Pacing::Hedged => {
                to_start = running.len();
                continue;
            }
        };
        let Some((number, load, outcome)) = finished else { return Err(last_error) };
        match outcome? {
            Ok(connection) => {
                let earlier = tried.iter().zip(&started).filter(|(_, at)| at.is_some() && **at < started[number]);
                earlier.for_each(|(endpoint, _)| overtaken(endpoint));
                tried[number].succeeded();
                return Ok((connection, load));
            }
            Err(source) => {
                let address = tried[number].address().to_owned();
                tracing::debug!(address, error = %source, "failed to connect to upstream instance");
                if !is_port_refusal(&source) {
                    tried[number].failed(Instant::now());
                }
                (to_start, failures, started[number]) = (1, failures + 1, None);
                last_error = ConnectError::Unreachable { tries: tried.len(), address, source };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::handshake::PortRefusal;

    /// Races over endpoints that behave as they are named, in order. Returns the winner and the time taken.
    async fn run(endpoints: &[Arc<Endpoint>]) -> (Result<String, String>, Duration) {
        run_paced(Pacing::Hedged, endpoints).await
    }

    async fn run_paced(pacing: Pacing, endpoints: &[Arc<Endpoint>]) -> (Result<String, String>, Duration) {
        let begun = Instant::now();
        let attempt = |endpoint: Arc<Endpoint>| async move {
            match endpoint.address() {
                "silent" => std::future::pending().await,
                "refuses" => Ok(Err(io::ErrorKind::ConnectionRefused.into())),
                "closed port" => Ok(Err(PortRefusal::Reset(5005).into())),
                other => Ok(Ok(other.to_owned())),
            }
        };
        let won = race(pacing, |tried| endpoints.get(tried.len()).cloned(), attempt).await;
        (won.map_err(|error| error.to_string()), begun.elapsed())
    }

    fn endpoints(names: &[&str]) -> Vec<Arc<Endpoint>> {
        names.iter().map(|name| Arc::new(Endpoint::new((*name).into()))).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_instances_delay_a_connection_by_less_than_a_second_and_are_not_suspended() {
        for (silent, delays) in [(0, 0), (1, 1), (3, 2), (7, 3)] {
            let endpoints = endpoints(&[vec!["silent"; silent], vec!["accepts"]].concat());
            assert_eq!(run(&endpoints).await, (Ok("accepts".into()), HEDGE_DELAY * delays));
        }
        let pair = endpoints(&["silent", "accepts"]);
        run(&pair).await.0.unwrap();
        assert_eq!([&pair[0], &pair[1]].map(|it| it.is_suspended(Instant::now())), [false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn session_leaves_its_instance_only_after_a_failure() {
        let pacing = Pacing::of(Some(&Affinity::default()));
        assert_eq!(run_paced(pacing, &endpoints(&["silent", "accepts"])).await, (Ok("accepts".into()), TRY_LIMIT));
    }

    #[tokio::test(start_paused = true)]
    async fn closed_port_is_retried_on_others_and_suspends_no_instance() {
        let all = endpoints(&["closed port", "silent", "accepts"]);
        assert_eq!(run(&all).await.0, Ok("accepts".into()));
        assert_eq!([&all[0], &all[1]].map(|it| it.is_suspended(Instant::now())), [false, false]);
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
