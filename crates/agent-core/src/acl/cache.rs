//! Cache of the servers' ACL decisions, used while no server responds.
//!
//! The agent holds its own services, checks and log, but the servers authorize access to them. During an outage the
//! cached decisions apply, unless `acl.down_policy` says otherwise. Without them, a service that renews its TTL every
//! ten seconds would become critical because of servers that it never talks to.
//!
//! Invariants
//! - A timely server response always wins. A late one updates the cache for later requests.
//! - The cache holds at most twice `VERDICTS_MAX` decisions, and allows nothing that a server never allowed.

use std::collections::HashMap;
use std::sync::Arc;

use lictor_types::{ApiError, Credential, Requirement};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Decisions per generation. When one fills up, the previous generation is evicted.
const VERDICTS_MAX: usize = 8192;

/// Maximum authorization RPCs that continue in the background after their caller timed out.
const LATE_MAX: usize = 64;

/// One entry per requirement: the denial, or `None` if it is allowed.
pub type Verdict = Vec<Option<ApiError>>;

/// Keyed by token and single requirement, because lists change while the requirement for each row does not.
type Decisions = HashMap<(String, Requirement), Option<ApiError>>;

/// The cached decisions.
pub(crate) struct AclCache {
    generations: Mutex<Generations>,
    /// Permits for background authorization RPCs.
    late: Arc<Semaphore>,
}

impl Default for AclCache {
    fn default() -> Self {
        Self { generations: Mutex::default(), late: Arc::new(Semaphore::new(LATE_MAX)) }
    }
}

#[derive(Default)]
struct Generations {
    young: Decisions,
    /// The previous generation.
    old: Decisions,
}

impl AclCache {
    /// Returns the cached decisions, if there is one for every requirement.
    pub(crate) fn last(&self, of: &Credential, requirements: &[Requirement]) -> Option<Verdict> {
        let generations = self.generations.lock();
        let decision = |requirement: &Requirement| {
            let key = (of.secret.clone(), requirement.clone());
            generations.young.get(&key).or_else(|| generations.old.get(&key)).cloned()
        };
        requirements.iter().map(decision).collect()
    }

    /// Acquires a permit for a background RPC, or `None` if too many are in flight.
    pub(crate) fn background_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.late).try_acquire_owned().ok()
    }

    /// Stores a server's decisions.
    pub(crate) fn insert(&self, of: &Credential, requirements: &[Requirement], verdict: &Verdict) {
        let mut generations = self.generations.lock();
        for (requirement, denial) in requirements.iter().zip(verdict) {
            if generations.young.len() >= VERDICTS_MAX {
                generations.old = std::mem::take(&mut generations.young);
            }
            generations.young.insert((of.secret.clone(), requirement.clone()), denial.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::Resource;

    use super::*;

    fn needed(name: &str) -> Requirement {
        Requirement::write(Resource::Service, name)
    }

    #[test]
    fn decisions_are_cached_per_token_and_oldest_are_evicted() {
        let verdicts = AclCache::default();
        let (one, two) = (Credential::new("one"), Credential::new("two"));
        let last = |of: &Credential, names: &[&str]| {
            verdicts.last(of, &names.iter().map(|name| needed(name)).collect::<Vec<_>>())
        };
        verdicts.insert(&one, &[needed("web"), needed("db")], &vec![None, None]);
        assert_eq!(last(&one, &["web"]), Some(vec![None]));
        assert_eq!(last(&one, &["db", "web"]), Some(vec![None, None]), "the same requirements in another list");
        assert_eq!(last(&two, &["web"]), None, "another token");
        assert_eq!(last(&one, &["web", "api"]), None, "one requirement is not cached");
        let denied = Some(ApiError::permission_denied("no"));
        verdicts.insert(&one, &[needed("web")], &vec![denied.clone()]);
        assert_eq!(last(&one, &["web", "db"]), Some(vec![denied, None]), "the permission was revoked");
        for number in 0..2 * VERDICTS_MAX {
            verdicts.insert(&two, &[needed(&number.to_string())], &vec![None]);
        }
        assert_eq!(last(&one, &["web"]), None);
        assert_eq!(last(&two, &[&(2 * VERDICTS_MAX - 1).to_string()]), Some(vec![None]));
        let generations = verdicts.generations.lock();
        assert!(generations.young.len() + generations.old.len() <= 2 * VERDICTS_MAX);
    }
}
