//! A client's subscriptions and their latest values. Does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_types::encoding::DecodeError;
use lictor_types::{ApiError, Credential, Index, Read};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::patch::Patch;
use super::scope::SharedRows;
use super::topic::compact;
use super::wire::Subscribe;
use super::{Records, Topic};

/// The state of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The topic's value.
    Value(Arc<Records>),
    /// The server rejected the subscription. It is retried with a backoff.
    Rejected(ApiError),
    /// The server does not stream the topic, and no query yields it. A value follows once a server does.
    Unsupported,
}

/// Follows one topic until dropped.
pub struct Subscription {
    events: watch::Receiver<Option<Event>>,
    owner: Option<(Arc<Subscriptions>, u32)>,
    /// Where the changes of a [`Topic::Routes`] arrive. Its events have no records.
    pub(super) scope: Option<SharedRows>,
}

impl Subscription {
    /// Returns the current state if there is one, and afterwards the latest state after each change. Cancel-safe.
    pub async fn next(&mut self) -> Event {
        while self.events.changed().await.is_ok() {
            if let Some(event) = &*self.events.borrow_and_update() {
                return event.clone();
            }
        }
        std::future::pending().await
    }

    /// The current state; `None` until a server has responded.
    pub fn current(&self) -> Option<Event> {
        self.events.borrow().clone()
    }

    /// A subscription whose events come from the returned sender.
    #[cfg(any(test, feature = "testing"))]
    pub fn fake() -> (watch::Sender<Option<Event>>, Self) {
        let (sender, events) = watch::channel(None);
        (sender, Self { events, owner: None, scope: None })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some((owner, id)) = &self.owner {
            owner.release(*id);
        }
    }
}

/// All subscriptions of one token. Only the stream's task sets their values.
pub(crate) struct Subscriptions {
    pub(crate) token: Arc<ArcSwap<Credential>>,
    /// Notified when a topic is added or removed.
    pub(crate) changed: Notify,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// By encoded topic.
    ids: BTreeMap<Arc<[u8]>, u32>,
    entries: BTreeMap<u32, Entry>,
    /// Ids are not reused, so a late update cannot reach another topic.
    last_id: u32,
    /// No value is newer than the state at this index.
    newest: Index,
}

struct Entry {
    topic: Arc<[u8]>,
    handles: usize,
    events: watch::Sender<Option<Event>>,
    records: Arc<Records>,
    /// Replaces `records` for a scope.
    scope: Option<SharedRows>,
    /// The servers' version of `records`; `None` if they did not come from a stream.
    version: Option<u64>,
}

impl Subscriptions {
    pub(crate) fn new(token: Arc<ArcSwap<Credential>>) -> Arc<Self> {
        Arc::new(Self { token, changed: Notify::new(), table: Mutex::default() })
    }

    pub(crate) fn subscribe(self: &Arc<Self>, topic: &Topic) -> Subscription {
        let scope = matches!(topic, Topic::Routes(_)).then(SharedRows::default);
        let topic: Arc<[u8]> = compact(topic).into();
        let Table { ids, entries, last_id, .. } = &mut *self.table.lock();
        let mut new_id = || {
            self.changed.notify_one();
            *last_id = last_id.wrapping_add(1);
            *last_id
        };
        let id = if scope.is_some() { new_id() } else { *ids.entry(Arc::clone(&topic)).or_insert_with(new_id) };
        let entry = entries.entry(id).or_insert_with(|| Entry {
            topic,
            handles: 0,
            events: watch::Sender::new(None),
            records: Arc::default(),
            scope: scope.clone(),
            version: None,
        });
        entry.handles += 1;
        let mut events = entry.events.subscribe();
        events.mark_changed();
        Subscription { events, owner: Some((Arc::clone(self), id)), scope }
    }

    fn release(&self, id: u32) {
        let Table { ids, entries, .. } = &mut *self.table.lock();
        let Some(entry) = entries.get_mut(&id) else { return };
        entry.handles -= 1;
        if entry.handles == 0 {
            ids.remove(&entry.topic);
            entries.remove(&id);
            self.changed.notify_one();
        }
    }

    /// The ids in ascending order, which is the order of subscription.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.table.lock().entries.keys().copied().collect()
    }

    /// The request for a subscription; `None` if it was dropped.
    pub(crate) fn request(&self, id: u32) -> Option<Subscribe> {
        self.table.lock().entries.get(&id).map(|entry| Subscribe::new(id, entry.topic.to_vec(), entry.version))
    }

    /// The index of the newest state that a value came from, if any did.
    pub(crate) fn newest(&self) -> Option<Index> {
        Some(self.table.lock().newest).filter(|index| index.0 > 0)
    }

    /// Applies an update of the stream.
    ///
    /// # Errors
    /// A patch is invalid. The value stays, and the next subscription requests a snapshot.
    pub(crate) fn patch(&self, id: u32, index: Index, version: u64, patches: &[Patch]) -> Result<(), DecodeError> {
        self.update(id, index, |entry| {
            entry.version = None;
            if let Some(rows) = &entry.scope {
                rows.lock().patch(patches)?;
                entry.version = Some(version);
                entry.events.send_replace(Some(Event::Value(Arc::clone(&entry.records))));
                return Ok(());
            }
            let mut records = Arc::clone(&entry.records);
            patches.iter().try_for_each(|patch| patch.apply(Arc::make_mut(&mut records)))?;
            entry.set(records, Some(version));
            Ok(())
        })
        .unwrap_or(Ok(()))
    }

    /// Applies the result of the topic's blocking query.
    pub(crate) fn replace(&self, id: u32, topic: &Topic, read: Read) {
        let records = Arc::new(topic.records(read.index, read.answer, read.filtered_by_acls));
        self.update(id, read.index, |entry| entry.set(records, None));
    }

    /// Reports that the subscription gets no values for now.
    pub(crate) fn interrupt(&self, id: u32, event: Event) {
        self.update(id, Index(0), |entry| entry.publish(event));
    }

    fn update<T>(&self, id: u32, index: Index, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut table = self.table.lock();
        table.newest = table.newest.max(index);
        table.entries.get_mut(&id).map(change)
    }
}

impl Entry {
    fn set(&mut self, records: Arc<Records>, version: Option<u64>) {
        if self.records != records {
            self.records = records;
        }
        self.version = version;
        self.publish(Event::Value(Arc::clone(&self.records)));
    }

    fn publish(&self, event: Event) {
        self.events.send_if_modified(|current| {
            let is_new = current.as_ref() != Some(&event);
            *current = Some(event);
            is_new
        });
    }
}
