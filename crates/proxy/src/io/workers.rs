//! The runtime that carries connections, apart from the agent's, so that a large plan or a scrape delays no request.

use tokio::runtime::Handle;

/// Where the proxy's listeners and their connections run. The default is the runtime that starts the proxy.
#[derive(Clone, Debug, Default)]
pub struct Workers(Option<Handle>);

impl Workers {
    /// Runs them on `runtime`, which must outlive the proxy.
    pub fn on(runtime: Handle) -> Self {
        Self(Some(runtime))
    }

    /// Completes when a worker has run a task.
    #[doc(hidden)]
    pub async fn respond(&self) {
        if let Some(runtime) = &self.0 {
            // An error means that the runtime has stopped, and so does the process.
            let _ = runtime.spawn(async {}).await;
        }
    }

    /// Calls `start`. The listeners that it opens and the tasks that it spawns belong to the workers.
    pub(crate) fn run<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(Handle::enter);
        start()
    }
}
