//! SWIM failure detector: direct probes, indirect probes and the TCP fallback.

use std::net::SocketAddr;
use std::time::Duration;

use super::push_pull::Purpose;
use super::{Core, Timer};
use crate::coordinate::Coordinate;
use crate::members::{Life, SlotIndex};
use crate::wire::envelope::fold;
use crate::wire::swim::{Accusation, Ack, IndirectPing, Ping, decode_nack, encode_nack};
use crate::wire::{WireError, kind, serf};

/// Maximum number of concurrent indirect probes on behalf of other members.
const MAX_RELAYS: usize = 4096;
/// Buffer size for an encoded coordinate.
const COORDINATE_SIZE: usize = 160;
/// First protocol version that supports TCP probes.
const STREAM_PROBE_SINCE: u8 = 3;
/// First protocol version that sends a nack when an indirect probe times out.
const NACK_SINCE: u8 = 4;

/// A probe in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    sequence: u32,
    target: SlotIndex,
    sent: Duration,
    /// Number of indirect probes sent to members that support nacks.
    nacks_expected: i32,
    nacks: i32,
    indirect_sent: bool,
    /// The target acked the TCP probe.
    reached_by_stream: bool,
}

/// An indirect probe on behalf of another member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Relay {
    requester: SocketAddr,
    sequence: u32,
    nack: bool,
}

impl Core {
    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Probes the next member. At the end of the probe order, drops long-dead members and reshuffles.
    pub(super) fn probe_next(&mut self) {
        self.timers.set(self.now + self.config.timing.probe_interval, Timer::Probe);
        // The previous probe, stretched by the health score, is still in flight.
        if self.probe.is_some() {
            return;
        }
        let mut looked = 0;
        while looked < self.order.len() {
            if self.next_probe >= self.order.len() {
                self.drop_long_dead();
                self.shuffle_order();
                self.next_probe = 0;
                looked += 1;
                continue;
            }
            let index = self.order[self.next_probe];
            self.next_probe += 1;
            if index != self.me && self.members.get(index).is_some_and(|slot| !slot.is_gone()) {
                self.probe(index);
                return;
            }
            looked += 1;
        }
    }

    pub(super) fn shuffle_order(&mut self) {
        lictor_runtime::shuffle(&mut self.order, &*self.rng);
    }

    fn drop_long_dead(&mut self) {
        let (now, dead_for) = (self.now, self.config.timing.gossip_to_the_dead);
        let members = &mut self.members;
        self.order.retain(|index| match members.get_mut(*index) {
            Some(slot) if slot.is_gone() && slot.changed.age(now) > dead_for => {
                slot.life = Life::Forgotten;
                false
            }
            Some(_) => true,
            None => false,
        });
    }

    fn probe(&mut self, target: SlotIndex) {
        let Some(slot) = self.members.get(target) else { return };
        let (record, life, incarnation) = (slot.record.clone(), slot.life, slot.incarnation);
        let sequence = self.next_sequence();
        let within = self.awareness.probe_time();
        let (nacks_expected, nacks, indirect_sent, reached_by_stream) = (0, 0, false, false);
        let sent = self.now;
        self.probe = Some(Probe { sequence, target, sent, nacks_expected, nacks, indirect_sent, reached_by_stream });
        self.timers.set(sent + self.awareness.response_time().min(within), Timer::ProbeTimeout(sequence));
        self.timers.set(sent + within, Timer::ProbeDeadline(sequence));
        let to = record.address();
        if life == Life::Alive {
            self.send(to, |core, out| core.own_ping(sequence, record.name()).encode(out));
            return;
        }
        // Piggyback the suspicion on the ping so that the suspect can refute it at once.
        let (mut ping, mut suspect, mut both) = (Vec::new(), Vec::new(), Vec::new());
        self.own_ping(sequence, record.name()).encode(&mut ping);
        let from = self.config.name.as_str();
        Accusation { incarnation, node: record.name(), from }.encode(kind::SUSPECT, &mut suspect);
        fold(&[ping, suspect], &mut both);
        self.send_alone(to, &both, false);
    }

