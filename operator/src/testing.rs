//! What the tests of all layers share.

use std::sync::{Arc, Mutex};

pub(crate) use lictor_fake_api::FakeApi;

/// The lines from the info level up that this thread logs while the value lives.
pub(crate) struct Log {
    output: Arc<Output>,
    _default: tracing::subscriber::DefaultGuard,
    /// While tracing has one subscriber, a test on another thread can disable a callsite for all.
    _second: tracing::Dispatch,
}

#[derive(Default)]
struct Output(Mutex<Vec<u8>>);

/// The number in an environment variable, such as a simulation's seed.
pub(crate) fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Runs a future that never returns.
pub(crate) async fn run_for<T>(duration: std::time::Duration, future: impl Future<Output = T>) {
    assert!(tokio::time::timeout(duration, future).await.is_err(), "the future returned");
}

impl Log {
    pub(crate) fn capture() -> Self {
        let output = Arc::new(Output::default());
        let subscriber = || {
            tracing_subscriber::fmt()
                .with_ansi(false)
                .without_time()
                .with_target(false)
                .with_writer(output.clone())
                .finish()
        };
        let (_second, _default) =
            (tracing::Dispatch::new(subscriber()), tracing::subscriber::set_default(subscriber()));
        Self { output, _default, _second }
    }

    /// The lines since the last call.
    pub(crate) fn take(&self) -> Vec<String> {
        let bytes = std::mem::take(&mut *self.output.0.lock().expect("not poisoned"));
        String::from_utf8_lossy(&bytes).lines().map(|line| line.trim().to_owned()).collect()
    }
}

impl std::io::Write for &Output {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("not poisoned").write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
