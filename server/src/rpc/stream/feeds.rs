//! The topics that have subscribers: evaluates them when their state changes, and marks the subscribers.
//!
//! Invariants
//! - A feed exists exactly as long as it has a subscriber.
//! - A lane yields after [`BATCH`] units of work, so a write waits for a few sessions and not for a complete fan-out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lictor_rpc::limits::offload;
use lictor_rpc::stream::Topic;
use lictor_state::Store;
use lictor_state::access::Audience;
use lictor_state::watches::Watch;
use lictor_types::{Index, Query};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use super::Subscriber;
use super::topics::{self, Access, Priority, Versions};
use crate::datacenter::ServerDatacenter;
use crate::policy_hold::{self, Held};

/// The time between two evaluations of a changing topic is the minimum, plus a little for each subscriber.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The minimum for a scope of routes, whose evaluation costs only what has changed.
const SCOPE_INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_PER_SUBSCRIBER: Duration = Duration::from_micros(300);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Units of work between two yields. Waking a session is one.
const BATCH: usize = 48;
/// An evaluation counts as this many.
const EVALUATION_UNITS: usize = 4;

/// Identifies a feed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The encoded topic.
    pub(super) topic: Arc<[u8]>,
    pub(super) readers: Readers,
}

/// Whose result a feed holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readers {
    Shared(Audience),
    /// One stream's, under the permissions that it had after this many changes.
    Private {
        subscriber: u64,
        generation: u64,
    },
}

/// A stream's id, and that of one of its subscriptions.
type SubscriptionId = (u64, u32);
/// The subscriptions to mark after an evaluation.
type Marked = Vec<(Arc<Subscriber>, u32)>;

/// One topic for one set of readers.
pub(super) struct Feed {
    pub(super) key: Key,
    pub(super) topic: Topic,
    pub(super) priority: Priority,
    /// Authorized for the first subscriber. All its readers get the same result.
    access: Access,
    state: Mutex<FeedState>,
    /// Ends the wait for a change, because a subscriber needs a newer value or the last one has left.
    interrupt: Notify,
}

#[derive(Default)]
struct FeedState {
    value: Option<Value>,
    subscribers: BTreeMap<SubscriptionId, Arc<Subscriber>>,
    /// Those who wait for the next evaluation, even if it changes nothing.
    waiting: BTreeSet<SubscriptionId>,
}

/// The result of an evaluation.
#[derive(Clone)]
pub(super) struct Value {
    pub(super) history: Versions,
    /// The indexes of the state before and after the evaluation.
    not_before: Index,
    pub(super) not_after: Index,
}

/// What makes a feed due again.
enum Trigger {
    /// A change of what its value depends on.
    Change(Watch),
    /// The possible end of the policy hold.
    Release(Watch),
}

/// All feeds of a server.
#[derive(Default)]
pub(super) struct Feeds {
    by_key: Mutex<BTreeMap<Key, Arc<Feed>>>,
    lanes: [Lane; Priority::ALL.len()],
}

/// The feeds that wait for their first evaluation.
#[derive(Default)]
struct Lane {
    added: Mutex<Vec<Arc<Feed>>>,
    has_added: Notify,
}

impl Feeds {
    /// Adds a subscription to the feed `key`, which is created if needed, and marks it.
    pub(super) fn join(
        &self,
        key: Key,
        topic: Topic,
        access: Access,
        subscriber: &Arc<Subscriber>,
        id: u32,
    ) -> Arc<Feed> {
        let mut by_key = self.by_key.lock();
        let mut is_new = false;
        let feed = by_key.entry(key).or_insert_with_key(|key| {
            is_new = true;
            let (key, priority) = (key.clone(), access.priority());
            Arc::new(Feed { key, topic, priority, access, state: Mutex::default(), interrupt: Notify::new() })
        });
        feed.state.lock().subscribers.insert((subscriber.id, id), Arc::clone(subscriber));
        if is_new {
            let lane = &self.lanes[feed.priority as usize];
            lane.added.lock().push(Arc::clone(feed));
            lane.has_added.notify_one();
        }
        subscriber.mark(feed.priority, id);
        Arc::clone(feed)
    }

