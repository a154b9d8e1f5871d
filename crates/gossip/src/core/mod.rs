//! Sans-IO gossip state machine. The caller supplies sockets, time and randomness.
//!
//! ```text
//!  packet, stream, time, command ──> Core ──> packets, streams to open, events
//! ```
//!
//! Every input carries the time as a duration since an arbitrary epoch. After each input, drain [`Core::poll`], and
//! call [`Core::handle_timers`] at [`Core::next_wake`].
//!
//! Invariants
//! - Same inputs and same randomness, same outputs.
//! - A stale message never overrides a newer one: only a member itself can bring it back after it left or died.
//! - Every table is bounded: members by [`Config::max_members`]; queues, queries and intents by the constants below.

mod conflicts;
mod detector;
mod events;
mod filters;
mod keys;
mod lifecycle;
mod membership;
mod push_pull;
mod queries;
mod sending;
mod swim;
mod timers;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lictor_runtime::Rng;

use crate::broadcast::{Broadcasts, OnFinished};
use crate::config::Config;
use crate::coordinate::{Coordinate, Locator};
use crate::event::{Event, Member};
use crate::lamport::LamportClock;
use crate::members::{Life, Members, Moment, Slot, SlotIndex, SlotMap, Status};
use crate::metrics::GossipMetrics;
use crate::record::{Record, RecordPool};
use crate::suspicion::{Awareness, Suspicion, push_pull_interval};
use crate::wire::swim::Alive;
use crate::wire::{WireError, tags};
use timers::{Timer, Timers};

pub use events::{EventError, MAX_EVENT};
pub use keys::{KeyOperation, KeyReport};
pub use push_pull::ExchangeId;
pub use queries::{LONGEST_QUERY, MAX_QUERY, MAX_RUNNING, QueryError, QueryOptions, Question};

/// Capacity of each broadcast queue.
const MAX_BROADCASTS: usize = 8192;
/// Maximum number of outputs waiting for [`Core::poll`]. Further packets are dropped.
pub const MAX_OUTPUTS: usize = 65_536;
/// Number of packet buffers retained for reuse.
const SPARE_BUFFERS: usize = 32;

/// An effect for the driver to carry out.
#[derive(Debug)]
pub enum Output {
    /// Send a UDP packet. The buffer may be returned with [`Core::recycle`].
    Packet {
        /// Destination.
        to: SocketAddr,
        /// Packet contents.
        bytes: Vec<u8>,
    },
    /// Open a stream, write the request, read one complete message and pass it to [`Core::exchange_ended`].
    Exchange {
        /// Pass this back with the result.
        id: ExchangeId,
        /// Destination.
        to: SocketAddr,
        /// The request.
        bytes: Vec<u8>,
        /// Timeout for the exchange.
        within: Duration,
    },
    /// Persist the changed keyring and report the result with [`Core::keys_kept`].
    KeepKeys {
        /// The keys in base64, primary first.
        keys: Vec<String>,
        /// The query that caused the change. Pass this back with the result.
        asked: Option<Question>,
    },
    /// Deliver an event to subscribers.
    Event(Event),
}

/// Progress of a graceful leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Present,
    /// Broadcasting the leave intent.
    Intending,
    /// Broadcasting the local member's own `dead` message.
    Departing,
    /// Waiting for the leave message to propagate.
    Fading,
    Gone,
}

/// Protocol state of one pool member. See the module documentation.
pub struct Core {
    config: Config,
    rng: Arc<dyn Rng>,
    now: Duration,
    outputs: VecDeque<Output>,
    timers: Timers,
    spare: Vec<Vec<u8>>,
    scratch: Vec<u8>,

    members: Members,
    me: SlotIndex,
    incarnation: u32,
    sequence: u32,
    /// The failure detector's members, in probe order.
    order: Vec<SlotIndex>,
    next_probe: usize,
    next_gossip: usize,
    /// How many of `order` are neither dead nor left.
    living: usize,
    /// The probe in flight; at most one.
    probe: Option<detector::Probe>,
    relays: HashMap<u32, detector::Relay>,
    suspicions: SlotMap<Suspicion>,
    challenged: SlotMap<Duration>,
    awareness: Awareness,
    locator: Locator,

    rumours: Broadcasts,
    intents: Broadcasts,
    query_queue: Broadcasts,
    user_events: Broadcasts,
    gossip_at: Option<Duration>,
    last_gossip: Option<Duration>,

    exchanges: HashMap<ExchangeId, push_pull::Purpose>,
    next_exchange: u64,
    joins: HashMap<u64, push_pull::Join>,
    rejoin: VecDeque<SocketAddr>,

    clock: LamportClock,
    event_clock: LamportClock,
    query_clock: LamportClock,
    failed: Vec<SlotIndex>,
    left: Vec<SlotIndex>,
    early_intents: HashMap<Box<str>, membership::EarlyIntent>,
    phase: Phase,
    /// Deadline of the current leave phase.
    phase_deadline: Duration,
    removals: HashSet<u64>,
    seen_events: events::SeenEvents,
    seen_queries: queries::SeenQueries,
    running: HashMap<u64, queries::Running>,
    /// When the local member last announced an address change.
    move_announced_at: Option<Duration>,
    /// Counters. The gauges are added when the metrics are read.
    metrics: GossipMetrics,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Core").field("name", &self.config.name).field("members", &self.members.len()).finish()
    }
}

