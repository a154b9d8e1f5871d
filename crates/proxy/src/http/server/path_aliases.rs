//! Stands in for the `:path` values that h2 would reject or cut, and that a client adds to HPACK's dynamic table.
//!
//! Go's client adds every path, and leaves the query as the program wrote it, such as `?q={"a":1}`. Percent-encoding
//! would lengthen the entry, and the two ends would then evict different ones. So h2 gets an alias of the same length,
//! and each request that names the alias gets the encoded path before anything examines it.
//!
//! Invariant
//! - An alias begins with `?`, which no valid path does.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroUsize;

use hyper::Uri;
use hyper::http::uri::PathAndQuery;
use lru::LruCache;
use parking_lot::Mutex;

use crate::http::failure::Failure;
use crate::http::http1::FIELD_TOO_LARGE;

/// h2 decodes all requests that have arrived before it passes on the first. This holds 1,000 paths of the table's size.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// What remains between such bursts. The table has 4 KiB, and the rest is for frames that h2 has not decoded yet.
const RETAINED_BYTES_MAX: usize = 128 * 1024;
/// What an entry counts besides its alias and its path.
const ENTRY_OVERHEAD: usize = 128;
/// No more fit into [`BYTES_MAX`], so the cache itself never evicts.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(BYTES_MAX / ENTRY_OVERHEAD).unwrap();
const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// How many aliases a path tries. Only those of a few bytes collide.
const TRIES: u8 = 16;
/// The start of the alias of all paths that `Uri` cannot hold. [`DIGITS`] lack its second character.
const TOO_LONG: &str = "?!";

const FORGOTTEN: Failure = Failure::BadRequest("too many requests with unescaped characters in their paths at once");

/// The aliases of one connection.
#[derive(Default)]
pub(super) struct PathAliases(Mutex<Option<Box<Entries>>>);

struct Entries {
    paths: LruCache<Vec<u8>, PathAndQuery>,
    bytes: usize,
}

impl PathAliases {
    /// Returns an alias of `length` bytes for the path `encoded`, unless that is invalid even so.
    pub(super) fn insert(&self, encoded: Vec<u8>, length: usize) -> Option<Vec<u8>> {
        let path = PathAndQuery::try_from(encoded).ok()?;

        let mut entries = self.0.lock();
        let entries =
            entries.get_or_insert_with(|| Box::new(Entries { paths: LruCache::sparse(ENTRIES_MAX), bytes: 0 }));
        let alias = (0..TRIES)
            .map(|attempt| alias_of(&path, attempt, length))
            .find(|alias| entries.paths.peek(alias).is_none_or(|other| *other == path))?;

        entries.insert(alias.clone(), path);
        Some(alias)
    }

    /// Replaces an alias in `uri` by its path.
    pub(super) fn restore(&self, uri: &mut Uri) -> Result<(), Failure> {
        let Some(alias) = uri.path_and_query().map(PathAndQuery::as_str).filter(|path| path.starts_with('?')) else {
            return Ok(());
        };
        if alias.starts_with(TOO_LONG) {
            return Err(FIELD_TOO_LARGE);
        }

        // Without aliases, it is the client's own spelling of a query at `/`.
        let Some(entries) = &*self.0.lock() else { return Ok(()) };

        let mut parts = uri.clone().into_parts();
        parts.path_and_query = Some(entries.paths.peek(alias.as_bytes()).ok_or(FORGOTTEN)?.clone());
        *uri = Uri::from_parts(parts).map_err(|_| FORGOTTEN)?;
        Ok(())
    }

    /// Evicts the aliases of a burst. Call it only when h2 has passed on all requests that it has decoded.
    pub(super) fn trim(&self) {
        if let Some(entries) = &mut *self.0.lock() {
            entries.shrink_to(RETAINED_BYTES_MAX);
        }
    }
}

impl Entries {
    fn insert(&mut self, alias: Vec<u8>, path: PathAndQuery) {
        let added = size(&alias, &path);
        if self.paths.put(alias, path).is_none() {
            self.bytes += added;
        }

        self.shrink_to(BYTES_MAX);
    }

    fn shrink_to(&mut self, limit: usize) {
        while self.bytes > limit
            && let Some((alias, path)) = self.paths.pop_lru()
        {
            self.bytes -= size(&alias, &path);
        }
    }
}

/// An alias of more than `length` bytes for a path that `Uri` cannot hold. Its request is rejected.
pub(super) fn too_long_alias(length: usize) -> Vec<u8> {
    [TOO_LONG, &"!".repeat(length)].concat().into()
}

fn size(alias: &[u8], path: &PathAndQuery) -> usize {
    ENTRY_OVERHEAD + alias.len() + path.as_str().len()
}

/// The same path gets the same alias, because the filter may examine a frame twice.
fn alias_of(path: &PathAndQuery, attempt: u8, length: usize) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    (path.as_str(), attempt).hash(&mut hasher);
    let hash = hasher.finish();

    let digits = (0..u64::BITS).step_by(6).map(|shift| DIGITS[(hash >> shift) as usize % DIGITS.len()]);
    std::iter::once(b'?').chain(digits.cycle()).take(length).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(aliases: &PathAliases, alias: &[u8]) -> Result<String, Failure> {
        let mut uri = Uri::builder().scheme("http").authority("web").path_and_query(alias).build().unwrap();
        aliases.restore(&mut uri).map(|()| uri.to_string())
    }

    #[test]
    fn short_paths_never_share_an_alias() {
        let aliases = PathAliases::default();
        let paths = (0x80..=0xff).map(|byte| format!("/%{byte:02X}"));
        let named = Vec::from_iter(paths.filter_map(|path| Some((aliases.insert(path.clone().into(), 2)?, path))));

        assert!(named.len() > 50, "{}", named.len());
        for (alias, path) in named {
            assert_eq!(restored(&aliases, &alias), Ok(format!("http://web{path}")));
        }
    }

    #[test]
    fn oldest_aliases_are_evicted_and_then_rejected() {
        let aliases = PathAliases::default();
        assert_eq!(restored(&aliases, b"?a").unwrap(), "http://web/?a");

        let insert = |number: usize| aliases.insert(format!("/?%22{number}").into(), 20).unwrap();
        let named = Vec::from_iter((0..2000).map(insert));

        assert_eq!(restored(&aliases, &named[0]).unwrap(), "http://web/?%220");

        aliases.trim();
        assert_eq!(restored(&aliases, &named[0]), Err(FORGOTTEN));
        assert_eq!(restored(&aliases, &named[1500]).unwrap(), "http://web/?%221500");
        assert_eq!(insert(1500), named[1500]);

        // Requests that h2 never passes on cause no trimming, and still meet a limit.
        for number in 2000..2000 + BYTES_MAX / ENTRY_OVERHEAD {
            insert(number);
        }
        assert_eq!(restored(&aliases, &named[1500]), Err(FORGOTTEN));
    }
}
