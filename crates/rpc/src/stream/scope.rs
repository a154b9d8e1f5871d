//! Follows one scope of the route table.
//!
//! A scope can hold megabytes, so the client keeps a digest of each row instead of its value.
//!
//! Invariants
//! - Applying all changes gives a state that the scope had on a server, and in which it had its header.
//! - A row is yielded only if it differs from what was yielded last, also after a snapshot.
//! - While the servers are away, deny the scope or have lost it, nothing is yielded, so the last rows stay.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use lictor_types::encoding::DecodeError;
use lictor_types::route_table::{HEADER_ROW, Scope};
use parking_lot::Mutex;

use super::patch::Patch;
use super::{Event, Subscription, Topic};
use crate::blocking_query::QueryWatcher;

/// How a scope differs from what the earlier changes have made. The first changes hold all rows.
///
/// In the order of the fields, no route ever names a backend that is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScopeChanges {
    /// The names and values of new and changed rows, by name: backends, certificates, the header, routes.
    pub changed: Vec<(String, Vec<u8>)>,
    /// The names of deleted rows, in the reverse order.
    pub deleted: Vec<String>,
}

/// Follows one scope until dropped.
pub struct ScopeFollower {
    scope: Scope,
    subscription: Subscription,
    /// Takes the values of a subscription that yields complete records, as a fake does.
    rows: ScopeRows,
    has_failed: bool,
}

impl QueryWatcher {
    /// Follows `scope`. `None` if the datacenter has no stream for this watcher's token.
    pub fn follow_scope(&self, scope: Scope) -> Option<ScopeFollower> {
        let subscription = self.subscribe(Topic::Routes(scope.clone()))?;
        Some(ScopeFollower { scope, subscription, rows: ScopeRows::default(), has_failed: false })
    }
}

impl ScopeFollower {
    /// Waits for the next changes, which are never empty. Failures are logged and retried. Cancel-safe.
    pub async fn next(&mut self) -> ScopeChanges {
        let scope = &self.scope;
        loop {
            let error = match self.subscription.next().await {
                Event::Value(records) => {
                    if std::mem::take(&mut self.has_failed) {
                        tracing::info!(%scope, "watch of routes recovered");
                    }
                    let changes = if let Some(rows) = &self.subscription.scope {
                        rows.lock().take()
                    } else {
                        self.rows.apply(true, records.iter().map(|(name, value)| (&name[..], Some(&value[..]))));
                        self.rows.take()
                    };
                    match changes {
                        Some(changes) => return changes,
                        None => continue,
                    }
                }
                Event::Rejected(error) => error.to_string(),
                Event::Unsupported => "the server is older than 0.3.0, or cannot reach its leader".to_owned(),
            };
            self.has_failed = true;
            tracing::warn!(%scope, error, "watch of routes failed; keeping the last routes and retrying");
        }
    }
}

/// The rows that the stream's task fills and a follower empties.
pub(super) type SharedRows = Arc<Mutex<ScopeRows>>;

/// What a follower has yielded, and how the servers' scope differs from it.
#[derive(Default)]
pub(super) struct ScopeRows {
    digests: BTreeMap<Box<str>, u64>,
    /// `None` is a deletion. It has at most the rows of both states, however long the follower waits.
    pending: BTreeMap<String, Option<Vec<u8>>>,
}

impl ScopeRows {
    /// Applies all patches of an update, or none if one is invalid.
    pub(super) fn patch(&mut self, patches: &[Patch]) -> Result<(), DecodeError> {
        for (is_snapshot, changes) in patches.iter().map(Patch::changes).collect::<Result<Vec<_>, _>>()? {
            self.apply(is_snapshot, changes.into_iter().map(|(name, value)| (&name[..], value.map(|it| &it[..]))));
        }
        Ok(())
    }

    fn apply<'a>(&mut self, is_snapshot: bool, changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) {
        if is_snapshot {
            self.pending = self.digests.keys().map(|name| (name.to_string(), None)).collect();
        }
        for (name, value) in changes {
            let name = String::from_utf8_lossy(name);
            if value.map(digest) == self.digests.get(&*name).copied() {
                self.pending.remove(&*name);
            } else {
                self.pending.insert(name.into_owned(), value.map(<[u8]>::to_vec));
            }
        }
    }

    /// The pending changes, unless there are none or they leave the scope without its header.
    fn take(&mut self) -> Option<ScopeChanges> {
        let has_header = self.pending.get(HEADER_ROW).map_or(self.digests.contains_key(HEADER_ROW), Option::is_some);
        if self.pending.is_empty() || !has_header {
            return None;
        }
        let mut changes = ScopeChanges::default();
        for (name, value) in std::mem::take(&mut self.pending) {
            if let Some(value) = value {
                self.digests.insert(name.as_str().into(), digest(&value));
                changes.changed.push((name, value));
            } else {
                self.digests.remove(name.as_str());
                changes.deleted.push(name);
            }
        }
        changes.deleted.reverse();
        Some(changes)
    }
}

