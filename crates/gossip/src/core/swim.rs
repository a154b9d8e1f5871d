//! SWIM state transitions: alive, suspect, dead. The higher incarnation wins, and only a member can raise its own.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use lictor_runtime::Bug;

use super::{Core, Phase, Timer};
use crate::broadcast::OnFinished;
use crate::event::Event;
use crate::members::{Life, Moment, Slot, SlotIndex, Status};
use crate::record::Record;
use crate::suspicion::{Suspicion, suspicion_timeout};
use crate::wire::swim::{Accusation, Alive};
use crate::wire::{WireError, kind, tags};

/// Minimum interval between challenges to one member.
const CHALLENGE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between conflict reports for one name.
pub(super) const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// A failed member that returns within this time counts as a flap, as in Serf: longer than failure detection, shorter
/// than most reboots.
const FLAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between announcements of a new address.
const MOVE_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// Whether both metadata have the same `id` tag, which Consul and Lictor agents set. If so, the node changed its
/// address and there is no name conflict.
fn is_same_node(one: &[u8], other: &[u8]) -> bool {
    let id = |meta: &[u8]| tags::decode(meta).remove("id").filter(|id| !id.is_empty());
    id(one).is_some_and(|one| Some(one) == id(other))
}

impl Core {
    pub(super) fn handle_alive_message(&mut self, body: &[u8]) -> Result<(), WireError> {
        self.handle_alive(&Alive::decode(body)?, 0);
        Ok(())
    }

    /// Applies an `alive` message. Returns the member's slot if it is now known; `guess` is a lookup hint.
    pub(super) fn handle_alive(&mut self, alive: &Alive<'_>, guess: SlotIndex) -> Option<SlotIndex> {
        let Some(index) = self.members.index_near(alive.node, guess) else { return self.first_alive(alive) };
        if index == self.me {
            self.handle_alive_of_self(alive);
            return Some(index);
        }
        let slot = self.members.get(index)?;
        let is_stale = alive.incarnation <= slot.incarnation;
        if slot.record.address() != alive.address {
            let is_moved = is_same_node(slot.record.meta(), alive.meta);
            let free = match slot.life {
                Life::Left | Life::Forgotten => true,
                Life::Dead => is_moved || slot.changed.age(self.now) > self.config.timing.reclaim,
                Life::Suspect => is_moved,
                Life::Alive => false,
            };
            if !free {
                // A new address is accepted only once the member stops responding at the old one.
                if !is_moved {
                    self.conflict(index, alive.address);
                }
                return Some(index);
            }
        } else if is_stale && !slot.is_gone() {
            return Some(index);
        }
        let needs_proof = is_stale && slot.is_gone() && !Bug::LeftIsRaised.is_injected();
        if !self.acceptable(alive) {
            return Some(index);
        }
        if needs_proof {
            self.challenge(index, alive.address);
            return Some(index);
        }
        self.metrics.alive += 1;
        self.suspicions.remove(&index);
        self.broadcast_alive(alive, index, None);
        let record = self.members.pool().record(alive);
        let slot = self.members.get_mut(index)?;
        let (life, other_tags) = (slot.life, slot.record.meta() != alive.meta);
        let other_record = !std::sync::Arc::ptr_eq(&slot.record, &record);
        slot.record = record;
        slot.incarnation = alive.incarnation;
        if life != Life::Alive {
            let flaps = slot.status == Status::Failed && slot.changed.age(self.now) < FLAP_TIMEOUT;
            self.metrics.flaps += u64::from(flaps);
            slot.life = Life::Alive;
            slot.changed = Moment::of(self.now);
        }
        match life {
            Life::Forgotten => {
                self.order_at_random(index);
                self.living += 1;
                self.on_rejoin(index);
            }
            Life::Dead | Life::Left => {
                self.living += 1;
                self.on_rejoin(index);
            }
            Life::Alive | Life::Suspect if other_tags || other_record => self.changed_tags(index),
            Life::Alive | Life::Suspect => {}
        }
        Some(index)
    }

