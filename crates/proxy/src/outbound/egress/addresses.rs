//! The addresses that DNS has returned to the application, each with its names.
//!
//! Invariants
//! - Memory is bounded, whatever the number and length of the names.
//! - Lookups that no policy lists, and addresses without a connection, give way first. So a flood of names does not
//!   displace a database that the application resolved once.
//! - Each such rank retains its latest addresses, so a full cache never loses the one that is about to be dialled.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use lictor_route_table::egress::{Lookup, Selected};
use tokio::time::Instant;

/// The parts in which addresses are saved, so that a new one rewrites few others.
pub const SHARDS: u8 = 32;

/// How long a lookup is retained after its TTL, or after the last connection to its address.
const RETENTION: Duration = Duration::from_secs(60 * 60);
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const ADDRESSES_MAX: usize = 8192;
const LOOKUPS_PER_ADDRESS: usize = 8;
/// An address counts with at least this size, and with more if its names are many or long.
const ADDRESS_BYTES: usize = 192;
const LOOKUP_BYTES: usize = 96;
const BYTES_MAX: usize = ADDRESSES_MAX * ADDRESS_BYTES;
/// The most names that one shard saves, in bytes. Shards are even unless an adversary chooses the addresses.
const SHARD_BYTES_MAX: usize = 2 * BYTES_MAX / SHARDS as usize;

#[derive(Default)]
pub(super) struct Addresses {
    /// By shard and address.
    entries: BTreeMap<(u8, IpAddr), Entry>,
    bytes: usize,
}

struct Entry {
    /// Newest last.
    lookups: Vec<Retained>,
    is_used: bool,
    seen_at: Instant,
}

struct Retained {
    lookup: Lookup,
    /// Stands for the rules that list it.
    listing: Option<u32>,
    expires_at: Instant,
}

impl Addresses {
    /// Returns the shard of `address`, if it has a listed lookup that it lacked.
    pub(super) fn insert(&mut self, address: IpAddr, lookup: Lookup, ttl: Duration, policies: &Selected) -> Option<u8> {
        let key = key(address);
        let now = Instant::now();
        let new =
            Retained { listing: policies.listing(&lookup), lookup, expires_at: now + ttl.min(TTL_MAX) + RETENTION };
        let is_listed = new.listing.is_some();

        let entry = self.entries.entry(key).or_insert(Entry { lookups: Vec::new(), is_used: false, seen_at: now });
        self.bytes -= entry.bytes();
        entry.seen_at = now;
        let is_new = entry.push(new);
        self.bytes += entry.bytes();

        while self.bytes > BYTES_MAX {
            self.evict();
        }
        Some(key.0).filter(|_| is_new && is_listed)
    }

    pub(super) fn get(&self, address: IpAddr) -> Vec<Lookup> {
        let now = Instant::now();
        let lookups = self.entries.get(&key(address)).into_iter().flat_map(|entry| &entry.lookups);

        lookups.filter(|retained| retained.expires_at > now).map(|retained| retained.lookup.clone()).collect()
    }

    /// Prolongs `lookups`, which a connection to `address` has used. They may have expired while it was open.
    pub(super) fn mark_used(&mut self, address: IpAddr, lookups: &[Lookup]) {
        let Some(entry) = self.entries.get_mut(&key(address)) else { return };
        let now = Instant::now();

        entry.is_used = true;
        entry.seen_at = now;
        for retained in entry.lookups.iter_mut().filter(|retained| lookups.contains(&retained.lookup)) {
            retained.expires_at = retained.expires_at.max(now + RETENTION);
        }
    }

    /// Notes which lookups `policies` list.
    pub(super) fn rank(&mut self, policies: &Selected) {
        for retained in self.entries.values_mut().flat_map(|entry| &mut entry.lookups) {
            retained.listing = policies.listing(&retained.lookup);
        }
    }

    /// The listed lookups of one shard.
    pub(super) fn listed(&self, shard: u8) -> Vec<(IpAddr, Lookup)> {
        let lowest = (shard, IpAddr::from(Ipv4Addr::UNSPECIFIED));
        let mut listed = Vec::new();
        let mut bytes = 0;

        for ((_, address), entry) in self.entries.range(lowest..).take_while(|((other, _), _)| *other == shard) {
            bytes += entry.bytes();
            if bytes > SHARD_BYTES_MAX {
                break;
            }
            let lookups = entry.lookups.iter().filter(|retained| retained.listing.is_some());
            listed.extend(lookups.map(|retained| (*address, retained.lookup.clone())));
        }
        listed
    }

    /// Returns whether a listed lookup has expired.
    pub(super) fn expire(&mut self) -> bool {
        let now = Instant::now();
        let mut was_listed = false;

        self.entries.retain(|_, entry| {
            for expired in entry.lookups.extract_if(.., |retained| retained.expires_at <= now) {
                was_listed |= expired.listing.is_some();
            }
            !entry.lookups.is_empty()
        });
        self.bytes = self.entries.values().map(Entry::bytes).sum();
        was_listed
    }

