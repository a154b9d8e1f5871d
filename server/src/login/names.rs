//! Claims the service names of a pod's login for its namespace.
//!
//! Invariants
//! - No pod gets the name of the servers' service, or one whose certificate may tap a service.
//! - A claim of `NAME` covers `NAME-sidecar-proxy`, which the same token writes. Where earlier releases gave the two to
//!   different namespaces, the owner of `NAME` prevails.
//! - A name with an instance outside Kubernetes is claimed only through a binding.
//! - The default name of a synced Service, `NAME-NAMESPACE`, goes to another namespace only through a binding.
//! - A login that these rules reject claims none of its names.

use std::collections::BTreeSet;

use lictor_state::Store;
use lictor_state::access::LeaderTask;
use lictor_types::address_table::POD_UID_META;
use lictor_types::command::ServiceClaim;
use lictor_types::error::ErrorKind;
use lictor_types::namespace_wildcard::{SYNCED_META, is_foreign};
use lictor_types::{ApiError, Command, Node, NodeService};
use tokio::sync::{Mutex, MutexGuard};

use super::kubernetes::{Pod, PodService};
use crate::datacenter::ServerDatacenter;

/// The service that every server registers.
const SERVERS: &str = "consul";
const SIDECAR_SUFFIX: &str = "-sidecar-proxy";
/// A proxy shows its calls to the holder of a certificate of `NAME.tap` (decision 0074).
const TAP_SUFFIX: &str = ".tap";

/// Locks for first claims, several times as many as there are logins in progress. Each is held for a commit, so with a
/// single one a new cluster would claim its thousands of names one commit at a time.
const CLAIM_LOCKS: usize = 1024;

/// Locks by service name. A name shares its lock with its sidecar proxy's.
pub(crate) struct ClaimLocks(Vec<Mutex<()>>);

impl Default for ClaimLocks {
    fn default() -> Self {
        Self(std::iter::repeat_with(Mutex::default).take(CLAIM_LOCKS).collect())
    }
}

impl ClaimLocks {
    /// Locks in ascending order, so that logins with several services cannot deadlock.
    async fn lock(&self, services: &[PodService]) -> Vec<MutexGuard<'_, ()>> {
        let mut slots = BTreeSet::new();
        for service in services {
            let name = service.name.to_ascii_lowercase();
            slots.insert(crc32c::crc32c(name.trim_end_matches(SIDECAR_SUFFIX).as_bytes()) as usize % CLAIM_LOCKS);
        }

        let mut guards = Vec::new();
        for slot in slots {
            guards.push(self.0[slot].lock().await);
        }
        guards
    }
}

/// Checks that `pod` may have `services`, and claims those that are free. Leader only.
pub(super) async fn claim(datacenter: &ServerDatacenter, pod: &Pod, services: &[PodService]) -> Result<(), ApiError> {
    datacenter.cluster.fresh().await?;
    let unclaimed = || unclaimed(&datacenter.published.load(), pod, services);
    if unclaimed()?.is_empty() {
        return Ok(());
    }

    // `apply` compares only equal names, so the check and the write of a first claim must not interleave with others.
    let _exclusive = datacenter.logins.first_claims.lock(services).await;
    for service in unclaimed()? {
        let claim = ServiceClaim { service: service.to_owned(), namespace: pod.namespace.clone() };
        datacenter.writer.carry_out(LeaderTask::Login, Command::ServiceClaim(claim)).await?;
    }
    Ok(())
}

/// Returns the names that the pod's namespace may claim and has not claimed yet.
fn unclaimed<'a>(store: &Store, pod: &Pod, services: &'a [PodService]) -> Result<Vec<&'a str>, ApiError> {
    let mut unclaimed = Vec::new();
    for service in services {
        let name = service.name.to_ascii_lowercase();
        check_reserved(&name)?;

        check_owner(store, pod, &name, &name)?;
        if let Some(destination) = name.strip_suffix(SIDECAR_SUFFIX) {
            check_owner(store, pod, &name, destination)?;
        }

        // Any owner is now the pod's own namespace.
        if store.service_owner(&name).is_none() {
            check_first_claim(store, pod, service, &name)?;
            unclaimed.push(service.name.as_str());
        }
    }

    Ok(unclaimed)
}

fn check_reserved(name: &str) -> Result<(), ApiError> {
    if name == SERVERS {
        return Err(ApiError::permission_denied(format!(
            "the service name {SERVERS:?} is reserved for the servers: give the service another name"
        )));
    }
    if name.ends_with(TAP_SUFFIX) || lictor_types::intention_rule::is_reserved_name(name) {
        return Err(ApiError::permission_denied(format!(
            "the service name {name:?} is reserved: give the service a name without a dot"
        )));
    }

    Ok(())
}

