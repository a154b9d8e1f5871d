//! The calls that go on while the servers are disturbed, and the lag of the driver's own timers meanwhile.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::Fleet;
use crate::agents::eventually;
use crate::fleet::report::Row;
use crate::fleet::targets;

const CALL_INTERVAL: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(100);
/// More than a service has instances, so that these many successes show that only the sidecar process is left.
const WARM_UP_CALLS: usize = 10;

/// Running calls. Dropping it stops them.
pub(super) struct Calls {
    stop: mpsc::Sender<()>,
    caller: JoinHandle<Counts>,
    lag: Arc<Mutex<Duration>>,
    _ticker: JoinSet<()>,
}

#[derive(Default)]
struct Counts {
    calls: usize,
    failed_calls: usize,
    empty_upstreams: usize,
}

impl Fleet {
    /// Each sidecar process calls the next one, and each simulated pod looks for an instance of all its upstreams.
    pub(super) fn begin_calls(&self) -> anyhow::Result<Calls> {
        // A simulated pod accepts no connection, so the services of the sidecar processes keep no other instance.
        for pod in self.simulation.pods(|pod| self.real.iter().any(|real| real.id.service == pod.service)) {
            self.simulation.set_healthy(&pod, false);
        }
        self.settle(Instant::now())?;
        let callers: Vec<_> = self.real.iter().rev().skip(1).map(|pod| Arc::clone(&pod.application)).collect();
        for caller in &callers {
            eventually("a sidecar process reaches the next", || (0..WARM_UP_CALLS).try_for_each(|_| caller.call(0)))?;
        }
        let pods = self.all_pods();
        let (stop, stopped) = mpsc::channel();
        let caller = std::thread::spawn(move || {
            let mut counts = Counts::default();
            while stopped.recv_timeout(CALL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                counts.calls += callers.len();
                counts.failed_calls += callers.iter().filter(|caller| caller.call(0).is_err()).count();
                counts.empty_upstreams += pods.iter().map(|pod| pod.empty_upstreams()).sum::<usize>();
            }
            counts
        });
        let lag = Arc::default();
        let mut ticker = JoinSet::new();
        ticker.spawn_on(measure_lag(Arc::clone(&lag)), self.runtime.handle());
        Ok(Calls { stop, caller, lag, _ticker: ticker })
    }
}

impl Calls {
    pub(super) fn end(self) -> [Row; 4] {
        drop(self.stop);
        let counts = self.caller.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        [
            targets::CALLS.is(counts.calls as f64),
            targets::REAL_CALLS.is(counts.failed_calls as f64),
            targets::EMPTY_UPSTREAMS.is(counts.empty_upstreams as f64),
            targets::DRIVER_LAG.is(self.lag.lock().as_secs_f64()),
        ]
    }
}

async fn measure_lag(longest: Arc<Mutex<Duration>>) {
    loop {
        let due = Instant::now() + TICK;
        tokio::time::sleep_until(due.into()).await;
        let mut longest = longest.lock();
        *longest = due.elapsed().max(*longest);
    }
}
