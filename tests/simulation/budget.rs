//! A simulated server's budget of work per virtual second. Work beyond it waits, in order of arrival.
//!
//! The unit is one byte of a client's request, so calls and subscriptions cost by their size.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// About four keepalives.
const HANDSHAKE: usize = 1_500;
/// The bytes of a server's request that cost one unit: servers send batches.
const BATCHED: usize = 10;

pub(crate) struct Budget {
    pub(crate) state: Mutex<State>,
}

pub(crate) struct State {
    pub(crate) per_second: f64,
    /// Added to all work.
    pub(crate) latency: Duration,
    /// When the work so far is done.
    pub(crate) busy_until: Instant,
    pub(crate) spent: usize,
    /// Those of clients.
    pub(crate) handshakes: usize,
    /// The handshakes whose peer was still there at their end.
    pub(crate) connections: usize,
}

impl Budget {
    pub(crate) fn unlimited() -> Self {
        let state = State {
            per_second: f64::INFINITY,
            latency: Duration::ZERO,
            busy_until: Instant::now(),
            spent: 0,
            handshakes: 0,
            connections: 0,
        };
        Self { state: Mutex::new(state) }
    }

    /// Returns when the server has read these bytes.
    pub(crate) fn read(&self, bytes: usize, is_from_server: bool) -> Instant {
        self.charge(if is_from_server { bytes / BATCHED } else { bytes })
    }

    /// The server pays even if the caller gives up meanwhile.
    pub(crate) async fn handshake(&self, is_from_server: bool) {
        self.state.lock().handshakes += usize::from(!is_from_server);
        sleep_until(self.charge(HANDSHAKE)).await;
        self.state.lock().connections += usize::from(!is_from_server);
    }

    fn charge(&self, work: usize) -> Instant {
        let mut state = self.state.lock();
        state.spent += work;
        state.busy_until =
            state.busy_until.max(Instant::now()) + Duration::from_secs_f64(work as f64 / state.per_second);
        state.busy_until + state.latency
    }
}
