//! Singleflight for DNS. Concurrent queries for one name share the next RPC, never one already in flight.
//!
//! A client agent has no state and must query a server. While one read of a name is in flight, further queries wait for
//! the next read, which starts when that one completes. A name thus costs one RPC at a time, under any load.
//!
//! Invariants
//! - A read serves only queries that arrived before it started, so sharing never makes a response staler.
//! - Each question has at most two reads, one of them in flight. A read is cancelled when it has no waiters.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;

/// Map size at which entries without waiters are purged.
const FLIGHTS_MAX: usize = 2048;

type Read<T> = BoxFuture<'static, T>;

/// Reads that are in flight or queued, by key.
pub(crate) struct Singleflight<T: Clone> {
    flights: Mutex<HashMap<Box<[u8]>, Call<T>>>,
}

struct Call<T: Clone> {
    begun: Arc<AtomicBool>,
    read: WeakShared<Read<T>>,
}

impl<T: Clone> Default for Singleflight<T> {
    fn default() -> Self {
        Self { flights: Mutex::default() }
    }
}

impl<T: Clone + Send + Sync + 'static> Singleflight<T> {
    /// Joins the queued read of `key`, or queues `read` if there is none.
    pub(crate) fn join(&self, key: &[u8], read: impl FnOnce() -> Read<T>) -> Shared<Read<T>> {
        let mut flights = self.flights.lock();
        let newest = flights.get(key).and_then(|flight| Some((flight.begun.clone(), flight.read.upgrade()?)));
        let before = match newest {
            Some((begun, read)) if !begun.load(Ordering::SeqCst) => return read,
            Some((_, read)) => Some(read),
            None => None,
        };
        let begun = Arc::new(AtomicBool::new(false));
        let (begins, read) = (Arc::clone(&begun), read());
        let shared = async move {
            if let Some(before) = before {
                before.await;
            }
            begins.store(true, Ordering::SeqCst);
            read.await
        }
        .boxed()
        .shared();
        if flights.len() >= FLIGHTS_MAX {
            flights.retain(|_, flight| flight.read.upgrade().is_some());
        }
        if let Some(read) = shared.downgrade() {
            flights.insert(key.into(), Call { begun, read });
        }
        shared
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use tokio::sync::Semaphore;

    use super::*;

    /// Reads that complete when released. Each returns its start order.
    struct Reads {
        begun: Arc<AtomicU64>,
        gate: Arc<Semaphore>,
        flights: Singleflight<u64>,
    }

    impl Reads {
        fn new() -> Self {
            Self { begun: Arc::default(), gate: Arc::new(Semaphore::new(0)), flights: Singleflight::default() }
        }

        fn get(&self, key: &str) -> Shared<Read<u64>> {
            self.flights.join(key.as_bytes(), || {
                let (begun, gate) = (self.begun.clone(), self.gate.clone());
                async move {
                    let number = begun.fetch_add(1, Ordering::SeqCst) + 1;
                    gate.acquire().await.unwrap().forget();
                    number
                }
                .boxed()
            })
        }
    }

    #[tokio::test]
    async fn queries_during_read_share_next_read() {
        let reads = Reads::new();
        let mut first = reads.get("a");
        let together = reads.get("a");
        assert!((&mut first).now_or_never().is_none());
        assert_eq!(reads.begun.load(Ordering::SeqCst), 1);
        let late = [reads.get("a"), reads.get("a"), reads.get("a")];
        for mut late in late.clone() {
            assert!((&mut late).now_or_never().is_none());
        }
        assert_eq!(reads.begun.load(Ordering::SeqCst), 1, "a second read while one was under way");
        reads.gate.add_permits(2);
        assert_eq!((first.await, together.await), (1, 1));
        for late in late {
            assert_eq!(late.await, 2, "an answer that is older than the question");
        }
        assert_eq!(reads.begun.load(Ordering::SeqCst), 2);
        reads.gate.add_permits(1);
        assert_eq!(reads.get("a").await, 3, "an answer that was there before the question");
    }

    #[tokio::test]
    async fn other_keys_and_cancelled_reads_do_not_block() {
        let reads = Reads::new();
        let mut given_up = reads.get("a");
        assert!((&mut given_up).now_or_never().is_none());
        let mut waiting = reads.get("a");
        drop(given_up);
        assert!((&mut waiting).now_or_never().is_none());
        let mut other = reads.get("b");
        assert!((&mut other).now_or_never().is_none());
        assert_eq!(reads.begun.load(Ordering::SeqCst), 2);
        reads.gate.add_permits(3);
        assert_eq!(waiting.await, 3);
        assert_eq!(other.await, 2);
        let mut alone = reads.get("c");
        assert!((&mut alone).now_or_never().is_none());
        drop(alone);
        reads.gate.add_permits(1);
        assert_eq!(reads.get("c").await, 5, "a read without waiters was not dropped");
        for number in 0..3 * FLIGHTS_MAX {
            drop(reads.get(&number.to_string()));
        }
        assert!(reads.flights.flights.lock().len() <= FLIGHTS_MAX);
    }
}
