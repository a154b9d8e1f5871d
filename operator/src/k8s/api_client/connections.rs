//! The connections to the API server, and what notices that they have gone silent.
//!
//! When an API server or a load balancer vanishes, all connections to it stay open. Each idle one would cost a later
//! call its complete deadline, so the first silent connection discards them all.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube::Client;
use tokio::time::Instant;

/// A call without a response for this long may be on a dead connection. It is below every deadline.
const SUSPECT_AFTER: Duration = Duration::from_secs(5);

/// Creates a client with a pool of its own.
pub(super) type Connect = dyn Fn() -> Result<Client, kube::Error> + Send + Sync;

pub(super) struct Connections {
    connect: Box<Connect>,
    /// With the time of its creation.
    client: Mutex<(Client, Instant)>,
}

/// Discards the idle connections if it is dropped after a long wait, as by any of the nested deadlines.
pub(super) struct Waiting {
    connections: Option<Arc<Connections>>,
    since: Instant,
}

impl Connections {
    pub(super) fn new(connect: Box<Connect>) -> Result<Arc<Self>, kube::Error> {
        let client = Mutex::new((connect()?, Instant::now()));

        Ok(Arc::new(Self { connect, client }))
    }

    pub(super) fn client(&self) -> Client {
        self.current().0.clone()
    }

    /// Begins a wait for the API server.
    pub(super) fn wait(self: &Arc<Self>) -> Waiting {
        Waiting { connections: Some(Arc::clone(self)), since: Instant::now() }
    }

    /// Makes later calls open new connections. Running calls and watches keep theirs.
    pub(super) fn discard_idle(&self) {
        let mut current = self.current();
        // The other calls that hang now began with the previous pool.
        if current.1.elapsed() < SUSPECT_AFTER {
            return;
        }

        match (self.connect)() {
            Ok(client) => *current = (client, Instant::now()),
            Err(error) => tracing::warn!(%error, "failed to replace the connections to the API server"),
        }
    }

    fn current(&self) -> MutexGuard<'_, (Client, Instant)> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
    /// The API server has responded.
    pub(super) fn finish(mut self) {
        self.connections = None;
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // A client cannot be created while the runtime shuts down.
        let is_suspect = self.since.elapsed() >= SUSPECT_AFTER && tokio::runtime::Handle::try_current().is_ok();
        if let Some(connections) = self.connections.take().filter(|_| is_suspect) {
            connections.discard_idle();
        }
    }
}
