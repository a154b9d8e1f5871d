//! A simulated server's budget of work per virtual second. Work beyond it waits, in order of arrival.
//!
//! The unit is one byte of a client's request, so calls and subscriptions cost by their size.

use std::io;
use std::time::Duration;

use lictor_runtime::Tasks;
use lictor_runtime::handshake_queue::{HandshakeQueue, Priority};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// About four keepalives.
const HANDSHAKE: usize = 1_500;
/// The bytes of a server's request that cost one unit: servers send batches.
const BATCHED: usize = 10;

pub(crate) struct Budget {
    pub(crate) state: Mutex<State>,
    /// That of a production listener with one worker.
    pub(crate) queue: HandshakeQueue,
    tasks: Tasks,
}

pub(crate) struct State {
    pub(crate) per_second: f64,
    /// Added to all work.
    pub(crate) latency: Duration,
    /// When the work so far is done.
    pub(crate) busy_until: Instant,
    pub(crate) spent: usize,
    /// The RPCs that clients have begun.
    pub(crate) calls: usize,
    /// The handshakes of clients.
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
            calls: 0,
            handshakes: 0,
            connections: 0,
        };
        Self { state: Mutex::new(state), queue: HandshakeQueue::new(2), tasks: Tasks::new() }
    }

    /// Returns when the server has read these bytes.
    pub(crate) fn read(&self, bytes: &[u8], is_from_server: bool) -> Instant {
        if is_from_server {
            return self.charge(bytes.len() / BATCHED);
        }
        self.state.lock().calls += calls_in(bytes);
        self.charge(bytes.len())
    }

    /// Once it has admitted a handshake, the server pays even if the caller gives up meanwhile.
    pub(crate) async fn handshake(&self, is_from_server: bool) -> io::Result<()> {
        let permit = self.queue.admit(if is_from_server { Priority::Server } else { Priority::Agent }).await;
        let permit = permit.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.state.lock().handshakes += usize::from(!is_from_server);
        let done = self.charge(HANDSHAKE);
        self.tasks.spawn(async move {
            sleep_until(done).await;
            permit.rest().await;
        });
        sleep_until(done).await;
        self.state.lock().connections += usize::from(!is_from_server);
        Ok(())
    }

    fn charge(&self, work: usize) -> Instant {
        let mut state = self.state.lock();
        state.spent += work;
        state.busy_until =
            state.busy_until.max(Instant::now()) + Duration::from_secs_f64(work as f64 / state.per_second);
        state.busy_until + state.latency
    }
}

/// Counts the HEADERS frames in one write of an HTTP/2 client.
fn calls_in(mut bytes: &[u8]) -> usize {
    const HEADERS: u8 = 1;
    let mut calls = 0;
    while let [high, middle, low, kind, _, _, _, _, _, rest @ ..] = bytes {
        calls += usize::from(*kind == HEADERS);
        bytes = rest.get(u32::from_be_bytes([0, *high, *middle, *low]) as usize..).unwrap_or_default();
    }
    calls
}