/// It only tells two values of one row apart, so a forged collision hides nothing but its author's own change.
fn digest(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(value);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use arc_swap::ArcSwap;
    use futures_util::FutureExt;
    use lictor_runtime::{Rng, SeededRng};
    use lictor_types::{ApiError, Credential, Index};

    use super::*;
    use crate::stream::subscriptions::Subscriptions;

    struct Fixture(Arc<Subscriptions>);

    impl Fixture {
        fn new() -> Self {
            Self(Subscriptions::new(Arc::new(ArcSwap::from_pointee(Credential::anonymous()))))
        }

        fn follow(&self) -> ScopeFollower {
            let scope = Scope::gateway("edge");
            let subscription = self.0.subscribe(&Topic::Routes(scope.clone()));
            ScopeFollower { scope, subscription, rows: ScopeRows::default(), has_failed: false }
        }

        fn send(&self, is_snapshot: bool, rows: &[(&str, Option<&str>)]) {
            let rows = rows.iter().map(|(name, value)| (name.as_bytes(), value.map(str::as_bytes)));
            self.0.patch(1, Index(1), 1, &[Patch::new(is_snapshot, rows)]).unwrap();
        }
    }

    /// The next changes as `name=value` and `-name`; empty if there are none.
    fn next(follower: &mut ScopeFollower) -> String {
        let ScopeChanges { changed, deleted } = follower.next().now_or_never().unwrap_or_default();
        let changed = changed.iter().map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value)));
        changed.chain(deleted.iter().map(|name| format!("-{name}"))).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn snapshot_yields_only_what_differs() {
        let fixture = Fixture::new();
        let mut follower = fixture.follow();
        fixture.send(true, &[("backend/a", Some("1")), ("header", Some("1")), ("route/a", Some("1"))]);
        assert_eq!(next(&mut follower), "backend/a=1 header=1 route/a=1");
        fixture.send(true, &[("header", Some("1")), ("route/b", Some("2"))]);
        assert_eq!(next(&mut follower), "route/b=2 -route/a -backend/a");
        fixture.send(false, &[("route/b", Some("3")), ("route/c", Some("1"))]);
        fixture.send(false, &[("route/b", Some("2")), ("route/c", None)]);
        assert_eq!(next(&mut follower), "");
    }

    #[test]
    fn rows_stay_while_the_scope_is_denied_or_has_no_header() {
        let fixture = Fixture::new();
        let mut follower = fixture.follow();
        fixture.send(true, &[("route/a", Some("1"))]);
        assert_eq!(next(&mut follower), "");
        fixture.send(false, &[("header", Some("1")), ("route/b", Some("1"))]);
        assert_eq!(next(&mut follower), "header=1 route/a=1 route/b=1");
        fixture.0.interrupt(1, Event::Rejected(ApiError::permission_denied("no")));
        assert_eq!(next(&mut follower), "");
        fixture.send(true, &[]);
        assert_eq!(next(&mut follower), "");
        fixture.send(false, &[("header", Some("1")), ("route/a", Some("1"))]);
        assert_eq!(next(&mut follower), "-route/b");
    }

    #[test]
    fn followers_of_one_scope_do_not_take_each_others_changes() {
        let fixture = Fixture::new();
        let (first, _second) = (fixture.follow(), fixture.follow());
        assert_eq!(fixture.0.ids(), [1, 2]);
        drop(first);
        assert_eq!(fixture.0.ids(), [2]);
    }

    #[test]
    fn random_updates_lead_to_the_last_complete_scope() {
        let (fixture, rng) = (Fixture::new(), SeededRng::new(7));
        let mut follower = fixture.follow();
        let (mut stored, mut followed) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..2000 {
            let name = ["header", "a", "b", "c"][rng.below(4) as usize];
            let value = [None, Some("1"), Some("2")][rng.below(3) as usize];
            stored.insert(name, value);
            stored.retain(|_, value| value.is_some());
            match rng.below(5) {
                0 => fixture.send(true, &stored.clone().into_iter().collect::<Vec<_>>()),
                _ => fixture.send(false, &[(name, value)]),
            }
            if rng.below(2) == 0 {
                continue;
            }
            let before = followed.clone();
            let changes = follower.next().now_or_never().unwrap_or_default();
            followed.extend(changes.changed);
            followed.retain(|name, _| !changes.deleted.contains(name));
            let current = stored.iter().map(|(name, value)| (name.to_string(), value.unwrap().as_bytes().to_vec()));
            assert_eq!(followed, if stored.contains_key("header") { current.collect() } else { before });
        }
    }
}
