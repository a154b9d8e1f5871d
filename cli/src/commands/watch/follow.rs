//! The blocking query loop shared by `lictor watch` and an agent's watches.
//!
//! Invariants
//! - An index that goes backwards resets the watch. An unchanged result is not delivered.
//! - Failures back off, up to [`RETRY_MAX`].

use std::time::Duration;

use super::view::{Seen, View};
use crate::api::Api;

/// Base backoff, multiplied by the square of the number of consecutive failures.
const RETRY_STEP: Duration = Duration::from_secs(5);
/// Maximum backoff.
const RETRY_MAX: Duration = Duration::from_secs(180);
/// Poll interval for a view that does not support blocking queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A result to deliver to the handler.
pub(crate) struct Shown {
    /// The result as single-line JSON.
    pub(crate) json: String,
    /// The result's index.
    pub(crate) index: u64,
}

/// Follows one view.
pub(crate) struct Follower {
    api: Api,
    view: View,
    seen: Seen,
    failures: u32,
    should_sleep: bool,
    on_error: fn(&str),
}

impl Follower {
    /// Follows `view`, reporting errors to `on_error`.
    pub(crate) fn new(api: Api, view: View, on_error: fn(&str)) -> Self {
        Self { api, view, seen: Seen::default(), failures: 0, should_sleep: false, on_error }
    }

    /// Waits for a result that differs from the last one delivered.
    pub(crate) async fn next(&mut self) -> Shown {
        loop {
            if std::mem::take(&mut self.should_sleep) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let looked = match self.view.look(&self.api, self.seen.index).await {
                Ok(looked) => looked,
                Err(error) => {
                    self.failures = self.failures.saturating_add(1);
                    let squared = self.failures.saturating_mul(self.failures);
                    let backoff = RETRY_STEP.saturating_mul(squared).min(RETRY_MAX);
                    (self.on_error)(&format!("Watch ({}) errored: {error}, retry in {backoff:?}", self.view.kind));
                    self.seen.index = 0;
                    tokio::time::sleep(backoff).await;
                    continue;
                }
            };
            self.failures = 0;
            self.should_sleep = looked.index == 0;
            if let Some(json) = self.seen.take(&self.view, looked) {
                return Shown { json, index: self.seen.shown_index };
            }
        }
    }
}
