//! In-memory cache of leaf certificates and their keys, which this agent generates and renews.
//!
//! Invariants
//! - The private key is generated on this agent and never sent to a server.
//! - At most `CERTIFICATES_MAX` certificates are cached, each for one token and one service.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use lictor_identity::{SigningRequest, SpiffeId, renewal_moment};
use lictor_rpc::datacenter::unexpected_answer;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{ApiError, CaRoots, Credential, Index, LeafCertificate, ServiceName, Timestamp};
use parking_lot::Mutex;

use crate::agent::Agent;

/// Maximum cached leaf certificates. Each takes about 4 kB: two certificates and a key.
const CERTIFICATES_MAX: usize = 1024;

/// A leaf certificate and its private key.
pub struct Leaf {
    /// The signed certificate chain.
    pub certificate: LeafCertificate,
    /// The private key, in PEM.
    pub key_pem: String,
    /// The index for blocking queries. It increases with every renewal.
    pub index: Index,
    /// The root that the certificate chains to.
    pub root_id: String,
    /// When the certificate was issued.
    pub made_at: Timestamp,
    /// When the certificate is due for renewal.
    pub renew_at: Timestamp,
}

impl Leaf {
    /// Whether the clock has been set back to before the certificate's validity. A clock that was already behind the
    /// servers' does not count, because a new certificate would be no better.
    fn is_premature(&self, now: Timestamp) -> bool {
        now < self.made_at && now < self.certificate.valid_after
    }
}

/// One cache entry. It is locked during renewal, so concurrent readers cause a single signing request.
pub(crate) type Slot = Arc<tokio::sync::Mutex<Option<Arc<Leaf>>>>;

/// The leaf certificate cache, keyed by service and token.
#[derive(Default)]
pub struct LeafCerts {
    slots: Mutex<BTreeMap<(ServiceName, String), Entry>>,
}

#[derive(Default)]
struct Entry {
    slot: Slot,
    /// The slot's certificate, which stays readable while a caller holds the slot and waits for a server.
    served: Weak<Leaf>,
}

impl LeafCerts {
    /// Returns the cache entry for this service and token. It is not evicted while the caller holds it.
    ///
    /// # Errors
    /// 429: the cache is full and every entry is in use.
    pub fn slot(&self, service: &ServiceName, credential: &Credential) -> Result<Slot, ApiError> {
        let key = (service.clone(), credential.secret.clone());
        let mut slots = self.slots.lock();
        if let Some(entry) = slots.get(&key) {
            return Ok(entry.slot.clone());
        }
        if slots.len() >= CERTIFICATES_MAX {
            // An entry is idle if only this map references it.
            let idle = slots.iter().find(|(_, entry)| Arc::strong_count(&entry.slot) == 1).map(|(key, _)| key.clone());
            let too_many = || {
                let text = format!("the leaf certificate cache is full: all {CERTIFICATES_MAX} entries are in use");
                ApiError::new(ErrorKind::TooMany, text)
            };
            slots.remove(&idle.ok_or_else(too_many)?);
        }
        Ok(slots.entry(key).or_default().slot.clone())
    }

    /// Records `leaf` for [`Self::served`].
    #[doc(hidden)]
    pub fn set_served(&self, service: &ServiceName, credential: &Credential, leaf: &Arc<Leaf>) {
        if let Some(entry) = self.slots.lock().get_mut(&(service.clone(), credential.secret.clone())) {
            entry.served = Arc::downgrade(leaf);
        }
    }

    /// The certificate that was last served for this service and token, if it is valid at `now`. Never waits.
    #[doc(hidden)]
    pub fn served(&self, service: &ServiceName, credential: &Credential, now: Timestamp) -> Option<Arc<Leaf>> {
        let leaf = self.slots.lock().get(&(service.clone(), credential.secret.clone()))?.served.upgrade()?;

        Some(leaf).filter(|leaf| now < leaf.certificate.valid_before)
    }
}

/// A currently valid leaf certificate.
pub struct Current {
    /// The certificate and its key.
    pub leaf: Arc<Leaf>,
    /// Whether the certificate came from the cache.
    pub kept: bool,
    /// The index at which the CA roots were just read.
    pub roots_index: Index,
}

/// Returns the certificate in `slot`, renewing it if it is due or the root has changed. `roots` is awaited under the
/// slot's lock.
///
/// # Errors
/// Reading the roots or signing failed.
pub async fn current(
    agent: &Agent,
    credential: &Credential,
    service: &ServiceName,
    slot: &Slot,
    roots: impl Future<Output = Result<(Index, CaRoots), ApiError>>,
) -> Result<Current, ApiError> {
    let mut held = slot.lock().await;
    let (roots_index, roots) = roots.await?;
    let now = Timestamp::from(agent.clock.now());
    if let Some(leaf) = &*held
        && leaf.root_id == roots.active_root_id
        && now < leaf.renew_at
        && !leaf.is_premature(now)
    {
        return Ok(Current { leaf: leaf.clone(), kept: true, roots_index });
    }
    let mut leaf = make(agent, credential, service, &roots, now).await?;
    leaf.index = leaf.index.max(held.as_ref().map_or(Index(1), |before| before.index.next()));
    let leaf = Arc::new(leaf);
    *held = Some(leaf.clone());
    Ok(Current { leaf, kept: false, roots_index })
}

async fn make(
    agent: &Agent,
    credential: &Credential,
    service: &ServiceName,
    roots: &CaRoots,
    now: Timestamp,
) -> Result<Leaf, ApiError> {
    let failed = |error: &dyn std::fmt::Display| {
        ApiError::failed(format!("failed to request a leaf certificate for {service}: {error}"))
    };
    let trust_domain = roots.trust_domain.parse().map_err(|error| failed(&error))?;
    let id = SpiffeId::service(&trust_domain, &agent.identity.datacenter, service.as_str())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let request = SigningRequest::create(&id).map_err(|error| failed(&error))?;
    let sign = SignLeaf { service: service.clone(), csr: request.csr_pem.into_bytes() };
    let Report::Leaf(certificate) = agent.datacenter.operate(credential, Operation::SignLeaf(sign)).await? else {
        return Err(unexpected_answer());
    };
    let (signed, end) = (now.to_system_time(), certificate.valid_before.to_system_time());
    let renew_at = renewal_moment(signed, end, signed, agent.rng.next_u64());
    Ok(Leaf {
        index: certificate.roots_index,
        key_pem: request.key_pem.to_string(),
        root_id: roots.active_root_id.clone(),
        made_at: now,
        renew_at: renew_at.into(),
        certificate,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_only_idle_entries() {
        let certificates = LeafCerts::default();
        let slot = |number: usize| {
            let service = ServiceName::try_from(format!("web-{number}")).unwrap();
            certificates.slot(&service, &Credential::anonymous())
        };
        let mut waited_on: Vec<Slot> = (0..1024).map(|number| slot(number).unwrap()).collect();
        assert_eq!(slot(1024).err().map(|error| error.status()), Some(429));
        waited_on.pop();
        assert!(slot(1024).is_ok());
        assert_eq!(certificates.slots.lock().len(), 1024);
    }
}