/// Rejects a name without an owner if it is in use all the same.
fn check_first_claim(store: &Store, pod: &Pod, service: &PodService, name: &str) -> Result<(), ApiError> {
    let proxy = format!("{name}{SIDECAR_SUFFIX}");
    check_owner(store, pod, name, &proxy)?;
    check_synced(store, pod, service, name)?;

    let mut instances = store.instances_and_proxies(name).chain(store.instances_and_proxies(&proxy));
    if !service.is_bound
        && let Some((node, _)) = instances.find(|(node, instance)| is_outside(node, instance, &pod.namespace))
    {
        return Err(ApiError::permission_denied(format!(
            "the service {name:?} has an instance outside Kubernetes, on the node {:?}: give the service another \
             name, or {}",
            node.name.as_str(),
            pod.binding_advice(&service.short_name)
        )));
    }

    Ok(())
}

/// Rejects `name` if another namespace has claimed `claimed`.
fn check_owner(store: &Store, pod: &Pod, name: &str, claimed: &str) -> Result<(), ApiError> {
    let Some(owner) = store.service_owner(claimed).filter(|owner| *owner != pod.namespace) else { return Ok(()) };
    let through = if claimed == name { String::new() } else { format!(", whose claim of {claimed:?} covers it") };
    Err(ApiError::new(
        ErrorKind::Conflict,
        format!(
            "the service name {name:?} belongs to namespace {owner:?}{through}: give the service another name, set \
             spec.inject.naming: Namespaced in the ConsulDatacenter, or, once the owner's pods are gone, run: kubectl \
             lictor release {claimed}"
        ),
    ))
}

/// Rejects `name` if it is the default name of another namespace's Service, whose callers the pod would get.
fn check_synced(store: &Store, pod: &Pod, service: &PodService, name: &str) -> Result<(), ApiError> {
    let mut synced = store.instances_and_proxies(name).filter_map(|(_, instance)| instance.meta.get(SYNCED_META));
    let owner = synced.find(|owner| **owner != pod.namespace && name.ends_with(&format!("-{owner}")));
    let Some(owner) = owner.filter(|_| !service.is_bound) else { return Ok(()) };
    Err(ApiError::new(
        ErrorKind::Conflict,
        format!(
            "the service name {name:?} belongs to namespace {owner:?}, whose Service catalog sync has registered under \
             it: give the service another name, or {}",
            pod.binding_advice(&service.short_name)
        ),
    ))
}

