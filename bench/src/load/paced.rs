//! Open-loop load generator: requests start on a fixed schedule, however long earlier ones take.
//!
//! A request that finds its connection busy is timed from when it was due, so a stall counts against every request
//! that it delays.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use futures_util::future::{join_all, try_join_all};
use lictor_runtime::Tasks;

use super::{Outcome, next_number, send_request};
use crate::connection::{Connection, Protocol, REQUEST_TIMEOUT, runtime};
use crate::kind::Kind;

/// Connections that take turns.
const CONNECTIONS: u32 = 64;
/// Interval between checks for the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sends `per_second` HTTP requests a second, until `is_over` accepts the time since the start.
pub(crate) fn run(
    address: &str,
    kind: Kind,
    per_second: u32,
    mut is_over: impl FnMut(Duration) -> anyhow::Result<bool>,
) -> anyhow::Result<Outcome> {
    runtime()?.block_on(async {
        let tasks = Tasks::new();
        let opened = try_join_all((0..CONNECTIONS).map(|_| Connection::open(Protocol::Http, address, &tasks))).await?;
        let (start, interval) = (Instant::now(), Duration::from_secs(1) / per_second);
        let (outcome, has_ended) = (RefCell::new(Outcome::default()), Cell::new(false));
        let send = async |(position, connection): (u32, Connection)| {
            let (mut connection, mut due) = (Some(connection), start + interval * position);
            loop {
                let is_late = Instant::now() > due;
                if !is_late {
                    tokio::time::sleep_until(due.into()).await;
                }
                if has_ended.get() {
                    return;
                }
                // The timer's granularity of a millisecond is not the server's latency.
                let begun = if is_late { due } else { Instant::now() };
                let sent = send_request(Protocol::Http, address, kind, next_number(), &mut connection, &tasks);
                let result = tokio::time::timeout(REQUEST_TIMEOUT, sent).await;
                let outcome = &mut *outcome.borrow_mut();
                match result.unwrap_or_else(|_| Err(anyhow!("no response within {REQUEST_TIMEOUT:?}"))) {
                    Ok(()) => outcome.times.push(begun.elapsed()),
                    Err(error) => {
                        connection = None;
                        outcome.errors += 1;
                        outcome.first_error.get_or_insert_with(|| format!("{error:#}"));
                    }
                }
                due += interval * CONNECTIONS;
            }
        };
        let end = async {
            let ended = loop {
                match is_over(start.elapsed()) {
                    Ok(false) => tokio::time::sleep(POLL_INTERVAL).await,
                    ended => break ended,
                }
            };
            has_ended.set(true);
            ended.map(|_| start.elapsed())
        };
        let (_, elapsed) = tokio::join!(join_all((0..).zip(opened).map(send)), end);
        let mut outcome = outcome.take();
        outcome.times.sort_unstable();
        Ok(Outcome { done: outcome.times.len(), elapsed: elapsed?, ..outcome })
    })
}
