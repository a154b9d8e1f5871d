//! Per-client fair queuing for expensive reads, so that one client's flood does not delay the others.
//!
//! A source is a client address on the HTTP listener, or an agent's connection on the server port. A response whose
//! size grows with the state holds one of its source's permits from before the rows are collected until they are
//! serialized. A blocked query holds none. A client that reads slowly does not delay its other requests, but the
//! buffered response counts against its memory budget (see `memory_budget`).
//!
//! ```text
//!  requests of A: ..........──> permits of A: [ ][ ][ ][ ] ─┐
//!  requests of B: .─────────> permits of B: [ ][ ][ ][ ] ───┴─> worker threads, FIFO
//! ```
//!
//! Building a response never awaits, so permits alone would have no effect. A request that takes a permit while other
//! tasks wait for a worker therefore yields to them. At most [`TURNS`] requests per source then run before another
//! source's.
//!
//! Invariants
//! - While no task waits for a worker, a permit costs only a counter update.
//! - At most [`WAITING_MAX`] new requests per source are queued, each for at most `WAIT_MAX`. Excess requests fail with
//!   429. Blocking queries that wake do not count: they were admitted, and have their own limit.

mod memory_budget;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use memory_budget::Reservation;
#[doc(hidden)]
pub use memory_budget::hold_for_stream;
pub use memory_budget::{SMALL_BYTES, hold, hold_until_written};

/// Permits per source: how many of its requests are processed concurrently.
pub const TURNS: usize = 4;
/// Maximum queued requests per source.
pub const WAITING_MAX: usize = 4096;
/// Maximum time in the queue.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Permits that a source may take while no worker thread goes idle, before its requests start to yield.
const BUSY: usize = 4;

tokio::task_local! {
    static UNDER_WAY: UnderWay;
}

/// A client, as the unit of fair queuing. Clones refer to the same source.
#[derive(Clone)]
pub struct Source(Arc<Inner>);

struct Inner {
    permits: Arc<Semaphore>,
    waiting: AtomicUsize,
    /// Bytes of buffered requests and responses.
    held: AtomicUsize,
    /// How often the runtime's workers had parked when this source took its last permit.
    parks: AtomicU64,
    /// Permits taken since that count last changed.
    streak: AtomicUsize,
}

/// The request that the current task is processing.
struct UnderWay {
    source: Source,
    permit: RefCell<Option<OwnedSemaphorePermit>>,
    /// Memory reserved for the request's body.
    held: RefCell<Vec<Reservation>>,
}

impl Default for Source {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(TURNS));
        Self(Arc::new(Inner { permits, waiting: 0.into(), held: 0.into(), parks: 0.into(), streak: 0.into() }))
    }
}

impl Source {
    /// Runs `request` on behalf of this source, and releases its permit and memory when it completes.
    pub fn works<F: Future>(self, request: F) -> impl Future<Output = F::Output> {
        let under_way = UnderWay { source: self, permit: RefCell::default(), held: RefCell::default() };
        UNDER_WAY.scope(under_way, request)
    }

    /// Counts a permit, and returns whether this source took more than [`BUSY`] in a row without any worker going idle.
    ///
    /// Tokio's stable metrics do not show the length of the run queues, so park counts approximate it.
    fn saturates_runtime(&self) -> bool {
        let metrics = tokio::runtime::Handle::current().metrics();
        let parks = (0..metrics.num_workers()).map(|worker| metrics.worker_park_count(worker)).sum();
        if self.0.parks.swap(parks, Ordering::Relaxed) != parks {
            self.0.streak.store(0, Ordering::Relaxed);
        }
        self.0.streak.fetch_add(1, Ordering::Relaxed) >= BUSY
    }

    /// Acquires a permit, and returns whether the request had to queue for it.
    async fn acquire(&self, is_new: bool) -> Result<(OwnedSemaphorePermit, bool), ApiError> {
        let permits = &self.0.permits;
        if let Ok(permit) = Arc::clone(permits).try_acquire_owned() {
            return Ok((permit, false));
        }
        let waiting = is_new.then(|| Waiting::begin(&self.0.waiting));
        if waiting.as_ref().is_some_and(|waiting| waiting.others >= WAITING_MAX) {
            return Err(refused(&format!("this client already has {WAITING_MAX} queued requests")));
        }
        match tokio::time::timeout(WAIT_MAX, Arc::clone(permits).acquire_owned()).await {
            Ok(Ok(permit)) => Ok((permit, true)),
            // The semaphore is never closed.
            Ok(Err(closed)) => Err(refused(&closed.to_string())),
            Err(_) => {
                Err(refused(&format!("the request timed out after {} s in this client's queue", WAIT_MAX.as_secs())))
            }
        }
    }
}

fn refused(reason: &str) -> ApiError {
    let text = format!("rate limit exceeded, try again later or against a different server: {reason}");
    ApiError::new(ErrorKind::TooMany, text)
}

/// Counts a queued request until dropped.
struct Waiting<'a> {
    count: &'a AtomicUsize,
    others: usize,
}

