//! Handles check results: state updates, persistence, TTL expiry and deregistration of critical services.

use std::sync::Arc;
use std::time::Duration;

use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, CheckId, CheckStatus};
use tokio::time::{Instant, timeout};

use super::batch::{Concern, Plan};
use super::journal::{PersistedCheck, PersistedStatus, Record};
use super::mass_expiry::{Expiries, Verdict};
use super::{Local, probe, state, unknown_check};
use crate::acl::resolver::SERVER_TIMEOUT;

impl Local {
    /// Updates the status of a TTL check.
    ///
    /// # Errors
    /// 404 for an unknown id, 500 for a check of another kind.
    pub async fn set_ttl(self: &Arc<Self>, id: &CheckId, status: CheckStatus, output: &str) -> Result<(), ApiError> {
        let limit = {
            let mut state = self.state.lock();
            let entry = state.checks.get_mut(id).ok_or_else(|| unknown_check(id.as_str()))?;
            entry.renewal_rejected_at = None;
            probe::output_limit(&entry.definition, self.settings().output_max_size)
        };
        let has_ttl = self.running.lock().get(id).is_some_and(|running| {
            running.renew();
            running.has_ttl()
        });
        if !has_ttl {
            return Err(ApiError::failed(format!("CheckID {:?} does not have associated TTL", id.as_str())));
        }
        if self.observe(id, status, &cut(output, limit)).await {
            self.settle().await;
        }
        Ok(())
    }

    /// Notes that the API has rejected a renewal of the TTL check `id`. The check expires as usual, but its application
    /// is alive, so the expiry is not reported as an unsynced failure.
    #[doc(hidden)]
    pub fn note_rejected_renewal(&self, id: &CheckId) {
        if let Some(entry) = self.state.lock().checks.get_mut(id) {
            entry.renewal_rejected_at = Some(Instant::now());
        }
    }

    /// Records a check result. If the status changed, persists it and returns true.
    pub(super) async fn observe(&self, id: &CheckId, status: CheckStatus, output: &str) -> bool {
        let settings = self.settings();
        let output = if settings.discard_output { "" } else { output };
        let interval = settings.update_interval;
        let defer = interval / 2 + Duration::from_millis(self.rng.below(interval.as_millis() as u64));
        let defer = if interval.is_zero() { Duration::ZERO } else { self.sync_delay(defer) };
        let (changed, status_changed) = self.state.lock().observe(id, status, output, Instant::now(), defer);
        if changed {
            self.note_change();
        }
        if status_changed {
            self.keep_status(id).await;
        }
        status_changed
    }

    /// Persists a check's status: with the definition for an API check, or alone for a TTL check from a file. Other
    /// checks from files simply run again after a restart. Returns whether that succeeded.
    async fn keep_status(&self, id: &CheckId) -> bool {
        let Some(store) = &self.store else { return true };
        let check = id.clone();
        let plan = move |local: &Arc<Self>| {
            let state = local.state.lock();
            // The check may have been removed while this change was queued.
            let Some(entry) = state.checks.get(&check) else { return Ok(Plan::nothing()) };

            let (status, output) = (entry.check.status, entry.check.output.clone());
            let record = if entry.is_persisted {
                Record::Check(Box::new(PersistedCheck { definition: entry.definition.clone(), status, output }))
            } else if entry.definition.kind() == "ttl" {
                Record::Status(PersistedStatus { check: check.to_string(), status, output })
            } else {
                return Ok(Plan::nothing());
            };
            Ok(Plan::new(vec![record], |_| Ok(())))
        };

        let result = self.change([Concern::Check(id.to_string())], plan).await;
        if let Err(error) = &result {
            tracing::warn!(check = %id, %error, "failed to persist check status");
            store.distrust_statuses();
        }
        result.is_ok()
    }

    /// Persists the status of every check, up to the first error.
    pub(super) async fn keep_all_statuses(&self) {
        for id in self.checks().keys() {
            if !self.keep_status(id).await {
                return;
            }
        }
    }

    /// Returns how many TTL expiries the mass-expiry guard has deferred.
    pub fn held_back(&self) -> u64 {
        self.expiries.lock().held_back()
    }

    /// Returns the grace period of an expired TTL check if it is part of a mass expiry. `held` means that it already
    /// had one.
    pub(super) async fn grace(&self, id: &CheckId, ttl: Duration, held: bool) -> Option<Duration> {
        let (service, now) = (self.state.lock().checks.get(id)?.check.service_name.clone(), Instant::now());
        if let Verdict::Held { grace, .. } = self.evaluate_expiry(&service, ttl, held, now) {
            return Some(grace);
        }
        if held || !self.is_held_by_leader(id).await? {
            return None;
        }
        self.expiries.lock().take_back(&service, now);
        Some(Expiries::grace(ttl))
    }

    /// Queries the leader, which sees the expiries of all agents. `None` on timeout or if there is nothing to defer.
    async fn is_held_by_leader(&self, id: &CheckId) -> Option<bool> {
        let (service, token) = {
            let state = self.state.lock();
            let entry = state.checks.get(id).filter(|entry| entry.check.status != CheckStatus::Critical)?;
            (
                entry.check.service_name.parse().ok()?,
                self.tokens.to_register(state.token_of_check(entry), !entry.is_persisted),
            )
        };
        let datacenter = self.datacenter.borrow().clone()?;
        let call = datacenter.operate(&token, Operation::JudgeExpiry(service));
        Some(timeout(SERVER_TIMEOUT, call).await.ok()?.ok()? == Report::HeldBack(true))
    }

    /// Decides from this agent's own checks whether an expiry in `service` is part of a mass expiry.
    fn evaluate_expiry(&self, service: &str, ttl: Duration, held: bool, now: Instant) -> Verdict {
        let of_it =
            |entry: &&state::CheckEntry| entry.check.service_name == service && entry.definition.kind() == "ttl";
        let checks = self.state.lock().checks.values().filter(of_it).count();
        let verdict = self.expiries.lock().judge(&[(service.to_owned(), checks)], ttl, held, now);
        if let Verdict::Held { grace, first: true } = verdict {
            tracing::warn!(
                service,
                checks,
                held_back_seconds = grace.as_secs(),
                "many TTL checks of one service expired at once; deferring further expiries once"
            );
        }
        verdict
    }
}

/// Deregisters instances that have been critical for longer than `DeregisterCriticalServiceAfter`.
pub(super) async fn reap(local: Arc<Local>) {
    loop {
        let interval = local.settings().reap_interval;
        tokio::time::sleep(interval).await;
        let overdue = local.state.lock().to_reap(Instant::now());
        for id in overdue {
            // Check again, because earlier deregistrations may have waited for servers.
            if !local.state.lock().to_reap(Instant::now()).contains(&id) {
                continue;
            }
            tracing::info!(service = %id, "deregistering service that exceeded DeregisterCriticalServiceAfter");
            if let Err(error) = local.deregister_service(&id).await {
                tracing::warn!(service = %id, %error, "failed to deregister critical service");
            }
        }
    }
}

/// Truncates a check's output to `limit` bytes.
pub(super) fn cut(output: &str, limit: usize) -> String {
    if output.len() <= limit {
        return output.into();
    }
    let end = output.floor_char_boundary(limit);
    format!("{} ... (captured {end} of {} bytes)", &output[..end], output.len())
}
