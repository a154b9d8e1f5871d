//! Generates the IDs by which servers recognize a retried write.
//!
//! IDs come in series of 256 that share 120 random bits and differ in the last byte. Servers store the outcomes of a
//! series together, in a fraction of the memory. A client that predicted an ID could get that write dropped as a
//! duplicate, so each series has a new random prefix.

use lictor_runtime::Rng;
use lictor_types::RequestId;
use parking_lot::Mutex;

/// The generator of one agent. Its IDs are unique, but too similar to serve as nonces.
#[derive(Debug, Default)]
pub struct RequestIds {
    /// The next ID. A last byte of 0 starts a new series.
    next: Mutex<RequestId>,
}

impl RequestIds {
    /// Returns the ID of a new write.
    pub fn next(&self, rng: &dyn Rng) -> RequestId {
        let mut next = self.next.lock();
        let [prefix @ .., serial] = &mut *next;
        if *serial == 0 {
            rng.fill(prefix);
        }
        let following = serial.wrapping_add(1);
        let id = *next;
        next[id.len() - 1] = following;
        id
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lictor_runtime::SeededRng;

    use super::*;

    #[test]
    fn ids_are_unique_across_agents_and_share_a_prefix_per_series() {
        let (rng, agents) = (SeededRng::new(1), [RequestIds::default(), RequestIds::default()]);
        let ids: BTreeSet<RequestId> = (0..2048).map(|number| agents[number % 2].next(&rng)).collect();
        let prefixes: BTreeSet<&[u8]> = ids.iter().map(|id| &id[..15]).collect();
        assert_eq!((ids.len(), prefixes.len()), (2048, 8));
    }
}
