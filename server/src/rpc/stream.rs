//! The server's end of the update stream ([`lictor_rpc::stream`]).
//!
//! ```text
//!  commit ─> watch ─> lane: pace, evaluate ─> Feed: history ─> a mark for each subscriber ─> session ─> connection
//! ```
//!
//! A [`feeds::Feed`] is one topic for one audience. Three tasks evaluate all feeds, and a session runs in the task of
//! its HTTP/2 stream.
//!
//! Invariants
//! - A feed is evaluated and encoded once per change, however many streams subscribe to it.
//! - A subscriber holds one mark per subscription and no queue, so a slow one skips values.
//! - A session checks its token before every response, so nothing is sent under permissions that were revoked.

mod addresses;
mod feeds;
mod routes;
mod session;
mod topics;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use lictor_runtime::Tasks;
use lictor_state::Store;
use lictor_state::access::{AclVersion, Rules};
use lictor_types::{ApiError, Index};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::datacenter::ServerDatacenter;
use feeds::Feeds;
use topics::Priority;

/// How often idle streams are checked for changed permissions.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Streams that a sweep checks before it lets other tasks run.
const SWEEP_BATCH: usize = 256;

type Subscribers = Mutex<BTreeMap<u64, Arc<Subscriber>>>;

/// The streams of one server.
pub(super) struct Streams {
    datacenter: Arc<ServerDatacenter>,
    feeds: Feeds,
    subscribers: Subscribers,
    /// Those of `subscribers` whose permissions also depend on the catalog.
    viewers: Subscribers,
    next_id: AtomicU64,
}

/// The part of a session that other tasks reach.
struct Subscriber {
    id: u64,
    /// The HMAC of the token; `None` for the anonymous one.
    lookup: Option<[u8; 32]>,
    /// The permissions under which its subscriptions were authorized.
    rules: Mutex<Rules>,
    /// The subscriptions that may have news, the most urgent first.
    marks: Mutex<BTreeSet<(Priority, u32)>>,
    wake: Notify,
}

impl Streams {
    /// Spawns the tasks that all streams share.
    pub(super) fn start(datacenter: Arc<ServerDatacenter>, tasks: &Tasks) -> Arc<Self> {
        let streams = Arc::new(Self {
            datacenter,
            feeds: Feeds::default(),
            subscribers: Mutex::default(),
            viewers: Mutex::default(),
            next_id: AtomicU64::new(0),
        });
        for priority in Priority::ALL {
            let streams = Arc::clone(&streams);
            tasks.spawn(async move { streams.feeds.run(priority, &streams.datacenter).await });
        }
        tasks.spawn(Arc::clone(&streams).sweep());
        streams
    }

    fn index(&self) -> Index {
        self.datacenter.published.look(Store::index)
    }

    /// The current permissions of a token.
    fn rules(&self, lookup: Option<[u8; 32]>) -> Result<Rules, ApiError> {
        let (datacenter, now) = (&self.datacenter, self.datacenter.now());
        datacenter.published.look(|store| datacenter.authorizer.resolve(store, lookup, now))
    }

    /// Has the sweep check `subscriber` after every write, if its permissions depend on the catalog.
    fn note_viewer(&self, subscriber: &Arc<Subscriber>) {
        let is_viewer = subscriber.rules.lock().depend_on_catalog();
        if is_viewer {
            self.viewers.lock().insert(subscriber.id, Arc::clone(subscriber));
        }
    }

    /// Wakes the sessions whose permissions have changed, and all of them while this server relays.
    async fn sweep(self: Arc<Self>) {
        let observe = |store: &Store| (store.index(), AclVersion::new(store));
        let (mut checked_index, mut checked_acls) = self.datacenter.published.look(observe);

        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;

            // No watch covers all changes of tokens: logins, replication and the removal of a node wake none.
            let (index, acls) = self.datacenter.published.look(observe);
            let has_state_changed = std::mem::replace(&mut checked_index, index) != index;
            let have_acls_changed = !acls.is_same(&checked_acls);
            checked_acls = acls;

            if self.datacenter.wan_relay.is_active() {
                wake_where(&self.subscribers, |_| true).await;
            } else if have_acls_changed {
                wake_where(&self.subscribers, |subscriber| self.has_outdated_rules(subscriber)).await;
            } else if has_state_changed {
                wake_where(&self.viewers, |subscriber| self.has_outdated_rules(subscriber)).await;
            }
        }
    }

    fn has_outdated_rules(&self, subscriber: &Subscriber) -> bool {
        !self.rules(subscriber.lookup).is_ok_and(|rules| rules == *subscriber.rules.lock())
    }
}

/// Wakes those of `subscribers` that are due.
async fn wake_where(subscribers: &Subscribers, is_due: impl Fn(&Subscriber) -> bool) {
    let subscribers: Vec<_> = subscribers.lock().values().cloned().collect();

    for batch in subscribers.chunks(SWEEP_BATCH) {
        for subscriber in batch {
            if is_due(subscriber) {
                subscriber.wake.notify_one();
            }
        }
        tokio::task::yield_now().await;
    }
}

impl Subscriber {
    fn mark(&self, priority: Priority, id: u32) {
        self.marks.lock().insert((priority, id));
        self.wake.notify_one();
    }
}
