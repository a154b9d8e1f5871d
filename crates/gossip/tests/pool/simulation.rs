//! A deterministic single-threaded network: one core per member, with packets and streams queued by virtual time.
//!
//! `tests/agents` includes this file too. Each test binary defines `first_address` to place the members.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_gossip::wire::swim::Alive;
use lictor_gossip::{Change, Config, Core, Event, ExchangeId, Output, Record, RecordPool, Timing};
use lictor_runtime::Rng;

use crate::first_address;
use crate::scheduler::{Next, Scheduler};

/// Every member's port.
const PORT: u16 = 8301;
/// Minimum and maximum one-way latency, in nanoseconds.
const LATENCY_NANOS: (u64, u64) = (200_000, 2_000_000);

/// How a member's number becomes its address.
pub(crate) fn address(number: usize) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::from_bits(first_address().to_bits() + number as u32)), PORT)
}

/// The inverse of `address`. Addresses outside the pool map past the last member.
pub(crate) fn number(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => ip.to_bits().wrapping_sub(first_address().to_bits()) as usize,
        IpAddr::V6(_) => usize::MAX,
    }
}

pub(crate) fn name(number: usize) -> String {
    format!("node-{number:05}")
}

/// SplitMix64. With the default RNG, random draws took 5% of the run time of a 10,000-member pool.
#[derive(Debug)]
pub(crate) struct SplitMix64(AtomicU64);

impl SplitMix64 {
    fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }
}

