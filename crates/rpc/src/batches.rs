//! Adaptive batching: items that arrive while a batch is in flight are sent together in the next one.
//!
//! A batch costs far more than an item, so only one is in flight unless it is slow. There is no linger time: a single
//! item is sent immediately, and batches grow with load.
//!
//! Invariant
//! - An item joins a batch that is sent after it arrived, never one that is already in flight.

use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Limits on batch size and concurrency.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// Maximum batches in flight.
    pub in_flight: usize,
    /// Once a batch has been in flight for this long, the next is sent concurrently. With distant servers or slow
    /// disks, items would otherwise wait for two batches instead of one. After a full batch the next is sent without
    /// this delay.
    pub beside_after: Duration,
    /// Maximum items per batch.
    pub pieces: usize,
    /// Maximum bytes per batch; a single item may exceed it.
    pub bytes: usize,
}

/// Receives items until all senders are dropped, and sends each batch with `send`.
pub async fn send_in_batches<T, F>(
    mut waiting: mpsc::Receiver<T>,
    limits: BatchLimits,
    size: impl Fn(&T) -> usize,
    send: impl Fn(Vec<T>) -> F,
) where
    F: Future<Output = ()>,
{
    let mut in_flight = FuturesUnordered::new();
    // The first item of the next batch, and the earliest time at which that batch may overlap others.
    let (mut first, mut beside) = (None, Instant::now());
    loop {
        let has_capacity = in_flight.len() < limits.in_flight;
        let is_free = in_flight.is_empty() || has_capacity && Instant::now() >= beside;
        let Some(begin) = first.take_if(|_| is_free) else {
            tokio::select! {
                biased;
                _ = in_flight.next(), if !in_flight.is_empty() => {}
                () = sleep_until(beside), if has_capacity && first.is_some() => {}
                piece = waiting.recv(), if has_capacity && first.is_none() => match piece {
                    Some(piece) => first = Some(piece),
                    None => break,
                },
            }
            continue;
        };
        // Yield so that runnable tasks can add their items to this batch. This is free on an idle agent.
        tokio::task::yield_now().await;
        let mut bytes = size(&begin);
        let mut batch = vec![begin];
        while let Ok(next) = waiting.try_recv() {
            bytes += size(&next);
            if batch.len() == limits.pieces || bytes > limits.bytes {
                first = Some(next);
                break;
            }
            batch.push(next);
        }
        beside = Instant::now() + if first.is_some() { Duration::ZERO } else { limits.beside_after };
        in_flight.push(send(batch));
    }
    while in_flight.next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    const LIMITS: BatchLimits =
        BatchLimits { in_flight: 3, beside_after: Duration::from_millis(10), pieces: 4, bytes: 10 };

    /// Returns the send time and item count of each batch, given how long a batch `takes` and each item's arrival time
    /// and size. Times are in milliseconds.
    async fn batches(takes: u64, pieces: &[(u64, usize)]) -> Vec<(u128, usize)> {
        let (begun, sent) = (Instant::now(), Mutex::new(Vec::new()));
        let (sender, waiting) = mpsc::channel(64);
        let come = async move {
            for (at, bytes) in pieces {
                sleep_until(begun + Duration::from_millis(*at)).await;
                sender.send(*bytes).await.unwrap();
            }
        };
        let send = |batch: Vec<usize>| {
            sent.lock().push((begun.elapsed().as_millis(), batch.len()));
            tokio::time::sleep(Duration::from_millis(takes))
        };
        tokio::join!(come, send_in_batches(waiting, LIMITS, |bytes| *bytes, send));
        sent.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn queued_items_are_batched_within_limits() {
        assert_eq!(batches(100, &[(0, 1); 14]).await, [(0, 4), (0, 4), (0, 4), (100, 2)]);
        assert_eq!(batches(100, &[(0, 4); 5]).await, [(0, 2), (0, 2), (0, 1)]);
        // An oversized item is sent alone.
        assert_eq!(batches(100, &[(0, 4), (0, 40), (0, 4)]).await, [(0, 1); 3]);
        assert_eq!(batches(100, &[]).await, []);
    }

    #[tokio::test(start_paused = true)]
    async fn fast_batches_are_serial_and_single_item_is_sent_immediately() {
        let pieces = [0, 1, 2, 3, 5, 30].map(|at| (at, 1));
        assert_eq!(batches(4, &pieces).await, [(0, 1), (4, 3), (8, 1), (30, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_batch_does_not_delay_later_items() {
        let pieces = [0, 1, 2, 11, 25, 35].map(|at| (at, 1));
        assert_eq!(batches(100, &pieces).await, [(0, 1), (10, 2), (20, 1), (100, 2)]);
    }
}
