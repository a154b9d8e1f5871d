//! Event scheduler of the simulated pool: in-flight messages and one wakeup time per member.
//!
//! Messages are few and live in a heap. Wakeups are numerous and move whenever their member acts, so they live in a
//! tournament tree, where an update touches only one path.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// What comes next.
pub(crate) enum Next<T> {
    Message(T),
    Wake(usize),
}

/// Orders messages and wakeups by time. On a tie, messages come first, in insertion order.
pub(crate) struct Scheduler<T> {
    heap: BinaryHeap<Reverse<(Duration, u64, u32)>>,
    messages: Vec<Option<T>>,
    free: Vec<u32>,
    order: u64,
    wakes: Wakes,
}

impl<T> Scheduler<T> {
    pub(crate) fn new() -> Self {
        Self { heap: BinaryHeap::new(), messages: Vec::new(), free: Vec::new(), order: 0, wakes: Wakes::default() }
    }

    pub(crate) fn push(&mut self, at: Duration, message: T) {
        self.order += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.messages.push(None);
            self.messages.len() as u32 - 1
        });
        self.messages[slot as usize] = Some(message);
        self.heap.push(Reverse((at, self.order, slot)));
    }

    /// Replaces the member's wakeup time.
    pub(crate) fn wake(&mut self, member: usize, at: Duration) {
        self.wakes.set(member, at);
    }

    /// Pops the next item that is due by `end`.
    pub(crate) fn next(&mut self, end: Duration) -> Option<(Duration, Next<T>)> {
        let wake = self.wakes.first().filter(|(at, _)| *at <= end);
        let message = self.heap.peek().map(|Reverse((at, _, _))| *at).filter(|at| *at <= end);
        match (message, wake) {
            (Some(message), Some((wake, member))) if wake < message => Some((wake, Next::Wake(member))),
            (Some(_), _) => {
                let Reverse((at, _, slot)) = self.heap.pop()?;
                self.free.push(slot);
                Some((at, Next::Message(self.messages[slot as usize].take()?)))
            }
            (None, Some((at, member))) => Some((at, Next::Wake(member))),
            (None, None) => None,
        }
    }
}

/// A tournament tree: each node holds the earlier of its two children.
#[derive(Default)]
struct Wakes {
    times: Vec<Duration>,
    /// Node `n` is the parent of `2 n` and `2 n + 1`; the members are the leaves.
    winners: Vec<u32>,
}

impl Wakes {
    fn first(&self) -> Option<(Duration, usize)> {
        let member = *self.winners.get(1)? as usize;
        Some((self.times[member], member)).filter(|(at, _)| *at < Duration::MAX)
    }

    fn at(&self, node: usize) -> u32 {
        if node >= self.times.len() { (node - self.times.len()) as u32 } else { self.winners[node] }
    }

    fn set(&mut self, member: usize, at: Duration) {
        if member >= self.times.len() {
            self.grow(member + 1);
        }
        self.times[member] = at;
        let mut node = (member + self.times.len()) / 2;
        while node > 0 {
            let before = self.winners[node];
            self.play(node);
            // The same other member still wins, so the ancestors are unchanged.
            if before == self.winners[node] && before != member as u32 {
                break;
            }
            node /= 2;
        }
    }

    fn play(&mut self, node: usize) {
        let (left, right) = (self.at(2 * node), self.at(2 * node + 1));
        let left_wins = self.times[left as usize] <= self.times[right as usize];
        self.winners[node] = if left_wins { left } else { right };
    }

    fn grow(&mut self, members: usize) {
        let leaves = members.next_power_of_two().max(2);
        self.times.resize(leaves, Duration::MAX);
        self.winners = vec![0; leaves];
        for node in (1..leaves).rev() {
            self.play(node);
        }
    }
}

#[test]
fn items_are_popped_in_time_order() {
    let (mut agenda, second) = (Scheduler::new(), Duration::from_secs(1));
    for (member, at) in [(0, 5), (1, 3), (2, 9), (3, 3), (4, 1)] {
        agenda.wake(member, at * second);
    }
    for (message, at) in [("b", 3), ("c", 3), ("a", 2)] {
        agenda.push(at * second, message);
    }
    agenda.wake(4, 4 * second);
    let mut seen = Vec::new();
    while let Some((at, next)) = agenda.next(8 * second) {
        seen.push((
            at.as_secs(),
            match next {
                Next::Message(message) => message.to_owned(),
                Next::Wake(member) => {
                    agenda.wake(member, Duration::MAX);
                    member.to_string()
                }
            },
        ));
    }
    let expected = [(2, "a"), (3, "b"), (3, "c"), (3, "1"), (3, "3"), (4, "4"), (5, "0")];
    assert_eq!(seen, expected.map(|(at, what)| (at, what.to_owned())));
}
