//! The load balancing policies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use lictor_proxy_config::Balancing;
use lictor_runtime::Rng;
use tokio::time::Instant;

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
    /// The round robin position; 0 before the first pick. It outlives changes of the members.
    pub(super) cursor: Arc<AtomicU64>,
    /// Built at the first request that has a hash.
    table: OnceLock<HashTable>,
}

impl Policy {
    pub(super) fn new(balancing: Option<Balancing>, cursor: Arc<AtomicU64>) -> Self {
        Self { balancing, cursor, table: OnceLock::new() }
    }

    pub(super) fn is_default(&self) -> bool {
        self.balancing.is_none()
    }

    /// Chooses one of `candidates`, which are ascending indexes into `members` and not empty. A hedged
    /// attempt takes no turn of the round robin, which would then skip an instance.
    pub(super) fn choose(
        &self,
        members: &[Member],
        candidates: &mut [usize],
        Pick { hash, excluded, .. }: Pick<'_>,
        now: Instant,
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

        if self.is_default() { relief(members, candidates, chosen, now, rng).unwrap_or(chosen) } else { chosen }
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

/// A random other candidate, if it should take the call because `chosen` is warming up or has far more load.
fn relief(members: &[Member], candidates: &[usize], chosen: usize, now: Instant, rng: &dyn Rng) -> Option<usize> {
    let own = &members[chosen];
    let waiting = own.endpoint.waiting();
    if waiting == 0 {
        return None;
    }

    let draw = rng.below(candidates.len() as u64 - 1) as usize;
    let other_index = *candidates.iter().filter(|index| **index != chosen).nth(draw)?;
    let other = &members[other_index];
    let other_waiting = other.endpoint.waiting();

    let vitals = own.endpoint.vitals();
    let other_vitals = other.endpoint.vitals();
    let is_busier = waiting * other.weight as usize > LOAD_FACTOR * (other_waiting + 1) * own.weight as usize;
    let can_help = !other_vitals.is_cold(other_waiting, now) && other_vitals.is_as_sound_as(&vitals);

    (can_help && (is_busier || vitals.is_cold(waiting, now))).then_some(other_index)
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
