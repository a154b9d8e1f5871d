//! Serf membership: join and leave intents, ordered by Lamport time, layered over the failure detector.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::{Core, Phase, Timer};
use crate::broadcast::OnFinished;
use crate::event::{Change, Event, Member};
use crate::members::{Life, SlotIndex, Status};
use crate::wire::serf::{self, Clocks, Intent, Part, StateEntry, UserEvent, kind};
use crate::wire::{WireError, kind as swim_kind};

/// Maximum number of buffered intents for unknown members.
const MAX_EARLY_INTENTS: usize = 4096;
/// How long an intent for an unknown member is buffered.
const EARLY_INTENT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a member's status time in a push/pull, excluding its name.
const STATUS_SIZE: usize = 12;
/// Maximum number of events merged from one push/pull.
const MAX_MERGED_EVENTS: usize = 4096;

/// An intent of a member that is not known yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlyIntent {
    is_leave: bool,
    time: u64,
    received_at: Duration,
}

impl Core {
    /// Handles a Serf message from a packet, a stream or the local member.
    pub(super) fn handle_serf(&mut self, message: &[u8]) -> Result<(), WireError> {
        let (kind, body) = message.split_first().ok_or(WireError::Truncated)?;
        match *kind {
            kind::LEAVE => {
                if self.handle_leave(&Intent::decode(body)?) {
                    self.queue_intent(message, None);
                }
            }
            kind::JOIN => {
                let intent = Intent::decode(body)?;
                if self.handle_join(intent.node, intent.time, 0).1 {
                    self.queue_intent(message, None);
                }
            }
            kind::USER_EVENT => {
                if self.handle_user_event(&UserEvent::decode(body)?) {
                    self.queue_user_event(message);
                }
            }
            kind::QUERY => {
                if self.handle_query(&serf::Query::decode(body)?) {
                    self.queue_query(message);
                }
            }
            kind::QUERY_RESPONSE => self.handle_query_response(&serf::QueryResponse::decode(body)?),
            kind::RELAY => {
                let (to, inner) = serf::decode_relay(body)?;
                // Relay only to members, so that the agent cannot be used to reflect traffic at other hosts.
                if self.members.iter().any(|(_, slot)| slot.record.address() == to) {
                    self.send_serf(to, inner);
                }
            }
            other => return Err(WireError::Kind(other)),
        }
        Ok(())
    }

    pub(super) fn queue_intent(&mut self, message: &[u8], on_finished: Option<OnFinished>) {
        let mut done = Vec::new();
        self.intents.push(as_user_message(message), None, on_finished, &mut done);
        self.broadcasts_finished(done);
        self.wake_gossip();
    }

    /// Applies a leave intent. Returns whether to rebroadcast it.
    pub(super) fn handle_leave(&mut self, intent: &Intent<'_>) -> bool {
        if !self.clock.witness(intent.time) {
            return false;
        }
        let Some(index) = self.members.index_of(intent.node) else {
            return self.buffer_intent(intent.node, true, intent.time);
        };
        self.leave_at(index, intent.time, intent.prune)
    }

    /// Handles a peer reporting that `node` left at `time`. Serf creates a new leave intent for every such report,
    /// which advances the clocks of an idle pool; this ignores leaves that are already known.
    fn handle_left(&mut self, node: &str, time: u64) {
        let known = self.members.index_of(node).and_then(|index| self.members.get(index));
        let news =
            known.is_none_or(|slot| time >= slot.status_time && !matches!(slot.status, Status::Left | Status::Leaving));
        if news {
            self.handle_leave(&Intent { time: time + 1, node, prune: false });
        }
    }

    fn leave_at(&mut self, index: SlotIndex, time: u64, prune: bool) -> bool {
        let Some(slot) = self.members.get_mut(index) else { return false };
        if time <= slot.status_time {
            return false;
        }
        if index == self.me && self.phase == Phase::Present {
            // The intent is from before a restart. Refute it with a newer join.
            self.announce_join();
            return false;
        }
        slot.status_time = time;
        match slot.status {
            Status::Alive => slot.status = Status::Leaving,
            Status::Failed => {
                slot.status = Status::Left;
                self.failed.retain(|it| *it != index);
                self.left.push(index);
                self.emit_change(index, Change::Left);
            }
            Status::Leaving | Status::Left => {}
        }
        if prune {
            self.prune(index);
        }
        true
    }

