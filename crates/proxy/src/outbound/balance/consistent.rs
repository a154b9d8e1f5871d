//! Consistent hashing. The tables are built exactly as Envoy builds them, so both proxies send a key to one instance.

use xxhash_rust::xxh64::xxh64;

/// The size of a Maglev table: Envoy's default, a prime.
const MAGLEV_SIZE: usize = 65_537;

/// Maps hashes to the indexes of endpoints.
#[derive(Debug)]
pub(super) struct HashTable {
    /// The hash of each slot on a ring, ascending. Empty for Maglev.
    points: Vec<u64>,
    slots: Vec<u32>,
}

impl HashTable {
    /// A Ketama ring over addresses and their weights, with `minimum` to `maximum` points.
    pub(super) fn ring(endpoints: &[(&str, u32)], minimum: u32, maximum: u32) -> Self {
        let shares = shares(endpoints);
        let least = shares.iter().copied().fold(1.0, f64::min);
        let scale = ((least * f64::from(minimum)).ceil() / least).min(f64::from(maximum));
        let (mut ring, mut target) = (Vec::new(), 0.0);
        for (index, ((address, _), share)) in (0_u32..).zip(endpoints.iter().zip(shares)) {
            target += scale * share;
            let count = (target.ceil() as usize).saturating_sub(ring.len());
            ring.extend((0..count).map(|point| (xxh64(format!("{address}_{point}").as_bytes(), 0), index)));
        }
        ring.sort_unstable();
        let (points, slots) = ring.into_iter().unzip();
        Self { points, slots }
    }

    /// A Maglev table (Eisenbud et al., NSDI 2016) over addresses and their weights. There must be at least one.
    pub(super) fn maglev(endpoints: &[(&str, u32)]) -> Self {
        struct Permutation<'a> {
            address: &'a str,
            index: u32,
            share: f64,
            target: f64,
            slot: usize,
            skip: usize,
        }
        let shares = shares(endpoints);
        let most = shares.iter().copied().fold(0.0, f64::max);
        let mut permutations: Vec<Permutation<'_>> = (0_u32..)
            .zip(endpoints.iter().zip(shares))
            .map(|(index, (&(address, _), share))| {
                let hash = |seed, size: usize| (xxh64(address.as_bytes(), seed) % size as u64) as usize;
                Permutation {
                    address,
                    index,
                    share,
                    target: 0.0,
                    slot: hash(0, MAGLEV_SIZE),
                    skip: hash(1, MAGLEV_SIZE - 1) + 1,
                }
            })
            .collect();
        permutations.sort_by_key(|entry| entry.address);
        let (mut slots, mut free, mut round) = (vec![u32::MAX; MAGLEV_SIZE], MAGLEV_SIZE, 0.0);
        while free > 0 {
            round += 1.0;
            // An endpoint with a third of the largest weight takes a slot in every third round.
            for entry in permutations.iter_mut().filter(|entry| round * entry.share >= entry.target).take(free) {
                entry.target += most;
                while slots[entry.slot] != u32::MAX {
                    entry.slot = (entry.slot + entry.skip) % MAGLEV_SIZE;
                }
                slots[entry.slot] = entry.index;
                free -= 1;
            }
        }
        Self { points: Vec::new(), slots }
    }

    /// The endpoint for `hash`, followed by those that take over if it is unusable.
    pub(super) fn lookup(&self, hash: u64) -> impl Iterator<Item = usize> {
        let start = if self.points.is_empty() {
            (hash % MAGLEV_SIZE as u64) as usize
        } else {
            self.points.partition_point(|point| *point < hash)
        };
        let (before, after) = self.slots.split_at(start.min(self.slots.len()));
        after.iter().chain(before).map(|index| *index as usize)
    }
}

fn shares(endpoints: &[(&str, u32)]) -> Vec<f64> {
    let total: f64 = endpoints.iter().map(|(_, weight)| f64::from(*weight)).sum();
    endpoints.iter().map(|(_, weight)| f64::from(*weight) / total).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_weights_and_mostly_stay_when_an_endpoint_leaves() {
        let all = [("10.0.0.1:20000", 1), ("10.0.0.2:20000", 1), ("10.0.0.3:20000", 2), ("10.0.0.4:20000", 1)];
        let ring = |endpoints: &[(&str, u32)]| HashTable::ring(endpoints, 1024, 8192);
        for build in [ring, HashTable::maglev] {
            let owners = |table: HashTable| -> Vec<usize> {
                (0..5000_u32).map(|key| table.lookup(xxh64(&key.to_le_bytes(), 0)).next().unwrap()).collect()
            };
            let (before, after) = (owners(build(&all)), owners(build(&all[..3])));
            let heavy = before.iter().filter(|owner| **owner == 2).count();
            assert!((1750..2250).contains(&heavy), "{heavy}");
            let moved = before.iter().zip(&after).filter(|(before, after)| **before != 3 && before != after).count();
            assert!(moved < 800, "{moved}");
        }
    }
}
