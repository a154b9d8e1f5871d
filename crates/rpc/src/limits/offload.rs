//! Runs CPU-heavy work of a request, such as a regular expression, off the runtime's worker threads.
//!
//! Invariant
//! - Such work takes at most half of the cores, and at least one. Further requests wait, and then fail with 429.

use std::sync::LazyLock;
use std::time::Duration;

use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Maximum wait for a permit.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The most permits, which stays well below the size of an agent's blocking pool.
const PERMITS_MAX: usize = 8;

/// Shared by the whole process, like the cores.
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new((std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, PERMITS_MAX))
});

/// Calls `work`. If it `is_heavy`, another thread takes over this worker's tasks meanwhile.
///
/// # Errors
/// 429: other heavy requests held every permit for too long.
pub async fn run<T>(is_heavy: bool, work: impl FnOnce() -> T) -> Result<T, ApiError> {
    // A single-threaded runtime, as in the simulation, has no other thread.
    if !is_heavy || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
        return Ok(work());
    }
    let Ok(Ok(_permit)) = Box::pin(tokio::time::timeout(WAIT_MAX, PERMITS.acquire())).await else {
        let text = "rate limit exceeded, try again later or against a different server: too many requests with \
                    regular expressions or large results";
        return Err(ApiError::new(ErrorKind::TooMany, text));
    };
    Ok(tokio::task::block_in_place(work))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::Tasks;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_heavy_work() {
        let (tasks, (done, outcome)) = (Tasks::new(), tokio::sync::oneshot::channel());
        let others = tasks.clone();
        tasks.spawn(async move {
            let (sender, receiver) = std::sync::mpsc::channel();
            others.spawn(async move { sender.send(()).unwrap() });
            done.send(run(true, move || receiver.recv_timeout(WAIT_MAX)).await).unwrap();
        });
        assert_eq!(outcome.await.unwrap(), Ok(Ok(())));
    }
}
