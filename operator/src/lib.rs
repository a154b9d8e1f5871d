//! The Kubernetes operator: a controller for `ConsulDatacenter` resources, and the sidecar injector.
//!
//! ```text
//! ConsulDatacenter ─watch─> fetch ─> validate ─> build ─> apply ─> rolling update ─> status
//! pod created ─webhook─> decide ─> patch        (every replica)
//! pod changed ─watch─> readiness, Events        (leader only)
//! Service changed ─watch─> Events               (leader only)
//! endpoints changed ─watch─> address table      (leader only)
//! Service, catalog ─watch─> catalog sync        (leader only)
//! policy resource ─watch─> config entries, ACLs (leader only)
//! Gateway, route ─watch─> route table, pods     (leader only)
//! backup, restore ─watch─> Job ─> status        (leader only)
//! pod deleted ─watch─> deregister its node      (leader only)
//! ```
//!
//! Imports run one way: `k8s <- servers <- supervisor <- controllers <- webhook <- migrate`.
//!
//! Invariants
//! - Reconciling is idempotent: an up-to-date datacenter causes no write.
//! - Keys that protect data are created once and never overwritten. A lost key is reported, not regenerated. Only a
//!   rotation replaces the server CA.
//! - Only the Lease holder writes. The exception is the injector's certificate, which any replica may update under
//!   optimistic concurrency.
//! - The operator creates no cluster-scoped resources. It only patches ones that the chart installs and removes.

mod backup_job;
mod cni_daemon_set;
mod compat;
mod controllers;
mod k8s;
mod leader_election;
mod metrics;
pub mod migrate;
mod self_test;
mod servers;
mod settings;
mod supervisor;
#[cfg(test)]
mod testing;
mod webhook;

use std::sync::Arc;

use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio_util::sync::CancellationToken;

pub use backup_job::{SnapshotInfo, backup_job};
pub use cni_daemon_set::is_daemon_set_deleted;
pub use k8s::cluster::{ClusterError, detect_cluster};
pub use self_test::self_test;
pub use settings::{OperatorSettings, SettingsError};
pub use webhook::InjectorError;

use controllers::policy;
use k8s::{api_client, cache, cluster};

/// The injector's decision, for tools that check manifests without a cluster.
pub mod admission {
    #[doc(hidden)]
    pub use crate::compat::admission::*;
    pub use crate::k8s::cache::{CachedNamespace, CachedService, CachedServicePort, TargetPort};
    pub use crate::webhook::injector::{AdmissionContext, Review, Verdict, review as review_pod};
}

#[doc(hidden)]
pub use controllers::address_table::in_memory;

/// Names and conventions that `kubectl lictor` must share with the operator.
pub mod shared {
    #[doc(hidden)]
    pub use crate::controllers::datacenter::{Agents, check_config};
    #[doc(hidden)]
    pub use crate::controllers::pod_events::denied_members_note;
    #[doc(hidden)]
    pub use crate::k8s::advice::{CREATE_DATACENTER, how_to_join};
    #[doc(hidden)]
    pub use crate::k8s::api_callers::ApiTarget;
    pub use crate::k8s::api_client::with_deadline;
    #[doc(hidden)]
    pub use crate::k8s::assignment::holder_of;
    pub use crate::k8s::cache::datacenter_of;
    #[doc(hidden)]
    pub use crate::k8s::cache::sync_fields::{MIRROR_NAME, MIRROR_OWNER};
    pub use crate::k8s::cluster::assume_domain;
    #[doc(hidden)]
    pub use crate::k8s::exposure::is_metrics_name;
    #[doc(hidden)]
    pub use crate::k8s::ingresses::IngressTarget;
    pub use crate::k8s::json::typed;
    #[doc(hidden)]
    pub use crate::k8s::labels::ACME_SOLVER_LABEL;
    #[doc(hidden)]
    pub use crate::k8s::labels::MARKER as SYNC_MARKER;
    pub use crate::k8s::labels::{HEALTH_PORT, SIDECAR, parse_bool};
    pub use crate::k8s::names::{DNS_DOMAIN, HTTP_PORT, INJECTED_LABEL, Names};
    #[doc(hidden)]
    pub use crate::k8s::salvage::{Salvaged, undecodable};
    #[doc(hidden)]
    pub use crate::k8s::shared_identity::shared_identities;

    #[doc(hidden)]
    pub mod network_policy {
        pub use crate::k8s::network_policy::{
            Direction, Endpoint, Isolation, MissingRule, bypassed_policies, missing_rules,
        };
    }
}