    /// Erases a member immediately, or after a grace period if it is still leaving.
    fn prune(&mut self, index: SlotIndex) {
        let Some(slot) = self.members.get(index) else { return };
        if slot.status == Status::Leaving {
            let wait = self.config.timing.broadcast_timeout + self.config.timing.leave_propagate;
            self.timers.set(self.now + wait, Timer::Prune(index, slot.status_time));
        } else if slot.is_gone() {
            self.erase(index);
        }
    }

    pub(super) fn prune_later(&mut self, index: SlotIndex, status_time: u64) {
        let still = self.members.get(index).is_some_and(|slot| slot.status_time == status_time && slot.is_gone());
        if still {
            self.erase(index);
        }
    }

    /// Applies a join intent. Returns the member's slot and whether to rebroadcast the intent.
    fn handle_join(&mut self, node: &str, time: u64, guess: SlotIndex) -> (Option<SlotIndex>, bool) {
        let is_accepted = self.clock.witness(time);
        let Some(index) = self.members.index_near(node, guess) else {
            return (None, is_accepted && self.buffer_intent(node, false, time));
        };
        let Some(slot) = self.members.get_mut(index) else { return (Some(index), false) };
        if !is_accepted || time <= slot.status_time {
            return (Some(index), false);
        }
        slot.status_time = time;
        if slot.status == Status::Leaving {
            slot.status = Status::Alive;
        }
        (Some(index), true)
    }

    fn buffer_intent(&mut self, node: &str, is_leave: bool, time: u64) -> bool {
        let known = self.early_intents.get(node).map(|it| it.time);
        if known.is_some_and(|it| time <= it) || (known.is_none() && self.early_intents.len() >= MAX_EARLY_INTENTS) {
            return false;
        }
        self.early_intents.insert(node.into(), EarlyIntent { is_leave, time, received_at: self.now });
        true
    }

    pub(super) fn forget_early_intents(&mut self) {
        let now = self.now;
        self.early_intents.retain(|_, intent| now.saturating_sub(intent.received_at) <= EARLY_INTENT_TIMEOUT);
    }

    /// Called when the failure detector sees a new member.
    pub(super) fn on_first_join(&mut self, index: SlotIndex) {
        let Some(slot) = self.members.get_mut(index) else { return };
        if let Some(intent) = self.early_intents.remove(slot.record.name()) {
            slot.status_time = intent.time;
            if intent.is_leave {
                slot.status = Status::Leaving;
            }
        }
        self.emit_change(index, Change::Joined);
    }

    /// Called when a dead or left member is alive again.
    pub(super) fn on_rejoin(&mut self, index: SlotIndex) {
        let Some(slot) = self.members.get_mut(index) else { return };
        slot.status = Status::Alive;
        self.failed.retain(|it| *it != index);
        self.left.retain(|it| *it != index);
        self.challenged.remove(&index);
        self.emit_change(index, Change::Joined);
    }

    pub(super) fn changed_tags(&mut self, index: SlotIndex) {
        self.emit_change(index, Change::Updated);
    }

    /// Called when the failure detector marks a member dead or left.
    pub(super) fn on_gone(&mut self, index: SlotIndex) {
        let Some(slot) = self.members.get_mut(index) else { return };
        let change = match slot.status {
            // The member's own `dead` message may overtake the intent, or the intent may be lost.
            Status::Alive if slot.life == Life::Left => {
                slot.status = Status::Left;
                self.left.push(index);
                Change::Left
            }
            Status::Leaving => {
                slot.status = Status::Left;
                self.left.push(index);
                Change::Left
            }
            Status::Alive => {
                slot.status = Status::Failed;
                self.failed.push(index);
                Change::Failed
            }
            Status::Left | Status::Failed => return,
        };
        self.emit_change(index, change);
    }

    fn emit_change(&mut self, index: SlotIndex, change: Change) {
        let Some(slot) = self.members.get(index) else { return };
        let member = Member { record: slot.record.clone(), status: slot.status };
        self.emit(Event::Member { change, member });
    }

