//! Finds the rule for a request among those of one hostname or one router, without testing them all.
//!
//! Candidates are grouped by the literal start of their path, and the groups are sorted. Every key that a path begins
//! with is also a prefix of the greatest key that is not above the path. So one binary search, and a walk along the
//! links to ever shorter prefixes, visit all groups that can match. This is a trie in two flat arrays, and serves exact
//! paths, segments and a router's character prefixes alike.
//!
//! Invariant
//! - The groups only rule candidates out. The result is that of testing every candidate in the order of precedence.

use std::cmp::Ordering;
use std::ops::Range;

use lictor_route_table::RouteKind;

use super::route::Candidate;
use crate::head::Head;
use crate::http::target;

/// The candidates of one hostname or one router.
#[derive(Default)]
pub(super) struct Index {
    /// In the order of precedence. An offset is a rank.
    candidates: Box<[Candidate]>,
    /// The ranks of each group, ascending.
    ranks: Box<[u32]>,
    /// By key.
    groups: Box<[Group]>,
}

struct Group {
    /// What the paths of its candidates begin with. Empty for regular expressions and paths that ignore case.
    key: Box<[u8]>,
    /// The group with the longest key that is a prefix of this one.
    parent: Option<u32>,
    ranks: Range<u32>,
}

impl Index {
    pub(super) fn of(mut candidates: Vec<Candidate>) -> Self {
        // A stable sort, which is linear for an update: all but its last candidates are in order.
        candidates.sort_by(precedence);
        let mut keyed: Vec<(&[u8], u32)> = candidates.iter().map(|it| it.matcher().path_start()).zip(0..).collect();
        keyed.sort_unstable();
        let (mut groups, mut start) = (Vec::<Group>::new(), 0);
        for members in keyed.chunk_by(|one, other| one.0 == other.0) {
            let (key, end) = (members[0].0, start + members.len() as u32);
            let mut parent = groups.len().checked_sub(1).map(|at| at as u32);
            while let Some(group) = parent.map(|at| &groups[at as usize]).filter(|it| !key.starts_with(&it.key)) {
                parent = group.parent;
            }
            groups.push(Group { key: key.into(), parent, ranks: start..end });
            start = end;
        }
        let ranks = keyed.iter().map(|(_, rank)| *rank).collect();
        Self { candidates: candidates.into(), ranks, groups: groups.into() }
    }

    /// All candidates, in the order of precedence.
    pub(super) fn candidates(&self) -> &[Candidate] {
        &self.candidates
    }

    /// The offset in [`Self::candidates`] of the first one that `head` matches.
    pub(super) fn find(&self, head: &Head) -> Option<usize> {
        if let [only] = &self.candidates[..] {
            return only.matcher().matches(head).then_some(0);
        }
        let (path, mut best) = (target::path(head), None);
        let mut next = self.groups.partition_point(|group| &*group.key <= path).checked_sub(1);
        while let Some(group) = next.map(|at| &self.groups[at]) {
            next = group.parent.map(|at| at as usize);
            if path.starts_with(&group.key) {
                let ranks = self.ranks[group.ranks.start as usize..group.ranks.end as usize].iter();
                let mut better =
                    ranks.map(|rank| *rank as usize).take_while(|rank| best.is_none_or(|best| *rank < best));
                best = better.find(|rank| self.candidates[*rank].matcher().matches(head)).or(best);
            }
        }
        best
    }
}

/// A router's order is explicit. In Gateway API the more specific match wins, then the older route, then its name.
fn precedence(one: &Candidate, other: &Candidate) -> Ordering {
    let specificity = |it: &Candidate| (it.route.kind != RouteKind::Router).then(|| it.matcher().specificity());
    let (first, second) = (&one.route, &other.route);
    specificity(other)
        .cmp(&specificity(one))
        .then_with(|| (first.created, &first.id, one.position).cmp(&(second.created, &second.id, other.position)))
}
