//! The catalog checks whose status the sidecar determines itself.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent_core::local::Local;
use lictor_types::{CheckId, CheckStatus};
use tokio::sync::watch;

/// TTL of the checks. They are renewed long before it, so it only catches a stuck task.
pub(crate) const CHECK_TTL: Duration = Duration::from_secs(10 * 60);
/// Interval at which an unchanged status is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Checks that share one status.
pub(crate) struct TtlChecks {
    pub(crate) local: Arc<Local>,
    /// They need not be registered yet.
    pub(crate) ids: Vec<CheckId>,
    /// Changes when one of them has been registered late.
    pub(crate) registrations: watch::Receiver<bool>,
}

impl TtlChecks {
    /// Whether those that are registered pass, and there is one.
    pub(crate) fn are_passing(&self) -> bool {
        let mut statuses = self.ids.iter().filter_map(|id| Some(self.local.check(id)?.status)).peekable();
        statuses.peek().is_some() && statuses.all(|status| status == CheckStatus::Passing)
    }

    /// Follows `state` until cancelled. `evaluate` returns the output of a passing or a critical check.
    pub(crate) async fn report<T>(
        mut self,
        mut state: watch::Receiver<T>,
        evaluate: impl Fn(&T) -> Result<String, String>,
    ) {
        loop {
            let result = evaluate(&state.borrow_and_update());
            let status = if result.is_ok() { CheckStatus::Passing } else { CheckStatus::Critical };
            let (Ok(output) | Err(output)) = result;
            let updates: Vec<_> = self.ids.iter().map(|id| self.local.set_ttl(id, status, &output)).collect();
            for error in join_all(updates).await.into_iter().filter_map(Result::err) {
                // The service is not registered yet, or the drain has deregistered it.
                tracing::debug!(%error, "failed to update check");
            }
            tokio::select! {
                Ok(()) = state.changed() => {}
                Ok(()) = self.registrations.changed() => {}
                () = tokio::time::sleep(RENEW_INTERVAL) => {}
            }
        }
    }
}
