//! Token buckets. Each is stored as the time at which it is full again.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use hyper::header::HeaderName;
use lictor_route_table::{self as table, RateLimitKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::FilterState;
use super::headers::parse_name;
use crate::head::{Headers, Value};

/// The most buckets of all limits together.
const KEYS_MAX: usize = 100_000;
/// The longest that a bucket takes to fill. It keeps the arithmetic on instants from overflowing.
const REFILL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

pub(super) struct RateLimit {
    id: String,
    key: Key,
    rate: Rate,
    state: FilterState,
}

enum Key {
    Route,
    ClientAddress,
    Header(HeaderName),
}

#[derive(Clone, Copy)]
struct Rate {
    /// The time in which a bucket gains one token.
    interval: Duration,
    /// The time in which an empty bucket fills.
    refill: Duration,
}

/// The buckets that are not full, by a hash of their limit and key.
#[derive(Default)]
pub(super) struct Buckets {
    /// Secretly keyed, so that no client can choose a value that shares another's bucket.
    hasher: RandomState,
    used: Mutex<Used>,
}

#[derive(Default)]
struct Used {
    /// Each bucket's place in `by_use`, and when it is full.
    buckets: BTreeMap<u64, (u64, Instant)>,
    /// The keys, least recently used first.
    by_use: BTreeMap<u64, u64>,
    uses: u64,
}

impl RateLimit {
    pub(super) fn compile(limit: &table::RateLimit, state: FilterState) -> Result<Self, String> {
        let interval = limit.per.checked_div(limit.requests).filter(|_| !limit.per.is_zero());
        let interval = interval.ok_or("a rate limit needs requests and a period above zero")?;
        let refill = interval.saturating_mul(if limit.burst == 0 { limit.requests } else { limit.burst });
        let key = match &limit.by {
            RateLimitKey::Route => Key::Route,
            RateLimitKey::ClientAddress => Key::ClientAddress,
            RateLimitKey::Header(name) => Key::Header(parse_name(name)?),
            _ => return Err("the rate limit's key needs a later release of the proxy".into()),
        };
        let rate = Rate { interval: interval.min(REFILL_MAX), refill: refill.min(REFILL_MAX) };
        Ok(Self { id: limit.id.clone(), key, rate, state })
    }

    /// Takes a token for a request, or returns the seconds until there is one.
    pub(super) fn admit(&self, route: &str, client: IpAddr, headers: &Headers, now: Instant) -> Result<(), u64> {
        let Buckets { hasher, used } = &self.state.0.buckets;
        let key = match (&self.key, client.to_canonical()) {
            (Key::Route, _) => hasher.hash_one((&self.id, route)),
            (Key::ClientAddress, IpAddr::V4(address)) => hasher.hash_one((&self.id, address)),
            // One subscriber has every address of a /64.
            (Key::ClientAddress, IpAddr::V6(address)) => hasher.hash_one((&self.id, address.to_bits() >> 64)),
            (Key::Header(name), _) => hasher.hash_one((&self.id, headers.get(name).map(Value::as_bytes))),
        };
        let taken = used.lock().take(key, self.rate, now);
        taken.map_err(|wait| wait.as_secs() + u64::from(wait.subsec_nanos() > 0))
    }
}

impl Used {
    fn take(&mut self, key: u64, Rate { interval, refill }: Rate, now: Instant) -> Result<(), Duration> {
        let before = self.buckets.get(&key).copied();
        match before {
            Some((place, _)) => _ = self.by_use.remove(&place),
            None => self.make_room(now),
        }
        // The limit may have been raised since the bucket was emptied.
        let missing = before.map_or(Duration::ZERO, |(_, full_at)| full_at.saturating_duration_since(now)).min(refill);
        let wait = (missing + interval).saturating_sub(refill);
        self.uses += 1;
        self.by_use.insert(self.uses, key);
        self.buckets.insert(key, (self.uses, now + if wait.is_zero() { missing + interval } else { missing }));
        if wait.is_zero() { Ok(()) } else { Err(wait) }
    }

    /// Forgets old buckets that are full again, faster than new ones arrive, and the oldest at the limit.
    fn make_room(&mut self, now: Instant) {
        for _ in 0..2 {
            let Some(oldest) = self.by_use.first_entry() else { return };
            let is_full = self.buckets.get(oldest.get()).is_none_or(|(_, full_at)| *full_at <= now);
            if is_full || self.buckets.len() >= KEYS_MAX {
                self.buckets.remove(&oldest.remove());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const ONE_A_SECOND: Rate = Rate { interval: SECOND, refill: SECOND };

    #[test]
    fn bucket_holds_its_burst_and_refills_at_its_rate() {
        let (mut used, start, rate) = (Used::default(), Instant::now(), Rate { interval: SECOND, refill: 2 * SECOND });
        let waits = [0, 0, 0, 400, 1000, 1000, 9000, 9000, 9000].map(|millis| {
            used.take(1, rate, start + Duration::from_millis(millis)).err().map_or(0, |it| it.as_millis())
        });
        assert_eq!(waits, [0, 0, 1000, 600, 0, 1000, 0, 0, 1000]);
    }

    #[test]
    fn least_recently_used_key_is_evicted_at_the_limit() {
        let (mut used, now) = (Used::default(), Instant::now());
        (0..KEYS_MAX as u64).for_each(|key| used.take(key, ONE_A_SECOND, now).unwrap());
        used.take(0, ONE_A_SECOND, now).unwrap_err();
        used.take(u64::MAX, ONE_A_SECOND, now).unwrap();
        assert_eq!((used.buckets.len(), used.by_use.len()), (KEYS_MAX, KEYS_MAX));
        assert_eq!([0, 2, 1].map(|key| used.take(key, ONE_A_SECOND, now).is_ok()), [false, false, true]);
    }

    #[test]
    fn full_buckets_are_forgotten() {
        let (mut used, now) = (Used::default(), Instant::now());
        (0..10).for_each(|key| used.take(key, ONE_A_SECOND, now).unwrap());
        (10..15).for_each(|key| used.take(key, ONE_A_SECOND, now + SECOND).unwrap());
        assert_eq!(used.buckets.into_keys().collect::<Vec<_>>(), [10, 11, 12, 13, 14]);
    }
}
