//! Reconciles one `ConsulDatacenter`.
//!
//! A reconcile fetches the Kubernetes objects, observes the servers, validates, builds and applies the desired objects,
//! takes at most one step of each operation, and reports. Validating, building and deciding are pure. Reconciles are
//! level-triggered: every step is derived from stored objects and from the servers, so the operator may stop anywhere.
//!
//! This file leads from the watch to the status. `pass` does the reading, and `steps` has the order of the writes.

mod acl;
mod apply;
mod build;
mod ca_rotation;
mod certificate;
mod conditions;
mod confirmation;
mod features;
mod federation;
mod fetch;
mod flow;
mod gossip;
mod keys;
mod members;
mod mesh_issuer;
mod monitoring;
mod node_agents;
mod observation;
mod pass;
pub(crate) mod plain_text;
mod protection;
mod reconcile_cache;
mod recovery;
mod restore;
mod rolling_update;
mod scale;
mod server_ca;
mod state;
mod status;
mod steps;
mod survivors;
mod validate;
mod volumes;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, future};
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::core::PartialObjectMeta;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::{Backoff, Clock, Rng};

pub(crate) use build::check as check_spec;
pub use build::extra_config::{Agents, check_config};
pub(crate) use federation::read_replication_token;
pub(crate) use reconcile_cache::ReconcileCache;

use self::conditions::Condition;
use self::flow::Flow;
use self::pass::{Pass, is_edited, observe};
use self::status::Outcome;
use self::validate::ValidationError;
use crate::k8s::assignment;
use crate::k8s::authors::Authors;
use crate::k8s::cache::hosts::Host;
use crate::k8s::cache::{Cache, CachedNamespace, OnDemand};
use crate::k8s::error::{ApiError, chain};
use crate::k8s::events::Events;
use crate::k8s::names::{MANAGED_SELECTOR, Names};
use crate::k8s::salvage::{Salvaged, undecodable};
use crate::k8s::watch::events;
use crate::servers::{Connector, ServerError};
use crate::settings::OperatorSettings;
use crate::supervisor::Reconciles;

/// Maximum concurrent reconciles.
const CONCURRENCY: u16 = 4;
/// Requeue interval of a ready datacenter.
const READY_INTERVAL: Duration = Duration::from_secs(15);
/// Requeue interval of a datacenter that is not ready.
const UNREADY_INTERVAL: Duration = Duration::from_secs(2);
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(60) };