    pub(super) fn leave(&self, feed: &Feed, subscription: SubscriptionId) {
        let mut by_key = self.by_key.lock();
        let mut state = feed.state.lock();
        state.waiting.remove(&subscription);
        if state.subscribers.remove(&subscription).is_some() && state.subscribers.is_empty() {
            by_key.remove(&feed.key);
            feed.interrupt.notify_one();
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.by_key.lock().len()
    }

    /// Evaluates the feeds of one priority until cancelled.
    pub(super) async fn run(&self, priority: Priority, datacenter: &ServerDatacenter) {
        let lane = &self.lanes[priority as usize];
        let (mut waiting, mut work) = (FuturesUnordered::new(), Work::default());
        loop {
            let (feed, mut rested, has_changed) = tokio::select! {
                biased;
                () = lane.has_added.notified() => {
                    let now = Instant::now();
                    waiting.extend(lane.added.lock().drain(..).map(|feed| until_due(feed, None, now)));
                    continue;
                }
                Some(due) = waiting.next() => due,
            };
            let subscribers = feed.state.lock().subscribers.len();
            if subscribers == 0 {
                continue;
            }
            if has_changed && priority != Priority::Security {
                rested = Instant::now() + interval(&feed.access, subscribers);
            }
            let evaluated = offload::run(priority == Priority::Expensive, || feed.evaluate(datacenter)).await;
            // An overloaded server has waited for seconds already. Without a trigger, the feed is due again at once.
            let (trigger, marked) = evaluated.map_or((None, Vec::new()), |(trigger, marked)| (Some(trigger), marked));
            for (subscriber, id) in marked {
                subscriber.mark(priority, id);
                work.add(1).await;
            }
            work.add(EVALUATION_UNITS).await;
            waiting.push(until_due(feed, trigger, rested));
        }
    }
}

impl Feed {
    /// The value, if it includes the state at `floor`. Otherwise the subscription is marked when it does.
    pub(super) fn value(&self, floor: Index, subscription: SubscriptionId) -> Option<Value> {
        let mut state = self.state.lock();
        match &state.value {
            Some(value) if value.not_before >= floor => return Some(value.clone()),
            Some(_) => self.interrupt.notify_one(),
            None => {}
        }
        state.waiting.insert(subscription);
        None
    }

    /// Updates the value, unless policy is held. Returns the next trigger, and the subscriptions to mark.
    fn evaluate(&self, datacenter: &ServerDatacenter) -> (Trigger, Marked) {
        match self.update(datacenter) {
            Ok((watch, marked)) => (Trigger::Change(watch), marked),
            // A release just before this watch is noticed at the next check.
            Err(Held { .. }) => {
                let release = datacenter.published.watch(&Query::KvGet(policy_hold::SYNCED_KEY.to_owned()));
                (Trigger::Release(release), Vec::new())
            }
        }
    }

    fn update(&self, datacenter: &ServerDatacenter) -> Result<(Watch, Marked), Held> {
        let (published, hold) = (&datacenter.published, &datacenter.options.policy_hold);
        let is_guarded = hold.is_possible() && self.access.is_policy();
        let admitted = is_guarded.then(|| hold.admit(published)).transpose()?;

        datacenter.server_metrics.queries.increment();
        let mut watch = published.watches().empty();
        let not_before = published.look(Store::index);
        // Only this feed's lane writes the value, so the lock need not be held while encoding.
        let before = self.state.lock().value.as_ref().map(|value| value.history.clone());
        let history = topics::evaluate(published, (&self.topic, &self.access), before.as_ref(), &mut watch);
        let not_after = published.look(Store::index);
        if let Some(admitted) = admitted {
            hold.confirm(published, admitted)?;
        }

        let has_changed = before.is_none_or(|before| before.version() != history.version());
        let mut state = self.state.lock();
        state.value = Some(Value { history, not_before, not_after });
        let waiting = std::mem::take(&mut state.waiting);
        let mark = |(subscription, subscriber): (&SubscriptionId, _)| (Arc::clone(subscriber), subscription.1);
        let marked = if has_changed {
            state.subscribers.iter().map(mark).collect()
        } else {
            waiting.iter().filter_map(|it| state.subscribers.get_key_value(it)).map(mark).collect()
        };
        Ok((watch, marked))
    }
}

/// Completes when the feed is interrupted, or has changed and `rested` has passed. Returns whether it has changed.
async fn until_due(feed: Arc<Feed>, trigger: Option<Trigger>, rested: Instant) -> (Arc<Feed>, Instant, bool) {
    let Some(mut trigger) = trigger else { return (feed, rested, false) };
    let changed = async {
        match &mut trigger {
            Trigger::Change(watch) => watch.changed().await,
            Trigger::Release(watch) => {
                let _either = timeout(policy_hold::CHECK_INTERVAL, watch.changed()).await;
            }
        }
        if Instant::now() < rested {
            sleep_until(rested).await;
        }
    };
    let has_changed = tokio::select! {
        biased;
        () = changed => true,
        () = feed.interrupt.notified() => false,
    };
    (feed, rested, has_changed)
}

fn interval(access: &Access, subscribers: usize) -> Duration {
    let minimum = if matches!(access, Access::Scope(_)) { SCOPE_INTERVAL_MIN } else { INTERVAL_MIN };
    (minimum + INTERVAL_PER_SUBSCRIBER.saturating_mul(subscribers as u32)).min(INTERVAL_MAX)
}

/// Counts a lane's work since its last yield.
#[derive(Default)]
struct Work(usize);

impl Work {
    async fn add(&mut self, units: usize) {
        self.0 += units;
        if self.0 >= BATCH {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }
}
