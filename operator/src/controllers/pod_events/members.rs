//! Reports a service whose intentions deny the calls between its own pods, as those of a database cluster's members.
//!
//! Only the servers' recent traffic shows such calls. Members make them when they start, and stay unready without them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use lictor_types::namespaced;
use tokio::time::sleep;

use super::reference;
use crate::controllers::lookup::Lookup;
use crate::k8s::cache::{CachedPod, Caches};
use crate::k8s::events::Events;

/// Interval between passes. Sidecars report their traffic every 5 s.
const INTERVAL: Duration = Duration::from_secs(15);
/// A service is examined while one of its pods is at most this old, or is not Ready.
const YOUNG_SECONDS: i64 = 120;
/// Maximum services examined per pass. Each costs a request to every server.
const SERVICES_MAX: usize = 10;

/// Never returns.
pub(super) async fn follow(lookup: &Lookup, events: &Events, caches: &Caches) {
    for pass in 0_usize.. {
        sleep(INTERVAL).await;
        let suspects = suspects(caches.pods.all(), Timestamp::now().as_second());

        // In rotation, so that services whose pods never become Ready keep out no others.
        let first = pass.wrapping_mul(SERVICES_MAX).checked_rem(suspects.len()).unwrap_or_default();
        for pod in suspects.iter().cycle().skip(first).take(SERVICES_MAX.min(suspects.len())) {
            let datacenter =
                pod.datacenter.as_ref().and_then(|(namespace, name)| caches.datacenters.get(namespace, name));
            let (Some(datacenter), Some(service)) = (datacenter, &pod.identity) else { continue };

            if lookup.denies_itself(&datacenter, service).await {
                events.warning(&reference(pod), "MembersDenied", &denied_members_note(service)).await;
            }
        }
    }
}

/// The finding for the mesh service `service`, with its fix.
#[doc(hidden)]
pub fn denied_members_note(service: &str) -> String {
    let name = namespaced::split(service).map_or(service, |(_, short)| short);

    format!(
        "intentions deny the calls between the pods of {name:?}: if they form a cluster, add the source \
         {{name: {name}, action: allow}} to the ServiceIntentions with the destination {name}"
    )
}

/// The first pod of each service that has several, of which one is starting or is not Ready.
fn suspects(pods: Vec<Arc<CachedPod>>, now: i64) -> Vec<Arc<CachedPod>> {
    let mut by_service: BTreeMap<_, Vec<Arc<CachedPod>>> = BTreeMap::new();
    for pod in pods.into_iter().filter(|pod| pod.has_registered && !pod.is_terminating) {
        by_service.entry((pod.namespace.clone(), pod.identity.clone())).or_default().push(pod);
    }

    let is_unsettled = |pod: &Arc<CachedPod>| !pod.is_ready || now - pod.created_at < YOUNG_SECONDS;
    let unsettled = by_service.into_values().filter(|pods| pods.len() > 1 && pods.iter().any(is_unsettled));
    unsettled.filter_map(|pods| pods.into_iter().next()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn members_that_deny_each_other_get_an_event_with_the_intention() {
        let cluster = Workloads::new();
        let (lookup, events) = (cluster.lookup(), cluster.events());
        let mut running = Box::pin(follow(&lookup, &events, &cluster.caches));
        let report =
            |denied: u64| cluster.store("/v1/internal/traffic", json!({ "Rows": [{ "Calls": 9, "Denied": denied }] }));

        for name in ["nats-0", "nats-1"] {
            cluster.add_pod(name, "apps_nats", json!({ "started": true }));
        }
        report(0);
        run_for(INTERVAL * 2, &mut running).await;
        cluster.assert_event("nats-0", None);

        report(9);
        run_for(INTERVAL * 4, &mut running).await;
        cluster.assert_event("nats-0", Some(("MembersDenied", "add the source {name: nats, action: allow}")));
    }
}