/// Dependencies shared by all reconciles.
pub(crate) struct Context {
    /// Kubernetes API client.
    pub client: Client,
    /// Operator settings.
    pub settings: Arc<OperatorSettings>,
    /// Cache of all `ConsulDatacenter` resources.
    pub datacenters: Store<ConsulDatacenter>,
    /// Connects to the Lictor servers.
    pub connector: Arc<dyn Connector>,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness for generated keys and tokens.
    pub random: Arc<dyn Rng>,
    /// Publishes Events.
    pub events: Events,
    /// Who has changed a resource.
    pub authors: Authors,
    /// Results of earlier reconciles.
    pub cache: ReconcileCache,
    /// Whether the operator has a metrics listener.
    pub serves_metrics: bool,
    /// Caches of the backups and their schedules.
    pub backups: crate::controllers::backup::Watches,
    /// Cache of the namespaces.
    pub namespaces: Cache<CachedNamespace>,
    /// Cache of the Kubernetes nodes.
    pub hosts: OnDemand<Host>,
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
    Invalid(#[from] ValidationError),
    /// A request to the leader failed, or there is none.
    #[error("failed to send {request} to the leader")]
    Servers {
        /// Its method and path.
        request: String,
        /// The cause, unless there is no leader.
        source: Option<ServerError>,
    },
}

/// Watches the datacenters and their StatefulSets, once it runs.
pub(super) fn controller(client: &Client) -> Controller<ConsulDatacenter> {
    // `events` has logged each error, and backs off by itself.
    let datacenters = events(Api::<Salvaged>::all(client.clone()), watcher::Config::default());
    let datacenters = datacenters.filter_map(|event| future::ready(event.ok())).map(|event| match event {
        Event::Init => Ok(Event::Init),
        Event::InitApply(Salvaged(datacenter)) => Ok(Event::InitApply(datacenter)),
        Event::InitDone => Ok(Event::InitDone),
        Event::Apply(Salvaged(datacenter)) => Ok(Event::Apply(datacenter)),
        Event::Delete(Salvaged(datacenter)) => Ok(Event::Delete(datacenter)),
    });

    let ours = watcher::Config::default().labels(MANAGED_SELECTOR);
    let stateful_sets = events(Api::<PartialObjectMeta<StatefulSet>>::all(client.clone()), ours);
    let stateful_sets = stateful_sets.filter(|event| future::ready(event.is_ok())).touched_objects();

    let (store, writer) = reflector::store();
    Controller::for_stream(datacenters.reflect(writer).applied_objects(), store)
        .owns_stream(stateful_sets)
        .with_config(controller::Config::default().concurrency(CONCURRENCY))
}

/// Reconciles all datacenters. Never returns; dropping it aborts the running reconciles.
pub(super) async fn run(controller: Controller<ConsulDatacenter>, context: Context) {
    // Every error counts as transient.
    let retry = |datacenter: Arc<ConsulDatacenter>, _: &Error, context: Arc<Context>| {
        Action::requeue(reconciles(&datacenter, &context).backoff())
    };

    let results = controller.run(reconcile, retry, Arc::new(context));
    results
        .for_each(|result| async move {
            match result {
                // A failed reconcile has been logged.
                Ok(_) | Err(controller::Error::ReconcilerFailed(..)) => {}
                Err(error) => tracing::debug!(%error, "reconcile was skipped"),
            }
        })
        .await;
}

/// Drives one datacenter towards its spec.
async fn reconcile(cached: Arc<ConsulDatacenter>, context: Arc<Context>) -> Result<Action, Error> {
    reconciles(&cached, &context).run(Box::pin(reconcile_latest(cached, context))).await
}

/// What records the results of this datacenter's reconciles, and derives the backoff from them.
fn reconciles(datacenter: &ConsulDatacenter, context: &Context) -> Arc<Reconciles> {
    let create = || Arc::new(Reconciles::of_datacenter("datacenter", BACKOFF, &Names::new(datacenter)));
    context.cache.with(datacenter, |entry| entry.reconciles.get_or_insert_with(create).clone())
}

/// Reads the datacenter again, and runs a pass unless it is deleted or out of scope.
async fn reconcile_latest(cached: Arc<ConsulDatacenter>, context: Arc<Context>) -> Result<Action, Error> {
    context.cache.prune(&context.datacenters);

    // The watch cache may lack `spec.paused`, or the status that the previous reconcile wrote.
    let Names { namespace, name } = Names::new(&cached);
    let datacenters = Api::<Salvaged>::namespaced(context.client.clone(), &namespace);
    let datacenter = match datacenters.get_opt(&name).await.map_err(ApiError::of("read ConsulDatacenter", &name))? {
        Some(Salvaged(datacenter)) if datacenter.metadata.deletion_timestamp.is_none() => datacenter,
        // Kubernetes deletes the objects that a deleted datacenter owns.
        _ => return Ok(Action::await_change()),
    };

    // The operator may not even read the objects of such a namespace.
    if !assignment::is_in_scope(&datacenter) {
        let status = status::not_allowed(&datacenter, context.clock.now());
        status::report(&context, &datacenter, status).await.map_err(ApiError::of("update the status of", &name))?;
        return Ok(Action::await_change());
    }

    if let Some(problem) = undecodable(&datacenter) {
        let status = status::undecodable(&datacenter, problem, context.clock.now());
        status::report(&context, &datacenter, status).await.map_err(ApiError::of("update the status of", &name))?;
        return Ok(Action::await_change());
    }

    let result = run_pass(&datacenter, &context).await;

    // Report the error in the status: the resource's author may be able to fix it, and does not read our log.
    if let Err(error) = &result {
        let status = status::failed(&datacenter, chain(error), context.clock.now());
        if let Err(error) = status::report(&context, &datacenter, status).await {
            tracing::debug!(%error, "failed to record the reconcile error in the status");
        }
    }

    result
}

/// Observes, validates, takes the steps, and writes the status.
async fn run_pass(datacenter: &ConsulDatacenter, context: &Context) -> Result<Action, Error> {
    let mut pass = observe(datacenter, context).await?;
    // Before the validation, because a datacenter that is stalled needs its keys too.
    if !datacenter.spec.paused {
        protection::protect(&mut pass).await;
    }

    let validation_error = validate_and_warn(&pass).await.err();
    let mut outcome = Outcome::new(&pass, validation_error);

    if outcome.validation_error.is_some() {
        // Without the steps no volume is expanded, but its condition stays current.
        outcome.conditions.push(volumes::condition(&pass));
    } else if let Flow::Stop { reason } = steps::run(&pass, &mut outcome).await? {
        tracing::debug!(reason, "skipped the remaining steps");
    }

    // The applied configuration already forbids a second bootstrap. Without an apply, that takes a write of its own.
    if !outcome.is_applied && !datacenter.spec.paused && !pass.state.may_bootstrap() {
        apply::forbid_bootstrap(&pass).await?;
    }

    // These run after a stop too. A step may have set a validation error in the meantime.
    members::observe(&pass, &mut outcome).await;
    if outcome.validation_error.is_none() {
        monitoring::sync(&pass, &mut outcome).await;
        node_agents::sync(&pass, &mut outcome).await;
        mesh_issuer::sync(&pass, &mut outcome).await;
    }

    // A missing state counts only from here on: the servers must keep running, for their volumes or a restore.
    if outcome.validation_error.is_none() {
        outcome.validation_error = pass.state.stall();
    }
    restore::report(&pass, &mut outcome);
    report_conflict(&pass, &mut outcome);
    plain_text::report(datacenter, &mut outcome);

    let status = status::status(&pass, &outcome);
    let interval = if status::is_settled(&status) { READY_INTERVAL } else { UNREADY_INTERVAL };
    let reported = status::report(context, datacenter, status).await;
    reported.map_err(ApiError::of("update the status of", &pass.names.name))?;

    Ok(Action::requeue(interval))
}

/// Checks that the steps may run, and publishes an Event for each setting of a new spec that has no effect.
async fn validate_and_warn(pass: &Pass<'_>) -> Result<(), ValidationError> {
    validate::validate(pass.datacenter, &pass.observed, &pass.state)?;
    let warnings = build::check(pass.datacenter, &pass.context.settings)?;
    build::extra_config::check_secret(pass.datacenter, &pass.observed.keys, Agents::Servers)
        .map_err(ValidationError::InvalidSecretConfig)?;

    if is_edited(pass.datacenter) {
        for warning in &warnings {
            pass.warning("ConfigIgnored", &format!("spec.servers.extraConfig: {warning}")).await;
        }
    }

    Ok(())
}

/// Sets `NamespacesAssigned` while an older datacenter has one of the namespaces. The servers run regardless.
fn report_conflict(Pass { context, datacenter, .. }: &Pass<'_>, outcome: &mut Outcome) {
    let type_ = "NamespacesAssigned";
    match assignment::conflict(datacenter, &context.datacenters.state(), &context.namespaces.all()) {
        Some(message) => outcome.conditions.push(Condition::new(type_, false, "NamespaceConflict", message)),
        None => outcome.status.conditions.retain(|condition| condition.type_ != type_),
    }
}