    /// The probe in flight, if it has this sequence number.
    fn probe_of(&mut self, sequence: u32) -> Option<&mut Probe> {
        self.probe.as_mut().filter(|probe| probe.sequence == sequence)
    }

    /// Drops stale timers, so that a member whose probes are acked sleeps until the next probe.
    pub(super) fn skip_stale_timers(&mut self) {
        let (probe, relays, suspicions) = (&self.probe, &self.relays, &self.suspicions);
        self.timers.skip(|timer| match timer {
            Timer::ProbeTimeout(sequence) | Timer::ProbeDeadline(sequence) => {
                probe.is_none_or(|probe| probe.sequence != sequence)
            }
            Timer::RelayTimeout(sequence) => !relays.contains_key(&sequence),
            Timer::Suspicion(index) => !suspicions.contains_key(&index),
            _ => false,
        });
    }

    fn own_ping<'a>(&'a self, sequence: u32, node: &'a str) -> Ping<'a> {
        Ping { sequence, node, source: Some(self.config.address), source_node: &self.config.name }
    }

    /// Pings `address` by the local member's name, which only a member of that name acknowledges. It ends like a join
    /// with the returned ID, which has reached one member or none, but exchanges no state.
    pub(crate) fn ping_namesake(&mut self, now: Duration, address: SocketAddr, within: Duration) -> u64 {
        self.pass(now);
        self.next_exchange += 1;
        let number = self.next_exchange;
        let sequence = self.next_sequence();

        let mut ping = Vec::new();
        self.own_ping(sequence, &self.config.name).encode(&mut ping);
        self.open_exchange(address, ping, within, Purpose::Namesake(number, sequence));
        number
    }

    /// Handles a direct probe timeout by sending indirect probes and a TCP probe.
    pub(super) fn probe_timed_out(&mut self, sequence: u32) {
        let Some(Probe { target, sent, .. }) = self.probe_of(sequence).copied() else { return };
        let Some(target) = self.members.get(target).map(|slot| slot.record.clone()) else { return };
        let helpers = self.random_members(self.config.timing.indirect_checks, |slot| {
            slot.life == Life::Alive && slot.record.address() != target.address()
        });
        let mut expected = 0;
        for helper in helpers {
            let Some(slot) = self.members.get(helper) else { continue };
            let (to, nack) = (slot.record.address(), slot.record.versions().protocol_max >= NACK_SINCE);
            expected += i32::from(nack);
            self.send(to, |core, out| {
                let (source, source_node) = (Some(core.config.address), core.config.name.as_str());
                let (node, target) = (target.name(), target.address());
                IndirectPing { sequence, target, node, nack, source, source_node }.encode(out);
            });
        }
        if target.versions().protocol_max >= STREAM_PROBE_SINCE {
            let mut ping = Vec::new();
            self.own_ping(sequence, target.name()).encode(&mut ping);
            let within = (sent + self.awareness.probe_time()).saturating_sub(self.now);
            self.open_exchange(target.address(), ping, within, Purpose::Probe(sequence));
        }
        if let Some(probe) = self.probe_of(sequence) {
            probe.indirect_sent = true;
            probe.nacks_expected = expected;
        }
    }

    /// Handles the probe deadline passing without a UDP ack.
    pub(super) fn probe_ended(&mut self, sequence: u32) {
        let Some(probe) = self.probe.take_if(|probe| probe.sequence == sequence) else { return };
        self.metrics.probes.add(self.now.saturating_sub(probe.sent));
        if probe.reached_by_stream {
            let name = self.members.get(probe.target).map(|slot| slot.record.name().to_owned()).unwrap_or_default();
            tracing::warn!(member = name, "member responds over TCP but not UDP; check whether UDP is blocked");
            self.awareness.apply(-1);
            return;
        }
        // Nacks show that the local network works. Each missing nack counts against the local health score.
        let health_delta = if probe.nacks_expected > 0 { (probe.nacks_expected - probe.nacks).max(0) } else { 1 };
        self.awareness.apply(health_delta);
        let Some(slot) = self.members.get(probe.target) else { return };
        let (record, incarnation, from) = (slot.record.clone(), slot.incarnation, self.config.name.clone());
        tracing::debug!(member = record.name(), "no ack received; marking member as suspect");
        self.suspect(&Accusation { incarnation, node: record.name(), from: &from });
    }

