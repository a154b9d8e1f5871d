//! How soon a gateway serves a new route, and whether changes fail any request.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use futures_util::future::join_all;
use lictor_route_table::Row;

use super::client::Https;
use super::ours::Ours;
use crate::agents::START_LIMIT;
use crate::connection::runtime;
use crate::proxy::SMALL;
use crate::proxy::traffic::{self, HEAD_MAX, Target};

/// The time between two requests for a route that does not exist yet.
const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// The time between two changes under load.
const CHANGE_INTERVAL: Duration = Duration::from_millis(10);
/// The routes that are changed under load. All requests go to them.
const CHANGED_ROUTES: u32 = 8;
const CONNECTIONS: usize = 32;

/// The requests of one connection.
#[derive(Default)]
struct Tally {
    sent: u64,
    failed: u64,
    first_error: Option<anyhow::Error>,
}

/// Measures and prints.
pub(super) fn measure(ours: &Ours<'_>, new_routes: u32, duration: Duration) -> anyhow::Result<()> {
    let (table, routes) = (&ours.table, ours.proxy.target.routes);
    let times = (routes..routes + new_routes).map(|route| time_to_first_response(ours, route));
    let mut times = times.collect::<anyhow::Result<Vec<_>>>()?;
    times.sort_unstable();
    let quantile = |share: f64| times[((times.len() - 1) as f64 * share).round() as usize].as_secs_f64() * 1e3;
    println!("\nAt {routes} routes:\n\n| what | Lictor |\n|---|---|");
    println!(
        "| gateway: a new route, from its write to its first 200 | p50 {:.1} ms, p99 {:.1} ms |",
        quantile(0.5),
        quantile(0.99)
    );
    under_load(ours, "routes move to new backends", duration, |change| {
        Ok(vec![table.backend(change)?, table.route(change % CHANGED_ROUTES, change)?])
    })?;
    under_load(ours, "the certificate is renewed", duration, |_| Ok(vec![table.certificate()?]))?;
    under_load(ours, "another listener comes and goes", duration, |change| Ok(vec![table.header(change)?]))
}

fn time_to_first_response(ours: &Ours<'_>, route: u32) -> anyhow::Result<Duration> {
    let (runtime, target, mut buffer) = (runtime()?, ours.proxy.target.only(route), vec![0; HEAD_MAX]);
    let (mut stream, row) = (runtime.block_on(target.dial())?, ours.table.route(route, 0)?);
    let began = Instant::now();
    ours.table.write(&[row])?;
    // The gateway's 404 arrives in one piece, so the connection stays usable.
    while let Err(error) = runtime.block_on(traffic::request(target, &mut stream, SMALL, &mut buffer)) {
        if began.elapsed() > START_LIMIT {
            return Err(error).context("a new route does not work");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(began.elapsed())
}

/// Writes the rows of one change after another for `duration`, and prints how many requests failed meanwhile.
fn under_load(
    ours: &Ours<'_>,
    what: &str,
    duration: Duration,
    rows: impl Fn(u32) -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<()> {
    let target = Https { routes: ours.proxy.target.routes.min(CHANGED_ROUTES), ..ours.proxy.target };
    let (end, mut changes) = (Instant::now() + duration, 0);
    let tallies = std::thread::scope(|scope| {
        let connections = (0..CONNECTIONS).map(|at| send_until(target, end, at % 8 == 0));
        let load = scope.spawn(|| anyhow::Ok(runtime()?.block_on(join_all(connections))));
        while Instant::now() < end {
            changes += 1;
            ours.table.write(&rows(changes)?)?;
            std::thread::sleep(CHANGE_INTERVAL);
        }
        load.join().map_err(|_| anyhow!("the load's thread panicked"))?
    })?;
    let (sent, failed) = tallies.iter().fold((0, 0), |(sent, failed), it| (sent + it.sent, failed + it.failed));
    println!("| gateway: failed requests while {what} | {failed} of {sent}, in {changes} changes |");
    if let Some(error) = tallies.iter().find_map(|it| it.first_error.as_ref()) {
        eprintln!("a request failed while {what}: {error:#}");
    }
    Ok(())
}

/// Sends requests back to back, on a new connection each if `reconnects`.
async fn send_until(target: Https<'_>, end: Instant, reconnects: bool) -> Tally {
    let (mut tally, mut open, mut buffer) = (Tally::default(), None, vec![0; HEAD_MAX]);
    while Instant::now() < end {
        let result = match open.take().filter(|_| !reconnects) {
            Some(mut stream) => traffic::request(target, &mut stream, SMALL, &mut buffer).await.map(|()| stream),
            None => traffic::connect(target, SMALL).await,
        };
        tally.sent += 1;
        match result {
            Ok(stream) => open = Some(stream),
            Err(error) => {
                tally.failed += 1;
                tally.first_error.get_or_insert(error);
            }
        }
    }
    tally
}
