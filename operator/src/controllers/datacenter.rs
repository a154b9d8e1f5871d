//! Reconciles one `ConsulDatacenter`.
//!
//! A reconcile fetches the Kubernetes objects, observes the servers, validates, builds and applies the desired objects,
//! takes at most one step of each operation, and reports. Validating, building and deciding are pure. Reconciles are
//! level-triggered: every step is derived from stored objects and from the servers, so the operator may stop anywhere.

mod acl;
mod apply;
mod build;
mod ca_rotation;
mod certificate;
mod conditions;
mod federation;
mod fetch;
mod gossip;
mod keys;
mod members;
mod monitoring;
mod reconcile_cache;
mod recovery;
mod restore;
mod rolling_update;
mod scale;
mod server_ca;
mod servers;
mod status;
mod validate;
mod volumes;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::reflector::Store;
use kube::{Api, Client, Resource, ResourceExt};
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_runtime::{Backoff, Clock, Rng};

pub(crate) use reconcile_cache::Memory;

use self::servers::{Observation, Servers};
use self::status::Outcome;
use crate::controllers::token_review;
use crate::k8s::error::{ApiError, chain};
use crate::k8s::events::Events;
use crate::k8s::names::Names;
use crate::metrics::METRICS;
use crate::servers::{CallError, ServerApi};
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
    pub servers: Arc<dyn ServerApi>,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for generated keys and tokens.
    pub random: Arc<dyn Rng>,
    /// Publishes Events.
    pub events: Events,
    /// Notes from earlier reconciles.
    pub memory: Memory,
    /// Whether the operator has a metrics listener.
    pub serves_metrics: bool,
    /// Caches of the backups and their schedules.
    pub backups: crate::controllers::backup::Watches,
}

/// The reconcile step that failed. No step needs a rollback.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// A call to the API server failed.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// Loading or generating keys and certificates failed.
    #[error("failed to prepare keys and certificates")]
    Keys(#[from] keys::KeysError),
    /// The spec is invalid.
    #[error(transparent)]
    Invalid(#[from] validate::ValidationError),
    /// A request to the leader failed, or there is none.
    #[error("failed to send {request} to the leader")]
    Servers {
        /// Its method and path.
        request: String,
        /// The cause, unless there is no leader.
        source: Option<CallError>,
    },
}

/// What one reconcile has read.
struct Pass<'a> {
    context: &'a Context,
    datacenter: &'a ConsulDatacenter,
    names: Names,
    now: SystemTime,
    found: fetch::Observed,
    /// The number of servers; see [`scale::size`].
    size: i32,
    /// `None` until the Secrets with the credentials exist.
    servers: Option<Servers<'a>>,
    observation: Observation,
}

impl Pass<'_> {
    /// The API for objects in the datacenter's namespace.
    fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.context.client.clone(), &self.names.namespace)
    }

    /// Whether the datacenter is an owner of this object.
    fn owns(&self, object: &ObjectMeta) -> bool {
        object.owner_references.iter().flatten().any(|owner| Some(&owner.uid) == self.datacenter.metadata.uid.as_ref())
    }

    /// The servers and the leader's ordinal, if there is a leader.
    fn leader(&self) -> Option<(&Servers<'_>, i32)> {
        self.servers.as_ref().zip(self.observation.leader_ordinal())
    }

    /// Logs a problem and publishes it as an Event.
    async fn warning(&self, reason: &str, note: &str) {
        tracing::warn!(reason, note, "the datacenter needs attention");
        self.context.events.warning(&self.datacenter.object_ref(&()), reason, note).await;
    }

    /// Logs a step and publishes it as an Event.
    async fn normal(&self, reason: &str, note: &str) {
        tracing::info!(reason, note, "took a step");
        self.context.events.normal(&self.datacenter.object_ref(&()), reason, note).await;
    }
}

/// Drives one datacenter towards its spec.
#[tracing::instrument(skip_all, fields(namespace = cached.namespace(), datacenter = cached.name_any()))]
pub(crate) async fn reconcile(cached: Arc<ConsulDatacenter>, context: Arc<Context>) -> Result<Action, Error> {
    let started = tokio::time::Instant::now();
    let result = reconcile_latest(cached, context).await;
    METRICS.reconciled("datacenter", started, result.is_ok());
    result
}

async fn reconcile_latest(cached: Arc<ConsulDatacenter>, context: Arc<Context>) -> Result<Action, Error> {
    context.memory.prune(&context.known);
    // The watch cache may lack `spec.paused`, or the status that the previous reconcile wrote.
    let Names { namespace, name } = Names::of(&cached);
    let datacenter = Api::<ConsulDatacenter>::namespaced(context.client.clone(), &namespace).get_opt(&name).await;
    let datacenter = datacenter.map_err(ApiError::of("read ConsulDatacenter", &name))?;
    let Some(datacenter) = datacenter.filter(|datacenter| datacenter.metadata.deletion_timestamp.is_none()) else {
        return Ok(Action::await_change()); // Owner references do the rest.
    };
    let passed = pass(&datacenter, &context).await;
    if let Some(why) = passed.as_ref().err().map(|error| chain(error)) {
        // Report the error in the status: the resource's author may be able to fix it, and does not read our log.
        let status = status::failed(&datacenter, why, context.clock.now());
        if let Err(error) = status::report(&context, &datacenter, status).await {
            tracing::debug!(%error, "failed to record the reconcile error in the status");
        }
    }
    passed
}

