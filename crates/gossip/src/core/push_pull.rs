//! TCP exchanges: push/pull for joins and anti-entropy, and fallback probes when UDP is blocked.

use std::net::SocketAddr;
use std::time::Duration;

use super::{Core, Output, Phase, Timer};
use crate::event::Event;
use crate::members::{Life, SlotIndex};
use crate::suspicion::push_pull_interval;
use crate::wire::stream::{Entry, PushPull, decode_user, encode_header};
use crate::wire::swim::{self, Accusation, Ack, Ping};
use crate::wire::{WireError, kind};

/// Maximum number of concurrent outbound streams.
const MAX_EXCHANGES: usize = 128;
/// Maximum number of addresses per join.
const MAX_JOIN_ADDRESSES: usize = 64;

/// Maximum size of a push/pull header.
const HEADER_SIZE: usize = 64;
/// Maximum size of a member's push/pull entry, excluding its fixed part.
const STATE_SIZE: usize = 16;

/// Identifies an outbound stream requested by the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ExchangeId(u64);

/// Why a stream was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Part of the join with this ID.
    Join(u64, SocketAddr),
    /// Anti-entropy, started at this time.
    PushPull(Duration),
    /// Rejoining the members in the snapshot after a restart.
    Rejoin,
    /// Fallback probe of a member that did not ack over UDP.
    Probe(u32),
    /// The search with this ID for a member with the local name, by a ping with this sequence number.
    Namesake(u64, u32),
}

/// An attempt to join.
#[derive(Debug, Default)]
pub(super) struct Join {
    waiting: usize,
    reached: usize,
    failures: Vec<String>,
    ignore_old: bool,
}

impl Core {
    /// Joins a pool through these addresses. The result arrives as [`Event::Joined`] with the returned ID.
    /// `ignore_old` skips user events from before the join.
    pub fn join(&mut self, now: Duration, addresses: &[SocketAddr], ignore_old: bool) -> u64 {
        self.pass(now);
        self.next_exchange += 1;
        let number = self.next_exchange;
        self.joins.insert(number, Join { ignore_old, waiting: addresses.len(), ..Join::default() });
        for (position, address) in addresses.iter().enumerate() {
            if position < MAX_JOIN_ADDRESSES && self.phase == Phase::Present {
                self.start_push_pull(*address, true, Purpose::Join(number, *address));
            } else {
                let reason =
                    format!("at most {MAX_JOIN_ADDRESSES} addresses are tried per join, and none while leaving");
                self.join_ended(number, *address, Err(reason));
            }
        }
        if addresses.is_empty() {
            self.joins.remove(&number);
            self.emit(Event::Joined { join: number, reached: 0, failures: vec!["there is no address to join".into()] });
        }
        number
    }

    /// Rejoins after a restart by trying these addresses in order until one responds.
    pub fn rejoin(&mut self, now: Duration, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.pass(now);
        self.rejoin = addresses.into_iter().filter(|it| *it != self.config.address).collect();
        self.rejoin_next();
    }

    fn rejoin_next(&mut self) {
        if let Some(address) = self.rejoin.pop_front() {
            self.start_push_pull(address, true, Purpose::Rejoin);
        }
    }

    pub(super) fn push_pull(&mut self) {
        let interval = push_pull_interval(self.config.timing.push_pull_interval, self.order.len());
        self.timers.set(self.now + interval, Timer::PushPull);
        let chosen = self.random_members(1, |slot| slot.life == Life::Alive);
        let Some(slot) = chosen.first().and_then(|index| self.members.get(*index)) else { return };
        let to = slot.record.address();
        self.start_push_pull(to, false, Purpose::PushPull(self.now));
    }

    pub(super) fn start_push_pull(&mut self, to: SocketAddr, join: bool, purpose: Purpose) {
        let mut message = Vec::new();
        self.write_state(join, &mut message);
        self.open_exchange(to, message, self.config.timing.stream_timeout, purpose);
    }

    pub(super) fn open_exchange(&mut self, to: SocketAddr, message: Vec<u8>, within: Duration, purpose: Purpose) {
        self.next_exchange += 1;
        let id = ExchangeId(self.next_exchange);
        self.exchanges.insert(id, purpose);
        if self.exchanges.len() > MAX_EXCHANGES {
            let now = self.now;
            self.exchange_ended(now, id, Err("too many open gossip streams".into()));
            return;
        }
        let bytes = self.seal_stream(message);
        self.metrics.streams_opened += 1;
        self.metrics.stream_bytes_sent += bytes.len() as u64;
        self.outputs.push_back(Output::Exchange { id, to, bytes, within });
    }