impl Core {
    /// Creates a pool that contains only the local member.
    ///
    /// # Errors
    /// The tags exceed the metadata limit, the name is empty or too long, or the label is too long.
    pub fn new(config: Config, rng: Arc<dyn Rng>, pool: RecordPool, now: Duration) -> Result<Self, WireError> {
        let meta = tags::encode(&config.tags)?;
        if config.name.is_empty() || config.name.len() > crate::wire::MAX_NAME {
            return Err(WireError::TooLarge { what: "the node name", limit: crate::wire::MAX_NAME });
        }
        if config.label.len() > crate::wire::MAX_LABEL {
            return Err(WireError::TooLarge { what: "the label", limit: crate::wire::MAX_LABEL });
        }
        let incarnation = 1;
        let (node, address, versions) = (config.name.as_str(), config.address, config.versions());
        let record = pool.record(&Alive { incarnation, node, address, meta: &meta, versions });
        let mut members = Members::new(pool);
        let (life, status) = (Life::Alive, Status::Alive);
        let me = members.insert(Slot { record, status_time: 0, incarnation, changed: Moment::of(now), life, status });
        let mut core = Self {
            awareness: Awareness::new(&config.timing),
            seen_events: events::SeenEvents::new(config.clocks.events),
            seen_queries: queries::SeenQueries::new(config.clocks.queries),
            config,
            rng,
            now,
            outputs: VecDeque::new(),
            timers: Timers::default(),
            spare: Vec::new(),
            scratch: Vec::new(),
            members,
            me,
            incarnation,
            sequence: 0,
            order: vec![me],
            next_probe: 0,
            next_gossip: 0,
            living: 1,
            probe: None,
            relays: HashMap::new(),
            suspicions: SlotMap::default(),
            challenged: SlotMap::default(),
            locator: Locator::default(),
            rumours: Broadcasts::new(MAX_BROADCASTS),
            intents: Broadcasts::new(MAX_BROADCASTS),
            query_queue: Broadcasts::new(MAX_BROADCASTS),
            user_events: Broadcasts::new(MAX_BROADCASTS),
            gossip_at: None,
            last_gossip: None,
            exchanges: HashMap::new(),
            next_exchange: 0,
            joins: HashMap::new(),
            rejoin: VecDeque::new(),
            clock: LamportClock::default(),
            event_clock: LamportClock::default(),
            query_clock: LamportClock::default(),
            failed: Vec::new(),
            left: Vec::new(),
            early_intents: HashMap::new(),
            phase: Phase::Present,
            phase_deadline: Duration::ZERO,
            removals: HashSet::new(),
            running: HashMap::new(),
            move_announced_at: None,
            metrics: GossipMetrics::default(),
        };
        core.start();
        Ok(core)
    }

    fn start(&mut self) {
        for (clock, seen) in [
            (&mut self.clock, self.config.clocks.members),
            (&mut self.event_clock, self.config.clocks.events),
            (&mut self.query_clock, self.config.clocks.queries),
        ] {
            clock.increment();
            clock.witness(seen);
        }
        // Stagger the timers so that members that start together do not run in lockstep.
        let timing = self.config.timing;
        for (interval, timer) in [
            (timing.probe_interval, Timer::Probe),
            (timing.push_pull_interval, Timer::PushPull),
            (timing.reap_interval, Timer::Reap),
            (timing.reconnect_interval, Timer::Reconnect),
        ] {
            let stagger = self.random_below(interval);
            self.timers.set(self.now + interval.min(timing.probe_interval) + stagger, timer);
        }
    }

    /// Seeds the member list as if the pool had long converged, for simulations that cannot wait for thousands of
    /// joins. Broadcasts nothing, and staggers the first push/pull over the interval for that pool size.
    pub fn assume_members(&mut self, records: &[Arc<Record>]) {
        self.members.reserve(records.len());
        self.order.reserve_exact(records.len());
        for record in records {
            if record.is_named(&self.config.name) {
                continue;
            }
            let index = self.members.insert(Slot {
                record: record.clone(),
                status_time: 0,
                incarnation: 1,
                changed: Moment::of(self.now),
                life: Life::Alive,
                status: Status::Alive,
            });
            self.order.push(index);
            self.living += 1;
        }
        self.shuffle_order();
        let interval = push_pull_interval(self.config.timing.push_pull_interval, self.order.len());
        let at = self.now + self.random_below(interval);
        self.timers.reset(at, Timer::PushPull);
    }

    /// The record of this member.
    pub fn own_record(&self) -> Arc<Record> {
        match self.members.get(self.me) {
            Some(slot) => slot.record.clone(),
            // The local slot is created with the core and never removed.
            None => unreachable!("the local member always has a slot"),
        }
    }

    /// Returns the next pending output.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`Core::handle_timers`] next.
    pub fn next_wake(&self) -> Duration {
        self.timers.next().unwrap_or(Duration::MAX)
    }

