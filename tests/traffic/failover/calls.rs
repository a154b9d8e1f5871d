//! The steady calls of `west`. None waits for an earlier one, and none is retried.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use lictor_tests::process::START_LIMIT;
use lictor_tests::{eventually, holds, http};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::clusters::{Clusters, Upstream};

const CALL_INTERVAL: Duration = Duration::from_millis(100);
/// Twice the timeout of a connection attempt, after which a call fails over.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct Call {
    upstream: Upstream,
    pub(super) started: Instant,
    /// The body of a 200 or else the error, and the call's duration.
    pub(super) outcome: Option<(Result<String, String>, Duration)>,
}

impl Call {
    /// The cluster that has served it.
    pub(super) fn cluster(&self) -> Option<&str> {
        self.outcome.as_ref()?.0.as_ref().ok()?.strip_prefix(self.upstream.service)?.strip_prefix(" in ")
    }
}

impl fmt::Display for Call {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} in the mode {}: {:?}", self.upstream.service, self.upstream.mode, self.outcome)
    }
}

pub(super) struct Calls {
    upstreams: Vec<Upstream>,
    /// In the order of their starts.
    made: Arc<Mutex<Vec<Call>>>,
    _caller: JoinSet<()>,
}

impl Calls {
    /// Returns once every upstream has responded.
    pub(super) async fn start(clusters: &Clusters) -> Self {
        let made = Arc::default();
        let mut caller = JoinSet::new();
        caller.spawn(call_steadily(clusters.upstreams.clone(), Arc::clone(&made)));

        let calls = Self { upstreams: clusters.upstreams.clone(), made, _caller: caller };
        calls.until_served_by(|_| true).await;
        calls
    }

    /// Waits until a new call to each upstream has reached a cluster that `is_expected`.
    pub(super) async fn until_served_by(&self, is_expected: impl Fn(&str) -> bool) {
        let first = self.made.lock().len();

        eventually("each upstream is served", START_LIMIT, async || {
            let made = &self.made.lock()[first..];
            for upstream in &self.upstreams {
                let mut finished = made.iter().filter(|call| call.upstream == *upstream && call.outcome.is_some());
                if !finished.clone().any(|call| call.cluster().is_some_and(&is_expected)) {
                    return Err(finished.next_back().map(Call::to_string).unwrap_or_default());
                }
            }
            Ok(())
        })
        .await;
    }

    /// The calls that started from `first` to the end of `window`, once those within `window` have finished.
    pub(super) async fn between(&self, first: Instant, window: Range<Instant>) -> Vec<Call> {
        eventually("the calls finish", START_LIMIT, || {
            let made = self.made.lock();
            let is_over = made.last().is_some_and(|call| call.started >= window.end);
            holds(is_over && made.iter().all(|call| call.outcome.is_some() || !window.contains(&call.started)))
        })
        .await;

        self.made.lock().iter().filter(|call| (first..window.end).contains(&call.started)).cloned().collect()
    }
}

async fn call_steadily(upstreams: Vec<Upstream>, made: Arc<Mutex<Vec<Call>>>) {
    let mut running = JoinSet::new();
    let mut ticks = interval(CALL_INTERVAL / upstreams.len() as u32);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    for upstream in upstreams.iter().cycle().copied() {
        ticks.tick().await;
        while running.try_join_next().is_some() {}

        let started = Instant::now();
        let number = {
            let mut made = made.lock();
            made.push(Call { upstream, started, outcome: None });
            made.len() - 1
        };

        let made = Arc::clone(&made);
        running.spawn(async move {
            // No proxy may repeat a POST that an instance may have received.
            let address = upstream.address.to_string();
            let sent = timeout(CALL_TIMEOUT, http::send(&address, "", "POST /", "order")).await;
            let result = match sent.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(response) if response.status == 200 => Ok(response.body),
                Ok(response) => Err(format!("{} {}", response.status, response.body)),
                Err(error) => Err(error.to_string()),
            };
            made.lock()[number].outcome = Some((result, started.elapsed()));
        });
    }
}
