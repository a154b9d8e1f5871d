//! The leader task of peering: keeps one stream to each peer open, and records its state.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use lictor_peering::wire::code;
use lictor_peering::{Dialing, Edit, Peering, PeeringState, StreamStatus, names};
use lictor_runtime::{Backoff, Tasks};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::commands::close;
use super::grpc::{Call, Status};
use super::throttle::Throttle;
use super::{IntentionReplication, Peerings, dial, stream};
use crate::epoch;

const REDIAL: Backoff = Backoff { shortest: Duration::from_millis(100), longest: Duration::from_secs(10) };
/// Attempts without backoff while only followers respond, as they do behind one load balancer.
const FOLLOWER_ATTEMPTS: u32 = 20;
/// How long a new leader waits for a dialer before the peering counts as failing. It exceeds the longest backoff.
const DIALER_LIMIT: Duration = Duration::from_secs(15);
/// The least time between two writes of a peering's state, which bounds what a flapping peer writes.
const STATE_INTERVAL: Duration = Duration::from_millis(500);
/// How often `peering.enabled`, which a reload may change, and the servers' addresses are read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The leader's side of one peering, across its streams.
pub(super) struct Link {
    /// As it was when the link began.
    pub(super) peering: Arc<Peering>,
    pub(super) status: Mutex<StreamStatus>,
    /// The state to record; `None` until there is evidence for one.
    observed: watch::Sender<Option<PeeringState>>,
    /// Whether an import was proposed whose outcome is not known.
    pub(super) is_writing: AtomicBool,
    pub(super) imports: Throttle,
    pub(super) exports: Throttle,
    /// The dialer's newest stream, until it is served.
    accepted: Mutex<Option<Call>>,
    has_accepted: Notify,
    pub(super) intentions: Arc<dyn IntentionReplication>,
    tasks: Tasks,
}

/// Forgets the links when the leadership is lost. They refer to the datacenter, which could otherwise never be dropped.
struct Leading<'a>(&'a Peerings);

impl Drop for Leading<'_> {
    fn drop(&mut self) {
        self.0.links.send_replace(Default::default());
    }
}

/// Runs a link for each peering until it is cancelled. A restore cancels it too, and the new streams repair the older
/// imports: on an open stream, the peer sends only changes.
pub(crate) async fn run(peerings: Arc<Peerings>, intentions: Arc<dyn IntentionReplication>, tasks: Tasks) {
    let _leading = Leading(&peerings);
    let mut watch = peerings.published.watch_peerings(None);
    let mut gateways = peerings.published.watch_federation_gateways();
    let mut refreshed: Option<Instant> = None;
    loop {
        let stored: Vec<_> = peerings.published.look(|store| store.peerings().cloned().collect());
        reconcile(&peerings, &stored, &intentions, &tasks);
        if stored.is_empty() {
            watch.changed().await;
            continue;
        }
        if refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            refreshed = Some(Instant::now());
            let peerings = Arc::clone(&peerings);
            tasks.spawn(async move { drop(peerings.refresh_addresses().await) });
        }

        tokio::select! {
            // Dialers must learn of a new gateway while the old one still carries their streams.
            () = gateways.changed() => refreshed = None,
            _ = timeout(REFRESH_INTERVAL, watch.changed()) => {}
        }
    }
}

fn reconcile(
    peerings: &Arc<Peerings>,
    stored: &[Arc<Peering>],
    intentions: &Arc<dyn IntentionReplication>,
    tasks: &Tasks,
) {
    let needs_link = |peering: &&Arc<Peering>| match peering.state {
        PeeringState::Terminated => false,
        PeeringState::Deleting => true,
        _ => peerings.is_enabled(),
    };
    let token = |peering: &Peering| peering.dialing.as_ref().map(|dialing| dialing.spent);
    peerings.links.send_modify(|links| {
        let mut outdated = std::mem::take(links);
        for peering in stored.iter().filter(needs_link) {
            let is_current = |link: &Arc<Link>| link.peering.id == peering.id && token(&link.peering) == token(peering);
            let running =
                if outdated.get(&peering.name).is_some_and(is_current) { outdated.remove(&peering.name) } else { None };
            links.insert(
                peering.name.clone(),
                running.unwrap_or_else(|| Link::start(peerings, peering, intentions, tasks)),
            );
        }
        outdated.values().for_each(|link| link.tasks.cancel());
    });
}

impl Link {
    fn start(
        peerings: &Arc<Peerings>,
        peering: &Arc<Peering>,
        intentions: &Arc<dyn IntentionReplication>,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let link = Arc::new(Self {
            peering: Arc::clone(peering),
            status: Mutex::default(),
            observed: watch::Sender::default(),
            is_writing: AtomicBool::new(false),
            imports: Throttle::default(),
            exports: Throttle::default(),
            accepted: Mutex::default(),
            has_accepted: Notify::new(),
            intentions: Arc::clone(intentions),
            tasks: tasks.child(),
        });
        let running = Arc::clone(&link);
        let peerings = Arc::clone(peerings);
        link.tasks.spawn(epoch::within(peerings.writer.epochs.of_caller(), async move {
            tokio::select! {
                () = running.serve_until_deleted(&peerings) => {}
                never = running.record_state(&peerings) => match never {},
            }
            while peerings.edit(&running.peering, Edit::Remove).await.is_err() {
                sleep(STATE_INTERVAL).await;
            }
        }));
        link
    }

