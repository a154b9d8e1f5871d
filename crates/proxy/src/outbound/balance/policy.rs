//! The load balancing policies.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use lictor_proxy_config::Balancing;
use lictor_runtime::Rng;

use super::consistent::HashTable;
use super::{Member, Pick};

/// A prime above any sum of weights. Stepping by it visits each unit of weight once per cycle, interleaved.
const STRIDE: u128 = 2_654_435_761;
/// The default balancer departs from round robin at this ratio of loads. Smaller differences are chance.
const LOAD_FACTOR: usize = 2;

/// A policy and its state, for one fixed list of members.
#[derive(Debug)]
pub(super) struct Policy {
    /// `None` for the default balancer.
    balancing: Option<Balancing>,
    /// Set for a route table's backend, whose row does not change with `proxy-defaults`. While it is true, round robin
    /// replaces the default balancer.
    pub(super) round_robin_switch: Option<Arc<AtomicBool>>,
    /// The round robin position; 0 before the first pick. It outlives changes of the members.
    pub(super) cursor: Arc<AtomicU64>,
    /// Built at the first request that has a hash.
    table: OnceLock<HashTable>,
}

impl Policy {
    pub(super) fn new(balancing: Option<Balancing>, cursor: Arc<AtomicU64>) -> Self {
        Self { balancing, round_robin_switch: None, cursor, table: OnceLock::new() }
    }

    pub(super) fn is_default(&self) -> bool {
        let is_switched = self.round_robin_switch.as_ref().is_some_and(|switch| switch.load(Ordering::Relaxed));

        self.balancing.is_none() && !is_switched
    }

    /// Chooses one of `candidates`, which are ascending indexes into `members` and not empty. A hedged
    /// attempt takes no turn of the round robin, which would then skip an instance.
    pub(super) fn choose(
        &self,
        members: &[Member],
        candidates: &mut [usize],
        Pick { hash, excluded, port, .. }: Pick<'_>,
        rng: &dyn Rng,
    ) -> usize {
        if let [only] = candidates {
            return *only;
        }

        let chosen = match self.balancing.unwrap_or(Balancing::RoundRobin) {
            Balancing::RoundRobin if excluded.is_empty() => self.next(members, candidates, rng),
            Balancing::LeastRequest { choices } => least_loaded(members, candidates, choices.unwrap_or(2), rng),
            Balancing::RingHash { .. } | Balancing::Maglev => {
                hash.and_then(|hash| self.table(members).lookup(hash).find(|at| candidates.binary_search(at).is_ok()))
            }
            Balancing::RoundRobin | Balancing::Random => None,
        };
        let chosen = chosen.unwrap_or_else(|| candidates[rng.below(candidates.len() as u64) as usize]);

        if self.is_default() { relief(members, candidates, chosen, port, rng).unwrap_or(chosen) } else { chosen }
    }

    fn next(&self, members: &[Member], candidates: &[usize], rng: &dyn Rng) -> Option<usize> {
        if self.cursor.load(Ordering::Relaxed) == 0 {
            // Proxies that start together must not all begin with the same endpoint.
            self.cursor.store(rng.below(1 << 32), Ordering::Relaxed);
        }
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let weight = |at: &usize| u128::from(members[*at].weight);
        if candidates.iter().all(|at| weight(at) == weight(&candidates[0])) {
            return Some(candidates[(cursor % candidates.len() as u64) as usize]);
        }
        let mut position = u128::from(cursor) * STRIDE % candidates.iter().map(weight).sum::<u128>();
        candidates.iter().copied().find(|at| position.checked_sub(weight(at)).map(|rest| position = rest).is_none())
    }

    fn table(&self, members: &[Member]) -> &HashTable {
        self.table.get_or_init(|| {
            let endpoints: Vec<_> = members.iter().map(|it| (it.endpoint.address(), it.weight)).collect();
            match self.balancing {
                Some(Balancing::RingHash { minimum, maximum }) => HashTable::ring(&endpoints, minimum, maximum),
                _ => HashTable::maglev(&endpoints),
            }
        })
    }
}

/// Another candidate for the call, if far more requests wait at `chosen` than at each of two random others. One other is
/// no majority: it may be fast because it is broken.
fn relief(members: &[Member], candidates: &[usize], chosen: usize, port: Option<u16>, rng: &dyn Rng) -> Option<usize> {
    let others = candidates.len() as u64 - 1;
    if others < 2 {
        return None;
    }

    let own = &members[chosen];
    let vitals = own.endpoint.vitals(port);
    if vitals.waiting == 0 {
        return None;
    }

    let other = |draw: u64| candidates.iter().copied().filter(|index| *index != chosen).nth(draw as usize);
    let draw = rng.below(others);
    let first = other(draw)?;
    let second = other((draw + 1 + rng.below(others - 1)) % others)?;

    let can_help = |index: usize| {
        let helper = members[index].endpoint.vitals(port);
        let is_less_busy =
            vitals.waiting * members[index].weight as usize > LOAD_FACTOR * (helper.waiting + 1) * own.weight as usize;
        is_less_busy && helper.is_as_sound_as(&vitals)
    };
    (can_help(first) && can_help(second)).then_some(first)
}

/// The least loaded for its weight among `choices` random candidates. Sampling avoids herding (Mitzenmacher, "The Power
/// of Two Choices in Randomized Load Balancing").
fn least_loaded(members: &[Member], candidates: &mut [usize], choices: u32, rng: &dyn Rng) -> Option<usize> {
    let choices = candidates.len().min(choices as usize);
    for at in 0..choices {
        candidates.swap(at, at + rng.below((candidates.len() - at) as u64) as usize);
    }
    let cost = |of: usize, against: usize| members[of].endpoint.load() * members[against].weight as usize;
    candidates[..choices].iter().copied().min_by(|one, other| cost(*one, *other).cmp(&cost(*other, *one)))
}