    fn first_alive(&mut self, alive: &Alive<'_>) -> Option<SlotIndex> {
        if !self.acceptable(alive) {
            return None;
        }
        if self.members.len() >= self.config.max_members {
            tracing::warn!(
                member = alive.node,
                limit = self.config.max_members,
                "ignoring member: the gossip pool is full"
            );
            return None;
        }
        let index = self.members.insert(Slot {
            record: self.members.pool().record(alive),
            status_time: 0,
            incarnation: alive.incarnation,
            changed: Moment::of(self.now),
            life: Life::Alive,
            status: Status::Alive,
        });
        self.metrics.alive += 1;
        self.order_at_random(index);
        self.living += 1;
        self.broadcast_alive(alive, index, None);
        self.on_first_join(index);
        Some(index)
    }

    /// Inserts a member at a random position in the probe order, so that members that join together are not probed
    /// together.
    fn order_at_random(&mut self, index: SlotIndex) {
        self.order.push(index);
        let last = self.order.len() - 1;
        let other = self.rng.below(self.order.len() as u64) as usize;
        self.order.swap(last, other);
    }

    /// Handles an `alive` message about the local member, and refutes it if it differs from the local record.
    fn handle_alive_of_self(&mut self, alive: &Alive<'_>) {
        let Some(own) = self.own_slot() else { return };
        if self.phase != Phase::Present || alive.incarnation < own.incarnation {
            return;
        }
        let same = own.record.matches_alive(alive);
        if own.record.address() != alive.address {
            if is_same_node(own.record.meta(), alive.meta) {
                self.announce_move(alive);
            } else {
                self.conflict(self.me, alive.address);
            }
        } else if alive.incarnation > own.incarnation || !same {
            self.refute(alive.incarnation);
        }
    }

    /// Announces the local address to a pool that still has an old one, as after a VM or pod restart. Rate-limited so
    /// that two clones of one node do not keep outbidding each other.
    fn announce_move(&mut self, alive: &Alive<'_>) {
        if self.move_announced_at.is_some_and(|at| self.now - at < MOVE_ANNOUNCE_INTERVAL) {
            return;
        }
        tracing::info!(before = %alive.address, "node address changed; announcing it to the gossip pool");
        self.move_announced_at = Some(self.now);
        self.refute(alive.incarnation);
    }

    /// Broadcasts `alive` with an incarnation above `accused`.
    pub(super) fn refute(&mut self, accused: u32) {
        self.awareness.apply(1);
        if !Bug::RefutationLost.is_injected() {
            self.announce(accused, None);
        }
    }

    /// Broadcasts the local record with a new incarnation greater than `above`.
    pub(super) fn announce(&mut self, above: u32, on_finished: Option<OnFinished>) {
        let step = u32::from(!Bug::IncarnationReused.is_injected());
        self.incarnation = self.incarnation.max(above).saturating_add(step);
        let Some(own) = self.members.get_mut(self.me) else { return };
        own.incarnation = self.incarnation;
        let record = own.record.clone();
        self.broadcast_alive(&self.alive_of(&record), self.me, on_finished);
    }

