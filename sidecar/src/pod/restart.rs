//! Decides whether a drain is that of a restart, or of the pod's end.
//!
//! The kubelet runs the same hook and sends the same signal for both, so a restart must be announced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_pod::restart::{RestartStatus, STATE_VERSION};
use lictor_rpc::stream::RestoredTopics;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::saved_state::SavedState;

/// How long an announcement holds. It covers a slow kubelet, and ends by itself if its author has exited.
const ANNOUNCED_FOR: Duration = Duration::from_secs(120);

/// A sidecar's saved state, and whether its next process is to resume from it.
#[derive(Default)]
pub(crate) struct Restart {
    pub(crate) state: Option<Arc<SavedState>>,
    announced_until: Mutex<Option<Instant>>,
    is_under_way: AtomicBool,
    is_hung: AtomicBool,
    /// Notified when a start is to be given up.
    pub(crate) given_up: Notify,
    /// They outlast a start that fails, because dropping them deletes their records.
    pub(crate) restored: Mutex<Option<RestoredTopics>>,
}

impl Restart {
    pub(crate) fn new(state: Option<Arc<SavedState>>) -> Self {
        Self { state, ..Self::default() }
    }

    /// Whether this process has begun with the state of an earlier one.
    pub(crate) fn has_resumed(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.has_resumed())
    }

    pub(crate) fn status(&self) -> RestartStatus {
        let mut status = RestartStatus::default();
        status.state_version = STATE_VERSION;
        status.has_resumed = self.has_resumed();
        status.obstacle = match &self.state {
            Some(state) => state.obstacle(),
            None => Some("it saves no state".to_owned()),
        };
        status
    }

    /// Declares the next drain to be that of a restart, unless the status has an obstacle.
    pub(crate) fn announce(&self) -> RestartStatus {
        let status = self.status();
        if status.obstacle.is_none() {
            *self.announced_until.lock() = Some(Instant::now() + ANNOUNCED_FOR);
        }
        status
    }

    /// Revokes an announcement. A drain that has begun goes on as it is.
    pub(crate) fn revoke(&self) {
        *self.announced_until.lock() = None;
    }

    /// Makes the stop leave the datacenter after all, because the application stops too.
    pub(crate) fn cancel(&self) {
        self.revoke();
        self.is_under_way.store(false, Ordering::Relaxed);
    }

    /// Notes whether the proxy's threads have left the last liveness probe without a response. The kubelet then
    /// restarts the sidecar alone.
    pub(crate) fn set_hung(&self, is_hung: bool) {
        self.is_hung.store(is_hung, Ordering::Relaxed);
    }

    /// Decides for the drain that begins now.
    pub(crate) fn decide(&self, has_started: bool) -> bool {
        let is_announced = self.announced_until.lock().is_some_and(|until| Instant::now() < until);
        let is_hung = self.state.is_some() && self.is_hung.load(Ordering::Relaxed);
        // A process that has not come up must not end the login from which the previous image can resume.
        let is_restart = is_announced || is_hung || (self.has_resumed() && !has_started);

        self.is_under_way.store(is_restart, Ordering::Relaxed);
        is_restart
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.is_under_way.load(Ordering::Relaxed)
    }
}
