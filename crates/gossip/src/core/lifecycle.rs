//! Member lifecycle: graceful leave, tag updates, force-leave, reaping and reconnecting.

use std::time::Duration;

use super::push_pull::Purpose;
use super::swim::CONFLICT_REPORT_INTERVAL;
use super::{Core, Phase, Timer};
use crate::broadcast::OnFinished;
use crate::event::{Change, Event, Member};
use crate::members::{SlotIndex, Status};
use crate::wire::serf::{Intent, kind};
use crate::wire::swim::{Accusation, Alive};
use crate::wire::{WireError, tags};

impl Core {
    /// Starts a graceful leave. [`Event::Gone`] follows once the leave has been broadcast and had time to propagate.
    pub fn leave(&mut self, now: Duration) {
        self.pass(now);
        if self.phase == Phase::Gone {
            self.emit(Event::Gone);
        }
        if self.phase != Phase::Present {
            return;
        }
        self.phase = Phase::Intending;
        let intent = self.own_intent(false);
        if self.living > 1 {
            self.queue_intent(&intent, Some(OnFinished::LeaveIntent));
            self.end_phase_in(self.config.timing.broadcast_timeout);
        } else {
            self.leave_step();
        }
    }

    fn own_intent(&mut self, prune: bool) -> Vec<u8> {
        let name = self.config.name.clone();
        self.leave_intent(&name, prune)
    }

    /// Creates a leave intent for `node` and applies it locally.
    fn leave_intent(&mut self, node: &str, prune: bool) -> Vec<u8> {
        let intent = Intent { time: self.clock.time(), node, prune };
        self.clock.increment();
        let mut message = Vec::new();
        intent.encode(kind::LEAVE, &mut message);
        self.handle_leave(&intent);
        message
    }

    fn end_phase_in(&mut self, limit: Duration) {
        self.phase_deadline = self.now + limit;
        self.timers.set(self.phase_deadline, Timer::Leave);
    }

    /// Advances the leave after the current phase has finished or timed out.
    pub(super) fn leave_step(&mut self) {
        match self.phase {
            Phase::Present | Phase::Gone => {}
            Phase::Intending => {
                self.phase = Phase::Departing;
                let name = self.config.name.clone();
                let incarnation = self.incarnation;
                self.mark_dead_at(self.me, &Accusation { incarnation, node: &name, from: &name });
                let limit = if self.living > 0 { self.config.timing.broadcast_timeout } else { Duration::ZERO };
                self.end_phase_in(limit);
            }
            Phase::Departing => {
                self.phase = Phase::Fading;
                let limit = if self.living > 0 { self.config.timing.leave_propagate } else { Duration::ZERO };
                self.end_phase_in(limit);
            }
            Phase::Fading => {
                self.phase = Phase::Gone;
                self.emit(Event::Gone);
            }
        }
    }

    /// Force-leaves a failed member; with `prune`, all members also erase it. [`Event::RemovalTold`] with the returned
    /// ID follows the broadcast.
    pub fn remove(&mut self, now: Duration, node: &str, prune: bool) -> u64 {
        self.pass(now);
        self.next_exchange += 1;
        let number = self.next_exchange;
        let message = self.leave_intent(node, prune);
        self.removals.insert(number);
        if self.living > 1 {
            self.queue_intent(&message, Some(OnFinished::Removal(number)));
            self.timers.set(self.now + self.config.timing.broadcast_timeout, Timer::Removal(number));
        } else {
            self.finish_removal(number, true);
        }
        number
    }

    pub(super) fn finish_removal(&mut self, removal: u64, is_sent: bool) {
        if self.removals.remove(&removal) {
            self.emit(Event::RemovalTold { removal, told: is_sent });
        }
    }

    /// Replaces the local tags. [`Event::TagsTold`] follows the broadcast.
    ///
    /// # Errors
    /// The encoded tags exceed the metadata limit.
    pub fn set_tags(&mut self, now: Duration, tags: tags::Tags) -> Result<(), WireError> {
        self.pass(now);
        let meta = tags::encode(&tags)?;
        self.config.tags = tags;
        let (node, address, versions) = (self.config.name.as_str(), self.config.address, self.config.versions());
        let record = self.members.pool().record(&Alive { incarnation: 0, node, address, meta: &meta, versions });
        if let Some(own) = self.members.get_mut(self.me) {
            own.record = record;
            let member = Member { record: own.record.clone(), status: own.status };
            self.emit(Event::Member { change: Change::Updated, member });
        }
        self.announce(0, Some(OnFinished::Tags));
        if self.living < 2 {
            self.emit(Event::TagsTold);
        }
        Ok(())
    }

    /// Erases failed and left members whose timeout has expired.
    pub(super) fn reap(&mut self) {
        self.timers.set(self.now + self.config.timing.reap_interval, Timer::Reap);
        let timing = self.config.timing;
        for (gone, retention) in
            [(self.failed.clone(), timing.reconnect_timeout), (self.left.clone(), timing.tombstone_timeout)]
        {
            for index in gone {
                let Some(slot) = self.members.get(index) else { continue };
                let own = self.config.kept_for.filter(|_| slot.status == Status::Failed);
                let retention = own.and_then(|of| of(&tags::decode(slot.record.meta()))).unwrap_or(retention);
                if slot.changed.age(self.now) > retention {
                    self.erase(index);
                }
            }
        }
        self.forget_early_intents();
        let now = self.now;
        self.challenged.retain(|_, last| now.saturating_sub(*last) <= CONFLICT_REPORT_INTERVAL);
    }

    /// Tries to reconnect to a random failed member. Every member does this, so the probability scales with the ratio
    /// of failed to live members.
    pub(super) fn reconnect(&mut self) {
        self.timers.set(self.now + self.config.timing.reconnect_interval, Timer::Reconnect);
        if self.failed.is_empty() || self.phase != Phase::Present {
            return;
        }
        let others = self.members.len().saturating_sub(self.failed.len() + self.left.len()).max(1);
        if self.rng.below(others as u64) >= self.failed.len() as u64 {
            return;
        }
        let index: SlotIndex = self.failed[self.rng.below(self.failed.len() as u64) as usize];
        let Some(slot) = self.members.get(index) else { return };
        let to = slot.record.address();
        self.start_push_pull(to, true, Purpose::PushPull(self.now));
    }
}