/// Does all the reading of a reconcile.
async fn observe<'a>(datacenter: &'a ConsulDatacenter, context: &'a Context) -> Result<Pass<'a>, ApiError> {
    let names = Names::of(datacenter);
    let found = fetch::fetch(&context.client, datacenter).await?;
    let servers =
        keys::access(&found.keys).map(|access| Servers { api: context.servers.as_ref(), names: names.clone(), access });
    let size = scale::size(datacenter, &found);
    let observation = match &servers {
        Some(servers) if found.replicas() > 0 => servers.observe(size).await,
        _ => Observation::default(),
    };
    Ok(Pass { context, datacenter, names, now: context.clock.now(), found, size, servers, observation })
}

async fn pass(datacenter: &ConsulDatacenter, context: &Context) -> Result<Action, Error> {
    let pass = observe(datacenter, context).await?;
    let checked =
        validate::validate(datacenter, &pass.found).and_then(|()| build::check(datacenter, &context.settings));
    if datacenter.status.as_ref().and_then(|status| status.observed_generation) != datacenter.metadata.generation {
        for warning in checked.iter().flatten() {
            pass.warning("ConfigIgnored", &format!("spec.servers.extraConfig: {warning}")).await;
        }
    }
    let mut outcome = Outcome {
        refusal: checked.err(),
        stateful_set: pass.found.stateful_set.clone(),
        status: datacenter.status.clone().unwrap_or_default(),
        ..Outcome::default()
    };
    match outcome.refusal {
        None => act(&pass, &mut outcome).await?,
        Some(_) => outcome.rows.push(volumes::condition(&pass)),
    }
    outcome.status.members = members::observe(&pass).await;
    if outcome.refusal.is_none() {
        monitoring::step(&pass, &mut outcome).await;
    }
    restore::report(&pass, &mut outcome);
    let status = status::status(&pass, &outcome);
    let is_settled = status::is_settled(&status);
    status::report(context, datacenter, status)
        .await
        .map_err(ApiError::of("update the status of", &pass.names.name))?;
    context.memory.with(datacenter, |notes| notes.failures = 0);
    Ok(Action::requeue(if is_settled { READY_INTERVAL } else { UNREADY_INTERVAL }))
}

/// Does all the writing of a reconcile, except for the status.
async fn act(pass: &Pass<'_>, outcome: &mut Outcome) -> Result<(), Error> {
    let Pass { context, datacenter, found, .. } = pass;
    if !Box::pin(restore::step(pass, outcome)).await? {
        return Ok(());
    }
    let Some(authority) = ca_rotation::step(pass, outcome).await? else { return Ok(()) };
    let mut keys = keys::complete(datacenter, &found.keys, &authority, context.random.as_ref(), pass.now)?;
    let Some(problems) = federation::prepare(pass, &authority, &mut keys, outcome).await? else { return Ok(()) };
    let is_stopped = datacenter.spec.hibernate || recovery::is_active(datacenter);
    let scaling = (!is_stopped).then(|| scale::next(pass));
    let servers = if let Some(scale::Step::RemovePod(ordinal)) = scaling { ordinal } else { pass.size };
    let size = build::Size { servers, pods: if is_stopped { 0 } else { servers } };
    let wanted = build::build(datacenter, &context.settings, found, &keys, size)?;
    let bound = token_review::bind_servers(&context.client, &context.settings, &context.known).await;
    bound.map_err(ApiError::of("update the chart's ClusterRoleBinding", &context.settings.token_review_binding))?;
    let applied = apply::apply(pass, &wanted).await?;
    outcome.stateful_set = Some(applied.stateful_set);
    outcome.status.dns_address = applied.dns_address;
    if let Some(alias) = applied.taken_alias {
        outcome.obstacle = Some(("AliasTaken", format!("Service {alias} exists: delete it, or remove the alias")));
    }
    outcome.rows.push(volumes::expand(pass).await);
    if let Some(acls) = acl::Acls::of(pass).filter(|_| !is_stopped) {
        let anonymous = acls.sync_anonymous_read(datacenter.spec.acl.anonymous_read).await;
        if let Err(error) = anonymous.and(acls.sync_dns_token(keys.dns_token.as_deref()).await) {
            outcome
                .obstacle
                .get_or_insert(("AclSyncFailed", format!("failed to apply spec.acl and spec.dns: {error}")));
        }
    }
    federation::step(pass, &authority, &keys.federation, problems, outcome).await;
    recovery::step(pass, outcome).await?;
    let Some(scaling) = scaling else { return Ok(()) };
    outcome.rows.push(scale::take(pass, &scaling).await?);
    // One disruption at a time. A blocked scale-in may be waiting for the update that repairs a server.
    let is_calm = match scaling {
        scale::Step::Done | scale::Step::Blocked(_) => rolling_update::step(pass, outcome).await,
        _ => false,
    };
    Ok(gossip::step(pass, outcome, is_calm).await?)
}

/// Treats every error as transient and requeues with exponential backoff.
pub(crate) fn on_error(datacenter: Arc<ConsulDatacenter>, error: &Error, context: Arc<Context>) -> Action {
    let failures = context.memory.with(&datacenter, |notes| {
        notes.failures = notes.failures.saturating_add(1);
        notes.failures
    });
    let wait = RETRY.delay(failures - 1);
    let cause = std::error::Error::source(error).map(chain).unwrap_or_default();
    let datacenter = datacenter.name_any();
    tracing::warn!(datacenter, %error, %cause, failures, ?wait, "reconcile failed; retrying");
    Action::requeue(wait)
}