impl Rng for SplitMix64 {
    fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next_u64().to_le_bytes()[..chunk.len()]);
        }
    }

    fn next_u64(&self) -> u64 {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let state = self.0.load(Ordering::Relaxed).wrapping_add(STEP);
        // Only one thread draws, so a plain store suffices.
        self.0.store(state, Ordering::Relaxed);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// A message in flight.
enum Message {
    Packet { from: u32, to: u32, bytes: Vec<u8> },
    Request { from: u32, to: u32, id: ExchangeId, bytes: Vec<u8> },
    Reply { to: u32, id: ExchangeId, result: Result<Vec<u8>, String> },
}

impl Message {
    fn to(&self) -> usize {
        match self {
            Self::Packet { to, .. } | Self::Request { to, .. } | Self::Reply { to, .. } => *to as usize,
        }
    }
}

/// An event emitted by a member.
#[derive(Clone, Debug)]
pub(crate) struct RecordedEvent {
    pub(crate) at: Duration,
    pub(crate) by: usize,
    pub(crate) event: Event,
}

impl RecordedEvent {
    /// The affected member's name, if this is a `expected` change.
    pub(crate) fn changed(&self, expected: Change) -> Option<String> {
        match &self.event {
            Event::Member { change, member } if *change == expected => Some(member.record.name().to_owned()),
            _ => None,
        }
    }
}

/// All members and the messages in flight between them.
pub(crate) struct Simulation {
    pub(crate) now: Duration,
    pub(crate) cores: Vec<Option<Core>>,
    pub(crate) events: Vec<RecordedEvent>,
    /// Packet loss per thousand.
    pub(crate) loss_per_mille: u64,
    /// Partition ID of each member. Only members on the same side can communicate.
    pub(crate) side: Vec<u8>,
    /// A broken link between two members that all others can still reach.
    pub(crate) severed: Option<[usize; 2]>,
    /// Each member is stalled until this time; its input queues up meanwhile.
    pub(crate) stalled: Vec<Duration>,
    /// Extra latency, to model an overloaded network or host.
    pub(crate) delay: Duration,
    pub(crate) packets: u64,
    /// Bytes sent over streams.
    pub(crate) streamed: u64,
    /// Number of timer wakeups.
    pub(crate) woken: u64,
    pub(crate) bytes: u64,
    /// If set, collects output for addresses outside the pool, with its sender. Otherwise that output is dropped.
    pub(crate) outside: Option<Vec<(usize, Output)>>,
    agenda: Scheduler<Message>,
    pub(crate) rng: Arc<SplitMix64>,
    records: RecordPool,
    timing: Timing,
    change: Box<dyn Fn(&mut Config)>,
}

impl Simulation {
    pub(crate) fn new(seed: u64, timing: Timing, change: impl Fn(&mut Config) + 'static) -> Self {
        Self {
            now: Duration::from_secs(1),
            cores: Vec::new(),
            events: Vec::new(),
            loss_per_mille: 0,
            side: Vec::new(),
            severed: None,
            stalled: Vec::new(),
            delay: Duration::ZERO,
            packets: 0,
            streamed: 0,
            woken: 0,
            bytes: 0,
            outside: None,
            agenda: Scheduler::new(),
            rng: Arc::new(SplitMix64::new(seed)),
            records: RecordPool::new(),
            timing,
            change: Box::new(change),
        }
    }

    fn core(&self, number: usize) -> Core {
        let mut config = Config::new(name(number), address(number));
        config.timing = self.timing;
        config.compress = false;
        (self.change)(&mut config);
        Core::new(config, self.rng.clone(), self.records.clone(), self.now).expect("a sound configuration")
    }

    /// Adds a member that has not joined yet.
    pub(crate) fn add(&mut self) -> usize {
        let number = self.cores.len();
        let core = self.core(number);
        self.cores.push(Some(core));
        self.side.push(0);
        self.stalled.push(Duration::ZERO);
        self.settle(number);
        number
    }

    /// Restarts a member with the same name and address.
    pub(crate) fn restart(&mut self, number: usize) {
        self.cores[number] = Some(self.core(number));
        self.settle(number);
    }

    /// Creates a converged pool of `count` members.
    pub(crate) fn formed(seed: u64, count: usize, timing: Timing, change: impl Fn(&mut Config) + 'static) -> Self {
        let mut sim = Self::new(seed, timing, change);
        // Allocate the records first so that they are contiguous, as after a single push/pull.
        let records: Vec<Arc<Record>> = (0..count).map(|number| sim.core(number).own_record()).collect();
        for _ in 0..count {
            sim.add();
        }
        for core in sim.cores.iter_mut().flatten() {
            core.assume_members(&records);
        }
        sim
    }

    fn latency(&self) -> Duration {
        self.delay + Duration::from_nanos(LATENCY_NANOS.0 + self.rng.below(LATENCY_NANOS.1 - LATENCY_NANOS.0))
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let is_severed = self.severed.is_some_and(|two| two == [from, to] || two == [to, from]);
        self.cores.get(to).is_some_and(Option::is_some) && self.side[from] == self.side[to] && !is_severed
    }

    /// Runs `work` on a member, then processes its outputs.
    pub(crate) fn with<T>(&mut self, number: usize, work: impl FnOnce(&mut Core, Duration) -> T) -> T {
        let now = self.now;
        let done = work(self.cores[number].as_mut().expect("the member is running"), now);
        self.settle(number);
        done
    }

    /// Stops a member without a leave.
    pub(crate) fn kill(&mut self, number: usize) {
        self.cores[number] = None;
        self.agenda.wake(number, Duration::MAX);
    }

    fn settle(&mut self, number: usize) {
        while let Some(output) = self.cores[number].as_mut().and_then(Core::poll) {
            if let (Some(outside), Output::Packet { to, .. } | Output::Exchange { to, .. }) =
                (&mut self.outside, &output)
                && self::number(*to) >= self.cores.len()
            {
                outside.push((number, output));
                continue;
            }
            match output {
                Output::Packet { to, bytes } => self.send(number, to, bytes),
                Output::Exchange { id, to, bytes, .. } => {
                    let to = self::number(to);
                    self.streamed += bytes.len() as u64;
                    let at = self.now + self.latency();
                    let (from, to) = (number as u32, to as u32);
                    self.agenda.push(at, Message::Request { from, to, id, bytes });
                }
                Output::KeepKeys { asked: query, .. } => {
                    if let Some(core) = &mut self.cores[number] {
                        core.keys_kept(self.now, query, Ok(()));
                    }
                }
                Output::Event(event) => self.events.push(RecordedEvent { at: self.now, by: number, event }),
            }
        }
        let wake = self.cores[number].as_ref().map_or(Duration::MAX, |core| core.next_wake().max(self.now));
        self.agenda.wake(number, wake);
    }

    fn send(&mut self, from: usize, to: SocketAddr, bytes: Vec<u8>) {
        let to = number(to);
        self.packets += 1;
        self.bytes += bytes.len() as u64;
        let lost = self.loss_per_mille > 0 && self.rng.below(1000) < self.loss_per_mille;
        if !lost && self.reaches(from, to) {
            let at = self.now + self.latency();
            self.agenda.push(at, Message::Packet { from: from as u32, to: to as u32, bytes });
        } else if let Some(core) = &mut self.cores[from] {
            core.recycle(bytes);
        }
    }

    /// Advances virtual time.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        self.run_until(end, |_| false);
    }

    /// Advances until `end` or until `holds` is true, and returns whether it is.
    pub(crate) fn run_until(&mut self, end: Duration, mut holds: impl FnMut(&Self) -> bool) -> bool {
        let mut steps = 0u64;
        while let Some((at, next)) = self.agenda.next(end) {
            self.now = self.now.max(at);
            match next {
                Next::Wake(member) => self.wake(member),
                Next::Message(message) => self.arrive(message),
            }
            steps += 1;
            if steps.is_multiple_of(256) && holds(self) {
                return true;
            }
        }
        self.now = end;
        holds(self)
    }

    fn stalled_until(&self, member: usize) -> Option<Duration> {
        self.stalled.get(member).copied().filter(|until| *until > self.now)
    }

    fn wake(&mut self, member: usize) {
        if let Some(until) = self.stalled_until(member) {
            return self.agenda.wake(member, until);
        }
        if let Some(core) = &mut self.cores[member] {
            self.woken += 1;
            core.handle_timers(self.now);
        }
        self.settle(member);
    }

    fn arrive(&mut self, message: Message) {
        let to = message.to();
        if let Some(until) = self.stalled_until(to) {
            return self.agenda.push(until, message);
        }
        let now = self.now;
        match message {
            Message::Packet { from, bytes, .. } => {
                let Some(core) = &mut self.cores[to] else { return };
                core.handle_packet(now, address(from as usize), &bytes);
                core.recycle(bytes);
            }
            Message::Request { from, id, bytes, .. } => {
                let (requester, from) = (from, from as usize);
                let reached = self.reaches(from, to);
                let response = match self.cores.get_mut(to).and_then(Option::as_mut) {
                    Some(core) if reached => core.serve_stream(now, address(from), &bytes),
                    _ => None,
                };
                self.streamed += response.as_ref().map_or(0, |response| response.len() as u64);
                let result = response.ok_or_else(|| "no response".to_owned());
                let at = now + self.latency();
                self.agenda.push(at, Message::Reply { to: requester, id, result });
                if !reached {
                    return;
                }
            }
            Message::Reply { id, result, .. } => {
                let Some(core) = &mut self.cores[to] else { return };
                core.exchange_ended(now, id, result);
            }
        }
        self.settle(to);
    }

    /// The running members.
    pub(crate) fn living(&self) -> Vec<usize> {
        (0..self.cores.len()).filter(|number| self.cores[*number].is_some()).collect()
    }

    /// Delivers a packet from an address outside the pool.
    pub(crate) fn inject(&mut self, to: usize, packet: &[u8]) {
        self.with(to, |core, now| core.handle_packet(now, address(0xff_ffff), packet));
    }
}

/// Builds a stale `alive` message.
pub(crate) fn old_alive(record: &Record, incarnation: u32) -> Vec<u8> {
    let (node, address, meta, versions) = (record.name(), record.address(), record.meta(), record.versions());
    let mut packet = Vec::new();
    Alive { incarnation, node, address, meta, versions }.encode(&mut packet);
    packet
}
