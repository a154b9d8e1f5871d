//! Key listings. With a separator, the cost depends on the listed folders, not on the keys inside them.

use lictor_types::query::KeysQuery;
use lictor_types::reserved_keys::hidden_under;
use lictor_types::{Access, Resource};

use crate::query::Filter;
use crate::store::Store;

impl Store {
    /// The readable keys under a prefix, each cut after the first separator, in order and without duplicates.
    pub(crate) fn keys(&self, filter: &mut Filter<'_>, KeysQuery { prefix, separator }: &KeysQuery) -> Vec<String> {
        let mut listed = Vec::new();
        let hidden = hidden_under(prefix);
        let mut keys = self.kv.keys_from(prefix);
        while let Some(key) = keys.next().filter(|key| key.starts_with(prefix)) {
            if let Some(next) = hidden.iter().find(|it| key.starts_with(**it)).and_then(|it| after_prefix(it)) {
                keys = self.kv.keys_from(&next);
                continue;
            }
            let Some(at) = key[prefix.len()..].find(separator).filter(|_| !separator.is_empty()) else {
                listed.extend(filter.may_read(Resource::Key, key).then(|| key.to_owned()));
                continue;
            };
            let folder = &key[..prefix.len() + at + separator.len()];
            listed.extend(self.has_readable_key(filter, folder).then(|| folder.to_owned()));
            let Some(next) = after_prefix(folder) else { break };
            keys = self.kv.keys_from(&next);
        }
        listed
    }

    /// Whether the caller may read a key of this non-empty folder. Records in `filter` whether it may not read one.
    fn has_readable_key(&self, filter: &mut Filter<'_>, folder: &str) -> bool {
        if filter.rules.permits(Resource::KeyPrefix, folder, Access::Read) {
            return true;
        }
        let mut is_found = false;
        for (key, _) in self.kv.under(folder) {
            is_found |= filter.may_read(Resource::Key, key);
            if is_found && filter.filtered {
                break;
            }
        }
        is_found
    }
}

/// The least string that is greater than all strings with this prefix, if there is one.
pub(crate) fn after_prefix(prefix: &str) -> Option<String> {
    let mut next = prefix.trim_end_matches(char::MAX).to_owned();
    let last = next.pop()?;
    next.extend((last..=char::MAX).nth(1));
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_of_a_prefix_skips_surrogates_and_the_last_character() {
        assert_eq!(after_prefix("a/").as_deref(), Some("a0"));
        assert_eq!(after_prefix("a\u{d7ff}").as_deref(), Some("a\u{e000}"));
        assert_eq!(after_prefix("a\u{10ffff}").as_deref(), Some("b"));
        assert_eq!(after_prefix("\u{10ffff}"), None);
    }
}