    /// Returns a packet buffer for reuse.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.spare.len() < SPARE_BUFFERS {
            buffer.clear();
            self.spare.push(buffer);
        }
    }

    /// Fires all timers that are due at `now`.
    pub fn handle_timers(&mut self, now: Duration) {
        self.pass(now);
        while let Some(timer) = self.timers.pop(self.now) {
            if self.phase == Phase::Gone {
                return;
            }
            match timer {
                Timer::Probe => self.probe_next(),
                Timer::ProbeTimeout(sequence) => self.probe_timed_out(sequence),
                Timer::ProbeDeadline(sequence) => self.probe_ended(sequence),
                Timer::RelayTimeout(sequence) => self.relay_timed_out(sequence),
                Timer::Gossip => self.gossip(),
                Timer::PushPull => self.push_pull(),
                Timer::Suspicion(index) => self.suspicion_due(index),
                Timer::Reap => self.reap(),
                Timer::Reconnect => self.reconnect(),
                Timer::QueryDeadline(time) => self.query_ended(time),
                Timer::Leave if self.now >= self.phase_deadline => self.leave_step(),
                Timer::Leave => {}
                Timer::Removal(number) => self.finish_removal(number, false),
                Timer::Prune(index, status_time) => self.prune_later(index, status_time),
            }
        }
        self.skip_stale_timers();
    }

    fn pass(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    fn random_below(&self, limit: Duration) -> Duration {
        Duration::from_nanos(self.rng.below(limit.as_nanos() as u64))
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn broadcasts_finished(&mut self, done: Vec<OnFinished>) {
        for on_finished in done {
            match on_finished {
                OnFinished::LeaveIntent if self.phase == Phase::Intending => self.leave_step(),
                OnFinished::SelfDead if self.phase == Phase::Departing => self.leave_step(),
                OnFinished::Removal(number) => self.finish_removal(number, true),
                OnFinished::Tags => self.emit(Event::TagsTold),
                OnFinished::LeaveIntent | OnFinished::SelfDead => {}
            }
        }
    }

    fn own_slot(&self) -> Option<&Slot> {
        self.members.get(self.me)
    }

    fn queue_broadcast(&mut self, bytes: Bytes, about: SlotIndex, on_finished: Option<OnFinished>) {
        let mut done = Vec::new();
        self.rumours.push(bytes, Some(about), on_finished, &mut done);
        self.broadcasts_finished(done);
        self.wake_gossip();
    }

    /// All known members, including the local one.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.members.iter().map(|(_, slot)| Member { record: slot.record.clone(), status: slot.status })
    }

    /// Looks up a member by name.
    pub fn member(&self, name: &str) -> Option<Member> {
        let slot = self.members.get(self.members.index_of(name)?)?;
        Some(Member { record: slot.record.clone(), status: slot.status })
    }

    /// How many members there are, whatever their status.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// How many are not dead and have not left.
    pub fn living_count(&self) -> usize {
        self.living
    }

    /// Lifeguard's local health score; 0 is healthy.
    pub fn health_score(&self) -> u32 {
        self.awareness.score()
    }

    /// Current counters and gauges.
    pub fn figures(&self) -> GossipMetrics {
        GossipMetrics {
            health_score: self.health_score(),
            queued_rumours: self.rumours.len(),
            queued_intents: self.intents.len(),
            queued_events: self.user_events.len(),
            queued_queries: self.query_queue.len(),
            ..self.metrics
        }
    }

    /// The local network coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.locator.own()
    }

    /// The network coordinate that a member last reported.
    pub fn coordinate_of(&self, name: &str) -> Option<Coordinate> {
        let index = self.members.index_of(name)?;
        if index == self.me { Some(self.locator.own()) } else { self.locator.of(index) }
    }

    /// The latest membership, event and query Lamport times seen, as persisted in the snapshot.
    pub fn seen_clocks(&self) -> crate::wire::serf::Clocks {
        crate::wire::serf::Clocks {
            members: self.clock.time().saturating_sub(1),
            events: self.seen_events.last(),
            queries: self.seen_queries.last(),
        }
    }

    /// Statistics for operators, under Serf's key names.
    pub fn stats(&self) -> Vec<(&'static str, String)> {
        vec![
            ("members", self.members.len().to_string()),
            ("failed", self.failed.len().to_string()),
            ("left", self.left.len().to_string()),
            ("health_score", self.health_score().to_string()),
            ("member_time", self.clock.time().to_string()),
            ("event_time", self.event_clock.time().to_string()),
            ("query_time", self.query_clock.time().to_string()),
            ("intent_queue", self.intents.len().to_string()),
            ("event_queue", self.user_events.len().to_string()),
            ("query_queue", self.query_queue.len().to_string()),
            ("encrypted", self.config.keyring.is_some().to_string()),
            ("coordinate_resets", self.locator.resets().to_string()),
        ]
    }

    /// The keys in base64, primary first. Empty if encryption is disabled.
    pub fn keys(&self) -> Vec<String> {
        self.config.keyring.as_ref().map(crate::keyring::Keyring::to_base64).unwrap_or_default()
    }
}
