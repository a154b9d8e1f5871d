//! The signing queue: a share of the cores signs, and the namespaces that wait are served round-robin.
//!
//! The signers are threads of the blocking pool, which exist only while requests wait. Permits on the workers would not
//! do: on a busy server, each signature would wait for a pass through the run queue.
//!
//! Invariants
//! - A request waits for at most one signature of each other namespace per request ahead of it in its own.
//! - A request whose caller has gone is not signed.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// Maximum queued requests per namespace: about what one core signs in a second.
const QUEUED_MAX: usize = 4_096;
/// Maximum time in the queue, which is less than a client's timeout.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The most signers, which stays well below the size of the blocking pool.
const SIGNERS_MAX: usize = 4;

/// A namespace, or `None` for all callers that are not pods.
type Tenant = Option<Arc<str>>;
type Job = Box<dyn FnOnce() + Send>;

pub(super) struct SigningQueue {
    state: Arc<Mutex<State>>,
    /// Half of the cores.
    signers_max: usize,
}

#[derive(Default)]
struct State {
    /// No queue is empty.
    queues: BTreeMap<Tenant, VecDeque<Job>>,
    /// The keys of `queues`, in the order in which they are served.
    order: VecDeque<Tenant>,
    signers: usize,
}

impl Default for SigningQueue {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { state: Arc::default(), signers_max: (cores / 2).clamp(1, SIGNERS_MAX) }
    }
}

impl SigningQueue {
    /// Runs `sign` on a signer. `at_once` is `CSRMaxConcurrent`, which can only lower the number of signers.
    ///
    /// # Errors
    /// 429: the tenant's queue is full, or the request timed out in it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        tenant: Tenant,
        at_once: Option<u32>,
        sign: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        // A single-threaded runtime, as in the simulation, must not depend on another thread.
        if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            return Ok(sign());
        }

        let signers_max = at_once.map_or(usize::MAX, |limit| limit as usize).clamp(1, self.signers_max);
        match tokio::time::timeout(WAIT_MAX, self.submit(tenant, signers_max, sign)?).await {
            Ok(Ok(signed)) => Ok(signed),
            Ok(Err(_)) => Err(ApiError::failed("signing the certificate panicked")),
            Err(_) => Err(rate_limited(&format!("the request waited {} s in the signing queue", WAIT_MAX.as_secs()))),
        }
    }

    fn submit<T: Send + 'static>(
        &self,
        tenant: Tenant,
        signers_max: usize,
        sign: impl FnOnce() -> T + Send + 'static,
    ) -> Result<oneshot::Receiver<T>, ApiError> {
        let (done, signed) = oneshot::channel();
        let job = move || {
            if !done.is_closed() {
                // The caller may have gone meanwhile.
                drop(done.send(sign()));
            }
        };

        let mut state = self.state.lock();
        state.push(tenant, Box::new(job))?;

        if state.signers < signers_max {
            state.signers += 1;
            drop(state);
            let state = Arc::clone(&self.state);
            tokio::task::spawn_blocking(move || drain(&state));
        }
        Ok(signed)
    }
}

impl State {
    fn push(&mut self, tenant: Tenant, job: Job) -> Result<(), ApiError> {
        let queue = self.queues.entry(tenant.clone()).or_default();
        if queue.len() >= QUEUED_MAX {
            let callers = tenant
                .map_or("callers outside Kubernetes".into(), |namespace| format!("pods of namespace {namespace:?}"));
            return Err(rate_limited(&format!(
                "the {callers} have {QUEUED_MAX} requests in the signing queue, the limit"
            )));
        }

        if queue.is_empty() {
            self.order.push_back(tenant);
        }
        queue.push_back(job);
        Ok(())
    }

    /// The next job. Without one, the signer that calls this is no longer counted, and must end.
    fn pop(&mut self) -> Option<Job> {
        let Some((tenant, mut queue)) = self.order.pop_front().and_then(|tenant| self.queues.remove_entry(&tenant))
        else {
            self.signers -= 1;
            return None;
        };

        let job = queue.pop_front();
        // The tenant queues again behind all others.
        if !queue.is_empty() {
            self.order.push_back(tenant.clone());
            self.queues.insert(tenant, queue);
        }
        job
    }
}

fn drain(state: &Mutex<State>) {
    let next = || state.lock().pop();
    while let Some(job) = next() {
        // The job's caller gets an error. The signer must go on, or it would stay counted forever.
        drop(catch_unwind(AssertUnwindSafe(job)));
    }
}

fn rate_limited(reason: &str) -> ApiError {
    ApiError::new(ErrorKind::TooMany, format!("Rate limit reached, try again later: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// Occupies the queue's only signer until the result is dropped.
    async fn occupy(queue: &SigningQueue) -> (mpsc::Sender<()>, oneshot::Receiver<()>) {
        let ((release, released), (begin, begun)) = (mpsc::channel(), oneshot::channel());
        let blocker = move || {
            begin.send(()).unwrap();
            assert_eq!(released.recv_timeout(Duration::from_secs(60)), Err(mpsc::RecvTimeoutError::Disconnected));
        };
        let caller = queue.submit(None, 1, blocker).unwrap();
        begun.await.unwrap();
        (release, caller)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn flood_delays_another_namespace_by_one_signature_and_is_refused_when_its_queue_is_full() {
        let (queue, signed) = (SigningQueue::default(), Arc::new(Mutex::new(Vec::new())));
        let submit = |namespace: &'static str| {
            let signed = Arc::clone(&signed);
            queue.submit(Some(namespace.into()), 1, move || signed.lock().push(namespace))
        };
        let signer = occupy(&queue).await;
        let mut flood: Vec<_> = (0..QUEUED_MAX).map(|_| submit("flood").unwrap()).collect();
        let error = submit("flood").unwrap_err();
        assert!(error.status() == 429 && error.text.contains("\"flood\" have 4096 requests"), "{error}");
        let _other = submit("other").unwrap();
        // The callers of all but three have gone.
        flood.truncate(3);
        drop(signer);
        queue.run(Some("last".into()), Some(1), || ()).await.unwrap();
        flood.pop().unwrap().await.unwrap();
        assert_eq!(*signed.lock(), ["flood", "other", "flood", "flood"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn signer_survives_a_panic() {
        let queue = SigningQueue::default();
        assert_eq!(queue.run::<()>(None, Some(1), || panic!("injected")).await.unwrap_err().status(), 500);
        assert_eq!(queue.run(None, Some(1), || 7).await, Ok(7));
    }
}
