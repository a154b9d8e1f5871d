//! Transmit-limited broadcast queue. The least-transmitted message is sent first.
//!
//! Invariants
//! - A message about a member replaces the previous message about that member.
//! - A queue holds at most [`Broadcasts::limit`] messages; the most-transmitted one is dropped first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use crate::members::{SlotIndex, SlotMap};

/// Notification to raise when a broadcast leaves the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnFinished {
    /// The local member's leave intent.
    LeaveIntent,
    /// The local member's own `dead` message, which announces a graceful leave.
    SelfDead,
    /// Another member's removal.
    Removal(u64),
    /// This member's new tags.
    Tags,
}

#[derive(Debug)]
struct Message {
    bytes: Bytes,
    about: Option<SlotIndex>,
    on_finished: Option<OnFinished>,
}

/// Sort key: fewest transmits first, then longest, then newest.
type Rank = (u32, Reverse<usize>, Reverse<u64>);

/// A queue of broadcasts.
#[derive(Debug)]
pub(crate) struct Broadcasts {
    limit: usize,
    waiting: BTreeMap<Rank, Message>,
    about: SlotMap<Rank>,
    next: u64,
}

impl Broadcasts {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, waiting: BTreeMap::new(), about: SlotMap::default(), next: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a message, replacing any earlier one about the same member. Appends the notifications of replaced and
    /// dropped messages to `done`.
    pub(crate) fn push(
        &mut self,
        bytes: Bytes,
        about: Option<SlotIndex>,
        on_finished: Option<OnFinished>,
        done: &mut Vec<OnFinished>,
    ) {
        if let Some(rank) = about.and_then(|index| self.about.remove(&index))
            && let Some(old) = self.waiting.remove(&rank)
        {
            done.extend(old.on_finished);
        }
        while self.waiting.len() >= self.limit {
            let Some((_, dropped)) = self.waiting.pop_last() else { break };
            if let Some(index) = dropped.about {
                self.about.remove(&index);
            }
            done.extend(dropped.on_finished);
        }
        self.next += 1;
        let rank = (0, Reverse(bytes.len()), Reverse(self.next));
        if let Some(index) = about {
            self.about.insert(index, rank);
        }
        self.waiting.insert(rank, Message { bytes, about, on_finished });
    }

    /// Appends to `taken` the messages that fit into `room` bytes, at `overhead` extra bytes each, and returns the
    /// bytes used. A message is finished once it has been sent `transmissions` times.
    pub(crate) fn take(
        &mut self,
        overhead: usize,
        room: usize,
        transmissions: u32,
        taken: &mut Vec<Bytes>,
        done: &mut Vec<OnFinished>,
    ) -> usize {
        let (mut used, mut again) = (0, Vec::new());
        let mut sent = self.waiting.first_key_value().map(|(rank, _)| rank.0);
        while let Some(times) = sent {
            let free = room.saturating_sub(used + overhead);
            if free == 0 {
                break;
            }
            // Take the longest message that fits with this transmit count, then move on to higher counts.
            let from = (times, Reverse(free), Reverse(u64::MAX));
            let Some((rank, _)) = self.waiting.range(from..).next() else { break };
            let rank = *rank;
            if rank.0 != times {
                sent = Some(rank.0);
                continue;
            }
            let Some(message) = self.waiting.remove(&rank) else { break };
            used += overhead + message.bytes.len();
            taken.push(message.bytes.clone());
            if times + 1 >= transmissions {
                if let Some(index) = message.about {
                    self.about.remove(&index);
                }
                done.extend(message.on_finished);
            } else {
                again.push(((times + 1, rank.1, rank.2), message));
            }
        }
        for (rank, message) in again {
            if let Some(index) = message.about {
                self.about.insert(index, rank);
            }
            self.waiting.insert(rank, message);
        }
        used
    }

    /// Detaches the queued message from a slot that is about to be reused for another member.
    pub(crate) fn forget(&mut self, index: SlotIndex) {
        if let Some(rank) = self.about.remove(&index)
            && let Some(message) = self.waiting.get_mut(&rank)
        {
            message.about = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(queue: &mut Broadcasts, room: usize) -> (Vec<Bytes>, Vec<OnFinished>) {
        let (mut taken, mut done) = (Vec::new(), Vec::new());
        queue.take(2, room, 2, &mut taken, &mut done);
        (taken, done)
    }

    #[test]
    fn least_transmitted_goes_first_up_to_the_limit() {
        let (mut queue, mut done) = (Broadcasts::new(10), Vec::new());
        queue.push(Bytes::from_static(b"old"), None, Some(OnFinished::Tags), &mut done);
        assert_eq!(take(&mut queue, 100).0, [&b"old"[..]]);
        queue.push(Bytes::from_static(b"new"), None, None, &mut done);
        assert_eq!(take(&mut queue, 5).0, [&b"new"[..]]);
        let (taken, on_finished) = take(&mut queue, 100);
        assert_eq!((taken.len(), on_finished), (2, vec![OnFinished::Tags]));
        assert!(queue.is_empty());
    }

    #[test]
    fn oversized_message_waits_while_shorter_one_is_sent() {
        let (mut queue, mut done) = (Broadcasts::new(10), Vec::new());
        queue.push(Bytes::from(vec![1; 50]), None, None, &mut done);
        queue.push(Bytes::from(vec![2; 10]), None, None, &mut done);
        let taken = take(&mut queue, 20).0;
        assert_eq!(taken.len(), 1);
        assert_eq!(taken[0][0], 2);
        assert_eq!(queue.len(), 2);
    }

    #[test]
    fn message_replaces_older_one_about_same_member() {
        let (mut queue, mut done) = (Broadcasts::new(10), Vec::new());
        queue.push(Bytes::from_static(b"suspect"), Some(3), Some(OnFinished::SelfDead), &mut done);
        take(&mut queue, 100);
        queue.push(Bytes::from_static(b"alive"), Some(3), None, &mut done);
        assert_eq!((queue.len(), done), (1, vec![OnFinished::SelfDead]));
        assert_eq!(take(&mut queue, 100).0, [&b"alive"[..]]);
    }

    #[test]
    fn full_queue_drops_most_transmitted() {
        let (mut queue, mut done) = (Broadcasts::new(2), Vec::new());
        queue.push(Bytes::from_static(b"a"), None, None, &mut done);
        take(&mut queue, 100);
        queue.push(Bytes::from_static(b"b"), None, None, &mut done);
        queue.push(Bytes::from_static(b"c"), None, None, &mut done);
        assert_eq!(take(&mut queue, 100).0, [&b"c"[..], b"b"]);
    }
}