/// Why the operator exited.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// The Kubernetes client could not be created.
    #[error("failed to create the Kubernetes client: run inside a pod with a ServiceAccount, or set KUBECONFIG")]
    Client(#[source] kube::Error),
    /// Neither a kubeconfig nor an in-cluster configuration could be loaded.
    #[error(
        "failed to load the Kubernetes client configuration: run inside a pod with a ServiceAccount, or set KUBECONFIG"
    )]
    Configuration(#[source] kube::config::InferConfigError),
    /// No longer returned: a replica that loses the Lease steps down and campaigns again.
    #[error("lost the Lease {lease}; exiting so that another replica can take over")]
    LeadershipLost {
        /// Name of the Lease.
        lease: String,
    },
    /// No longer returned: a replica that cannot access the Lease logs the cause and tries again.
    #[error("failed to access Lease {lease}: the operator's Role must allow get, create and patch on leases")]
    Lease {
        /// Name of the Lease.
        lease: String,
        /// The API error.
        #[source]
        source: kube_lease_manager::LeaseManagerError,
    },
    /// The injector failed.
    #[error("failed to run the sidecar injector")]
    Injector(#[source] InjectorError),
}

/// Runs the controller and the injector until `shutdown`, or until an error that requires a restart. Call
/// [`detect_cluster`] first, unless the cluster has IPv4 and the domain `cluster.local`.
pub fn run(mut settings: OperatorSettings, shutdown: CancellationToken) -> Boxed<'static, Result<(), OperatorError>> {
    Box::pin(async move {
        let shutdown = shutdown.child_token();
        let config = kube::Config::infer().await.map_err(OperatorError::Configuration)?;
        let client = api_client::connect(config).map_err(OperatorError::Client)?;
        if settings.listen.ip().is_unspecified() && cluster::current().is_ipv6 {
            settings.listen.set_ip(std::net::Ipv6Addr::UNSPECIFIED.into());
        }
        let settings = Arc::new(settings);
        tracing::info!(image = %settings.image, namespace = %settings.namespace, cluster = ?cluster::current(), "starting operator");

        let caches = cache::Caches::default();
        let policy = policy::Watches::new(&caches);
        let authors = k8s::authors::Authors::new(client.clone(), &settings.namespace, &settings.pod_name);
        let admitting = webhook::run(
            client.clone(),
            settings.clone(),
            caches.clone(),
            policy.clone(),
            authors.clone(),
            shutdown.clone(),
        );
        // Boxed, because an unoptimised build puts many copies of each nested future on the stack, which overflows.
        let admitting = Box::pin(admitting);
        let admitting = async { admitting.await.map_err(OperatorError::Injector) };
        let tenure = leader_election::Tenure::default();
        let relists = leader_election::Relists::default();
        let leading = leader_election::while_leading(
            client.clone(),
            tenure.clone(),
            &relists,
            (&settings.namespace, &settings.pod_name),
            shutdown.clone(),
            || {
                let (client, settings) = (tenure.fence(client.clone()), settings.clone());
                let (caches, policy) = (caches.clone(), policy.clone());
                let authors = authors.clone();
                on_own_task(Box::pin(async move { controllers::run(client, settings, &caches, policy, authors).await }))
            },
        );
        let leading = Box::pin(async {
            leading.await;
            Ok(())
        });

        tokio::select! {
            () = Box::pin(watch_shared(&client, &caches, &policy, &relists)) => Ok(()),
            () = metrics::serve(caches.datacenters.clone(), tenure.clone()) => Ok(()),
            ended = both(&shutdown, admitting, leading) => ended,
        }
    })
}

/// Fills the caches that every replica has, with new watches at each of `relists`. Never returns.
async fn watch_shared(
    client: &kube::Client,
    caches: &cache::Caches,
    policy: &policy::Watches,
    relists: &leader_election::Relists,
) {
    let mut relist = relists.subscribe();

    // A cache keeps its objects until the new list is complete.
    loop {
        tokio::select! {
            () = Box::pin(caches.watch_datacenters(client.clone())) => {}
            () = Box::pin(caches.watch_for_admission(client.clone())) => {}
            () = Box::pin(caches.watch_definitions(client.clone())) => {}
            () = Box::pin(policy.watch(client.clone())) => {}
            // Cannot fail: the caller owns the sender.
            _ = relist.changed() => {}
        }
    }
}

/// Runs the controllers on a task of their own, so that a long pass delays neither the Lease's renewal nor the webhook.
/// Dropping the future cancels the task.
async fn on_own_task(controllers: Boxed<'static, ()>) {
    let stopped = CancellationToken::new();
    let (_by_caller, by_task) = (stopped.clone().drop_guard(), stopped.clone().drop_guard());
    let stopping = stopped.clone();
    Tasks::new().spawn_to_end(async move {
        let _by_task = by_task;
        tokio::select! {
            biased;
            () = stopping.cancelled() => {}
            () = controllers => {}
        }
    });
    stopped.cancelled().await;
}

/// Runs both futures to completion. When one returns, the other is shut down gracefully, so the injector finishes
/// in-flight requests after the Lease is released.
async fn both<E>(
    shutdown: &CancellationToken,
    one: impl Future<Output = Result<(), E>>,
    other: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let one = async {
        let _stops_the_other = shutdown.clone().drop_guard();
        one.await
    };
    let other = async {
        let _stops_the_other = shutdown.clone().drop_guard();
        other.await
    };
    let (one, other) = tokio::join!(one, other);
    one.and(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn controllers_run_on_another_task_and_stop_with_their_caller() {
        let (running, mut task) = tokio::sync::watch::channel(None);
        let controllers = Box::pin(async move {
            running.send_replace(tokio::task::try_id());
            std::future::pending().await
        });
        testing::run_for(std::time::Duration::from_secs(1), on_own_task(controllers)).await;
        assert_ne!(*task.borrow_and_update(), tokio::task::try_id());
        task.changed().await.expect_err("the task has dropped the sender");
    }

    #[tokio::test]
    async fn exit_of_one_future_lets_other_finish() {
        let shutdown = CancellationToken::new();
        let mut finished = false;
        let serving = async {
            shutdown.cancelled().await;
            tokio::task::yield_now().await;
            finished = true;
            Ok(())
        };
        let ended = both(&shutdown, serving, async { Err("the Lease is inaccessible") }).await;
        assert_eq!(ended, Err("the Lease is inaccessible"));
        assert!(finished);
    }
}