    fn seal_stream(&self, message: Vec<u8>) -> Vec<u8> {
        let envelope = self.envelope();
        if envelope.is_bare() && !self.config.compress {
            return message;
        }
        let mut bytes = Vec::new();
        envelope.seal_stream(&message, self.config.compress, &*self.rng, &mut bytes);
        bytes
    }

    /// Encodes the full local state as a push/pull message.
    fn write_state(&self, join: bool, out: &mut Vec<u8>) {
        let mut serf = Vec::new();
        self.write_serf_state(&mut serf);
        let listed = self.members.iter().filter(|(_, slot)| slot.life != Life::Forgotten);
        let count = listed.clone().count();
        let state = self.members.largest_of_first(|record| record.fixed().len()) + STATE_SIZE;
        out.reserve(HEADER_SIZE + count * state + serf.len());
        encode_header(count, serf.len(), join, out);
        for (_, slot) in listed {
            let life = match slot.life {
                Life::Alive => swim::Life::Alive,
                Life::Suspect => swim::Life::Suspect,
                Life::Dead => swim::Life::Dead,
                Life::Left | Life::Forgotten => swim::Life::Left,
            };
            swim::encode_state(slot.record.fixed(), slot.incarnation, life, out);
        }
        out.extend_from_slice(&serf);
    }

    /// Completes an [`Output::Exchange`] with the response or an error.
    pub fn exchange_ended(&mut self, now: Duration, id: ExchangeId, result: Result<Vec<u8>, String>) {
        self.pass(now);
        let Some(purpose) = self.exchanges.remove(&id) else { return };
        if self.phase == Phase::Gone {
            return;
        }
        if let Purpose::Probe(sequence) = purpose {
            if result.is_ok_and(|bytes| self.is_ack(&bytes, sequence)) {
                self.probe_reached_by_stream(sequence);
            }
            return;
        }
        if let Purpose::Namesake(number, sequence) = purpose {
            let reached = usize::from(result.is_ok_and(|bytes| self.is_ack(&bytes, sequence)));
            return self.emit(Event::Joined { join: number, reached, failures: Vec::new() });
        }
        let joining = matches!(purpose, Purpose::Join(..) | Purpose::Rejoin);
        let ignore_old = match purpose {
            Purpose::Join(number, _) => self.joins.get(&number).is_some_and(|join| join.ignore_old),
            _ => false,
        };
        let merged = result.and_then(|bytes| {
            let message = self.envelope().open_stream(&bytes).map_err(|error| error.to_string())?;
            match message.split_first() {
                Some((&kind::PUSH_PULL, body)) => {
                    self.merge_state(body, joining && ignore_old).map_err(|error| error.to_string())
                }
                Some((&kind::ERROR, body)) => {
                    Err(format!("remote error: {}", swim::decode_error(body).unwrap_or_default()))
                }
                _ => Err("unexpected response to push/pull".into()),
            }
        });
        match purpose {
            Purpose::Join(number, address) => self.join_ended(number, address, merged),
            Purpose::Rejoin if merged.is_ok() => {
                self.rejoin.clear();
                self.announce_join();
            }
            Purpose::Rejoin => self.rejoin_next(),
            Purpose::PushPull(begun) => {
                self.metrics.push_pulls.add(self.now.saturating_sub(begun));
                if let Err(error) = merged {
                    tracing::debug!(error, "push/pull failed");
                }
            }
            // Handled above.
            Purpose::Probe(_) | Purpose::Namesake(..) => {}
        }
    }

    fn is_ack(&self, bytes: &[u8], sequence: u32) -> bool {
        let Ok(message) = self.envelope().open_stream(bytes) else { return false };
        matches!(message.split_first(), Some((&kind::ACK, body))
            if Ack::decode(body).is_ok_and(|ack| ack.sequence == sequence))
    }

    fn join_ended(&mut self, number: u64, address: SocketAddr, result: Result<(), String>) {
        let Some(join) = self.joins.get_mut(&number) else { return };
        join.waiting -= 1;
        match result {
            Ok(()) => join.reached += 1,
            Err(error) => join.failures.push(format!("Failed to join {address}: {error}")),
        }
        if join.waiting > 0 {
            return;
        }
        let Some(Join { reached, failures, .. }) = self.joins.remove(&number) else { return };
        if reached > 0 {
            self.announce_join();
        }
        self.emit(Event::Joined { join: number, reached, failures });
    }

