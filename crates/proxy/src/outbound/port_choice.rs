//! Chooses between the two ports at which a transparent pod accepts mTLS: its inbound port, and the application's own.
//!
//! A NetworkPolicy usually admits only the application's port. One that was written for the mesh may admit only the
//! inbound port. So the other port is dialled if the first is silent or fails.
//!
//! Invariants
//! - Both ports get a ClientHello and nothing else, and at most one handshake is under way.
//! - A sidecar that may be of an earlier release gets the application's port first only after the inbound port has failed.
//!   In permissive mode, such a sidecar passes the ClientHello on to its application.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// How long the first port gets before the other is dialled too.
const STAGGER: Duration = Duration::from_millis(250);
/// How long a port gets once the other has failed, which shows that the host is there. It allows for one lost SYN.
const FALLBACK_LIMIT: Duration = Duration::from_millis(1500);
/// The same for a port that was blocked lately. The wait delays each call to an instance that is down.
const BLOCKED_LIMIT: Duration = Duration::from_millis(100);
/// The dials time out this much before the attempt does, whose error would name neither port.
const LIMIT_MARGIN: Duration = Duration::from_millis(50);
/// How long a blocked port is remembered after the last connection.
const MEMORY_TIME: Duration = Duration::from_secs(600);
const MEMORY_MAX: usize = 1024;

/// The application's port of an instance, where its sidecar receives the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirectPort {
    pub(crate) number: u16,
    /// Whether the sidecar has announced that it accepts mTLS there. The operator's tables do not know its release.
    pub(crate) is_advertised: bool,
}

/// One of an instance's two ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Candidate {
    Inbound,
    Application,
}

/// The two addresses of one instance.
#[derive(Clone, Copy)]
pub(super) struct Candidates<'a> {
    /// The SNI. The instances of a service mostly have the same policies.
    pub(super) service: &'a str,
    pub(super) inbound: SocketAddr,
    pub(super) direct: DirectPort,
}

/// What a proxy has learnt about the ports of the services that it calls.
#[derive(Default)]
pub(crate) struct PortChoice {
    is_inbound_only: AtomicBool,
    /// By service and application's port, with the time of the last connection.
    blocked: Mutex<BTreeMap<(String, u16), (Candidate, Instant)>>,
}

/// How a port has failed.
struct Failure {
    candidate: Candidate,
    error: io::Error,
    /// Whether the TCP connection had succeeded.
    is_of_handshake: bool,
}

impl DirectPort {
    /// A port that a table of the operator lists as redirected.
    pub(crate) fn assumed(number: u16) -> Self {
        Self { number, is_advertised: false }
    }
}

impl Candidate {
    fn other(self) -> Self {
        match self {
            Self::Inbound => Self::Application,
            Self::Application => Self::Inbound,
        }
    }
}

impl Candidates<'_> {
    fn address(&self, candidate: Candidate) -> SocketAddr {
        match candidate {
            Candidate::Inbound => self.inbound,
            Candidate::Application => SocketAddr::new(self.inbound.ip(), self.direct.number),
        }
    }

    fn key(&self) -> (String, u16) {
        (self.service.to_owned(), self.direct.number)
    }

    /// The error of an attempt in which both ports have `failed`, or else were silent.
    fn error(&self, mut failed: Vec<Failure>) -> io::Error {
        // The sidecar itself has responded, and callers inspect its error.
        if self.direct.is_advertised
            && let Some(at) = failed.iter().position(|failure| failure.is_of_handshake)
        {
            return failed.swap_remove(at).error;
        }

        let [application, inbound] = [Candidate::Application, Candidate::Inbound].map(|candidate| {
            let failure = failed.iter().find(|failure| failure.candidate == candidate);
            let result = failure.map_or_else(|| "timed out".to_owned(), |failure| failure.error.to_string());
            format!("port {}: {result}", self.address(candidate).port())
        });
        let telling = failed.iter().find(|failure| failure.is_of_handshake).or(failed.first());
        let kind = telling.map_or(io::ErrorKind::TimedOut, |failure| failure.error.kind());

        io::Error::new(kind, format!("{application}; {inbound}; if the pod runs, a NetworkPolicy is the likely cause"))
    }
}

