//! A client's subscriptions and their latest values. Its only I/O is that of a [`TopicStore`].

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_types::encoding::{self, DecodeError};
use lictor_types::{ApiError, Credential, Index, Read};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::patch::Patch;
use super::saved::{RestoredTopics, SavedTopic, TopicStore};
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
    store: Option<Arc<dyn TopicStore>>,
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
    /// Replaces `records` for a scope, unless the store needs them.
    scope: Option<SharedRows>,
    /// The servers' version of `records`; `None` if they did not come from a stream.
    version: Option<u64>,
    /// Whether the value is that of the previous process, and no server has responded since.
    is_restored: bool,
}

impl Subscriptions {
    pub(crate) fn new(token: Arc<ArcSwap<Credential>>) -> Arc<Self> {
        Arc::new(Self { token, changed: Notify::new(), table: Mutex::default(), store: None })
    }

    /// Begins with the values in `store`, and saves every later one there.
    pub(crate) fn restore(token: Arc<ArcSwap<Credential>>, store: Arc<dyn TopicStore>) -> (Arc<Self>, RestoredTopics) {
        let stored = store.load();
        let subscriptions =
            Arc::new(Self { token, changed: Notify::new(), table: Mutex::default(), store: Some(store) });

        let mut held = Vec::new();
        for bytes in stored {
            // The subscribers of an unreadable value wait for a server.
            let Ok(saved) = encoding::decode::<SavedTopic>(&bytes) else { continue };
            let Ok(records) = saved.records() else { continue };

            let subscription = subscriptions.add(saved.topic.as_slice().into(), None);
            if let Some((_, id)) = &subscription.owner {
                subscriptions.update(*id, saved.index, |entry| {
                    entry.set(Arc::new(records), None);
                    entry.is_restored = true;
                });
            }
            held.push(subscription);
        }

        (Arc::clone(&subscriptions), RestoredTopics { subscriptions, _held: held })
    }

    pub(super) fn has_restored_value(&self) -> bool {
        self.table.lock().entries.values().any(|entry| entry.is_restored)
    }

    pub(crate) fn subscribe(self: &Arc<Self>, topic: &Topic) -> Subscription {
        self.add(compact(topic).into(), matches!(topic, Topic::Routes(_)).then(SharedRows::default))
    }

    fn add(self: &Arc<Self>, topic: Arc<[u8]>, scope: Option<SharedRows>) -> Subscription {
        let Table { ids, entries, last_id, .. } = &mut *self.table.lock();
        // Only a restored scope is in `ids`. Its followers have entries of their own, which begin with its rows.
        let restored = scope.as_ref().and(ids.get(&topic)).and_then(|id| entries.get(id));
        let restored = restored.map(|entry| Arc::clone(&entry.records));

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
            is_restored: false,
        });
        if let (Some(rows), Some(records)) = (&scope, restored)
            && rows.lock().patch(&[Patch::snapshot(&records)]).is_ok()
        {
            entry.set(records, None);
        }

        entry.handles += 1;
        let mut events = entry.events.subscribe();
        events.mark_changed();
        Subscription { events, owner: Some((Arc::clone(self), id)), scope }
    }

    fn release(&self, id: u32) {
        let Table { ids, entries, .. } = &mut *self.table.lock();
        let Some(entry) = entries.get_mut(&id) else { return };
        entry.handles -= 1;
        if entry.handles > 0 {
            return;
        }

        let topic = Arc::clone(&entry.topic);
        if entry.scope.is_none() {
            ids.remove(&topic);
        }
        entries.remove(&id);
        self.changed.notify_one();

        if let Some(store) = &self.store
            && entries.values().all(|other| other.topic != topic)
        {
            store.forget(&topic);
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
            let mut records = Arc::clone(&entry.records);
            if entry.scope.is_none() || self.store.is_some() {
                patches.iter().try_for_each(|patch| patch.apply(Arc::make_mut(&mut records)))?;
                self.save(entry, index, &records);
            }

            let Some(rows) = &entry.scope else {
                entry.set(records, Some(version));
                return Ok(());
            };
            rows.lock().patch(patches)?;
            entry.version = Some(version);
            entry.records = Arc::clone(&records);
            entry.events.send_replace(Some(Event::Value(records)));
            Ok(())
        })
        .unwrap_or(Ok(()))
    }

    /// Applies the result of the topic's blocking query.
    pub(crate) fn replace(&self, id: u32, topic: &Topic, read: Read) {
        let records = Arc::new(topic.records(read.index, read.answer, read.filtered_by_acls));
        self.update(id, read.index, |entry| {
            self.save(entry, read.index, &records);
            entry.set(records, None);
        });
    }

    /// Saves the next value of `entry`. It comes before the event, so that a restart undoes nothing that has applied.
    fn save(&self, entry: &Entry, index: Index, records: &Arc<Records>) {
        let Some(store) = &self.store else { return };

        let is_saved = matches!(&*entry.events.borrow(), Some(Event::Value(current)) if current == records);
        if !is_saved {
            store.save(&entry.topic, &SavedTopic::encode(&entry.topic, index, records));
        }
    }

    /// Reports that the subscription gets no values for now.
    pub(crate) fn interrupt(&self, id: u32, event: Event) {
        self.update(id, Index(0), |entry| entry.publish(event));
    }

    fn update<T>(&self, id: u32, index: Index, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut table = self.table.lock();
        table.newest = table.newest.max(index);

        let entry = table.entries.get_mut(&id)?;
        entry.is_restored = false;
        Some(change(entry))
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lictor_types::Query;

    use super::*;

    #[derive(Default)]
    struct Store(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);

    impl TopicStore for Store {
        fn save(&self, topic: &[u8], saved: &[u8]) {
            self.0.lock().insert(topic.into(), saved.into());
        }

        fn forget(&self, topic: &[u8]) {
            self.0.lock().remove(topic);
        }

        fn load(&self) -> Vec<Vec<u8>> {
            self.0.lock().values().cloned().collect()
        }
    }

    fn start(store: &Arc<Store>) -> (Arc<Subscriptions>, RestoredTopics) {
        Subscriptions::restore(Arc::new(ArcSwap::from_pointee(Credential::anonymous())), Arc::clone(store) as _)
    }

    fn row(is_snapshot: bool, name: &str) -> Patch {
        Patch::new(is_snapshot, [(name.as_bytes(), Some(&b"value"[..]))].into_iter())
    }

    #[test]
    fn next_process_begins_with_the_last_values_and_their_index() {
        let routes = Topic::Routes(lictor_types::route_table::Scope::service("shop", "web"));
        for topic in [Topic::Query(Query::CaRoots), routes] {
            let store = Arc::new(Store::default());
            let (first, _) = start(&store);
            let _subscription = first.subscribe(&topic);
            first.patch(1, Index(5), 1, &[row(true, "a")]).unwrap();
            first.patch(1, Index(9), 2, &[row(false, "b")]).unwrap();

            let (second, restored) = start(&store);
            let mut subscription = second.subscribe(&topic);
            let Some(Event::Value(records)) = subscription.next().now_or_never() else { panic!("{topic}: no value") };
            assert_eq!(Vec::from_iter(records.keys()), [b"a", b"b"]);
            assert_eq!((second.newest(), restored.are_current()), (Some(Index(9)), false));

            second.patch(1, Index(10), 3, &[row(true, "c")]).unwrap();
            assert!(restored.are_current());

            drop(restored);
            assert_eq!(store.load().len(), 1, "it still has a subscriber");
            drop(subscription);
            assert!(store.load().is_empty());
        }
    }
}
