//! The server that the keepalive task has chosen, and the calls that wait on that choice.
//!
//! Invariants
//! - While that task runs, no other changes the choice: they can only advise it.
//! - A background call goes to the chosen server alone, and waits while there is none.

use std::time::Duration;

use lictor_types::ApiError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

tokio::task_local! {
    static BACKGROUND: ();
}

/// Runs `calls` as background calls: no user waits for them, and their caller retries anyway.
pub fn in_background<F: Future>(calls: F) -> impl Future<Output = F::Output> {
    BACKGROUND.scope((), calls)
}

pub(super) fn is_in_background() -> bool {
    BACKGROUND.try_with(|()| ()).is_ok()
}

#[derive(Clone, Default, PartialEq)]
pub(super) enum Choice {
    /// No keepalive task runs, so each call fails over by itself.
    #[default]
    Unmonitored,
    /// No server is connected, for this reason.
    Searching(ApiError),
    /// This server is connected, though it may be slow or lack a leader.
    Server(String),
}

#[derive(Default)]
pub(super) struct Contact {
    choice: watch::Sender<Choice>,
    /// Since when no server is connected.
    searching_since: Mutex<Option<Instant>>,
    advice: Mutex<Option<String>>,
    advised: Notify,
    /// Notified when a call has found the chosen server's connection broken.
    pub(super) broken: Notify,
}

impl Contact {
    pub(super) fn set(&self, choice: Choice) {
        if matches!(choice, Choice::Searching(_)) {
            self.searching_since.lock().get_or_insert_with(Instant::now);
        } else {
            *self.searching_since.lock() = None;
        }

        self.choice.send_if_modified(|current| std::mem::replace(current, choice) != *current);
    }

    /// How long the keepalive task has been without a connection.
    pub(super) fn disconnected_for(&self) -> Duration {
        self.searching_since.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(super) fn is_monitored(&self) -> bool {
        *self.choice.borrow() != Choice::Unmonitored
    }

    /// The chosen server; `None` without a keepalive task.
    ///
    /// # Errors
    /// No server is connected.
    pub(super) fn server(&self) -> Result<Option<String>, ApiError> {
        match &*self.choice.borrow() {
            Choice::Unmonitored => Ok(None),
            Choice::Searching(error) => Err(error.clone()),
            Choice::Server(address) => Ok(Some(address.clone())),
        }
    }

    /// Like [`Self::server`], after waiting up to `limit` for one.
    pub(super) async fn await_server(&self, limit: Duration) -> Result<Option<String>, ApiError> {
        drop(timeout(limit, self.choice.subscribe().wait_for(|it| !matches!(it, Choice::Searching(_)))).await);
        self.server()
    }

    /// Completes when the choice changes to a server other than `address`.
    pub(super) async fn moved_from(&self, address: &str) {
        let mut choice = self.choice.subscribe();
        let is_other = |choice: &Choice| matches!(choice, Choice::Server(chosen) if chosen != address);
        while choice.changed().await.is_ok() && !is_other(&choice.borrow_and_update()) {}
    }

    /// Advises the keepalive task to try this server. It replaces earlier advice.
    pub(super) fn advise(&self, address: &str) {
        *self.advice.lock() = Some(address.to_owned());
        self.advised.notify_one();
    }

    /// Cancel-safe.
    pub(super) async fn next_advice(&self) -> Option<String> {
        self.advised.notified().await;
        self.advice.lock().take()
    }

    /// Takes note of whether a call to `address` had a working connection.
    pub(super) fn observe(&self, address: &str, is_connected: bool) {
        match &*self.choice.borrow() {
            // A user's request has found a server before the backoff ended.
            Choice::Searching(_) if is_connected => self.advise(address),
            Choice::Server(chosen) if !is_connected && chosen == address => self.broken.notify_waiters(),
            _ => {}
        }
    }
}
