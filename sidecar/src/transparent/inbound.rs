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
use tokio::time::{Instant, sleep};

use super::plain::PlainInbound;

/// How long a strict port waits for a ClientHello. A CPU limit can delay the caller for several periods of 100 ms.
const STRICT_WAIT: Duration = Duration::from_secs(1);
/// The same at a permissive port, where the plain client of a server that speaks first waits as long.
const PERMISSIVE_WAIT: Duration = Duration::from_millis(250);
/// The same for a caller that was silent before, once per [`RECHECK_INTERVAL`]. Its address may have passed to a meshed pod.
const RECHECK_WAIT: Duration = Duration::from_millis(5);
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same at any port, for a caller that has used mTLS there. It allows for three lost packets.
const MESHED_WAIT: Duration = Duration::from_secs(3);
/// How long a ClientHello is still recognized while the application is silent too: a caller's default connect timeout.
const LATE_LIMIT: Duration = Duration::from_secs(5);
/// How long a caller is remembered after its last wait or handshake.
const MEMORY_TIME: Duration = Duration::from_secs(600);
const MEMORY_MAX: usize = 1024;

/// A caller, and the port that it has dialled.
type CallerKey = (IpAddr, u16);

/// Serves the connections that the pod's rules redirect.
pub(super) struct RedirectedInbound {
    /// Each service, by its inbound port.
    entrances: BTreeMap<u16, Entrance>,
    plain: Arc<PlainInbound>,
    unauthenticated: Unauthenticated,
    callers: Mutex<KnownCallers>,
}

/// What each caller did at its last connection, and when.
#[derive(Default)]
struct KnownCallers {
    /// It waited for the server to speak.
    silent: BTreeMap<CallerKey, Instant>,
    /// It sent the mesh's ClientHello.
    meshed: BTreeMap<CallerKey, Instant>,
}

impl RedirectedInbound {
    pub(super) fn new(entrances: BTreeMap<u16, Entrance>, plain: Arc<PlainInbound>) -> Arc<Self> {
        Arc::new(Self { entrances, plain, unauthenticated: Unauthenticated::default(), callers: Mutex::default() })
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
            return self.enter(stream, (caller, dialled), inbound_port, permit).await;
        }

        drop(permit);
        if self.plain.admits(caller, dialled) {
            let waited = Some(wait).filter(|_| first == FirstBytes::Silence);
            Box::pin(self.pass_on(stream, caller, dialled, waited)).await;
        }
    }

    /// Hands a connection that begins with the mesh's ClientHello to the service of `inbound_port`.
    async fn enter(
        &self,
        stream: TcpStream,
        (caller, dialled): (SocketAddr, SocketAddr),
        inbound_port: u16,
        permit: ConnectionGuard,
    ) {
        self.callers.lock().remember_meshed((caller.ip(), dialled.port()));

        match self.entrances.get(&inbound_port) {
            Some(entrance) => entrance.proxy(stream, caller, dialled.port(), permit).await,
            // The caller expects the previous pod at this address.
            None => count(&self.plain.counters.denied),
        }
    }

    /// Proxies an admitted connection without mTLS. `waited` is set if its caller has been silent for so long.
    pub(super) async fn pass_on(
        &self,
        stream: TcpStream,
        caller: SocketAddr,
        dialled: SocketAddr,
        waited: Option<Duration>,
    ) {
        let Some(application) = self.plain.connect(caller, dialled).await else { return };
        let Some(waited) = waited else { return self.plain.carry(stream, application, caller, dialled).await };

        // A lost packet or a CPU limit may only have delayed a ClientHello. Neither end notices this wait.
        if caller_speaks_first(&stream, &application.0).await {
            let Ok((stream, first)) = first_bytes(stream, MESHED_WAIT).await else { return };
            let FirstBytes::Mesh(inbound_port) = first else {
                return self.plain.carry(stream, application, caller, dialled).await;
            };

            drop(application);
            return self.enter(stream, (caller, dialled), inbound_port, self.unauthenticated.acquire().await).await;
        }

        if !waited.is_zero() {
            self.callers.lock().remember_silent((caller.ip(), dialled.port()));
        }
        self.plain.carry(stream, application, caller, dialled).await;
    }

    /// How long to wait for the first bytes of a caller at a port.
    fn wait_for(&self, key: CallerKey) -> Duration {
        let policy = self.plain.policy.borrow();
        let wait = self.callers.lock().wait_for(key);

        if !self.plain.allows(&policy, key.1) {
            wait.max(STRICT_WAIT)
        } else if policy.is_inbound_port_only() {
            Duration::ZERO
        } else {
            wait
        }
    }
}

impl KnownCallers {
    /// The wait at a permissive port.
    fn wait_for(&self, key: CallerKey) -> Duration {
        if self.meshed.get(&key).is_some_and(|seen| seen.elapsed() < MEMORY_TIME) {
            return MESHED_WAIT;
        }

        match self.silent.get(&key).map(Instant::elapsed) {
            Some(age) if age < RECHECK_INTERVAL => Duration::ZERO,
            Some(age) if age < MEMORY_TIME => RECHECK_WAIT,
            _ => PERMISSIVE_WAIT,
        }
    }

    fn remember_silent(&mut self, key: CallerKey) {
        self.meshed.remove(&key);
        remember(&mut self.silent, key);
    }

    fn remember_meshed(&mut self, key: CallerKey) {
        self.silent.remove(&key);
        remember(&mut self.meshed, key);
    }
}

fn remember(callers: &mut BTreeMap<CallerKey, Instant>, key: CallerKey) {
    if callers.len() >= MEMORY_MAX && !callers.contains_key(&key) {
        callers.retain(|_, seen| seen.elapsed() < MEMORY_TIME);
        // Further callers stay unknown.
        if callers.len() >= MEMORY_MAX {
            return;
        }
    }

    callers.insert(key, Instant::now());
}

/// Whether `caller` sends or closes before `application` does, and within [`LATE_LIMIT`].
async fn caller_speaks_first(caller: &TcpStream, application: &TcpStream) -> bool {
    let mut from_caller = [0];
    let mut from_application = [0];

    tokio::select! {
        biased;
        _ = caller.peek(&mut from_caller) => true,
        _ = application.peek(&mut from_application) => false,
        () = sleep(LATE_LIMIT) => false,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const KEY: CallerKey = (IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 7)), 3306);

    #[tokio::test(start_paused = true)]
    async fn silent_caller_waits_once_and_is_examined_again_briefly() {
        let mut known = KnownCallers::default();
        assert_eq!(known.wait_for(KEY), PERMISSIVE_WAIT);

        known.remember_silent(KEY);
        assert_eq!([known.wait_for(KEY), known.wait_for((KEY.0, 80))], [Duration::ZERO, PERMISSIVE_WAIT]);
        advance(RECHECK_INTERVAL).await;
        assert_eq!(known.wait_for(KEY), RECHECK_WAIT);
        advance(MEMORY_TIME).await;
        assert_eq!(known.wait_for(KEY), PERMISSIVE_WAIT);

        for port in 0..2000 {
            known.remember_silent((KEY.0, port));
        }
        assert_eq!(known.silent.len(), MEMORY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn caller_that_has_used_mtls_gets_longer_until_it_is_silent() {
        let mut known = KnownCallers::default();

        known.remember_silent(KEY);
        known.remember_meshed(KEY);
        assert_eq!(known.wait_for(KEY), MESHED_WAIT);

        known.remember_silent(KEY);
        assert_eq!(known.wait_for(KEY), Duration::ZERO);
    }
}
