//! A cache of verified certificate chains, which saves one signature check per certificate in each later handshake.
//!
//! A cache belongs to one set of roots. It never replaces the handshake's own signature, which proves that the peer has
//! the key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard, PoisonError};

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use rustls::Error as TlsError;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::peers::unix_time;
use crate::pki;

/// A full cache starts again, empty. It then takes under 100 KiB.
const ENTRIES_MAX: usize = 1024;

/// The hash of each chain, with the seconds in which its verification holds.
type Entries = BTreeMap<[u8; SHA256_OUTPUT_LEN], RangeInclusive<u64>>;

/// The chains that have passed one kind of verification.
#[derive(Debug, Default)]
pub(crate) struct ChainCache(Mutex<Entries>);

impl ChainCache {
    /// Calls `verify` unless the same chain has passed it before and none of its certificates has expired since.
    pub(crate) fn verify(
        &self,
        (leaf, intermediates): (&CertificateDer<'_>, &[CertificateDer<'_>]),
        now: UnixTime,
        verify: impl FnOnce() -> Result<(), TlsError>,
    ) -> Result<(), TlsError> {
        let chain = || std::iter::once(leaf).chain(intermediates);
        let mut hash = Context::new(&SHA256);
        for certificate in chain() {
            hash.update(&certificate.len().to_be_bytes());
            hash.update(certificate);
        }
        let mut key = [0; SHA256_OUTPUT_LEN];
        key.copy_from_slice(hash.finish().as_ref());
        if self.entries().get(&key).is_some_and(|valid| valid.contains(&now.as_secs())) {
            return Ok(());
        }
        verify()?;
        // An unreadable certificate is `None`, which is the minimum, so its chain is not cached.
        let not_after = |der: &CertificateDer<'_>| Some(pki::validity_of(&pki::parse_certificate("peer", der).ok()?).1);
        if let Some(expiry) = chain().map(not_after).min().flatten() {
            let mut entries = self.entries();
            if entries.len() >= ENTRIES_MAX {
                entries.clear();
            }
            entries.insert(key, now.as_secs()..=unix_time(expiry).as_secs());
        }
        Ok(())
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn expiring_at(seconds: i64) -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = time::OffsetDateTime::from_unix_timestamp(seconds).unwrap();
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    /// Verifies with the verdict `passes`, and returns whether the chain was accepted.
    fn accepts(cache: &ChainCache, chain: &[CertificateDer<'_>], at: u64, passes: bool) -> bool {
        let verdict = || if passes { Ok(()) } else { Err(TlsError::NoCertificatesPresented) };
        cache.verify((&chain[0], &chain[1..]), UnixTime::since_unix_epoch(Duration::from_secs(at)), verdict).is_ok()
    }

    #[test]
    fn entry_holds_from_its_verification_to_the_first_expiry() {
        let (cache, chain) = (ChainCache::default(), [expiring_at(900_000_900), expiring_at(900_000_500)]);
        assert!(accepts(&cache, &chain, 900_000_100, true));
        let cached = [900_000_099, 900_000_100, 900_000_500, 900_000_501].map(|at| accepts(&cache, &chain, at, false));
        assert_eq!(cached, [false, true, true, false]);
    }

    #[test]
    fn rejected_or_different_chain_is_verified_again() {
        let (cache, chain) = (ChainCache::default(), [expiring_at(900_000_900), expiring_at(900_000_900)]);
        assert_eq!([false, false, true].map(|passes| accepts(&cache, &chain, 1, passes)), [false, false, true]);
        assert!(!accepts(&cache, &chain[..1], 1, false));
        assert!(!accepts(&cache, &[expiring_at(900_000_900), chain[1].clone()], 1, false));
    }
}
