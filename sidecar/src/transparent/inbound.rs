//! The listener for connections to the application's own ports. It separates the mesh's mTLS from everything else.
//!
//! Invariants
//! - A connection is plain unless it begins with a ClientHello that names one of the pod's inbound ports.
//! - The drain does not close the listener: [`super::plain`] says why.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy::inbound::{Entrance, FirstBytes, Unauthenticated, first_bytes};
use lictor_proxy::io::{ConnectionGuard, socket};
use lictor_proxy::telemetry::{count, spawn_connection};
use lictor_runtime::AcceptFailures;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::plain::PlainInbound;

/// How long a strict port waits for a ClientHello. A CPU limit can delay the caller for several periods of 100 ms.
const STRICT_WAIT: Duration = Duration::from_secs(1);
/// The same at a permissive port, where the plain client of a server that speaks first waits as long.
const PERMISSIVE_WAIT: Duration = Duration::from_millis(250);
/// The same for a caller that was silent before, once per [`RECHECK_INTERVAL`]. Its address may have passed to a meshed pod.
const RECHECK_WAIT: Duration = Duration::from_millis(5);
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a silent caller is remembered after its last wait.
const SILENT_MEMORY: Duration = Duration::from_secs(600);
const SILENT_MAX: usize = 1024;

/// Serves the connections that the pod's rules redirect.
pub(super) struct RedirectedInbound {
    /// Each service, by its inbound port.
    entrances: BTreeMap<u16, Entrance>,
    plain: Arc<PlainInbound>,
    unauthenticated: Unauthenticated,
    silent: Mutex<SilentCallers>,
}

/// The callers that have waited for the server to speak, each with the port that it has dialled and the time of that wait.
#[derive(Default)]
struct SilentCallers(BTreeMap<(IpAddr, u16), Instant>);

impl RedirectedInbound {
    pub(super) fn new(entrances: BTreeMap<u16, Entrance>, plain: Arc<PlainInbound>) -> Arc<Self> {
        Arc::new(Self { entrances, plain, unauthenticated: Unauthenticated::default(), silent: Mutex::default() })
    }

    /// Accepts until cancelled. The kubelet stops the sidecar only after the application has exited.
    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        self.serve_with(listener, socket::original_destination).await;
    }

    /// `original_destination` returns the address that a connection was made to.
    pub(super) async fn serve_with(
        self: Arc<Self>,
        listener: TcpListener,
        original_destination: impl Fn(&TcpStream) -> Option<SocketAddr>,
    ) {
        let mut failures = AcceptFailures::new("a connection to the application's port");
        loop {
            // The permit comes first, so that excess connections wait in the kernel's backlog.
            let permit = self.unauthenticated.acquire().await;
            let (stream, caller) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    failures.rest(&error).await;
                    continue;
                }
            };

            socket::reset_on_drop(&stream);
            if let Some(dialled) = original_destination(&stream) {
                let task = Arc::clone(&self).dispatch(stream, caller, dialled, permit);
                spawn_connection(&self.plain.tasks, "inbound", caller, task);
            }
        }
    }

    async fn dispatch(
        self: Arc<Self>,
        stream: TcpStream,
        caller: SocketAddr,
        dialled: SocketAddr,
        permit: ConnectionGuard,
    ) {
        let key = (caller.ip(), dialled.port());
        let wait = self.wait_for(key);
        // The caller has gone.
        let Ok((stream, first)) = first_bytes(stream, wait).await else { return };

        if let FirstBytes::Mesh(inbound_port) = first {
            self.silent.lock().0.remove(&key);
            match self.entrances.get(&inbound_port) {
                Some(entrance) => entrance.proxy(stream, caller, dialled.port(), permit).await,
                // The caller expects the previous pod at this address.
                None => count(&self.plain.counters.denied),
            }
            return;
        }

        if first == FirstBytes::Silence && [PERMISSIVE_WAIT, RECHECK_WAIT].contains(&wait) {
            self.silent.lock().remember(key);
        }
        drop(permit);
        Box::pin(Arc::clone(&self.plain).admit(stream, caller, dialled)).await;
    }

    /// How long to wait for the first bytes of a caller at a port.
    fn wait_for(&self, key: (IpAddr, u16)) -> Duration {
        let policy = self.plain.policy.borrow();

        if !self.plain.allows(&policy, key.1) {
            STRICT_WAIT
        } else if policy.is_inbound_port_only() {
            Duration::ZERO
        } else {
            self.silent.lock().wait_for(key)
        }
    }
}

impl SilentCallers {
    fn wait_for(&self, key: (IpAddr, u16)) -> Duration {
        match self.0.get(&key).map(Instant::elapsed) {
            Some(age) if age < RECHECK_INTERVAL => Duration::ZERO,
            Some(age) if age < SILENT_MEMORY => RECHECK_WAIT,
            _ => PERMISSIVE_WAIT,
        }
    }

    fn remember(&mut self, key: (IpAddr, u16)) {
        if self.0.len() >= SILENT_MAX && !self.0.contains_key(&key) {
            self.0.retain(|_, waited| waited.elapsed() < SILENT_MEMORY);
            // Further callers wait at each connection.
            if self.0.len() >= SILENT_MAX {
                return;
            }
        }

        self.0.insert(key, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_caller_waits_once_and_is_examined_again_briefly() {
        let mut silent = SilentCallers::default();
        let key = (IpAddr::from([10, 1, 0, 7]), 3306);
        assert_eq!(silent.wait_for(key), PERMISSIVE_WAIT);

        silent.remember(key);
        assert_eq!([silent.wait_for(key), silent.wait_for((key.0, 80))], [Duration::ZERO, PERMISSIVE_WAIT]);
        advance(RECHECK_INTERVAL).await;
        assert_eq!(silent.wait_for(key), RECHECK_WAIT);
        advance(SILENT_MEMORY).await;
        assert_eq!(silent.wait_for(key), PERMISSIVE_WAIT);

        for port in 0..2000 {
            silent.remember((key.0, port));
        }
        assert_eq!(silent.0.len(), SILENT_MAX);
    }
}