    /// Handles a complete inbound stream and returns the response, if any.
    pub fn serve_stream(&mut self, now: Duration, from: SocketAddr, stream: &[u8]) -> Option<Vec<u8>> {
        self.pass(now);
        if self.phase == Phase::Gone {
            return None;
        }
        self.metrics.streams_served += 1;
        let response = self.serve(stream).unwrap_or_else(|error| {
            tracing::debug!(%from, %error, "rejected gossip stream");
            let mut rejection = Vec::new();
            swim::encode_error(&error.to_string(), &mut rejection);
            Some(self.seal_stream(rejection))
        });
        self.metrics.stream_bytes_sent += response.as_ref().map_or(0, |response| response.len() as u64);
        response
    }

    fn serve(&mut self, stream: &[u8]) -> Result<Option<Vec<u8>>, WireError> {
        let message = self.envelope().open_stream(stream)?;
        let (kind, body) = message.split_first().ok_or(WireError::Truncated)?;
        match *kind {
            kind::PUSH_PULL => {
                // Encode the local state before merging, so that the peer's own state is not echoed back.
                let mut response = Vec::new();
                self.write_state(false, &mut response);
                let response = self.seal_stream(response);
                self.merge_state(body, false)?;
                Ok(Some(response))
            }
            kind::USER => {
                self.handle_serf(decode_user(body)?)?;
                Ok(None)
            }
            kind::PING => {
                let ping = Ping::decode(body)?;
                if !ping.node.is_empty() && ping.node != self.config.name {
                    return Ok(None);
                }
                // A member with several addresses has reached itself in its search for a namesake.
                if ping.source == Some(self.config.address) && ping.source_node == self.config.name {
                    return Ok(None);
                }
                let mut response = Vec::new();
                Ack { sequence: ping.sequence, payload: &[] }.encode(&mut response);
                Ok(Some(self.seal_stream(response)))
            }
            other => Err(WireError::Kind(other)),
        }
    }

    /// Returns the length of the leading entry in `bytes` if it only repeats that this slot's member is alive, else 0.
    /// Almost all entries do, so this fast path compares bytes instead of decoding.
    fn nothing_new_in(&self, index: SlotIndex, bytes: &[u8]) -> usize {
        match self.members.get(index) {
            Some(slot) if index != self.me && !slot.is_gone() => {
                match swim::read_state_of(slot.record.fixed(), bytes) {
                    Some((incarnation, swim::Life::Alive, length)) if incarnation <= slot.incarnation => length,
                    _ => 0,
                }
            }
            _ => 0,
        }
    }

    /// Merges a peer's push/pull state.
    fn merge_state(&mut self, body: &[u8], ignore_old: bool) -> Result<(), WireError> {
        let state = PushPull::decode(body)?;
        let (name, mut guess) = (self.config.name.clone(), 0);
        let serf = state.read_some(|entry| {
            let member = match entry {
                Entry::Coming(bytes) => {
                    let taken = self.nothing_new_in(guess, bytes);
                    guess += SlotIndex::from(taken > 0);
                    return taken;
                }
                Entry::Read(member) => member,
            };
            let alive = &member.alive;
            let index = match member.life {
                swim::Life::Alive => self.handle_alive(alive, guess),
                swim::Life::Left => {
                    let index = self.members.index_near(alive.node, guess);
                    let (incarnation, node) = (alive.incarnation, alive.node);
                    if let Some(index) = index {
                        self.mark_dead_at(index, &Accusation { incarnation, node, from: node });
                    }
                    index
                }
                // A peer's `dead` only counts as a suspicion here, so that the member can refute it.
                swim::Life::Dead | swim::Life::Suspect => {
                    let index = self.members.index_near(alive.node, guess);
                    let (incarnation, node) = (alive.incarnation, alive.node);
                    if let Some(index) = index {
                        self.suspect_at(index, &Accusation { incarnation, node, from: &name });
                    }
                    index
                }
            };
            guess = index.unwrap_or(guess) as SlotIndex + 1;
            0
        })?;
        if serf.is_empty() { Ok(()) } else { self.merge_serf_state(serf, ignore_old) }
    }
}