    /// Frees a sixteenth of the cache, from the lowest rank that has more than an eighth. One of the four always has.
    fn evict(&mut self) {
        let mut bytes_by_rank = BTreeMap::<_, usize>::new();
        for entry in self.entries.values() {
            *bytes_by_rank.entry(entry.rank()).or_default() += entry.bytes();
        }
        let rank = bytes_by_rank.into_iter().find(|(_, bytes)| *bytes > BYTES_MAX / 8).map(|(rank, _)| rank);

        let of_rank = self.entries.iter().filter(|(_, entry)| Some(entry.rank()) == rank);
        let mut oldest_first = Vec::from_iter(of_rank.map(|(key, entry)| (entry.seen_at, *key)));
        oldest_first.sort_unstable();

        let target = self.bytes - BYTES_MAX / 16;
        for (_, key) in oldest_first {
            if self.bytes <= target {
                break;
            }
            self.bytes -= self.entries.remove(&key).map_or(0, |entry| entry.bytes());
        }
    }
}

impl Entry {
    /// Makes `new` the newest lookup. Returns whether the entry lacked it.
    fn push(&mut self, mut new: Retained) -> bool {
        let same = self.lookups.iter().position(|retained| retained.lookup == new.lookup);
        if let Some(position) = same {
            new.expires_at = new.expires_at.max(self.lookups.remove(position).expires_at);
        }

        self.lookups.reserve_exact(1);
        self.lookups.push(new);
        if self.lookups.len() > LOOKUPS_PER_ADDRESS {
            self.lookups.remove(self.least_needed());
        }
        same.is_none()
    }

    /// The position of the oldest lookup that is not listed, or else of the oldest whose rules list a newer one too.
    fn least_needed(&self) -> usize {
        let listings = Vec::from_iter(self.lookups.iter().map(|retained| retained.listing));
        let is_repeated = |position: &usize| listings[position + 1..].contains(&listings[*position]);

        listings.iter().position(Option::is_none).or_else(|| (0..listings.len()).find(is_repeated)).unwrap_or(0)
    }

    /// Lower ranks are evicted first.
    fn rank(&self) -> (bool, bool) {
        (self.lookups.iter().any(|retained| retained.listing.is_some()), self.is_used)
    }

    fn bytes(&self) -> usize {
        match self.lookups.iter().map(|retained| LOOKUP_BYTES + retained.lookup.as_str().len()).sum() {
            0 => 0,
            bytes => ADDRESS_BYTES.max(bytes),
        }
    }
}

fn key(address: IpAddr) -> (u8, IpAddr) {
    let address = address.to_canonical();
    let sum = |octets: &[u8]| octets.iter().fold(0_u8, |sum, octet| sum.wrapping_mul(31).wrapping_add(*octet));
    let hash = match address {
        IpAddr::V4(address) => sum(&address.octets()),
        IpAddr::V6(address) => sum(&address.octets()),
    };

    (hash % SHARDS, address)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::policies;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits((198 << 24) + number).into()
    }

    #[tokio::test(start_paused = true)]
    async fn address_outlasts_its_ttl_and_its_last_connection_by_an_hour() {
        let mut cache = Addresses::default();
        let lookup = Lookup::new("db.example.com");
        for number in [1, 2] {
            cache.insert(address(number), lookup.clone(), 60 * SECOND, &Selected::default());
        }

        tokio::time::advance(RETENTION + 59 * SECOND).await;
        assert_eq!(cache.get(address(1)).len(), 1);
        cache.mark_used(address(2), &[lookup]);

        tokio::time::advance(RETENTION - SECOND).await;
        assert_eq!([1, 2].map(|number| cache.get(address(number)).len()), [0, 1]);

        tokio::time::advance(SECOND).await;
        cache.expire();
        assert_eq!((cache.entries.len(), cache.bytes), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_names_displaces_neither_a_used_address_nor_the_latest_one() {
        let policies = policies(&json!({ "allow": [{ "domainNames": ["*.example.com"] }] }));
        let database = Lookup::new("db.example.com");

        for domain in
            ["example.com".to_owned(), "example.org".to_owned(), format!("{}.example.com", "a.".repeat(100) + "a")]
        {
            let mut cache = Addresses::default();
            cache.insert(address(0), database.clone(), SECOND, &policies);
            cache.mark_used(address(0), &[]);

            for number in 1..20_000 {
                tokio::time::advance(Duration::from_millis(1)).await;
                cache.insert(address(number), Lookup::new(&format!("{number}.{domain}")), SECOND, &policies);
                assert_eq!(cache.get(address(number)).len(), 1);
            }

            assert!(cache.entries.len() <= ADDRESSES_MAX && cache.bytes <= BYTES_MAX);
            assert_eq!(cache.get(address(0)), std::slice::from_ref(&database));
            let saved = (0..SHARDS).map(|shard| cache.listed(shard).len()).sum::<usize>();
            assert_eq!(saved, if domain == "example.org" { 1 } else { cache.entries.len() });
        }
    }

    #[tokio::test]
    async fn other_sites_at_an_address_do_not_displace_a_listed_name() {
        let sites = json!({ "domainNames": ["*.example.com"], "ports": [443] });
        let policies = policies(&json!({ "allow": [sites, { "domainNames": ["api.example.com"] }] }));
        let mut cache = Addresses::default();

        assert!(cache.insert(address(1), Lookup::new("api.example.com"), SECOND, &policies).is_some());
        for (domain, is_saved) in [("example.org", false), ("example.com", true)] {
            for number in 0..100 {
                let lookup = Lookup::new(&format!("{number}.{domain}"));
                assert_eq!(cache.insert(address(1), lookup, SECOND, &policies).is_some(), is_saved);
            }
        }

        let lookups = cache.get(address(1));
        assert_eq!((lookups.len(), lookups[0].as_str()), (LOOKUPS_PER_ADDRESS, "api.example.com"));
    }
}
