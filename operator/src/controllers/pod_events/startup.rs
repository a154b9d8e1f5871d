//! Reports why a pod stays in `Init`. The kubelet's own Event only says that the sidecar's startup probe fails.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use tokio::time::{Instant, sleep};

use super::neighbours::blocked_servers;
use super::{BACKOFF, reference};
use crate::controllers::lookup::{Lookup, Subject};
use crate::controllers::service_names::Account;
use crate::k8s::advice::how_to_join;
use crate::k8s::cache::{CachedPod, Caches};
use crate::k8s::error::ApiError;
use crate::k8s::events::Events;
use crate::k8s::injected::SidecarSpec;
use crate::k8s::labels::SIDECAR;
use crate::k8s::names::Names;
use crate::k8s::network_policy::MissingRule;
use crate::k8s::pod_spec::service_account;
use crate::supervisor::Reconciles;

/// Interval between passes.
const INTERVAL: Duration = Duration::from_secs(5);
/// How long a sidecar may take before it is examined, and the interval between examinations.
const EXAMINE_AFTER: Duration = Duration::from_secs(10);
/// When a sidecar is reported whatever the cause. The kubelet restarts it after 120 s, and then has the end of its log.
const REPORT_AFTER: Duration = Duration::from_secs(150);
/// Maximum pods examined per pass. While the servers are down, every new pod waits.
const PODS_MAX: usize = 20;

/// A pod whose sidecar has not started.
struct Waiting {
    since: Instant,
    /// When it is examined next; `None` once it is reported.
    due: Option<Instant>,
}

/// Never returns.
pub(super) async fn follow(client: &Client, lookup: &Lookup, events: &Events, caches: &Caches) {
    let (reconciles, mut waiting) = (Reconciles::of_cluster("pod events", BACKOFF), BTreeMap::new());
    loop {
        // The failure is recorded, and its pod is due again later.
        let _ = reconciles.run(check(client, lookup, events, caches, &mut waiting)).await;
        sleep(INTERVAL).await;
    }
}

/// `waiting` is by UID. Returns the first failure.
async fn check(
    client: &Client,
    lookup: &Lookup,
    events: &Events,
    caches: &Caches,
    waiting: &mut BTreeMap<String, Waiting>,
) -> Result<(), ApiError> {
    let (mut before, now, mut due) = (std::mem::take(waiting), Instant::now(), Vec::new());
    // Without an address, the pod is not scheduled or has no sandbox, which Kubernetes reports.
    let is_waiting = |pod: &CachedPod| pod.is_injected && !pod.has_registered && !pod.ips.is_empty();
    for pod in caches.pods.all().into_iter().filter(|pod| is_waiting(pod) && !pod.is_terminating) {
        let state = before.remove(&pod.uid).unwrap_or(Waiting { since: now, due: Some(now + EXAMINE_AFTER) });
        due.extend(state.due.filter(|at| *at <= now).map(|at| (at, pod.clone())));
        waiting.insert(pod.uid.clone(), state);
    }
    due.sort_by_key(|(at, _)| *at);
    let mut result = Ok(());
    for (_, pod) in due.into_iter().take(PODS_MAX) {
        let Some(state) = waiting.get_mut(&pod.uid) else { continue };
        state.due = Some(now + EXAMINE_AFTER);
        let stored = match Api::<Pod>::namespaced(client.clone(), &pod.namespace).get_opt(&pod.name).await {
            Ok(Some(stored)) => stored,
            Ok(None) => continue,
            Err(error) => {
                result = result.and(Err(ApiError::of("read the pod", &pod.name)(error)));
                continue;
            }
        };

        let blocked = Vec::from_iter(blocked_servers(&pod, caches).iter().map(MissingRule::note));
        match rejection(lookup, caches, &pod, &stored).await {
            Some(cause) => events.warning(&reference(&pod), "LoginRefused", &cause).await,
            None if !blocked.is_empty() => {
                let note = format!("the sidecar has not started: {}", blocked.join("; "));
                events.warning(&reference(&pod), "SidecarNotStarted", &note).await;
            }
            None if now - state.since < REPORT_AFTER => continue,
            None => events.warning(&reference(&pod), "SidecarNotStarted", &not_started(&pod, &stored)).await,
        }
        state.due = None;
    }
    result
}

