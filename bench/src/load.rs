//! Closed-loop load generator: keep-alive connections on one thread per two cores, each sending its next request as
//! soon as the response arrives. It shows the peak rate for that connection count and the latency at that rate.

pub(crate) mod paced;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures_util::future::join_all;
use lictor_runtime::Tasks;
use tokio::task::JoinSet;

use crate::connection::{Connection, Protocol, REQUEST_TIMEOUT, runtime};
use crate::kind::Kind;

/// Timeout for loading data.
const FILL_LIMIT: Duration = Duration::from_secs(120);

/// A request sequence number that is unique over the run.
pub(crate) fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Result of a load run.
#[derive(Default)]
pub(crate) struct Outcome {
    /// Successful requests during the measurement.
    pub(crate) done: usize,
    /// Latencies of the successful requests, sorted.
    times: Vec<Duration>,
    /// Failed requests.
    pub(crate) errors: u64,
    /// The first error.
    pub(crate) first_error: Option<String>,
    /// Duration of the measurement.
    pub(crate) elapsed: Duration,
}

impl Outcome {
    /// The latency quantile.
    pub(crate) fn quantile(&self, share: f64) -> Duration {
        let rank = (self.times.len() as f64 * share) as usize;
        self.times.get(rank.min(self.times.len().saturating_sub(1))).copied().unwrap_or_default()
    }

    /// Requests per second.
    pub(crate) fn rate(&self) -> f64 {
        self.done as f64 / self.elapsed.as_secs_f64()
    }
}

/// Parameters of a load run.
#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) protocol: Protocol,
    pub(crate) address: String,
    pub(crate) kind: Kind,
    pub(crate) connections: usize,
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

#[derive(Default)]
struct Taken {
    times: Vec<Duration>,
    errors: u64,
    first_error: Option<String>,
}

impl Load {
    /// Runs the load. Calls `at_start` after the warm-up and returns its result with the outcome.
    pub(crate) fn run<T>(&self, at_start: impl FnOnce() -> T) -> anyhow::Result<(Outcome, T)> {
        let start = Instant::now() + self.warm_up;
        std::thread::scope(|scope| {
            let threads: Vec<_> = shares(self.connections)
                .map(|share| {
                    scope.spawn(move || -> anyhow::Result<Vec<Taken>> {
                        Ok(runtime()?.block_on(async {
                            // One task per connection. A single joined future would read every response before sending
                            // again, so the server and this thread would alternate instead of overlapping.
                            let mut all = JoinSet::new();
                            for _ in 0..share {
                                let load = self.clone();
                                all.spawn(async move { load.run_connection(start).await });
                            }
                            all.join_all().await
                        }))
                    })
                })
                .collect();
            std::thread::sleep(start.saturating_duration_since(Instant::now()));
            let begun = at_start();
            let mut outcome = Outcome { elapsed: self.measured, ..Outcome::default() };
            for thread in threads {
                let taken = thread.join().map_err(|_| anyhow::anyhow!("a thread of the load panicked"))??;
                for one in taken {
                    outcome.times.extend(one.times);
                    outcome.errors += one.errors;
                    outcome.first_error = outcome.first_error.or(one.first_error);
                }
            }
            outcome.done = outcome.times.len();
            outcome.times.sort_unstable();
            Ok((outcome, begun))
        })
    }

    async fn run_connection(&self, start: Instant) -> Taken {
        let end = start + self.measured;
        let mut taken = Taken::default();
        let tasks = Tasks::new();
        let mut connection = None;
        while Instant::now() < end {
            let begun = Instant::now();
            let exchange =
                send_request(self.protocol, &self.address, self.kind, next_number(), &mut connection, &tasks);
            let left = end.saturating_duration_since(begun);
            let response = tokio::time::timeout(left.min(REQUEST_TIMEOUT), exchange).await;
            let now = Instant::now();
            match response.unwrap_or_else(|_| bail!("no response within {REQUEST_TIMEOUT:?}")) {
                // Count requests that began during the warm-up, to offset those still in flight at the end. Otherwise
                // slow responses would be underrepresented.
                Ok(()) if now >= start && now <= end => taken.times.push(now - begun),
                Ok(()) => {}
                Err(_) if now >= end && begun >= start => {}
                Err(error) => {
                    connection = None;
                    taken.errors += 1;
                    taken.first_error.get_or_insert_with(|| format!("{error:#}"));
                }
            }
        }
        tasks.cancel();
        taken
    }
}

/// Sends one request, opening the connection if needed.
async fn send_request(
    protocol: Protocol,
    address: &str,
    kind: Kind,
    number: u64,
    connection: &mut Option<Connection>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    if connection.is_none() {
        *connection = Some(Connection::open(protocol, address, tasks).await?);
    }
    let open = connection.as_mut().context("it was opened above")?;
    let (status, body) = open.send(kind.request(protocol, address, number)?).await?;
    if !kind.is_expected(protocol, status, &body) {
        let body = String::from_utf8_lossy(&body[..body.len().min(200)]).into_owned();
        bail!("{status}: {body}");
    }
    Ok(())
}

/// Splits the connections among threads. Half the cores are left to the servers; with more threads the generator
/// becomes the bottleneck.
pub(crate) fn shares(connections: usize) -> impl Iterator<Item = usize> {
    let threads =
        std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)).min(connections.max(1));
    (0..threads).map(move |thread| connections / threads + usize::from(thread < connections % threads))
}

/// Sends each request in `0..count` once, and fails on any error.
pub(crate) fn fill(
    protocol: Protocol,
    address: &str,
    kind: Kind,
    count: u64,
    connections: usize,
) -> anyhow::Result<()> {
    let (next, end) = (AtomicU64::new(0), Instant::now() + FILL_LIMIT);
    let work = async || -> anyhow::Result<()> {
        let (tasks, mut connection) = (Tasks::new(), None);
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                break;
            }
            if Instant::now() >= end {
                bail!("only {number} of {count} within {FILL_LIMIT:?}");
            }
            let exchange = send_request(protocol, address, kind, number, &mut connection, &tasks);
            tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.context("request timed out")??;
        }
        tasks.cancel();
        Ok(())
    };
    runtime()?
        .block_on(join_all((0..connections).map(|_| work())))
        .into_iter()
        .collect::<anyhow::Result<()>>()
        .with_context(|| format!("{} at {address}", kind.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_cover_all_connections() {
        for connections in [1, 2, 3, 64] {
            assert_eq!(shares(connections).sum::<usize>(), connections);
        }
    }
}