    /// Removes all state about a member.
    pub(super) fn erase(&mut self, index: SlotIndex) {
        if index == self.me {
            return;
        }
        self.emit_change(index, Change::Reaped);
        let Some(slot) = self.members.remove(index) else { return };
        if !slot.is_gone() {
            self.living = self.living.saturating_sub(1);
        }
        self.order.retain(|it| *it != index);
        self.failed.retain(|it| *it != index);
        self.left.retain(|it| *it != index);
        self.suspicions.remove(&index);
        self.challenged.remove(&index);
        self.locator.forget(index);
        self.rumours.forget(index);
    }

    /// Broadcasts a join intent that supersedes all earlier intents for the local member.
    pub(super) fn announce_join(&mut self) {
        let time = self.clock.time();
        let mut message = Vec::new();
        Intent { time, node: &self.config.name, prune: false }.encode(kind::JOIN, &mut message);
        self.clock.witness(time);
        if let Some(own) = self.members.get_mut(self.me) {
            own.status_time = own.status_time.max(time);
        }
        self.queue_intent(&message, None);
    }

    pub(super) fn write_serf_state(&self, out: &mut Vec<u8>) {
        let clocks =
            Clocks { members: self.clock.time(), events: self.event_clock.time(), queries: self.query_clock.time() };
        let name = self.members.largest_of_first(|record| record.encoded_name().len());
        out.reserve((name + STATUS_SIZE) * self.members.len());
        let left: Vec<&str> =
            self.left.iter().filter_map(|index| self.members.get(*index)).map(|slot| slot.record.name()).collect();
        let statuses = self.members.iter().map(|(_, slot)| (slot.record.encoded_name(), slot.status_time));
        serf::encode_push_pull(clocks, self.members.len(), statuses, &left, &self.seen_events.all(), out);
    }

    /// Returns the length of the leading entry in `bytes` if it is this slot's status and is not newer than ours, else
    /// 0.
    fn no_news_of_status(&self, index: SlotIndex, bytes: &[u8]) -> usize {
        let Some(slot) = self.members.get(index) else { return 0 };
        match serf::read_status_of(slot.record.encoded_name(), bytes) {
            Some((time, length)) if time <= slot.status_time => length,
            _ => 0,
        }
    }

    /// Merges the Serf part of a peer's push/pull.
    pub(super) fn merge_serf_state(&mut self, state: &[u8], ignore_old: bool) -> Result<(), WireError> {
        let body = match state.split_first() {
            Some((&kind::PUSH_PULL, body)) => body,
            Some((other, _)) => return Err(WireError::Kind(*other)),
            None => return Ok(()),
        };
        let (mut left, mut events, mut guess) = (BTreeSet::new(), Vec::new(), 0);
        let clocks = serf::read_push_pull_parts(body, |part| {
            let known = match part {
                Part::Known(known) => known,
                Part::Coming(bytes) if left.is_empty() => {
                    let taken = self.no_news_of_status(guess, bytes);
                    guess += SlotIndex::from(taken > 0);
                    return taken;
                }
                Part::Coming(_) => return 0,
            };
            match known {
                StateEntry::Left(node) => {
                    left.insert(node);
                }
                StateEntry::Status(node, time) if left.contains(node) => {
                    left.remove(node);
                    self.handle_left(node, time);
                }
                StateEntry::Status(node, time) => {
                    let index = self.handle_join(node, time, guess).0;
                    guess = index.unwrap_or(guess) + 1;
                }
                StateEntry::Event(event) if events.len() < MAX_MERGED_EVENTS => events.push(event),
                StateEntry::Event(_) => {}
            }
            0
        })?;
        // Left members whose status time preceded the left list in the message: their time is merged by now.
        for node in left {
            let known = self.members.index_of(node).and_then(|index| self.members.get(index));
            if let Some(time) = known.map(|slot| slot.status_time) {
                self.handle_left(node, time);
            }
        }
        self.clock.witness(clocks.members.saturating_sub(1));
        self.event_clock.witness(clocks.events.saturating_sub(1));
        self.query_clock.witness(clocks.queries.saturating_sub(1));
        if ignore_old {
            self.seen_events.ignore_before(clocks.events.min(self.event_clock.time()));
        }
        for event in events {
            self.handle_user_event(&event);
        }
        Ok(())
    }
}

/// Wraps a Serf message in a memberlist user message.
pub(super) fn as_user_message(message: &[u8]) -> Bytes {
    let mut framed = Vec::with_capacity(1 + message.len());
    framed.push(swim_kind::USER);
    framed.extend_from_slice(message);
    Bytes::from(framed)
}