impl PortChoice {
    pub(crate) fn set_inbound_only(&self, is_inbound_only: bool) {
        self.is_inbound_only.store(is_inbound_only, Ordering::Relaxed);
    }

    pub(super) fn is_inbound_only(&self) -> bool {
        self.is_inbound_only.load(Ordering::Relaxed)
    }

    /// Connects to either port by `dial` within `limit`, and returns what `handshake` makes of the connection.
    pub(super) async fn connect<S, T, D, H>(
        &self,
        candidates: Candidates<'_>,
        limit: Duration,
        dial: impl Fn(SocketAddr) -> D,
        handshake: impl Fn(S, Candidate) -> H,
    ) -> io::Result<T>
    where
        D: Future<Output = io::Result<S>>,
        H: Future<Output = io::Result<T>>,
    {
        let blocked = self.blocked(&candidates);
        let usual = if candidates.direct.is_advertised { Candidate::Application } else { Candidate::Inbound };
        let first = blocked.map_or(usual, Candidate::other);
        let start = |candidate| dial(candidates.address(candidate)).map(move |dialled| (candidate, dialled));

        let began = Instant::now();
        let remaining = || limit.saturating_sub(LIMIT_MARGIN).saturating_sub(began.elapsed());
        let mut dials = FuturesUnordered::from_iter([start(first)]);
        let mut waiting = Some(first.other());
        let mut wait = STAGGER.min(limit / 2);
        let mut failed: Vec<Failure> = Vec::new();

        while failed.len() < 2 {
            let Ok(Some((candidate, dialled))) = timeout(wait, dials.next()).await else {
                let Some(next) = waiting.take() else { break };
                dials.push(start(next));
                wait = remaining();
                continue;
            };

            let is_of_handshake = dialled.is_ok();
            let result = match dialled {
                Ok(socket) => {
                    // A permissive sidecar would pass the idle loser on to its application.
                    dials.clear();
                    waiting = Some(candidate.other());
                    limited(handshake(socket, candidate), candidate, candidates.direct).await
                }
                Err(error) => Err(error),
            };

            match result {
                Ok(connection) => {
                    if candidate != first || blocked.is_some() {
                        self.remember(&candidates, candidate.other());
                    }
                    return Ok(connection);
                }
                // Nothing but the sidecar listens there, so its verdict holds for both ports.
                Err(error) if is_of_handshake && candidate == Candidate::Inbound => return Err(error),
                Err(error) => failed.push(Failure { candidate, error, is_of_handshake }),
            }

            if failed.len() == 1 {
                dials.extend(waiting.take().map(start));
                let is_blocked = blocked == Some(candidate.other());
                wait = remaining().min(if is_blocked { BLOCKED_LIMIT } else { FALLBACK_LIMIT });
            }
        }

        // The host has responded at one port, so the other is silent because of the network.
        if let [only] = &failed[..] {
            self.remember(&candidates, only.candidate.other());
        }
        Err(candidates.error(failed))
    }

    fn blocked(&self, candidates: &Candidates<'_>) -> Option<Candidate> {
        let blocked = self.blocked.lock();
        // The usual case, which needs no key.
        if blocked.is_empty() {
            return None;
        }

        let (candidate, used) = blocked.get(&candidates.key())?;
        (used.elapsed() < MEMORY_TIME).then_some(*candidate)
    }

    fn remember(&self, candidates: &Candidates<'_>, candidate: Candidate) {
        let mut blocked = self.blocked.lock();
        let key = candidates.key();

        if !blocked.contains_key(&key) {
            blocked.retain(|_, (_, used)| used.elapsed() < MEMORY_TIME);
            // Calls to a further service then wait for their first port each time.
            if blocked.len() >= MEMORY_MAX {
                return;
            }
        }
        blocked.insert(key, (candidate, Instant::now()));
    }
}

