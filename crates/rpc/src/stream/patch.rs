//! Snapshots and deltas of a topic's value.
//!
//! Invariants
//! - The patches since any version turn that version's records into the current ones.
//! - They are never larger than the snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use lictor_types::encoding::{self, DecodeError};
use minicbor::bytes::ByteSlice;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

/// Maximum deltas that a topic retains. A subscriber that is further behind gets the snapshot.
const DELTAS_MAX: usize = 32;

/// A topic's value: encoded records by key.
pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// An encoded snapshot or delta. Clones share the bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch(Arc<[u8]>);

/// The content of a [`Patch`]: whether it is a snapshot, and the changed records. `None` removes one.
pub(super) type Changes<'a> = (bool, Vec<(&'a ByteSlice, Option<&'a ByteSlice>)>);

impl Patch {
    /// A snapshot or a delta with these records. `None` removes one.
    pub fn new<'a>(is_snapshot: bool, records: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Self {
        Self::of(&(is_snapshot, records.map(|(key, value)| (key.into(), value.map(Into::into))).collect()))
    }

    pub(super) fn snapshot(records: &Records) -> Self {
        Self::new(true, records.iter().map(|(key, value)| (&key[..], Some(&value[..]))))
    }

    /// The delta from this snapshot to `records`.
    fn delta_to(&self, records: &Records) -> Result<Self, DecodeError> {
        let mut before: BTreeMap<&[u8], _> = self.changes()?.1.into_iter().map(|(key, it)| (&key[..], it)).collect();
        let mut changes = Vec::new();
        for (key, value) in records {
            if before.remove(&key[..]).flatten().is_none_or(|old| old[..] != value[..]) {
                changes.push((key[..].into(), Some(value[..].into())));
            }
        }
        changes.extend(before.into_keys().map(|key| (key.into(), None)));
        Ok(Self::of(&(false, changes)))
    }

    fn of(changes: &Changes<'_>) -> Self {
        Self(encoding::encode(changes).into())
    }

    pub(super) fn changes(&self) -> Result<Changes<'_>, DecodeError> {
        encoding::decode(&self.0)
    }

    /// The encoded size.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Applies the patch to `records`.
    ///
    /// # Errors
    /// The patch is invalid, and `records` are unchanged.
    pub fn apply(&self, records: &mut Records) -> Result<(), DecodeError> {
        let (is_snapshot, changes) = self.changes()?;
        if is_snapshot {
            records.clear();
        }
        for (key, value) in changes {
            match value {
                Some(value) => records.insert(key.to_vec(), value.to_vec()),
                None => records.remove(&key[..]),
            };
        }
        Ok(())
    }
}

