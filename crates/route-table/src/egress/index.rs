//! Finds the rules of a policy that list a name, at a cost that does not grow with the policy.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use super::Policy;

/// A policy with an index of its names.
#[derive(Clone, Debug)]
pub(super) struct IndexedPolicy {
    policy: Arc<Policy>,
    /// The positions of the rules that have each key.
    rules_by_key: BTreeMap<Box<str>, Vec<usize>>,
}

/// The keys under which a rule may list `name`: the name itself, and each suffix with its dot.
pub(super) fn keys_of(name: &str) -> impl Iterator<Item = &str> {
    std::iter::once(name).chain(name.match_indices('.').map(|(dot, _)| &name[dot..]))
}

impl IndexedPolicy {
    pub(super) fn new(policy: &Arc<Policy>) -> Self {
        let mut rules_by_key = BTreeMap::<_, Vec<usize>>::new();
        for (position, rule) in policy.allow.iter().enumerate() {
            for key in rule.keys() {
                rules_by_key.entry(key.into()).or_default().push(position);
            }
        }

        Self { policy: Arc::clone(policy), rules_by_key }
    }

    /// The positions of the rules that list one of `names`, for any port. A position may repeat.
    pub(super) fn rules_listing<'a>(&'a self, names: impl Iterator<Item = &'a str>) -> impl Iterator<Item = usize> {
        names.flat_map(keys_of).filter_map(|key| self.rules_by_key.get(key)).flatten().copied()
    }
}

impl Deref for IndexedPolicy {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}
