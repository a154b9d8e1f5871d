//! The threads that run Raft, apart from those that serve requests.
//!
//! Raft's tasks and the sockets that it dials belong to this runtime, so a leader sends its heartbeats even while every
//! request worker is busy.

use std::io;

use lictor_runtime::Tasks;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

use super::Drive;

/// An entry passes through about ten tasks. A second worker would be woken for most of these steps.
const WORKERS: usize = 1;
/// For writing and installing snapshots, and for taking over from a worker that applies a slow command.
const BLOCKING_THREADS: usize = 4;

/// Raft's runtime. With [`Drive::Tasks`] it is the caller's.
pub(super) struct Threads {
    pub handle: Handle,
    own: Mutex<Option<Runtime>>,
}

impl Threads {
    pub(super) fn start(drive: Drive) -> io::Result<Self> {
        if drive == Drive::Tasks {
            return Ok(Self { handle: Handle::current(), own: Mutex::new(None) });
        }
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(WORKERS).max_blocking_threads(BLOCKING_THREADS).thread_name("raft").enable_all();
        let runtime = builder.build()?;
        Ok(Self { handle: runtime.handle().clone(), own: Mutex::new(Some(runtime)) })
    }

    /// Runs `work` on these threads, and cancels it when dropped. Fails if they stop meanwhile.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
        if self.own.lock().is_none() {
            return Ok(work.await);
        }
        AbortOnDropHandle::new(self.handle.spawn(work)).await.map_err(io::Error::other)
    }

    /// Cancels the remaining tasks without waiting.
    pub(super) fn stop(&self) {
        let runtime = self.own.lock().take();
        if let Some(runtime) = runtime {
            runtime.shutdown_background();
        }
    }
}

/// Adds `task` to `tasks`, on the runtime of `handle` instead of the caller's.
pub(super) fn spawn_on(handle: &Handle, tasks: &Tasks, task: impl Future<Output = ()> + Send + 'static) {
    let _entered = handle.enter();
    tasks.spawn(task);
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.stop();
    }
}
