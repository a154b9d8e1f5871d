//! The controllers. They run on the leader only, and all their state is dropped when it steps down.

pub(crate) mod address_table;
mod backup;
pub(crate) mod catalog_sync;
mod change_reports;
pub(crate) mod datacenter;
pub(crate) mod gateways;
mod kv;
pub(crate) mod lookup;
mod node_gc;
pub(crate) mod pod_events;
pub(crate) mod policy;
mod readiness;
mod restore_watch;
pub(crate) mod service_events;
pub(crate) mod service_names;
#[cfg(test)]
pub(crate) mod testing;
mod token_review;
mod uninstall;

use std::sync::Arc;

use kube::Client;
use lictor_runtime::{SystemClock, SystemRng};

use crate::k8s::authors::Authors;
use crate::k8s::cache::Caches;
use crate::k8s::events::Events;
use crate::metrics;
use crate::servers::{Connector, Https, ServerError};
use crate::settings::OperatorSettings;

/// A reconcile that needs both Kubernetes and the servers failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    #[error("Kubernetes API request failed")]
    Kubernetes(#[from] kube::Error),
    #[error(transparent)]
    Servers(#[from] ServerError),
}

/// Runs all controllers for one leadership term. `caches`, `policy` and `authors` are the replica's. Never returns.
pub(crate) async fn run(
    client: Client,
    settings: Arc<OperatorSettings>,
    caches: &Caches,
    policy: policy::Watches,
    authors: Authors,
) {
    let caches = caches.for_tenure();
    let events = Events::new(client.clone(), &settings.pod_name);
    let connector: Arc<dyn Connector> = Arc::new(Https);

    let backups = backup::Watches::default();
    let backup_context = backup::Context {
        client: client.clone(),
        image: settings.image.clone(),
        events: events.clone(),
        clock: Arc::new(SystemClock),
    };

    let controller = datacenter::controller(&client);
    let datacenters = controller.store();
    let context = datacenter::Context {
        client: client.clone(),
        settings: settings.clone(),
        datacenters: datacenters.clone(),
        connector: connector.clone(),
        clock: Arc::new(SystemClock),
        random: Arc::new(SystemRng),
        events: events.clone(),
        authors: authors.clone(),
        cache: datacenter::ReconcileCache::default(),
        serves_metrics: metrics::is_enabled(),
        backups: backups.clone(),
        namespaces: caches.namespaces.clone(),
        hosts: caches.hosts.clone(),
    };
    let lookup = lookup::Lookup::new(client.clone(), connector.clone(), caches.datacenters.clone());

    // Boxed, because an unoptimised build copies these large futures on the stack.
    tokio::select! {
        () = Box::pin(caches.watch_datacenters(client.clone())) => {}
        () = Box::pin(caches.watch_pods(client.clone())) => {}
        () = Box::pin(caches.watch_slices(client.clone())) => {}
        () = Box::pin(datacenter::run(controller, context)) => {}
        () = Box::pin(backup::run(backup_context, backups, &caches)) => {}
        () = Box::pin(change_reports::run(client.clone(), connector.clone(), caches.clone(), authors.clone())) => {}
        () = Box::pin(policy::run(client.clone(), connector.clone(), policy.for_tenure(&caches), events.clone(), authors, settings.image.clone())) => {}
        () = Box::pin(catalog_sync::run(client.clone(), connector.clone(), caches.clone(), events.clone())) => {}
        () = Box::pin(address_table::run(client.clone(), connector.clone(), caches.clone(), events.clone())) => {}
        () = Box::pin(gateways::run(client.clone(), connector.clone(), caches.clone(), settings.clone())) => {}
        () = Box::pin(readiness::run(client.clone(), connector.clone(), caches.clone())) => {}
        () = Box::pin(restore_watch::run(client.clone(), connector.clone(), caches.clone(), events.clone())) => {}
        () = Box::pin(node_gc::run(client.clone(), connector, caches.clone())) => {}
        () = Box::pin(pod_events::run(client.clone(), &lookup, events.clone(), caches.clone())) => {}
        () = Box::pin(service_events::run(client.clone(), &lookup, events, caches.clone())) => {}
        () = Box::pin(token_review::run(client.clone(), settings.clone(), datacenters)) => {}
        () = Box::pin(uninstall::run(client.clone(), settings.namespace.clone())) => {}
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::metrics::METRICS;
    use crate::testing::{FakeApi, run_for};

    const BINDING: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/lictor-tokenreview";

    #[tokio::test(start_paused = true)]
    async fn controllers_stop_with_their_tenure_and_start_again_in_the_next() {
        let (api, caches, minutes) = (FakeApi::default(), Caches::default(), Duration::from_secs(150));
        caches.datacenters.seed("consul", "deleted", None);
        caches.namespaces.seed("", "apps", None);
        caches.services.seed("apps", "web", None);
        let read = |name: &str| ["POD_NAMESPACE", "POD_NAME", "LICTOR_IMAGE"].contains(&name).then(|| "a".to_owned());
        let settings = Arc::new(OperatorSettings::from_environment(read).expect("valid"));
        let policy = policy::Watches::new(&caches);
        let authors = Authors::new(api.client(), "a", "a");
        for _ in 0..2 {
            api.hold(BINDING, json!({ "metadata": {}, "subjects": [{ "kind": "ServiceAccount", "name": "old" }] }));
            run_for(minutes, std::future::pending::<()>()).await;
            assert_eq!(api.take_writes(), [""; 0]);
            run_for(minutes, Box::pin(run(api.client(), settings.clone(), &caches, policy.clone(), authors.clone())))
                .await;
            assert_eq!(api.take_writes(), [format!("PATCH {BINDING}")]);
        }
        for controller in ["token review", "pod events", "sync sweep", "unassigned resources"] {
            assert!(matches!(METRICS.reconcile_counts(controller), [successes, 0] if successes >= 2), "{controller}");
        }
    }
}