/// Why the servers reject the pod's login, if that follows from the datacenter's spec or state.
async fn rejection(lookup: &Lookup, caches: &Caches, pod: &CachedPod, stored: &Pod) -> Option<String> {
    let (datacenter, spec) = (pod.datacenter.as_ref()?, stored.spec.as_ref()?);
    let datacenter = caches.datacenters.get(&datacenter.0, &datacenter.1)?;
    let namespace = caches.namespaces.get("", &pod.namespace)?;
    if !datacenter.spec.is_member(&namespace.name, &namespace.labels) {
        let fix = how_to_join(&datacenter.spec);
        let (namespace, datacenter) = (&namespace.name, Names::new(&datacenter).full_name());
        return Some(format!("namespace {namespace:?} may no longer join ConsulDatacenter {datacenter}: {fix}"));
    }
    let services = SidecarSpec::of(spec)?.services;
    let subject = Subject { namespace: &pod.namespace, services: &services, needs_mode: false };
    let observed = lookup.observe(&datacenter, subject).await;
    let account = Account { datacenter: &datacenter, namespace: &pod.namespace, name: service_account(spec) };
    services.iter().find_map(|service| account.check_name(service, &observed).err()).map(|error| error.to_string())
}

/// Quotes the last failed login from the termination message of the sidecar's previous run.
fn not_started(pod: &CachedPod, stored: &Pod) -> String {
    let failure = || {
        let statuses = stored.status.as_ref()?.init_container_statuses.as_ref()?;
        let previous = statuses.iter().find(|it| it.name == SIDECAR)?.last_state.as_ref()?.terminated.as_ref()?;
        previous.message.as_ref()?.lines().rev().find_map(|line| Some(&line[line.find("login failed")?..]))
    };
    let logs = format!("see 'kubectl -n {} logs {} -c {SIDECAR}'", pod.namespace, pod.name);
    format!("the sidecar has not started: {}", failure().unwrap_or(&logs))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn pod_that_stays_in_init_gets_one_event_with_the_cause() {
        let cluster = Workloads::new();
        cluster.store("/v1/operator/service-claims", json!([{ "Service": "api", "Namespace": "shop" }]));
        let (client, lookup, events) = (cluster.api.client(), cluster.lookup(), cluster.events());
        let mut running = Box::pin(follow(&client, &lookup, &events, &cluster.caches));
        let log = "WARN login failed; retrying error=the token has expired\nError: stopped";
        let restarted = json!({ "lastState": { "terminated": { "exitCode": 1, "message": log } } });
        for (name, service, status, seconds, expected) in [
            ("second", "api", json!({}), 20, Some(("LoginRefused", "belongs to namespace \"shop\""))),
            ("started", "api", json!({ "started": true }), 200, None),
            ("expired", "web", restarted, 200, Some(("SidecarNotStarted", "error=the token has expired"))),
            ("unknown", "web", json!({}), 200, Some(("SidecarNotStarted", "logs unknown -c lictor-sidecar"))),
            ("slow", "web", json!({}), 100, None),
        ] {
            cluster.add_pod(name, service, status);
            run_for(Duration::from_secs(seconds), &mut running).await;
            cluster.assert_event(name, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn egress_policy_that_blocks_the_servers_is_named_with_the_rule() {
        let cluster = Workloads::new();
        let (client, lookup, events) = (cluster.api.client(), cluster.lookup(), cluster.events());
        cluster.add_egress_policy();
        cluster.add_pod("web-0", "web", json!({}));

        run_for(Duration::from_secs(20), follow(&client, &lookup, &events, &cluster.caches)).await;
        cluster.assert_event(
            "web-0",
            Some(("SidecarNotStarted", "the NetworkPolicy dns-only blocks the sidecar's connection")),
        );
    }
}
