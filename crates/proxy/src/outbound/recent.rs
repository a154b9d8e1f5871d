//! A map with a size limit, whose entries know their age.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum entries. Beyond it, the one that was inserted longest ago is dropped.
const ENTRIES_MAX: usize = 1024;

/// The latest values, each with its age.
pub struct Recent<K, V>(BTreeMap<K, (V, Instant)>);

impl<K: Copy + Ord, V: Clone> Recent<K, V> {
    /// The value, and the time since its last insertion.
    pub fn get(&self, key: K) -> Option<(V, Duration)> {
        self.0.get(&key).map(|(value, at)| (value.clone(), at.elapsed()))
    }

    /// Sets the value, and resets its age.
    pub fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, (value, Instant::now()));
        if self.0.len() > ENTRIES_MAX
            && let Some(oldest) = self.0.iter().min_by_key(|(_, (_, at))| *at).map(|(key, _)| *key)
        {
            self.0.remove(&oldest);
        }
    }

    /// Forgets the value.
    pub fn remove(&mut self, key: K) {
        self.0.remove(&key);
    }
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_map_drops_the_entry_that_was_inserted_longest_ago() {
        let mut recent = Recent::default();
        for key in (0..ENTRIES_MAX).chain([0, ENTRIES_MAX]) {
            recent.insert(key, ());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!([0, 1].map(|key| recent.get(key)), [Some(((), Duration::from_secs(2))), None]);
    }
}