impl<C> Encode<C> for Patch {
    fn encode<W: encode::Write>(&self, to: &mut Encoder<W>, _: &mut C) -> Result<(), encode::Error<W::Error>> {
        to.bytes(&self.0)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for Patch {
    fn decode(from: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        Ok(Self(from.bytes()?.into()))
    }
}

/// The latest deltas of a value, each with the version that it applies to, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Deltas(VecDeque<(u64, Patch)>);

impl Deltas {
    /// These deltas followed by `delta`, which applies to `version`: the newest that fit in less than `room` bytes.
    #[must_use]
    pub fn extended(&self, version: u64, delta: Patch, mut room: usize) -> Self {
        let mut retained = VecDeque::new();
        for (base, delta) in self.0.iter().chain([&(version, delta)]).rev().take(DELTAS_MAX) {
            let Some(left) = room.checked_sub(delta.bytes()).filter(|left| *left > 0) else { break };
            room = left;
            retained.push_front((*base, delta.clone()));
        }
        Self(retained)
    }

    /// The deltas that follow `version`, if they are retained.
    pub fn since(&self, version: Option<u64>) -> Option<Vec<Patch>> {
        let first = self.0.iter().rposition(|(base, _)| Some(*base) == version)?;
        Some(self.0.range(first..).map(|(_, delta)| delta.clone()).collect())
    }
}

/// A topic's value on a server, with the deltas that led to it.
#[derive(Clone, Debug)]
pub struct History {
    version: u64,
    snapshot: Patch,
    deltas: Deltas,
}

impl History {
    /// Starts with `records`. `digest` makes a version of their encoding, and must resist collisions.
    pub fn new(records: &Records, digest: fn(&[u8]) -> u64) -> Self {
        let snapshot = Patch::snapshot(records);
        Self { version: digest(&snapshot.0), snapshot, deltas: Deltas::default() }
    }

    /// The history with `records` as its value, or `None` if they are the value already.
    pub fn advanced(&self, records: &Records, digest: fn(&[u8]) -> u64) -> Option<Self> {
        let mut next = Self::new(records, digest);
        if next.version == self.version {
            return None;
        }
        // A snapshot of this process always decodes. Without deltas, subscribers get the new snapshot.
        if let Ok(delta) = self.snapshot.delta_to(records) {
            next.deltas = self.deltas.extended(self.version, delta, next.snapshot.bytes());
        }
        Some(next)
    }

    /// The version of the value.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The patches that a subscriber with `version` needs.
    pub fn since(&self, version: Option<u64>) -> Vec<Patch> {
        if version == Some(self.version) {
            return Vec::new();
        }
        self.deltas.since(version).unwrap_or_else(|| vec![self.snapshot.clone()])
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::hash::{DefaultHasher, Hasher};

    use lictor_runtime::{Rng, SeededRng};

    use super::*;

    pub(crate) fn digest(bytes: &[u8]) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        hasher.finish()
    }

    /// Few keys and values, so that earlier versions come back. Both can be empty.
    fn mutate(records: &mut Records, keys: u64, rng: &SeededRng) {
        for _ in 0..rng.below(4) {
            let key = vec![7; rng.below(keys) as usize];
            match rng.below(40) {
                0 => records.clear(),
                1..10 => drop(records.remove(&key)),
                _ => drop(records.insert(key, vec![1; 20 * rng.below(3) as usize])),
            }
        }
    }

    #[test]
    fn patches_lead_from_every_earlier_version_to_the_current_one() {
        let mut deltas = 0;
        for seed in 0..40 {
            let (rng, mut records) = (SeededRng::new(seed), Records::new());
            let mut history = History::new(&records, digest);
            let mut earlier = vec![(None, Records::from([(vec![9], vec![9])]))];
            for _ in 0..50 {
                let before = records.clone();
                mutate(&mut records, 2 + seed, &rng);
                let next = history.advanced(&records, digest);
                assert_eq!(next.is_some(), records != before, "seed {seed}");
                history = next.unwrap_or(history);
                earlier.push((Some(history.version()), records.clone()));
                for (version, old) in earlier.iter().rev().take(12).chain(&earlier[..1]) {
                    let sent: Vec<Patch> = encoding::decode(&encoding::encode(&history.since(*version))).unwrap();
                    let mut patched = old.clone();
                    sent.iter().for_each(|patch| patch.apply(&mut patched).unwrap());
                    assert_eq!(patched, records, "seed {seed}");
                    assert!(sent.iter().map(Patch::bytes).sum::<usize>() <= history.snapshot.bytes(), "seed {seed}");
                    deltas += usize::from(sent.len() > 1);
                }
            }
        }
        assert!(deltas > 1000, "only {deltas} updates had several deltas");
    }

    #[test]
    fn history_is_bounded() {
        let mut records: Records = (0..2000_u16).map(|key| (key.to_be_bytes().to_vec(), vec![0])).collect();
        let mut history = History::new(&records, digest);
        let first = history.version();
        for value in 1..=DELTAS_MAX as u8 + 1 {
            assert_eq!(history.since(Some(first)).len(), usize::from(value - 1));
            records.insert(vec![0, 0], vec![value]);
            history = history.advanced(&records, digest).unwrap();
        }
        assert_eq!(history.since(Some(first)), history.since(None));
    }

    #[test]
    fn corrupt_patch_changes_nothing() {
        let (rng, records) = (SeededRng::new(1), (0..8).map(|key| (vec![key], vec![key; 9])).collect::<Records>());
        let valid = Patch::snapshot(&records);
        let mut rejected = 0;
        for _ in 0..5000 {
            let mut bytes = valid.0.to_vec();
            bytes[rng.below(valid.bytes() as u64) as usize] = rng.below(256) as u8;
            bytes.truncate(bytes.len() - rng.below(2) as usize);
            let mut patched = records.clone();
            if Patch(bytes.into()).apply(&mut patched).is_err() {
                assert_eq!(patched, records);
                rejected += 1;
            }
        }
        assert!(rejected > 2500, "{rejected}");
    }
}
