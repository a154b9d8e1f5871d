//! Caches the outcomes of recent requests, which makes retries idempotent.
//!
//! Invariants
//! - An outcome is retained for at least [`AGE_MIN`], regardless of the write rate.
//! - Eviction is by generation and depends only on state time and count, so it is identical on every server.
//! - The wording of an error is not part of the state hash, so a release may change it.

mod outcomes;

use std::time::Duration;

use lictor_types::command::Effect;
use lictor_types::{ApiError, Outcome, RequestId, Timestamp, encoding};
use minicbor::{Decode, Encode};

use outcomes::Outcomes;

/// Minimum retention, which exceeds a request's lifetime: an agent retries for at most 12 s, and a server holds a
/// request for 7 s.
pub(crate) const AGE_MIN: Duration = Duration::from_secs(30);
/// Minimum retention while a generation has fewer than [`FEW`] outcomes.
pub(crate) const IDLE_RETENTION: Duration = Duration::from_secs(10 * 60);
/// The generation size at which the shorter retention applies.
pub(crate) const FEW: usize = 32 * 1024;

/// Maximum size of a cached outcome, in bytes. Only transactions that read values exceed it.
const REPLY_BYTES_MAX: usize = 16 * 1024;

/// The snapshot form of a cached outcome.
#[derive(Clone, Debug, Encode, Decode)]
#[cbor(map)]
pub(crate) struct Reply {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(crate) request_id: RequestId,
    /// When the reply's generation began.
    #[n(1)]
    pub(crate) time: Timestamp,
    #[n(2)]
    pub(crate) outcome: Outcome,
    /// Whether it belongs to the old generation.
    #[n(3)]
    pub(crate) is_old: Option<bool>,
}

/// Whether an encoded [`Reply`] includes the messages of its errors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wording {
    Keep,
    Omit,
}

impl Reply {
    /// Without wording, all failures are equal. Whether a failed transaction was too large to cache depends on it too.
    pub(crate) fn with(mut self, wording: Wording) -> Self {
        let has_failed = match &self.outcome.effect {
            Effect::Refused(_) => true,
            Effect::Transaction(it) => !it.errors.is_empty(),
            Effect::Applied | Effect::NotApplied | Effect::Unassigned(_) => false,
        };
        if has_failed && wording == Wording::Omit {
            self.outcome.effect = Effect::Refused(ApiError::failed(""));
        }
        self
    }
}

/// A two-generation cache. New outcomes enter the young generation; on rotation the old one is dropped entirely.
#[derive(Clone, Default)]
pub(crate) struct Replies {
    young: Outcomes,
    /// When the young generation began.
    begin: Timestamp,
    old: Outcomes,
}

impl Replies {
    /// The cached form of an outcome. The results of a large transaction are returned only once.
    fn remembered(outcome: &Outcome) -> Outcome {
        let effect = match &outcome.effect {
            Effect::Transaction(it) if encoding::encode(&**it).len() > REPLY_BYTES_MAX => {
                let index = outcome.index;
                Effect::Refused(ApiError::failed(if it.errors.is_empty() {
                    format!(
                        "the transaction was applied at index {index}, but its results were too large to cache for this retry: read them again"
                    )
                } else {
                    "the transaction was rolled back, but its errors were too large to cache for this retry".to_owned()
                }))
            }
            other => other.clone(),
        };
        Outcome { index: outcome.index, effect }
    }

    pub(crate) fn get(&self, request_id: &RequestId) -> Option<Outcome> {
        self.young.get(request_id).or_else(|| self.old.get(request_id))
    }

    /// Caches the outcome of a new request, first rotating the generations if the young one is old enough.
    pub(crate) fn insert(&mut self, request_id: RequestId, now: Timestamp, outcome: &Outcome) {
        let age = now.since(self.begin);
        if age >= IDLE_RETENTION || (age >= AGE_MIN && self.young.len() >= FEW) {
            self.old = std::mem::take(&mut self.young);
        }
        if self.young.len() == 0 {
            self.begin = now;
        }
        self.young.insert(&request_id, Self::remembered(outcome));
    }

    /// Inserts an outcome from a snapshot.
    pub(crate) fn restore(&mut self, reply: Reply) {
        let (id, stored) = (&reply.request_id, Self::remembered(&reply.outcome));
        if reply.is_old == Some(true) {
            self.old.insert(id, stored);
            return;
        }
        if self.young.len() == 0 {
            self.begin = reply.time;
        }
        self.young.insert(id, stored);
    }

    pub(crate) fn rows(&self) -> impl ExactSizeIterator<Item = Reply> {
        let row = |is_old| move |(request_id, outcome)| Reply { request_id, time: self.begin, outcome, is_old };
        let rows = self.old.iter().map(row(Some(true))).chain(self.young.iter().map(row(None)));
        Counted { rows, left: self.old.len() + self.young.len() }
    }
}

/// An iterator with a known length.
struct Counted<I> {
    rows: I,
    left: usize,
}

impl<I: Iterator> Iterator for Counted<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.left = self.left.saturating_sub(1);
        self.rows.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<I: Iterator> ExactSizeIterator for Counted<I> {}

#[cfg(test)]
mod tests {
    use lictor_types::Index;

    use super::*;

    fn id(number: u64) -> RequestId {
        let mut id = [0; 16];
        // Distributed like random IDs.
        id[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        id
    }

    fn applied(index: u64) -> Outcome {
        Outcome { index: Index(index), effect: Effect::Applied }
    }

    #[test]
    fn outcomes_outlive_requests_at_peak_rate_and_are_then_evicted() {
        const A_SECOND: u64 = 20_000;
        let age = AGE_MIN.as_secs();
        let mut replies = Replies::default();
        for second in 0..5 * age {
            for number in 0..A_SECOND {
                let number = second * A_SECOND + number;
                replies.insert(id(number), Timestamp(second * 1000), &applied(number));
            }
            let oldest = second.saturating_sub(age) * A_SECOND;
            assert_eq!(replies.get(&id(oldest)), Some(applied(oldest)), "after {second} s");
        }
        assert!(replies.rows().len() as u64 <= (2 * age + 2) * A_SECOND, "{}", replies.rows().len());
    }

    #[test]
    fn outcomes_are_retained_for_minutes_at_low_rate() {
        let mut replies = Replies::default();
        let long = IDLE_RETENTION.as_millis() as u64;
        replies.insert(id(1), Timestamp(0), &applied(1));
        replies.insert(id(2), Timestamp(long), &applied(2));
        assert!(replies.get(&id(1)).is_some());
        replies.insert(id(3), Timestamp(2 * long), &applied(3));
        assert!(replies.get(&id(1)).is_none() && replies.get(&id(2)).is_some());
    }
}
