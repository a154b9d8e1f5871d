//! Reconciles one `ConsulDatacenter`.
//!
//! Only `fetch` and `rolling_update` read from Kubernetes, and only `apply`, `rolling_update` and `status` write. The
//! steps between them are pure, so any state can be tested from a fixture. Reconciles are level-triggered.

mod apply;
mod build;
mod fetch;
mod keys;
mod rolling_update;
mod status;
mod validate;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;
use kube::runtime::controller::Action;
use kube::runtime::reflector::Store;
use kube::{Client, ResourceExt};
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_runtime::error_chain::causes;
use lictor_runtime::{Backoff, Clock, Rng};

use crate::names::Names;
use crate::rbac;
use crate::server_client::{Observation, ObserveServers};
use crate::settings::OperatorSettings;

/// Requeue interval of a ready datacenter.
const READY_INTERVAL: Duration = Duration::from_secs(15);
/// Requeue interval of a datacenter that is not ready.
const UNREADY_INTERVAL: Duration = Duration::from_secs(2);
/// Between failed reconciles.
const RETRY: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// Dependencies shared by all reconciles.
pub(crate) struct Context {
    /// Kubernetes API client.
    pub client: Client,
    /// Operator settings.
    pub settings: Arc<OperatorSettings>,
    /// Cache of all `ConsulDatacenter` resources.
    pub known: Store<ConsulDatacenter>,
    /// Client for the Lictor servers.
    pub servers: Arc<dyn ObserveServers>,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for generated keys and tokens.
    pub random: Arc<dyn Rng>,
    /// Consecutive reconcile failures, for backoff.
    pub seen: FailureCounts,
}

/// Consecutive reconcile failures, by datacenter UID.
#[derive(Default)]
pub(crate) struct FailureCounts(Mutex<BTreeMap<String, u32>>);

impl FailureCounts {
    fn failed(&self, datacenter: &ConsulDatacenter) -> u32 {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = failures.entry(datacenter.uid().unwrap_or_default()).or_default();
        *count = count.saturating_add(1);
        *count
    }

    fn forget(&self, datacenter: &ConsulDatacenter) {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failures.remove(&datacenter.uid().unwrap_or_default());
    }
}

/// The reconcile step that failed. No step needs a rollback.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Reading the current resources failed.
    #[error("failed to read Kubernetes resources")]
    Fetch(#[source] fetch::FetchError),
    /// Loading or generating keys and certificates failed.
    #[error("failed to prepare keys and certificates")]
    Keys(#[source] keys::KeysError),
    /// Applying the desired resources failed.
    #[error("failed to apply Kubernetes resources")]
    Apply(#[source] apply::ApplyError),
    /// Granting the servers access to the TokenReview API failed.
    #[error(
        "failed to update ClusterRoleBinding {binding}; check that the chart installed it and that the operator may patch it"
    )]
    Access {
        /// Name of the binding.
        binding: String,
        /// The API error.
        #[source]
        source: Box<kube::Error>,
    },
    /// Updating the status failed.
    #[error("failed to update the ConsulDatacenter status")]
    Report(#[source] Box<kube::Error>),
}

/// Drives one datacenter towards its spec.
pub(crate) async fn reconcile(datacenter: Arc<ConsulDatacenter>, context: Arc<Context>) -> Result<Action, Error> {
    if datacenter.metadata.deletion_timestamp.is_some() {
        context.seen.forget(&datacenter);
        return Ok(Action::await_change()); // Owner references do the rest.
    }
    let passed = pass(&datacenter, &context).await;
    if let Some(why) = passed.as_ref().err().map(|error| chain(error)) {
        // Report the error in the status: the resource's author may be able to fix it, and does not read our log.
        let status = status::failed(&datacenter, why, context.clock.now());
        if let Err(error) = status::report(&context.client, &datacenter, status).await {
            tracing::debug!(%error, "failed to record the reconcile error in the status");
        }
    }
    passed
}

async fn pass(datacenter: &ConsulDatacenter, context: &Context) -> Result<Action, Error> {
    let found = fetch::fetch(&context.client, datacenter).await.map_err(Error::Fetch)?;
    let now = context.clock.now();
    let mut outcome = match validate::validate(datacenter, &found) {
        Ok(()) => {
            let keys = keys::complete(datacenter, &found.keys, context.random.as_ref(), now).map_err(Error::Keys)?;
            let wanted = build::build(datacenter, &context.settings, &found, &keys);
            rbac::bind_servers(&context.client, &context.settings, &context.known).await.map_err(|source| {
                Error::Access { binding: context.settings.token_review_binding.clone(), source: Box::new(source) }
            })?;
            let applied = apply::apply(&context.client, &wanted).await.map_err(Error::Apply)?;
            status::Outcome::Applied { applied: Box::new(applied), keys: Box::new(keys) }
        }
        Err(refusal) => status::Outcome::Untouched { refusal, found: Box::new(found) },
    };
    let observation = match outcome.access() {
        Some(access) => {
            context.servers.observe(&Names::of(datacenter), datacenter.spec.servers.replicas, &access).await
        }
        None => Observation::default(),
    };
    if let status::Outcome::Applied { applied, .. } = &mut outcome {
        let stepped = rolling_update::step(&context.client, datacenter, &applied.stateful_set, &observation).await;
        applied.update_refused = stepped.err().map(|error| brief(&error));
    }
    let status = status::status(datacenter, &outcome, &observation, now);
    let ready = status::is_ready(&status);
    status::report(&context.client, datacenter, status).await.map_err(|error| Error::Report(Box::new(error)))?;
    context.seen.forget(datacenter);
    Ok(Action::requeue(if ready { READY_INTERVAL } else { UNREADY_INTERVAL }))
}

/// Treats every error as transient and requeues with exponential backoff.
pub(crate) fn on_error(datacenter: Arc<ConsulDatacenter>, error: &Error, context: Arc<Context>) -> Action {
    let failures = context.seen.failed(&datacenter);
    let wait = RETRY.delay(failures - 1);
    let cause = std::error::Error::source(error).map(chain).unwrap_or_default();
    let datacenter = datacenter.name_any();
    tracing::warn!(datacenter, %error, %cause, failures, ?wait, "reconcile failed; retrying");
    Action::requeue(wait)
}

/// The causes of an error in one line, outermost first.
fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut messages = Vec::new();
    for cause in causes(error) {
        messages.push(describe(cause));
        // The causes of an API error repeat its message and add a dump of the response.
        if matches!(as_kube_error(cause), Some(kube::Error::Api(_))) {
            break;
        }
    }
    messages.join(": ")
}

fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    as_kube_error(error).map_or_else(|| error.to_string(), brief)
}

fn as_kube_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a kube::Error> {
    error.downcast_ref::<kube::Error>().or_else(|| error.downcast_ref::<Box<kube::Error>>().map(|boxed| &**boxed))
}

/// Truncates to seconds, as Kubernetes does, so that a timestamp read back equals the one written.
fn whole_second(moment: SystemTime) -> Timestamp {
    let seconds = moment.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    Timestamp::from_second(i64::try_from(seconds).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// The first line of an API error. The remaining lines are a dump of the object.
fn brief(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.lines().next().unwrap_or_default().to_owned(),
        other => other.to_string(),
    }
}
