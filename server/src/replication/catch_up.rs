//! Tracks whether a restored secondary has replicated its policy again. The operator ends the hold on policy only then.

use lictor_types::Index;

use super::Part;

/// The parts that have been replicated since a restore.
#[derive(Default)]
pub(super) struct CatchUp {
    restored_at: Index,
    parts: Vec<Part>,
}

impl CatchUp {
    /// Records a round that began after the restore at `restored_at`.
    pub(super) fn record(&mut self, restored_at: Index, part: Part) {
        if restored_at != self.restored_at {
            *self = Self { restored_at, parts: Vec::new() };
        }
        if !self.parts.contains(&part) {
            self.parts.push(part);
        }
    }

    /// Whether no config entry or intention is still that of the snapshot from the restore at `restored_at`.
    pub(super) fn is_complete(&self, restored_at: Index) -> bool {
        if restored_at == Index(0) {
            return true;
        }

        let mut policy = Part::all().filter(|part| matches!(part, Part::Config(_) | Part::Intentions));
        restored_at == self.restored_at && policy.all(|part| self.parts.contains(&part))
    }
}
