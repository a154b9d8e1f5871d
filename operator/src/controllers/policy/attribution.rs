//! Which user a write is for. A repair of drift, or a write that a pod or Service causes, is the operator's own.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lictor_crds::policy::Kind;
use tokio::time::Instant;

use super::resource::Resource;
use super::snapshot::Snapshot;
use super::status::Outcome;
use crate::k8s::authors::{Authors, Change};
use crate::servers::User;

/// How long a resource is remembered after its last outcome: the API server's default lifetime of an Event.
const RETENTION: Duration = Duration::from_secs(60 * 60);

/// Looks up the users of the changes that are not synced yet.
pub(crate) struct Attribution {
    pub authors: Authors,
    /// By kind and ID.
    synced: Mutex<BTreeMap<(Kind, String), Synced>>,
}

struct Synced {
    uid: String,
    change: Change,
    at: Instant,
}

impl Attribution {
    pub(crate) fn new(authors: Authors) -> Self {
        Self { authors, synced: Mutex::default() }
    }

    /// Remembers which changes have reached the servers.
    pub(super) fn observe(&self, outcomes: &[Outcome<'_>]) {
        let at = Instant::now();
        let mut synced = self.synced();
        synced.retain(|_, it| at - it.at < RETENTION);
        for resource in outcomes.iter().filter(|it| it.synced.is_ok()).map(|it| it.resource) {
            let entry = Synced { uid: resource.uid.clone(), change: resource.change.clone(), at };
            synced.insert((resource.kind, resource.id()), entry);
        }
    }

    /// The user of the first of `resources` that has a change to sync.
    pub(super) async fn of_write(&self, resources: &[&Resource]) -> User {
        for resource in resources {
            let is_synced =
                self.synced().get(&(resource.kind, resource.id())).is_some_and(|it| it.change == resource.change);
            if !is_synced && let Some(user) = self.authors.user_of(&resource.change, Some(&resource.uid)).await {
                return User(Some(user));
            }
        }
        User::default()
    }

    /// The user who has deleted the resource `owner`, or has changed it to describe something else.
    pub(super) async fn of_deletion(&self, snapshot: &Snapshot, kind: Kind, owner: &str) -> User {
        let uid = self.synced().get(&(kind, owner.to_owned())).map(|it| it.uid.clone());
        match snapshot.resource(kind, owner).filter(|it| uid.as_ref().is_none_or(|uid| *uid == it.uid)) {
            Some(resource) => self.of_write(&[resource]).await,
            None => User(self.authors.user_of(&Change::deleted(kind, owner), uid.as_deref()).await),
        }
    }

    fn synced(&self) -> MutexGuard<'_, BTreeMap<(Kind, String), Synced>> {
        self.synced.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
