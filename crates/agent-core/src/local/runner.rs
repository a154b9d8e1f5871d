//! Runs checks. Each has one task, which stops when the check is removed or replaced.

use std::sync::Arc;
use std::time::Duration;

use lictor_config::CheckDefinition;
use lictor_config::registration::validate::INTERVAL_MIN;
use lictor_runtime::Tasks;
use lictor_types::{CheckId, CheckStatus};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Local;
use super::alias::{self, Alias};
use super::probe::{Probe, output_limit};
use super::thresholds::Thresholds;

/// Output prefix of an expired TTL check.
const EXPIRED: &str = "TTL expired";

/// A running check. Dropping it cancels its task.
pub(super) struct Running {
    tasks: Tasks,
    renewed: Option<watch::Sender<Instant>>,
}

impl Running {
    /// Starts to run the check `id`.
    pub(super) fn start(local: &Arc<Local>, id: CheckId, definition: &CheckDefinition) -> Self {
        let tasks = local.tasks.child();
        if let Some(probe) = Probe::of(definition) {
            tasks.spawn(run(Arc::clone(local), id, probe, definition.clone()));
            return Self { tasks, renewed: None };
        }
        if let Some(alias) = Alias::of(definition, &local.identity.node_name) {
            tasks.spawn(alias::follow(Arc::clone(local), id, alias));
            return Self { tasks, renewed: None };
        }
        let (renewed, renewals) = watch::channel(Instant::now());
        tasks.spawn(expire(Arc::clone(local), id, definition.ttl.unwrap_or_default(), renewals));
        Self { tasks, renewed: Some(renewed) }
    }

    /// Whether this is a TTL check.
    pub(super) fn has_ttl(&self) -> bool {
        self.renewed.is_some()
    }

    /// Resets the TTL.
    pub(super) fn renew(&self) {
        if let Some(renewed) = &self.renewed {
            renewed.send_replace(Instant::now());
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

async fn run(local: Arc<Local>, id: CheckId, mut probe: Probe, definition: CheckDefinition) {
    let interval = definition.interval.unwrap_or_default().max(INTERVAL_MIN);
    let limit = definition.timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(probe.default_limit());
    let mut thresholds = Thresholds::of(&definition);
    // Jitter the first run, so that checks registered together do not run together.
    tokio::time::sleep(Duration::from_millis(local.rng.below(interval.as_millis() as u64))).await;
    loop {
        // Read the settings for each run, because a reload may change them.
        let settings = local.settings();
        let output_max = output_limit(&definition, settings.output_max_size);
        probe.set_proxy(local.proxy_port(&id));
        // Boxed to keep the task small, because thousands of checks are idle between runs.
        let run = Box::pin(probe.run(&local.dialler, limit, settings.programs, output_max));
        let (status, output) = run.await;
        if let Some(status) = thresholds.count(status) {
            local.observe(&id, status, &output).await;
        }
        tokio::time::sleep(interval).await;
    }
}

async fn expire(local: Arc<Local>, id: CheckId, ttl: Duration, mut renewals: watch::Receiver<Instant>) {
    // Set while the expiry is deferred, even by zero time.
    let mut grace: Option<Duration> = None;
    loop {
        let (deadline, held) = (*renewals.borrow_and_update() + ttl + grace.unwrap_or_default(), grace.is_some());
        let run_out = async {
            tokio::time::sleep_until(deadline).await;
            local.grace(&id, ttl, held).await
        };
        grace = tokio::select! {
            // Prefer a timely renewal, even if this task is polled after the deadline.
            biased;
            changed = renewals.changed() => {
                if changed.is_err() {
                    return;
                }
                grace = None;
                continue;
            }
            more = run_out => more,
        };
        if grace.is_some() {
            continue;
        }
        let last = local.check(&id).map(|check| check.output).unwrap_or_default();
        tracing::warn!(check = %id, "check missed its TTL, it is now critical");
        local.observe(&id, CheckStatus::Critical, &expired(&last)).await;
        if renewals.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the output of an expired TTL check whose last output was `last`.
pub(super) fn expired(last: &str) -> String {
    match last {
        "" => EXPIRED.to_owned(),
        // It had already expired before a restart and was not renewed since.
        _ if last.starts_with(EXPIRED) => last.to_owned(),
        _ => format!("{EXPIRED} (last output before timeout follows): {last}"),
    }
}
