//! Case-insensitive lookup in a table whose keys are case-sensitive.

use imbl::{OrdMap, OrdSet};

use super::{Key, lowercase};

/// The keys that contain upper case, each behind its lower-case form. IDs rarely do, so this is usually empty.
#[derive(Clone, Default)]
pub(super) struct CaseIndex(OrdSet<(Key, Key)>);

impl CaseIndex {
    pub(super) fn insert(&mut self, key: &str) {
        self.0.extend(row(key));
    }

    pub(super) fn remove(&mut self, key: &str) {
        if let Some(row) = row(key) {
            self.0.remove(&row);
        }
    }

    /// The rows whose key equals `key` in any case, in key order.
    pub(super) fn find<'a, V: Clone>(&self, rows: &'a OrdMap<Key, V>, key: &str) -> Vec<&'a V> {
        let lower = lowercase(key);
        let mixed = self.0.range((lower.clone(), Key::default())..).take_while(|(of, _)| *of == lower);
        mixed.map(|(_, key)| key).chain([&lower]).filter_map(|key| rows.get(key)).collect()
    }
}

fn row(key: &str) -> Option<(Key, Key)> {
    key.bytes().any(|byte| byte.is_ascii_uppercase()).then(|| (lowercase(key), Key::from(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_every_spelling_in_key_order() {
        let keys = ["ab", "Ab", "AB", "ABC", "b"];
        let rows: OrdMap<Key, &str> = keys.iter().map(|key| (Key::from(*key), *key)).collect();
        let mut index = CaseIndex::default();
        keys.iter().for_each(|key| index.insert(key));
        assert_eq!(index.find(&rows, "aB"), [&"AB", &"Ab", &"ab"]);
        index.remove("Ab");
        assert_eq!(index.find(&rows, "ab"), [&"AB", &"ab"]);
        assert_eq!(index.find(&rows, "B"), [&"b"]);
    }
}