    /// The local member's `alive` message.
    fn alive_of<'a>(&self, record: &'a Record) -> Alive<'a> {
        let (node, address, meta, versions) = (record.name(), record.address(), record.meta(), record.versions());
        Alive { incarnation: self.incarnation, node, address, meta, versions }
    }

    fn broadcast_alive(&mut self, alive: &Alive<'_>, about: SlotIndex, on_finished: Option<OnFinished>) {
        let mut message = Vec::with_capacity(96 + alive.meta.len());
        alive.encode(&mut message);
        self.queue_broadcast(Bytes::from(message), about, on_finished);
    }

    /// Handles a stale `alive` for a dead or left member by sending `dead` to `address`. A member that really is back
    /// refutes that within one round trip, while a stale message resurrects no member.
    fn challenge(&mut self, index: SlotIndex, address: SocketAddr) {
        let recently = self.challenged.get(&index).is_some_and(|last| self.now < *last + CHALLENGE_INTERVAL);
        let Some(slot) = self.members.get(index) else { return };
        if recently {
            return;
        }
        let (record, incarnation, name) = (slot.record.clone(), slot.incarnation, self.config.name.clone());
        self.challenged.insert(index, self.now);
        let mut message = Vec::new();
        Accusation { incarnation, node: record.name(), from: &name }.encode(kind::DEAD, &mut message);
        self.send_alone(address, &message, false);
    }

    pub(super) fn handle_accusation(&mut self, kind: u8, body: &[u8], from: SocketAddr) -> Result<(), WireError> {
        let accusation = Accusation::decode(body)?;
        self.correct(&accusation, from);
        if kind == kind::SUSPECT {
            self.suspect(&accusation)
        } else {
            self.mark_dead(&accusation)
        }
        Ok(())
    }

    /// Resends `alive` directly to an accuser that missed the refutation, which random gossip does not rule out.
    /// Responds only if the packet came from the known address of the named accuser.
    fn correct(&mut self, accusation: &Accusation<'_>, from: SocketAddr) {
        if accusation.incarnation >= self.incarnation
            || accusation.node != self.config.name
            || self.phase != Phase::Present
        {
            return;
        }
        let accuser = self.members.index_of(accusation.from).and_then(|index| self.members.get(index));
        if accuser.is_some_and(|slot| slot.record.address() == from) {
            let record = self.own_record();
            let mut message = Vec::with_capacity(96 + record.meta().len());
            self.alive_of(&record).encode(&mut message);
            self.send_alone(from, &message, false);
        }
    }

    /// Applies a `suspect` message.
    pub(super) fn suspect(&mut self, accusation: &Accusation<'_>) {
        let Some(index) = self.members.index_of(accusation.node) else { return };
        self.suspect_at(index, accusation);
    }

    pub(super) fn suspect_at(&mut self, index: SlotIndex, accusation: &Accusation<'_>) {
        let Some(slot) = self.members.get(index) else { return };
        if accusation.incarnation < slot.incarnation {
            return;
        }
        if let Some(suspicion) = self.suspicions.get_mut(&index) {
            if suspicion.confirm(accusation.from) {
                self.timers.set(suspicion.due(), Timer::Suspicion(index));
                self.broadcast_accusation(kind::SUSPECT, accusation, index, None);
            }
            return;
        }
        if slot.life != Life::Alive {
            return;
        }
        if index == self.me {
            if self.phase == Phase::Present {
                tracing::debug!(from = accusation.from, "refuting suspect message");
                self.refute(accusation.incarnation);
            }
            return;
        }
        self.metrics.suspect += 1;
        self.broadcast_accusation(kind::SUSPECT, accusation, index, None);
        let moment = Moment::of(self.now);
        if let Some(slot) = self.members.get_mut(index) {
            slot.incarnation = accusation.incarnation;
            slot.life = Life::Suspect;
            slot.changed = moment;
        }
        let (timing, members) = (self.config.timing, self.order.len());
        let confirmations = timing.suspicion.saturating_sub(2);
        let confirmations = if members < confirmations as usize + 2 { 0 } else { confirmations };
        let shortest = suspicion_timeout(timing.suspicion, members, self.awareness.pace());
        let longest = shortest * timing.suspicion_longest;
        let suspicion =
            Suspicion::new(self.now, accusation.from, confirmations, shortest, longest, timing.probe_timeout);
        self.timers.set(suspicion.due(), Timer::Suspicion(index));
        self.suspicions.insert(index, suspicion);
    }

    /// Suspects a member on evidence from outside this pool, and declares it dead unless it refutes that `within` this
    /// time. Meanwhile the same node may take the name to a new address.
    pub fn suspect_within(&mut self, now: Duration, node: &str, within: Duration) {
        self.pass(now);
        let Some(index) = self.members.index_of(node).filter(|index| *index != self.me) else { return };
        let Some(incarnation) = self.members.get(index).map(|slot| slot.incarnation) else { return };
        let from = self.config.name.clone();
        self.suspect_at(index, &Accusation { incarnation, node, from: &from });
        if let Some(suspicion) = self.suspicions.get_mut(&index) {
            // The four direct warnings take the second half of the time.
            *suspicion = Suspicion::new(self.now, &from, 0, within, within, within / 8);
            self.timers.set(suspicion.due(), Timer::Suspicion(index));
        }
    }

    /// Handles the suspicion timer: warns the suspect directly, or declares it dead.
    pub(super) fn suspicion_due(&mut self, index: SlotIndex) {
        let Some(suspicion) = self.suspicions.get_mut(&index).filter(|it| it.due() <= self.now) else { return };
        let Some(slot) = self.members.get(index) else { return };
        let (record, incarnation, from) = (slot.record.clone(), slot.incarnation, self.config.name.clone());
        let accusation = Accusation { incarnation, node: record.name(), from: &from };
        if !suspicion.warn(self.now) {
            return self.mark_dead_at(index, &accusation);
        }
        self.timers.set(suspicion.due(), Timer::Suspicion(index));
        let mut message = Vec::with_capacity(96);
        accusation.encode(kind::SUSPECT, &mut message);
        self.send_alone(record.address(), &message, false);
    }

    /// Applies a `dead` message.
    fn mark_dead(&mut self, accusation: &Accusation<'_>) {
        let Some(index) = self.members.index_of(accusation.node) else { return };
        self.mark_dead_at(index, accusation);
    }

    pub(super) fn mark_dead_at(&mut self, index: SlotIndex, accusation: &Accusation<'_>) {
        let Some(slot) = self.members.get(index) else { return };
        if accusation.incarnation < slot.incarnation {
            return;
        }
        self.suspicions.remove(&index);
        if slot.is_gone() {
            return;
        }
        let on_finished = if index == self.me {
            if self.phase == Phase::Present {
                tracing::debug!(from = accusation.from, "refuting dead message");
                self.refute(accusation.incarnation);
                return;
            }
            Some(OnFinished::SelfDead)
        } else {
            None
        };
        self.metrics.dead += 1;
        self.broadcast_accusation(kind::DEAD, accusation, index, on_finished);
        let moment = Moment::of(self.now);
        if let Some(slot) = self.members.get_mut(index) {
            slot.incarnation = accusation.incarnation;
            slot.life = if accusation.node == accusation.from { Life::Left } else { Life::Dead };
            slot.changed = moment;
        }
        self.living = self.living.saturating_sub(1);
        self.on_gone(index);
    }

    fn broadcast_accusation(
        &mut self,
        kind: u8,
        accusation: &Accusation<'_>,
        about: SlotIndex,
        on_finished: Option<OnFinished>,
    ) {
        let mut message = Vec::with_capacity(96);
        accusation.encode(kind, &mut message);
        self.queue_broadcast(Bytes::from(message), about, on_finished);
    }

    /// Reports that another address claims a name. The current holder keeps it until it dies or leaves.
    fn conflict(&mut self, index: SlotIndex, other: SocketAddr) {
        let recently = self.challenged.get(&index).is_some_and(|last| self.now < *last + CONFLICT_REPORT_INTERVAL);
        let Some(slot) = self.members.get(index) else { return };
        if recently {
            return;
        }
        let (name, holder) = (slot.record.name().to_owned(), slot.record.address());
        self.challenged.insert(index, self.now);
        self.emit(Event::Conflict { name, holder, other });
    }
}

