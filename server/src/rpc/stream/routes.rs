//! The value of a scope of the route table: one record per row.
//!
//! A Gateway's scope can hold megabytes, so a change encodes and hashes only the rows that it touches. A snapshot is
//! encoded when a subscriber needs one.

use aws_lc_rs::digest::{Context, SHA256};
use lictor_rpc::stream::patch::{Deltas, Patch};
use lictor_state::StoredScope;

/// A scope's rows, with the deltas that led to them.
#[derive(Default)]
pub(super) struct ScopeHistory {
    rows: StoredScope,
    /// The sum of the rows' digests, which is the same on every server.
    version: u64,
    /// The size of the rows' names and values.
    bytes: usize,
    deltas: Deltas,
}

impl ScopeHistory {
    /// The history with `rows` as its value. Its version is the same if no row differs.
    pub(super) fn advanced(&self, rows: StoredScope) -> Self {
        let changes = rows.changes_since(&self.rows);
        let (mut version, mut bytes, mut changed_bytes) = (self.version, self.bytes, 0);
        for change in &changes {
            if let Some(before) = change.before {
                version = version.wrapping_sub(digest(change.name, before));
                bytes -= change.name.len() + before.len();
            }
            if let Some(after) = change.after {
                version = version.wrapping_add(digest(change.name, after));
                bytes += change.name.len() + after.len();
                changed_bytes += change.name.len() + after.len();
            }
        }
        let deltas = if changes.is_empty() {
            self.deltas.clone()
        } else if changed_bytes < bytes {
            let delta = Patch::new(false, changes.iter().map(|change| (change.name.as_bytes(), change.after)));
            self.deltas.extended(self.version, delta, bytes)
        } else {
            // Every row is new, so the snapshot is no larger.
            Deltas::default()
        };
        Self { rows, version, bytes, deltas }
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// The patches that a subscriber with `version` needs.
    pub(super) fn since(&self, version: Option<u64>) -> Vec<Patch> {
        if version == Some(self.version) {
            return Vec::new();
        }
        let records = self.rows.rows().map(|(name, value)| (name.as_bytes(), Some(value)));
        self.deltas.since(version).unwrap_or_else(|| vec![Patch::new(true, records)])
    }
}

/// A cryptographic digest, so that no tenant's row can cancel the change of another's.
fn digest(name: &str, value: &[u8]) -> u64 {
    let mut context = Context::new(&SHA256);
    for part in [&(name.len() as u64).to_be_bytes()[..], name.as_bytes(), value] {
        context.update(part);
    }
    context.finish().as_ref().iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}
