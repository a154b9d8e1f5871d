//! Lets large conditional writes of one key through one at a time.
//!
//! Concurrent ones would all be in the log before the first is applied. In sequence, the leader sees that the others
//! have lost, and logs no value of theirs. Only space depends on this: the state store still decides each write.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// After this long, a write goes on beside the others.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A queue for each key that has such a write in flight.
#[derive(Default)]
pub(crate) struct ContestedKeys(Mutex<BTreeMap<String, Weak<Semaphore>>>);

impl ContestedKeys {
    /// Waits for the earlier writes of `key`. Later ones wait until the permit is dropped.
    pub(super) async fn acquire(&self, key: &str) -> Option<OwnedSemaphorePermit> {
        tokio::time::timeout(WAIT_MAX, self.queue(key).acquire_owned()).await.ok()?.ok()
    }

    fn queue(&self, key: &str) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(key).and_then(Weak::upgrade) {
            return queue;
        }

        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(key.to_owned(), Arc::downgrade(&queue));
        queue
    }
}
