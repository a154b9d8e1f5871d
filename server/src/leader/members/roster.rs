//! The tracked members with their indexes, so that no login, keepalive or change searches all of them.
//!
//! Invariant: a member's name, id and role change only through [`Roster::insert`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref};

use lictor_types::{Member, MemberStatus, NodeName};

use super::TrackedMember;

/// Members by their exact name, which it dereferences to.
#[derive(Default)]
pub(super) struct Roster {
    members: BTreeMap<NodeName, TrackedMember>,
    by_name: CaseIndex,
    by_id: CaseIndex,
    servers: BTreeSet<NodeName>,
    /// The members that changed since the reconciler last took them.
    changed: BTreeSet<NodeName>,
    /// The last member of the previous sweep.
    swept: Option<NodeName>,
}

/// Member names by a case-insensitive key, which is rarely shared and never empty.
#[derive(Default)]
struct CaseIndex(BTreeMap<String, Vec<NodeName>>);

impl CaseIndex {
    fn insert(&mut self, key: &str, name: &NodeName) {
        if !key.is_empty() {
            self.0.entry(key.to_ascii_lowercase()).or_default().push(name.clone());
        }
    }

    fn remove(&mut self, key: &str, name: &NodeName) {
        let key = key.to_ascii_lowercase();
        let Some(names) = self.0.get_mut(&key) else { return };
        names.retain(|other| other != name);
        if names.is_empty() {
            self.0.remove(&key);
        }
    }

    fn get(&self, key: &str) -> &[NodeName] {
        self.0.get(&key.to_ascii_lowercase()).map_or(&[], Vec::as_slice)
    }
}

impl Deref for Roster {
    type Target = BTreeMap<NodeName, TrackedMember>;

    fn deref(&self) -> &Self::Target {
        &self.members
    }
}

impl Roster {
    /// Adds or replaces a member, and returns whether its record has changed.
    pub(super) fn insert(&mut self, tracked: TrackedMember) -> bool {
        let name = &tracked.member.name;
        if let Some(known) = self.members.get_mut(name).filter(|known| known.member == tracked.member) {
            *known = tracked;
            return false;
        }
        self.remove(name);
        self.by_name.insert(name.as_str(), name);
        self.by_id.insert(&tracked.member.id, name);
        if tracked.member.is_server() {
            self.servers.insert(name.clone());
        }
        self.changed.insert(name.clone());
        self.members.insert(name.clone(), tracked);
        true
    }

    pub(super) fn remove(&mut self, name: &NodeName) {
        let Some(tracked) = self.members.remove(name) else { return };
        self.by_name.remove(name.as_str(), name);
        self.by_id.remove(&tracked.member.id, name);
        self.servers.remove(name);
        self.changed.remove(name);
    }

    pub(super) fn retain(&mut self, is_retained: impl Fn(&TrackedMember) -> bool) {
        let dropped = self.members.values().filter(|tracked| !is_retained(tracked));
        let dropped: Vec<NodeName> = dropped.map(|tracked| tracked.member.name.clone()).collect();
        dropped.iter().for_each(|name| self.remove(name));
    }

    /// A member to edit, which the reconciler then compares with the catalog.
    pub(super) fn edit(&mut self, name: &NodeName) -> Option<&mut TrackedMember> {
        let tracked = self.members.get_mut(name)?;
        self.changed.insert(name.clone());
        Some(tracked)
    }

    /// A live member whose timers to set, which is no change for the reconciler.
    pub(super) fn timers(&mut self, name: &NodeName, id: &str) -> Option<&mut TrackedMember> {
        self.members.get_mut(name).filter(|it| it.member.status == MemberStatus::Alive && it.member.id == id)
    }

    /// Lets `update` set the status of each member.
    pub(super) fn update_statuses(&mut self, mut update: impl FnMut(&mut TrackedMember)) {
        for (name, tracked) in &mut self.members {
            let before = tracked.member.status;
            update(tracked);
            if tracked.member.status != before {
                self.changed.insert(name.clone());
            }
        }
    }

    /// The members with this name, in any case.
    pub(super) fn named(&self, name: &str) -> impl Iterator<Item = &TrackedMember> + use<'_> {
        self.by_name.get(name).iter().filter_map(|name| self.members.get(name))
    }

    /// The members with this id, in any case.
    pub(super) fn with_id(&self, id: &str) -> impl Iterator<Item = &Member> + use<'_> {
        self.by_id.get(id).iter().filter_map(|name| Some(&self.members.get(name)?.member))
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &Member> {
        self.servers.iter().filter_map(|name| Some(&self.members.get(name)?.member))
    }

    /// Counts the next `count` members as changed, continuing after the previous sweep and wrapping around.
    pub(super) fn sweep(&mut self, count: usize) {
        let after = self.swept.take().map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.members.range::<NodeName, _>((after, Bound::Unbounded)).map(|(name, _)| name);
        let names: Vec<&NodeName> = rest.chain(self.members.keys()).take(count.min(self.members.len())).collect();
        self.swept = names.last().copied().cloned();
        self.changed.extend(names.into_iter().cloned());
    }

    /// Returns the changed members, by name, and forgets that they changed.
    pub(super) fn take_changed(&mut self) -> impl Iterator<Item = &TrackedMember> {
        let (changed, members) = (std::mem::take(&mut self.changed), &self.members);
        changed.into_iter().filter_map(move |name| members.get(&name))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::super::tests::member;
    use super::*;

    fn insert(roster: &mut Roster, name: &str, id: &str, role: &str) -> bool {
        roster.insert(TrackedMember::of(member(name, id, role), Instant::now()))
    }

    fn changed(roster: &mut Roster) -> Vec<String> {
        roster.take_changed().map(|tracked| tracked.member.name.to_string()).collect()
    }

    #[tokio::test]
    async fn indexes_follow_a_new_id_a_new_role_and_a_removal() {
        let mut roster = Roster::default();
        let counts = |roster: &Roster| {
            [
                roster.named("wEb").count(),
                roster.with_id("A").count(),
                roster.with_id("b").count(),
                roster.servers().count(),
            ]
        };
        insert(&mut roster, "web", "a", "consul");
        insert(&mut roster, "WEB", "", "node");
        assert_eq!((counts(&roster), roster.with_id("").count()), ([2, 1, 0, 1], 0));
        insert(&mut roster, "web", "B", "node");
        assert_eq!(counts(&roster), [2, 0, 1, 0]);
        roster.retain(|_| false);
        assert!(roster.by_name.0.is_empty() && roster.by_id.0.is_empty() && roster.changed.is_empty());
    }

    #[tokio::test]
    async fn only_changes_and_sweeps_reach_the_reconciler() {
        let mut roster = Roster::default();
        assert!(["a", "b", "c"].into_iter().all(|name| insert(&mut roster, name, name, "node")));
        assert_eq!(changed(&mut roster), ["a", "b", "c"]);
        assert!(!insert(&mut roster, "a", "a", "node") && insert(&mut roster, "b", "new", "node"));
        assert_eq!(changed(&mut roster), ["b"]);
        for expected in [["a", "b"], ["a", "c"], ["b", "c"]] {
            roster.sweep(2);
            assert_eq!(changed(&mut roster), expected);
        }
    }
}