impl<'a> Waiting<'a> {
    fn begin(count: &'a AtomicUsize) -> Self {
        Self { count, others: count.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Acquires a permit of the current task's source and holds it until the request completes or calls [`give_back`].
/// Returns immediately in tasks without a source, such as leader tasks and tests.
///
/// # Errors
/// 429: the source's queue is full, or the request timed out in it.
pub async fn take() -> Result<(), ApiError> {
    acquire(true).await
}

/// Like [`take`], for a blocking query that has woken. One change may wake more of them than the queue admits.
///
/// # Errors
/// 429: the request timed out in the queue.
pub async fn resume() -> Result<(), ApiError> {
    acquire(false).await
}

async fn acquire(is_new: bool) -> Result<(), ApiError> {
    let without_permit = |it: &UnderWay| it.permit.borrow().is_none().then(|| it.source.clone());
    let Ok(Some(source)) = UNDER_WAY.try_with(without_permit) else { return Ok(()) };
    let (permit, waited) = source.acquire(is_new).await?;
    UNDER_WAY.with(|it| *it.permit.borrow_mut() = Some(permit));
    // A queued request is woken by its predecessor and would run before requests arriving from the network.
    if waited || source.saturates_runtime() {
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Releases the permit, if any, before the request waits for something else.
pub fn give_back() {
    // There is no permit outside a request.
    UNDER_WAY.try_with(|it| drop(it.permit.borrow_mut().take())).unwrap_or_default();
}

#[cfg(test)]
mod tests {
    use lictor_runtime::Tasks;
    use tokio::task::yield_now;

    use super::*;

    /// Concurrent requests in the flood.
    const FLOOD: usize = 200;

    async fn request(source: Option<Source>, completed: &AtomicUsize) {
        let work = async {
            take().await.unwrap();
            completed.fetch_add(1, Ordering::Relaxed);
        };
        match source {
            Some(source) => source.works(work).await,
            None => work.await,
        }
    }

    /// Returns the most flood requests served during one request of another client, which also arrives over the
    /// network.
    async fn responses_before_mine(flood: Option<&Source>, mine: Option<&Source>) -> usize {
        let tasks = Tasks::new();
        let completed = Arc::new(AtomicUsize::new(0));
        for _ in 0..FLOOD {
            let (completed, flood) = (Arc::clone(&completed), flood.cloned());
            tasks.spawn(async move {
                loop {
                    request(flood.clone(), &completed).await;
                    yield_now().await;
                }
            });
        }
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let mine = mine.cloned();
        // `block_on` is polled before the runtime's tasks, so run this as a task.
        tasks.spawn(async move {
            let mut most = 0;
            for round in 0..50 {
                let before = completed.load(Ordering::Relaxed);
                yield_now().await;
                request(mine.clone(), &AtomicUsize::new(0)).await;
                // Skip the first rounds, in which all requests arrive at once.
                if round > 5 {
                    most = most.max(completed.load(Ordering::Relaxed) - before);
                }
            }
            sender.send(most).unwrap();
        });
        let most = receiver.await.unwrap();
        assert!(tasks.stop(Duration::from_secs(5)).await);
        most
    }

    #[tokio::test]
    async fn flood_delays_another_source_only_by_its_permits() {
        let (flood, mine) = (Source::default(), Source::default());
        assert!(responses_before_mine(None, None).await >= FLOOD / 2, "the flood has no effect");
        let most = responses_before_mine(Some(&flood), Some(&mine)).await;
        assert!(most <= 4 * TURNS, "{most} requests of the flood were answered before one of mine");
    }

    #[tokio::test]
    async fn permit_is_released_on_completion_and_give_back() {
        let source = Source::default();
        let held = |source: &Source| TURNS - source.0.permits.available_permits();
        source
            .clone()
            .works(async {
                take().await.unwrap();
                take().await.unwrap();
                assert_eq!(held(&source), 1, "one request holds one permit");
                give_back();
                assert_eq!(held(&source), 0);
                take().await.unwrap();
            })
            .await;
        assert_eq!(held(&source), 0);
        give_back();
        take().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn queue_timeout_and_overflow_return_429() {
        let source = Source::default();
        let all: Vec<_> = (0..TURNS).map(|_| Arc::clone(&source.0.permits).try_acquire_owned().unwrap()).collect();
        let error = source.clone().works(take()).await.unwrap_err();
        assert!(error.status() == 429 && error.text.contains("10 s"), "{error}");
        source.0.waiting.store(WAITING_MAX, Ordering::Relaxed);
        let error = source.clone().works(take()).await.unwrap_err();
        assert!(error.text.contains(&WAITING_MAX.to_string()), "{error}");
        assert_eq!(source.0.waiting.load(Ordering::Relaxed), WAITING_MAX, "a rejected request leaves the queue");
        let (resumed, ()) = tokio::join!(biased; source.clone().works(resume()), async { drop(all) });
        assert_eq!(resumed, Ok(()), "a full queue does not reject a blocking query that wakes");
        source.clone().works(take()).await.unwrap();
    }
}