impl Core {
    /// Whether the member's address, datacenter, node ID and protocol versions are allowed in this pool.
    fn acceptable(&self, alive: &Alive<'_>) -> bool {
        let (allowed, address) = (&self.config.allowed, alive.address.ip());
        if !allowed.is_empty() && !allowed.iter().any(|block| block.holds(address)) {
            tracing::warn!(member = alive.node, %address, "ignoring member: address is outside the allowed CIDRs");
            return false;
        }
        if let (Some(ours), Some(theirs)) = (&self.config.datacenter, tags::value_of(alive.meta, "dc"))
            && !theirs.eq_ignore_ascii_case(ours)
        {
            tracing::warn!(member = alive.node, %address, datacenter = theirs, "ignoring member of another datacenter");
            return false;
        }
        let own_id = self.config.tags.get("id").filter(|id| !id.is_empty());
        if own_id.zip(tags::value_of(alive.meta, "id")).is_some_and(|(ours, theirs)| theirs.eq_ignore_ascii_case(ours))
        {
            // At the local address, it is this agent before a rename.
            if self.own_record().address() != alive.address {
                tracing::warn!(member = alive.node, %address, "ignoring member: it has this agent's node ID");
            }
            return false;
        }
        is_compatible(alive)
    }
}

/// Whether the advertised protocol versions are compatible.
fn is_compatible(alive: &Alive<'_>) -> bool {
    let versions = alive.versions;
    if versions == crate::wire::Versions::default() {
        return true;
    }
    let sound = versions.protocol_min > 0
        && versions.protocol_min <= versions.protocol_max
        && versions.protocol_max >= 2
        && versions.protocol_min <= 5;
    if !sound {
        tracing::warn!(
            member = alive.node,
            protocol_min = versions.protocol_min,
            protocol_max = versions.protocol_max,
            "ignoring member: supported protocol versions are 2 to 5"
        );
    }
    sound
}
