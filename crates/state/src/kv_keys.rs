//! KV listings, complete or in pages. With a separator, the cost depends on the listed folders, not on the keys inside them.

use lictor_types::query::KeysQuery;
use lictor_types::reserved_keys::hidden_under;
use lictor_types::{Access, Answer, Query, Resource};

use crate::access::Authorized;
use crate::query::{Answered, Filter};
use crate::store::{INITIAL_INDEX, Store};
use crate::tables::kv::StoredEntry;

/// The memory of a listed key, and of an entry, beside the bytes of key and value.
const KEY_OVERHEAD: usize = 32;
const ENTRY_OVERHEAD: usize = 128;

/// A part of a listing, and the key at which the next one starts.
type Page = (Answer, Option<String>);

impl Authorized<Query> {
    /// Whether it is a KV listing from which ACLs can remove no key.
    #[doc(hidden)]
    pub fn reads_entire_prefix(&self) -> bool {
        let (Query::KvList(prefix) | Query::KvKeys(KeysQuery { prefix, .. })) = self.get() else { return false };
        self.rules().permits(Resource::KeyPrefix, prefix, Access::Read)
    }
}

impl Store {
    /// The part of a KV listing that starts at the key `start` and ends once it has `bytes`, and the start of the next
    /// part. Any other query has only one.
    #[doc(hidden)]
    pub fn answer_page(&self, query: &Authorized<Query>, start: &str, bytes: usize) -> (Answered, Option<String>) {
        let filter = &mut Filter { rules: query.rules(), filtered: false };
        let (prefix, (answer, next)) = match query.get() {
            Query::KvList(prefix) => (prefix, self.entries(filter, prefix, start, bytes)),
            Query::KvKeys(keys) => (&keys.prefix, self.keys(filter, keys, start, bytes)),
            _ => return (self.answer(query), None),
        };

        let index = self.kv.index_under(prefix, &self.indexes).max(self.floor).max(INITIAL_INDEX);
        (Answered { index, answer, filtered: filter.filtered }, next)
    }

    /// Whether ACLs remove a key from any page of a KV listing.
    #[doc(hidden)]
    pub fn is_listing_filtered(&self, query: &Authorized<Query>) -> bool {
        let (Query::KvList(prefix) | Query::KvKeys(KeysQuery { prefix, .. })) = query.get() else { return false };
        self.visible_under(prefix, "").any(|(key, _)| !query.rules().permits(Resource::Key, key, Access::Read))
    }

    /// The readable entries under a prefix, in order.
    pub(crate) fn entries(&self, filter: &mut Filter<'_>, prefix: &str, start: &str, bytes: usize) -> Page {
        let mut listed = Vec::new();
        let mut size = 0;

        for (key, stored) in self.visible_under(prefix, start).filter(|(key, _)| filter.may_read(Resource::Key, key)) {
            if size >= bytes {
                return (Answer::KvEntries(listed), Some(key.to_owned()));
            }
            size += ENTRY_OVERHEAD + key.len() + stored.value().len();
            listed.push(stored.entry(key));
        }

        (Answer::KvEntries(listed), None)
    }

    fn visible_under<'a>(&'a self, prefix: &'a str, start: &str) -> impl Iterator<Item = (&'a str, &'a StoredEntry)> {
        let hidden = hidden_under(prefix);
        let under = self.kv.entries_from(start.max(prefix)).take_while(move |(key, _)| key.starts_with(prefix));
        under.filter(move |(key, _)| !hidden.iter().any(|folder| key.starts_with(folder)))
    }

    /// The readable keys under a prefix, each cut after the first separator, in order and without duplicates.
    pub(crate) fn keys(&self, filter: &mut Filter<'_>, query: &KeysQuery, start: &str, bytes: usize) -> Page {
        let KeysQuery { prefix, separator } = query;
        let hidden = hidden_under(prefix);
        let mut listed = Vec::new();
        let mut size = 0;

        let mut keys = self.kv.keys_from(start.max(prefix));
        while let Some(key) = keys.next().filter(|key| key.starts_with(prefix)) {
            if let Some(next) = hidden.iter().copied().find(|folder| key.starts_with(folder)).and_then(after_prefix) {
                keys = self.kv.keys_from(&next);
                continue;
            }

            let cut = key[prefix.len()..].find(separator).filter(|_| !separator.is_empty());
            let folder = cut.map(|offset| &key[..prefix.len() + offset + separator.len()]);
            let is_readable = match folder {
                Some(folder) => self.has_readable_key(filter, folder),
                None => filter.may_read(Resource::Key, key),
            };
            if is_readable {
                let name = folder.unwrap_or(key);
                if size >= bytes {
                    return (Answer::Keys(listed), Some(name.to_owned()));
                }
                size += KEY_OVERHEAD + name.len();
                listed.push(name.to_owned());
            }

            if let Some(folder) = folder {
                let Some(next) = after_prefix(folder) else { break };
                keys = self.kv.keys_from(&next);
            }
        }

        (Answer::Keys(listed), None)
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