    pub(super) fn probe_reached_by_stream(&mut self, sequence: u32) {
        if let Some(probe) = self.probe_of(sequence) {
            probe.reached_by_stream = true;
        }
    }

    pub(super) fn handle_ping(&mut self, body: &[u8], from: SocketAddr) -> Result<(), WireError> {
        let ping = Ping::decode(body)?;
        if !ping.node.is_empty() && ping.node != self.config.name {
            tracing::debug!(%from, node = ping.node, "ignoring ping for another node");
            return Ok(());
        }
        let (to, sequence) = (ping.source.unwrap_or(from), ping.sequence);
        self.send(to, |core, out| {
            let mut payload = Vec::with_capacity(COORDINATE_SIZE);
            core.write_coordinate(&mut payload);
            Ack { sequence, payload: &payload }.encode(out);
        });
        Ok(())
    }

    fn write_coordinate(&self, out: &mut Vec<u8>) {
        if self.config.coordinates {
            let own = self.locator.own();
            serf::encode_coordinate(&own.vector, own.error, own.adjustment, own.height, out);
        }
    }

    pub(super) fn handle_indirect_ping(&mut self, body: &[u8], from: SocketAddr) -> Result<(), WireError> {
        let request = IndirectPing::decode(body)?;
        if self.relays.len() >= MAX_RELAYS {
            return Ok(());
        }
        let sequence = self.next_sequence();
        let requester = request.source.unwrap_or(from);
        self.relays.insert(sequence, Relay { requester, sequence: request.sequence, nack: request.nack });
        self.timers.set(self.now + self.config.timing.probe_timeout, Timer::RelayTimeout(sequence));
        self.send(request.target, |core, out| core.own_ping(sequence, request.node).encode(out));
        Ok(())
    }

    pub(super) fn relay_timed_out(&mut self, sequence: u32) {
        if let Some(relay) = self.relays.remove(&sequence)
            && relay.nack
        {
            self.send(relay.requester, |_, out| encode_nack(relay.sequence, out));
        }
    }

    pub(super) fn handle_ack(&mut self, body: &[u8]) -> Result<(), WireError> {
        let ack = Ack::decode(body)?;
        if !self.relays.is_empty()
            && let Some(relay) = self.relays.remove(&ack.sequence)
        {
            self.skip_stale_timers();
            self.send(relay.requester, |_, out| Ack { sequence: relay.sequence, payload: &[] }.encode(out));
            return Ok(());
        }
        let Some(probe) = self.probe.take_if(|probe| probe.sequence == ack.sequence) else { return Ok(()) };
        self.skip_stale_timers();
        self.awareness.apply(-1);
        // Only a direct ack measures a round trip. A relayed ack has no payload.
        let round_trip = self.now.saturating_sub(probe.sent);
        self.metrics.probes.add(round_trip);
        if !probe.indirect_sent || !ack.payload.is_empty() {
            self.awareness.record_response(round_trip);
        }
        if self.config.coordinates && !probe.indirect_sent && !ack.payload.is_empty() {
            let read = serf::decode_coordinate(ack.payload)?;
            if let Some(coordinate) = Coordinate::from_wire(&read) {
                self.locator.observe(probe.target, coordinate, round_trip, &*self.rng);
            }
        }
        Ok(())
    }

    pub(super) fn handle_nack(&mut self, body: &[u8]) -> Result<(), WireError> {
        let sequence = decode_nack(body)?;
        if let Some(probe) = self.probe_of(sequence) {
            probe.nacks += 1;
        }
        Ok(())
    }
}
