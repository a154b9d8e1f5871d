//! Packet dispatch, gossip rounds and piggybacked broadcasts.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::membership::as_user_message;
use super::{Core, MAX_OUTPUTS, Output, Phase, Timer};
use crate::members::{Life, SlotIndex};
use crate::suspicion::retransmit_limit;
use crate::wire::envelope::{COMPOUND_HEADER, COMPOUND_PART, Envelope, MAX_PARTS, fold, unfold};
use crate::wire::kind;

/// Up to this pool size, gossip targets are chosen round-robin.
const SMALL_POOL: usize = 16;
/// A shorter message is not worth compressing.
const SMALLEST_COMPRESSED: usize = 256;
/// First protocol version that supports packet checksums.
const CHECKSUM_SINCE: u8 = 5;

impl Core {
    pub(super) fn envelope(&self) -> Envelope<'_> {
        Envelope {
            label: &self.config.label,
            keyring: self.config.keyring.as_ref(),
            verify_incoming: self.config.verify_incoming,
            verify_outgoing: self.config.verify_outgoing,
        }
    }

    /// Handles an incoming UDP packet.
    pub fn handle_packet(&mut self, now: Duration, from: SocketAddr, packet: &[u8]) {
        self.pass(now);
        self.metrics.packet_bytes_received += packet.len() as u64;
        if self.phase == Phase::Gone {
            return;
        }
        let opened = self.envelope().open_packet(packet);
        let read = opened.and_then(|message| unfold(&message, |kind, body| self.handle_message(kind, body, from)));
        if let Err(error) = read {
            tracing::debug!(%from, %error, "rejected gossip packet");
        }
    }

    fn handle_message(&mut self, kind: u8, body: &[u8], from: SocketAddr) {
        let result = match kind {
            kind::PING => self.handle_ping(body, from),
            kind::INDIRECT_PING => self.handle_indirect_ping(body, from),
            kind::ACK => self.handle_ack(body),
            kind::NACK => self.handle_nack(body),
            kind::SUSPECT | kind::DEAD => self.handle_accusation(kind, body, from),
            kind::ALIVE => self.handle_alive_message(body),
            kind::USER => self.handle_serf(body),
            other => Err(crate::wire::WireError::Kind(other)),
        };
        if let Err(error) = result {
            tracing::debug!(%from, kind, %error, "rejected gossip message");
        }
    }

    /// Sends a message without piggybacked broadcasts.
    pub(super) fn send_alone(&mut self, to: SocketAddr, message: &[u8], checksum: bool) {
        if self.outputs.len() >= MAX_OUTPUTS {
            return;
        }
        let mut bytes = self.spare.pop().unwrap_or_default();
        let compress = self.config.compress_packets && message.len() >= SMALLEST_COMPRESSED;
        self.envelope().seal_packet(message, checksum, compress, &*self.rng, &mut bytes);
        self.metrics.packet_bytes_sent += bytes.len() as u64;
        self.outputs.push_back(Output::Packet { to, bytes });
    }

    /// Sends the message that `encode` appends, piggybacking as many broadcasts as fit.
    pub(super) fn send(&mut self, to: SocketAddr, encode: impl FnOnce(&Self, &mut Vec<u8>)) {
        let mut message = std::mem::take(&mut self.scratch);
        message.clear();
        encode(self, &mut message);
        let room = self.packet_room().saturating_sub(message.len() + COMPOUND_PART);
        let extra = self.take_broadcasts(room, MAX_PARTS - 1);
        if extra.is_empty() {
            self.send_alone(to, &message, false);
        } else {
            let mut parts = vec![Bytes::copy_from_slice(&message)];
            parts.extend(extra);
            message.clear();
            fold(&parts, &mut message);
            self.send_alone(to, &message, false);
        }
        self.scratch = message;
    }

    fn packet_room(&self) -> usize {
        self.config.timing.packet_size.saturating_sub(COMPOUND_HEADER + self.envelope().overhead())
    }

    fn has_broadcasts(&self) -> bool {
        !(self.rumours.is_empty()
            && self.intents.is_empty()
            && self.query_queue.is_empty()
            && self.user_events.is_empty())
    }

    /// Broadcasts that fit, the failure detector's first.
    fn take_broadcasts(&mut self, mut room: usize, most: usize) -> Vec<Bytes> {
        if !self.has_broadcasts() {
            return Vec::new();
        }
        let transmissions = retransmit_limit(self.config.timing.retransmit, self.order.len());
        let (mut taken, mut done) = (Vec::new(), Vec::new());
        // Each part takes at least two bytes plus its length, so `room` bounds the count. The truncation is a
        // safeguard.
        for queue in [&mut self.rumours, &mut self.intents, &mut self.query_queue, &mut self.user_events] {
            let used = queue.take(COMPOUND_PART, room, transmissions, &mut taken, &mut done);
            room = room.saturating_sub(used);
        }
        taken.truncate(most);
        self.broadcasts_finished(done);
        taken
    }

    /// Schedules a gossip round unless one is pending.
    pub(super) fn wake_gossip(&mut self) {
        if self.gossip_at.is_some() || self.config.timing.gossip_nodes == 0 {
            return;
        }
        let interval = self.config.timing.gossip_interval;
        let at = match self.config.timing.eager {
            Some(soon) => {
                let rested = self.last_gossip.map_or(Duration::ZERO, |last| last + interval);
                (self.now + soon).max(rested)
            }
            None => self.now + self.random_below(interval),
        };
        self.gossip_at = Some(at);
        self.timers.set(at, Timer::Gossip);
    }

    /// Runs one gossip round.
    pub(super) fn gossip(&mut self) {
        self.gossip_at = None;
        self.last_gossip = Some(self.now);
        let (now, dead_for) = (self.now, self.config.timing.gossip_to_the_dead);
        let targets = self.gossip_partners(self.config.timing.gossip_nodes, |slot| match slot.life {
            Life::Alive | Life::Suspect => true,
            Life::Dead => slot.changed.age(now) <= dead_for,
            Life::Left | Life::Forgotten => false,
        });
        for index in targets {
            let messages = self.take_broadcasts(self.packet_room(), MAX_PARTS);
            if messages.is_empty() {
                break;
            }
            let Some(slot) = self.members.get(index) else { continue };
            let to = slot.record.address();
            let checksum = slot.record.versions().protocol_max >= CHECKSUM_SINCE;
            let mut message = std::mem::take(&mut self.scratch);
            message.clear();
            fold(&messages, &mut message);
            self.send_alone(to, &message, checksum);
            self.scratch = message;
        }
        if self.has_broadcasts() {
            let at = self.now + self.config.timing.gossip_interval;
            self.gossip_at = Some(at);
            self.timers.set(at, Timer::Gossip);
        }
    }

    /// Picks the targets of a gossip round. Random choice reaches every member of a large pool. In a small pool it can
    /// miss a member before the retransmit limit is used up, so targets rotate instead.
    fn gossip_partners(&mut self, count: usize, is_eligible: impl Fn(&crate::members::Slot) -> bool) -> Vec<SlotIndex> {
        if self.order.len() > SMALL_POOL {
            return self.random_members(count, is_eligible);
        }
        let mut found = Vec::with_capacity(count);
        for _ in 0..self.order.len() {
            if found.len() >= count {
                break;
            }
            self.next_gossip = (self.next_gossip + 1) % self.order.len();
            let index = self.order[self.next_gossip];
            if index != self.me && self.members.get(index).is_some_and(&is_eligible) {
                found.push(index);
            }
        }
        found
    }

    /// Picks up to `count` random members from the probe order, excluding the local one.
    pub(super) fn random_members(
        &self,
        count: usize,
        is_eligible: impl Fn(&crate::members::Slot) -> bool,
    ) -> Vec<SlotIndex> {
        let mut found = Vec::with_capacity(count);
        let tries = 3 * self.order.len();
        for _ in 0..tries {
            if found.len() >= count {
                break;
            }
            let index = self.order[self.rng.below(self.order.len() as u64) as usize];
            if index != self.me && !found.contains(&index) && self.members.get(index).is_some_and(&is_eligible) {
                found.push(index);
            }
        }
        found
    }

    /// Sends a Serf message to one member, or handles it directly if it is addressed to the local member.
    pub(super) fn send_serf(&mut self, to: SocketAddr, message: &[u8]) {
        if to == self.config.address {
            if let Err(error) = self.handle_serf(message) {
                tracing::debug!(%error, "rejected local gossip message");
            }
            return;
        }
        self.send_alone(to, &as_user_message(message), false);
    }
}