fn is_outside(node: &Node, instance: &NodeService, namespace: &str) -> bool {
    !node.meta.contains_key(POD_UID_META) && is_foreign(namespace, |key| instance.meta.get(key).map(String::as_str))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::core::Core;
    use crate::testing;

    /// The error of a login, or an empty string.
    async fn log_in(server: &Core, namespace: &str, names: &[&str], is_bound: bool) -> String {
        let pod = Pod { namespace: namespace.into(), service_account: "app".into(), name: "p".into(), uid: "u".into() };
        let service = |name: &&str| PodService { name: (*name).into(), short_name: (*name).into(), is_bound };
        let services: Vec<_> = names.iter().map(service).collect();
        claim(&server.datacenter, &pod, &services).await.err().map(|error| error.text).unwrap_or_default()
    }

    async fn register(server: &Core, node_meta: Value, service: Value) {
        let registration = json!({"Node": "n1", "Address": "10.0.0.9", "NodeMeta": node_meta, "Service": service});
        let command = Command::Register(serde_json::from_value(registration).unwrap());
        server.datacenter.writer.carry_out(LeaderTask::Reconcile, command).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn claim_covers_the_sidecar_proxy_in_either_order() {
        for [first, second] in [["api", "API-Sidecar-Proxy"], ["api-sidecar-proxy", "api"], ["api", "api"]] {
            let server = testing::server().await;
            assert_eq!(log_in(&server, "shop", &[first], false).await, "");
            let error = log_in(&server, "blog", &["web", second], true).await;
            assert!(error.contains("belongs to namespace \"shop\"") && error.ends_with(first), "{error}");
            assert_eq!(server.state().service_owner("web"), None, "a rejected login claims nothing");
            assert_eq!(log_in(&server, "shop", &[second], false).await, "");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_logins_do_not_split_a_service_from_its_proxy() {
        let server = testing::server().await;
        let (service, proxy) = tokio::join!(
            log_in(&server, "shop", &["api"], false),
            log_in(&server, "blog", &["api-sidecar-proxy"], false)
        );
        assert_ne!(service.is_empty(), proxy.is_empty(), "{service:?}, {proxy:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn claim_that_exists_is_not_written_and_unrelated_claims_do_not_wait_for_each_other() {
        let server = testing::server().await;
        let slow = [PodService { name: "slow".into(), short_name: "slow".into(), is_bound: false }];
        let _in_progress = server.datacenter.logins.first_claims.lock(&slow).await;
        let first = tokio::time::timeout(lictor_rpc::login::LOGIN_LIMIT, log_in(&server, "shop", &["api"], false));
        assert_eq!(first.await.unwrap(), "");
        tokio::time::sleep(lictor_rpc::login::LOGIN_LIMIT).await;
        let index = server.state().index();
        assert_eq!(log_in(&server, "shop", &["api"], false).await, "");
        assert_eq!(server.state().index(), index);
    }

    #[tokio::test(start_paused = true)]
    async fn no_pod_gets_the_name_of_a_tap_or_of_audit_mode() {
        let server = testing::server().await;
        for name in ["web.tap", "blog_web.TAP", "lictor.audit"] {
            assert!(log_in(&server, "blog", &["web", name], true).await.contains("reserved"), "{name}");
        }
        assert_eq!(log_in(&server, "blog", &["tap"], false).await, "");
    }

    #[tokio::test(start_paused = true)]
    async fn stored_claims_yield_to_the_service_and_to_the_servers() {
        let server = testing::server().await;
        for (service, namespace) in [("api-sidecar-proxy", "blog"), ("api", "shop"), ("consul", "blog")] {
            let claim = ServiceClaim { service: service.into(), namespace: namespace.into() };
            server.datacenter.writer.carry_out(LeaderTask::Login, Command::ServiceClaim(claim)).await.unwrap();
        }
        assert_eq!(log_in(&server, "shop", &["api"], false).await, "");
        assert!(log_in(&server, "blog", &["api-sidecar-proxy"], false).await.contains("namespace \"shop\""));
        assert!(log_in(&server, "blog", &["Consul"], true).await.contains("reserved"));
        assert_eq!(log_in(&server, "blog", &["blog_consul"], false).await, "");
    }

    #[tokio::test(start_paused = true)]
    async fn name_with_an_instance_outside_kubernetes_needs_a_binding() {
        let proxy =
            json!({"Service": "edge", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "db"}});
        let of_blog = json!({"Service": "db", "Meta": {"k8s-namespace": "blog"}});
        for instance in [json!({"Service": "DB"}), json!({"Service": "db-sidecar-proxy"}), proxy, of_blog] {
            let server = testing::server().await;
            register(&server, json!({}), instance).await;
            let error = log_in(&server, "shop", &["db"], false).await;
            assert!(error.contains("on the node \"n1\""), "{error}");
            assert!(error.ends_with("{namespace: shop, serviceAccount: app, services: [db]}"), "{error}");
            assert_eq!(log_in(&server, "shop", &["db"], true).await, "");
            assert_eq!(log_in(&server, "shop", &["db"], false).await, "", "the owner is not locked out");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn default_name_of_a_synced_service_belongs_to_its_namespace() {
        for (namespace, is_bound, is_refused) in
            [("other", false, true), ("other", true, false), ("demo", false, false)]
        {
            let server = testing::server().await;
            register(&server, json!({}), json!({"Service": "backend-demo", "Meta": {"external-k8s-ns": "demo"}})).await;
            let error = log_in(&server, namespace, &["backend-demo"], is_bound).await;
            assert_eq!(error.contains("belongs to namespace \"demo\""), is_refused, "{error}");
            assert_eq!(server.state().service_owner("backend-demo"), (!is_refused).then_some(namespace));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn instances_of_pods_catalog_sync_and_the_namespace_need_no_binding() {
        for (node_meta, meta) in [
            (json!({"pod-uid": "u"}), json!({})),
            (json!({}), json!({"external-k8s-ns": "blog"})),
            (json!({}), json!({"k8s-namespace": "shop"})),
        ] {
            let server = testing::server().await;
            register(&server, node_meta, json!({"Service": "db", "Meta": meta})).await;
            assert_eq!(log_in(&server, "shop", &["db"], false).await, "");
            assert_eq!(server.state().service_owner("db"), Some("shop"));
        }
    }
}