    /// Takes an authenticated stream, which replaces any other.
    pub(super) fn accept(&self, call: Call) {
        *self.accepted.lock() = Some(call);
        self.has_accepted.notify_one();
    }

    pub(super) fn observe(&self, state: PeeringState) {
        self.observed.send_if_modified(|observed| observed.replace(state) != Some(state));
    }

    /// Shows an error to users, and logs it unless it is the last one again. An empty one clears it.
    pub(super) fn report(&self, error: &str) {
        let mut status = self.status.lock();
        if status.last_error == error {
            return;
        }

        if !error.is_empty() {
            tracing::warn!(peer = self.peering.name, error, "peering stream error");
        }
        error.clone_into(&mut status.last_error);
    }

    /// Completes once a user has deleted the peering.
    pub(super) async fn deleted(&self, peerings: &Peerings) {
        let name = &self.peering.name;
        let mut watch = peerings.published.watch_peerings(Some(name));
        while peerings.by_name(name).is_none_or(|stored| stored.state != PeeringState::Deleting) {
            watch.changed().await;
        }
    }

    async fn serve_until_deleted(&self, peerings: &Peerings) {
        let mut failures = 0;
        loop {
            let call = tokio::select! {
                biased;
                () = self.deleted(peerings) => return,
                call = self.next_call(peerings, &mut failures) => call,
            };
            let opened = Instant::now();
            tokio::select! {
                result = stream::run(peerings, self, call) => match result {
                    Ok(()) => self.observe(PeeringState::Terminated),
                    Err(status) => self.fail(&status),
                },
                () = self.until_accepted() => {}
            }
            // A stream that fails at once must not reset the backoff.
            failures = if opened.elapsed() > REDIAL.longest { 0 } else { failures + 1 };
        }
    }

    async fn until_accepted(&self) {
        while self.accepted.lock().is_none() {
            self.has_accepted.notified().await;
        }
    }

    async fn next_call(&self, peerings: &Peerings, failures: &mut u32) -> Call {
        // Otherwise a failed attempt would replace that state before it is recorded. `self` holds the sender.
        let _ = self.observed.subscribe().wait_for(|state| *state != Some(PeeringState::Terminated)).await.is_ok();
        let mut followers = 0;
        loop {
            let Some(dialing) = peerings.by_name(&self.peering.name).and_then(|stored| stored.dialing.clone()) else {
                let is_late = timeout(DIALER_LIMIT, self.until_accepted()).await.is_err();
                if let Some(call) = self.accepted.lock().take() {
                    return call;
                }
                let was_connected =
                    peerings.by_name(&self.peering.name).is_some_and(|peering| peering.state != PeeringState::Pending);
                if is_late && was_connected {
                    self.fail(&Status::unavailable("the peer has not dialled; see the peering's error there"));
                }
                continue;
            };
            sleep(REDIAL.after(*failures, &*peerings.rng)).await;
            match self.dial(peerings, &dialing).await {
                Ok(call) => return call,
                Err(status) if status.code == code::FAILED_PRECONDITION && followers < FOLLOWER_ATTEMPTS => {
                    followers += 1;
                    *failures = 0;
                }
                Err(status) => {
                    self.fail(&status);
                    *failures = failures.saturating_add(1);
                }
            }
        }
    }

    /// If none of the peer's addresses responds, tries the gateways that it has exported. They may be newer.
    async fn dial(&self, peerings: &Peerings, dialing: &Dialing) -> Result<Call, Status> {
        let failure = match dial::open_stream(peerings, dialing).await {
            Err(status) if status.code == code::UNAVAILABLE && !dialing.has_manual_addresses => status,
            result => return result,
        };

        let gateways = peerings.published.look(|store| store.gateways_of_peer(&self.peering.name));
        let mut other = dialing.clone();
        other.addresses = gateways.iter().map(|(host, port)| names::address(host, *port)).collect();
        other.addresses.retain(|address| !dialing.addresses.contains(address));

        match dial::open_stream(peerings, &other).await {
            Err(status) if status.code == code::UNAVAILABLE => Err(failure),
            result => result,
        }
    }

    fn fail(&self, status: &Status) {
        self.report(&status.to_string());
        self.observe(PeeringState::Failing);
    }

    async fn record_state(&self, peerings: &Peerings) -> Infallible {
        let mut observed = self.observed.subscribe();
        let mut stored = peerings.published.watch_peerings(Some(&self.peering.name));
        loop {
            sleep(STATE_INTERVAL).await;
            let state = *observed.borrow_and_update();
            let record = |stored: &mut Peering| {
                match state.filter(|_| !stored.state.is_closed()) {
                    Some(state) if state.is_closed() => close(stored, state),
                    Some(state) => stored.state = state,
                    None => {}
                }
                Ok(())
            };
            if peerings.update(&self.peering, &record).await.is_err() {
                continue;
            }
            if state == Some(PeeringState::Terminated) {
                // A new token may reopen the peering before this link is cancelled.
                self.observed.send_replace(None);
            }
            tokio::select! {
                _ = observed.changed() => {}
                () = stored.changed() => {}
            }
        }
    }
}
