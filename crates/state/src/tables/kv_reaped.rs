//! What remains of reaped tombstones, so that reaping changes the index of no prefix that has keys.
//!
//! A tombstone matters only to those of its prefixes that still have a key. It therefore shrinks to a mark at the longest
//! of them, which all keys that were deleted from one folder share. Decision 0093 has the reasons.
//!
//! Invariant
//! - Every mark is a prefix of an entry or of a tombstone.

use imbl::OrdMap;
use lictor_types::Index;

use super::Key;
use super::kv_blocks::{Blocks, span};

#[derive(Clone, Default)]
pub(crate) struct ReapedPrefixes {
    /// The index of the last tombstone that was reaped without a mark. It counts for every prefix.
    pub(crate) floor: Index,
    marks: OrdMap<Key, Index>,
    blocks: Blocks,
}

impl ReapedPrefixes {
    /// Removes the marks that are prefixes of `key`.
    pub(super) fn remove_above(&mut self, key: &str) {
        let mut rest = key;

        while let Some((mark, _)) = self.marks.get_prev(rest) {
            let mark = mark.clone();
            if rest.starts_with(mark.as_str()) {
                self.marks.remove(&mark);
                self.blocks.reaped(&mark);
            }
            // A longer prefix would have sorted after this mark.
            rest = common_prefix(rest, &mark);
        }
    }

    pub(crate) fn insert(&mut self, prefix: &str, index: Index) {
        let Self { marks, blocks, .. } = self;
        let mark = Key::from(prefix);

        marks.insert(mark.clone(), index);
        blocks.changed(&mark, index, &|start, end| span(marks, "", start, end).copied().max());
    }

    /// The index that reaped tombstones give to `prefix`.
    pub(super) fn index_under(&self, prefix: &str) -> Index {
        let scan = |start: &str, end: Option<&str>| span(&self.marks, prefix, start, end).copied().max();
        self.blocks.highest_under(prefix, &scan).unwrap_or_default().max(self.floor)
    }

    pub(crate) fn marks(&self) -> impl ExactSizeIterator<Item = (&str, &Index)> {
        self.marks.iter().map(|(mark, index)| (mark.as_str(), index))
    }
}

/// The longest prefix of `key` that `other` has too.
pub(super) fn common_prefix<'a>(key: &'a str, other: &str) -> &'a str {
    let length = key.bytes().zip(other.bytes()).take_while(|(left, right)| left == right).count();
    &key[..key.floor_char_boundary(length)]
}
