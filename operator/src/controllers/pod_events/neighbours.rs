//! Reports what other objects mean for a meshed pod: NetworkPolicies that lack a rule, and workloads that share its name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::reference;
use crate::k8s::cache::{CachedPod, Caches};
use crate::k8s::events::Events;
use crate::k8s::names::Names;
use crate::k8s::network_policy::{Endpoint, MissingRule, missing_egress, missing_ingress};
use crate::k8s::shared_identity;

/// Minimum interval between passes, each of which matches every pod against its namespace's policies.
const INTERVAL: Duration = Duration::from_secs(5);

/// The namespace, the workload or else the pod, and the note of each published Event.
type Reported = BTreeSet<(String, String, String)>;

/// Never returns.
pub(super) async fn follow(events: &Events, caches: &Caches) {
    let mut pods = caches.pods.changes();
    let mut policies = caches.network_policies.changes();
    let mut reported = Reported::new();

    loop {
        check(events, caches, &mut reported).await;

        sleep(INTERVAL).await;
        tokio::select! {
            () = pods.next() => {}
            () = policies.next() => {}
        }
    }
}

/// The egress rules without which the sidecar of `pod` cannot reach its servers.
pub(super) fn blocked_servers(pod: &CachedPod, caches: &Caches) -> Vec<MissingRule> {
    let Some((namespace, name)) = pod.datacenter.clone() else { return Vec::new() };
    let (Some(own), Some(of_servers)) = (endpoint(pod, caches), caches.namespaces.get("", &namespace)) else {
        return Vec::new();
    };

    let servers = Endpoint::servers(&Names { namespace, name }, &of_servers.labels);
    let policies = caches.network_policies.in_namespace(&pod.namespace);
    missing_egress(policies.iter().map(Arc::as_ref), &own, &servers)
}

async fn check(events: &Events, caches: &Caches, reported: &mut Reported) {
    let before = std::mem::take(reported);
    let pods = caches.pods.all();

    for of_namespace in pods.chunk_by(|one, other| one.namespace == other.namespace) {
        let shared = shared_identity::find(of_namespace.iter().map(Arc::as_ref));
        let mut findings = Vec::from_iter(shared.into_iter().map(|(pod, note)| (pod, "IdentityShared", note)));

        let policies = caches.network_policies.in_namespace(&of_namespace[0].namespace);
        // A sidecar that has not started gets an Event of its own.
        for pod in of_namespace.iter().filter(|pod| !policies.is_empty() && pod.has_registered && !pod.is_terminating) {
            // Admission shares this runtime, and a namespace may have thousands of pods.
            tokio::task::coop::consume_budget().await;
            let Some(own) = endpoint(pod, caches) else { continue };

            let mut missing = blocked_servers(pod, caches);
            missing.extend(missing_ingress(policies.iter().map(Arc::as_ref), pod, &own));
            findings.extend(missing.iter().map(|rule| (&**pod, "NetworkPolicyIncomplete", rule.note())));
        }

        for (pod, reason, note) in findings {
            let key = (pod.namespace.clone(), pod.workload.as_deref().unwrap_or(&pod.name).to_owned(), note.clone());
            let was_reported = before.contains(&key);
            if reported.insert(key) && !was_reported {
                events.warning(&reference(pod), reason, &note).await;
            }
        }
    }
}

fn endpoint(pod: &CachedPod, caches: &Caches) -> Option<Endpoint> {
    Some(Endpoint::from_cached(pod, &caches.namespaces.get("", &pod.namespace)?.labels))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn policy_that_comes_after_its_pod_gets_one_event_with_the_rule() {
        let cluster = Workloads::new();
        let events = cluster.events();
        let mut running = Box::pin(follow(&events, &cluster.caches));
        cluster.add_pod("web-0", "web", json!({ "started": true }));
        run_for(INTERVAL * 3, &mut running).await;
        cluster.assert_event("web-0", None);

        cluster.add_egress_policy();
        run_for(INTERVAL * 3, &mut running).await;
        cluster.assert_event("web-0", Some(("NetworkPolicyIncomplete", r#""ports":[{"port":8300}]"#)));

        cluster.add_pod("web-1", "web", json!({}));
        run_for(INTERVAL * 3, &mut running).await;
        cluster.assert_event("web-0", None);
    }
}