/// Limits a handshake that may have reached an application, which need not respond to a ClientHello.
async fn limited<T>(
    handshake: impl Future<Output = io::Result<T>>,
    candidate: Candidate,
    direct: DirectPort,
) -> io::Result<T> {
    if candidate == Candidate::Inbound || direct.is_advertised {
        return handshake.await;
    }
    timeout_at(Instant::now() + FALLBACK_LIMIT, handshake).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    /// Connects to an instance whose ports behave as they are named. Returns the result, the milliseconds taken, and
    /// the ports that got a ClientHello.
    async fn connect(
        choice: &PortChoice,
        is_advertised: bool,
        [application, inbound]: [&'static str; 2],
    ) -> (Result<u16, String>, u128, Vec<u16>) {
        let direct = DirectPort { number: 5432, is_advertised };
        let candidates = Candidates { service: "db", inbound: "10.1.0.7:20000".parse().unwrap(), direct };
        let behaviour = |port: u16| if port == 5432 { application } else { inbound };
        let (began, greeted) = (Instant::now(), Mutex::new(Vec::new()));

        let dial = |address: SocketAddr| async move {
            match behaviour(address.port()) {
                "dropped" => std::future::pending().await,
                "refused" => Err(io::ErrorKind::ConnectionRefused.into()),
                _ => Ok(address.port()),
            }
        };
        let handshake = |port, _| {
            greeted.lock().push(port);
            async move {
                match behaviour(port) {
                    "hangs" => std::future::pending().await,
                    "resets" => Err(io::ErrorKind::ConnectionReset.into()),
                    _ => Ok(port),
                }
            }
        };

        let result = choice.connect(candidates, LIMIT, dial, handshake).await;
        (result.map_err(|error| error.to_string()), began.elapsed().as_millis(), greeted.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn either_port_serves_and_only_the_first_connection_waits() {
        for (is_advertised, ports, winner, delay, greeted) in [
            (true, ["open", "open"], 5432, 0, vec![5432]),
            (true, ["open", "dropped"], 5432, 0, vec![5432]),
            (true, ["dropped", "open"], 20000, 250, vec![20000]),
            (true, ["refused", "open"], 20000, 0, vec![20000]),
            (true, ["resets", "open"], 20000, 0, vec![5432, 20000]),
            (false, ["hangs", "open"], 20000, 0, vec![20000]),
            (false, ["open", "dropped"], 5432, 250, vec![5432]),
            (false, ["open", "refused"], 5432, 0, vec![5432]),
        ] {
            let choice = PortChoice::default();
            assert_eq!(connect(&choice, is_advertised, ports).await, (Ok(winner), delay, greeted), "{ports:?}");
            assert_eq!(connect(&choice, is_advertised, ports).await, (Ok(winner), 0, vec![winner]), "{ports:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_port_is_forgotten_when_it_works_or_after_ten_idle_minutes() {
        let choice = PortChoice::default();
        connect(&choice, false, ["open", "dropped"]).await.0.unwrap();

        // An earlier release in permissive mode, whose application ignores the ClientHello.
        assert_eq!(connect(&choice, false, ["hangs", "open"]).await, (Ok(20000), 1500, vec![5432, 20000]));
        assert_eq!(connect(&choice, true, ["open", "open"]).await.0, Ok(20000));

        tokio::time::advance(MEMORY_TIME).await;
        assert_eq!(connect(&choice, true, ["open", "open"]).await.0, Ok(5432));
    }

    #[tokio::test(start_paused = true)]
    async fn instance_that_is_down_fails_fast_behind_a_policy() {
        let choice = PortChoice::default();
        let reset = Err(io::Error::from(io::ErrorKind::ConnectionReset).to_string());

        assert_eq!(connect(&choice, true, ["resets", "dropped"]).await, (reset.clone(), 1500, vec![5432]));
        assert_eq!(connect(&choice, true, ["resets", "dropped"]).await, (reset.clone(), 100, vec![5432]));
        assert_eq!(connect(&PortChoice::default(), false, ["open", "resets"]).await, (reset, 0, vec![20000]));
    }

    #[tokio::test(start_paused = true)]
    async fn error_names_both_ports_before_the_attempt_times_out() {
        let (result, took, _) = connect(&PortChoice::default(), true, ["dropped", "dropped"]).await;

        let expected =
            "port 5432: timed out; port 20000: timed out; if the pod runs, a NetworkPolicy is the likely cause";
        assert_eq!((result, took), (Err(expected.to_owned()), 4950));
    }
}
