//! A work queue of objects.
//!
//! Invariants
//! - An object is queued at most once, so the queue is no longer than the list of objects.
//! - An object is reconciled by one future at a time. One that is added meanwhile is reconciled again afterwards.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lictor_gateway_api::{Kind, ObjectKey};
use lictor_runtime::Backoff;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::supervisor::Reconciles;

/// Between the failed reconciles of one object.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(5) };

/// The objects that await a reconcile.
#[derive(Default)]
pub(super) struct Queue {
    entries: Mutex<Entries>,
    added: Notify,
}

#[derive(Default)]
struct Entries {
    order: VecDeque<ObjectKey>,
    phases: BTreeMap<ObjectKey, Phase>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Queued,
    /// Being reconciled, or in the delay after that.
    Busy,
    /// Busy, and added since.
    Stale,
}

impl Queue {
    pub(super) fn add(&self, key: &ObjectKey) {
        let mut entries = self.entries();
        match entries.phases.get_mut(key) {
            Some(Phase::Queued) => {}
            Some(phase) => *phase = Phase::Stale,
            None => {
                entries.phases.insert(key.clone(), Phase::Queued);
                // A Gateway does not wait behind its thousands of routes.
                let position = if key.kind == Kind::Gateway { 0 } else { entries.order.len() };
                entries.order.insert(position, key.clone());
                self.added.notify_one();
            }
        }
    }

    /// Runs up to `limit` reconciles at once, and retries those that fail. One that succeeds returns the least delay
    /// before the next one of its object. Never returns.
    pub(super) async fn run<E: Error + 'static, Reconcile: Future<Output = Result<Duration, E>>>(
        &self,
        controller: &'static str,
        limit: usize,
        reconcile: impl Fn(ObjectKey) -> Reconcile,
    ) {
        let (mut running, mut delayed) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut failing: BTreeMap<ObjectKey, Reconciles> = BTreeMap::new();
        loop {
            while running.len() < limit
                && let Some(key) = self.start()
            {
                let new = || Reconciles::of_namespace(controller, BACKOFF, &key.namespace);
                let (reconciles, work) = (failing.remove(&key).unwrap_or_else(new), reconcile(key.clone()));
                running.push(async move {
                    let delay = reconciles.run(work).await.ok();
                    (key, reconciles, delay)
                });
            }
            tokio::select! {
                Some((key, reconciles, delay)) = running.next() => {
                    let delay = delay.unwrap_or_else(|| {
                        let backoff = reconciles.backoff();
                        failing.insert(key.clone(), reconciles);
                        self.add(&key);
                        backoff
                    });
                    delayed.push(async move {
                        if !delay.is_zero() {
                            sleep(delay).await;
                        }
                        key
                    });
                }
                Some(key) = delayed.next() => self.finish(&key),
                () = self.added.notified() => {}
            }
            // A reconcile with nothing to write never waits, and the other controllers share this task.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn start(&self) -> Option<ObjectKey> {
        let mut entries = self.entries();
        let key = entries.order.pop_front()?;
        entries.phases.insert(key.clone(), Phase::Busy);
        Some(key)
    }

    fn finish(&self, key: &ObjectKey) {
        let phase = self.entries().phases.remove(key);
        if phase == Some(Phase::Stale) {
            self.add(key);
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn gateways_go_first_within_the_limit_and_failures_and_additions_run_again() {
        let (queue, started, began) = (Queue::default(), Mutex::new(Vec::new()), Instant::now());
        let key = |kind, name: &str| ObjectKey::new(kind, "shop", name);
        for name in ["a", "b", "a", "failing"] {
            queue.add(&key(Kind::HttpRoute, name));
        }
        queue.add(&key(Kind::Gateway, "edge"));
        let reconcile = |key: ObjectKey| {
            let (queue, started) = (&queue, &started);
            async move {
                let is_first = !started.lock().unwrap().iter().any(|(name, _)| *name == key.name);
                started.lock().unwrap().push((key.name.clone(), began.elapsed().as_secs()));
                if is_first && key.name == "edge" {
                    queue.add(&key);
                    queue.add(&key);
                }
                sleep(Duration::from_secs(1)).await;
                if is_first && key.name == "failing" { Err(std::fmt::Error) } else { Ok(Duration::from_secs(5)) }
            }
        };
        run_for(Duration::from_secs(60), queue.run("queue test", 2, reconcile)).await;
        let expected = [("edge", 0), ("a", 0), ("b", 1), ("failing", 1), ("failing", 2), ("edge", 6)];
        assert_eq!(*started.lock().unwrap(), expected.map(|(name, second)| (name.to_owned(), second)));
    }
}
