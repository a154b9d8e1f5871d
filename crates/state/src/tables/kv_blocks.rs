//! The highest index in each block of consecutive KV keys, so that the index of a prefix needs no scan of all its keys.
//!
//! Invariants
//! - A block starts at each entry or tombstone whose key [`is_boundary`], and ends at the next. The keys before the first
//!   boundary are in no block.
//! - A block's index is at least that of all its entries and tombstones. It exceeds them only by the index of a reaped
//!   tombstone of its own range.

use std::ops::Bound;

use imbl::OrdMap;
use lictor_types::Index;

use super::{Key, under};

/// The average number of keys per block, as a power of two.
const BLOCK_BITS: u32 = 7;

/// Returns the highest index of the entries and tombstones from one key up to another. `None` is the last key that has
/// the prefix.
pub(super) type Scan<'a> = &'a dyn Fn(&str, Option<&str>) -> Option<Index>;

#[derive(Clone, Default)]
pub(super) struct Blocks(OrdMap<Key, Index>);

impl Blocks {
    /// Records a write or a delete of `key`, which `scan` must already see.
    pub(super) fn changed(&mut self, key: &Key, index: Index, scan: Scan<'_>) {
        let previous = self.0.get_prev_mut(key);
        if !is_boundary(key) || previous.as_ref().is_some_and(|(start, _)| *start == key) {
            if let Some((_, highest)) = previous {
                *highest = index.max(*highest);
            }
            return;
        }
        if let Some((start, highest)) = previous {
            *highest = scan(start, Some(key)).unwrap_or_default();
        }
        let next = self.0.get_next(key).map(|(start, _)| start.as_str());
        let highest = scan(key, next).unwrap_or(index);
        self.0.insert(key.clone(), highest);
    }

    /// Records that the tombstone of `key` was reaped.
    pub(super) fn reaped(&mut self, key: &Key) {
        if is_boundary(key)
            && let Some(index) = self.0.remove(key)
            && let Some((_, highest)) = self.0.get_prev_mut(key)
        {
            *highest = index.max(*highest);
        }
    }

    /// The highest index under `prefix`. Only the keys before the first and after the last boundary are scanned.
    pub(super) fn highest_under(&self, prefix: &str, scan: Scan<'_>) -> Option<Index> {
        let mut blocks = under(&self.0, prefix);
        let Some(mut last) = blocks.next() else { return scan(prefix, None) };
        let mut highest = scan(prefix, Some(last.0));
        for block in blocks {
            highest = highest.max(Some(*last.1));
            last = block;
        }
        highest.max(scan(last.0, None))
    }
}

/// The rows of `map` from `start` up to `end`, as far as their keys have `prefix`.
pub(super) fn span<'a, V: Clone>(
    map: &'a OrdMap<Key, V>,
    prefix: &'a str,
    start: &'a str,
    end: Option<&'a str>,
) -> impl Iterator<Item = &'a V> {
    let rows = map.range::<_, str>((Bound::Included(start), end.map_or(Bound::Unbounded, Bound::Excluded)));
    rows.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, row)| row)
}

/// Whether a block starts at `key`. It depends on the key alone, so a write never moves other boundaries.
fn is_boundary(key: &str) -> bool {
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let hash = key.bytes().fold(0, |hash: u64, byte| (hash.rotate_left(23) ^ u64::from(byte)).wrapping_mul(MULTIPLIER));
    hash >> (u64::BITS - BLOCK_BITS) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_keys_form_blocks_of_the_intended_size() {
        let boundaries = (0..25_600).filter(|number| is_boundary(&format!("app/{number:06}/value"))).count();
        assert!((150..250).contains(&boundaries), "{boundaries}");
    }
}
