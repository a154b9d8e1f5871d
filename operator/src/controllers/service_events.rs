//! Reports a Service whose callers cannot reach the meshed pods that it selects.
//!
//! The injector checks a new pod against the Services that exist. This checks a Service against the pods that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use lictor_redirect::{DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT};
use lictor_runtime::Backoff;
use tokio::time::{Instant, sleep};

use super::lookup::{Lookup, Subject};
use crate::k8s::cache::{Cache, CachedService, Caches, TargetPort, datacenter_of};
use crate::k8s::error::ApiError;
use crate::k8s::events::Events;
use crate::k8s::exposure::{has_plain_callers, plain_callers, sidecar_target};
use crate::k8s::injected::{SidecarSpec, sidecar_ports};
use crate::k8s::labels::{GRACEFUL_PORT, SIDECAR_HTTP_PORT, is_reserved};
use crate::k8s::names::INJECTED_LABEL;
use crate::supervisor::Reconciles;

/// Delay of a pass, so that a pod that was admitted just before the Service is stored by then.
const DEBOUNCE: Duration = Duration::from_secs(2);
/// How often an unchanged Service is checked again. Kubernetes deletes an Event after one hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Maximum pods read per Service. They are mostly replicas of one template.
const PODS_MAX: u32 = 20;
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(30) };

/// Each Service as it was last checked, and when, by namespace and name.
type Checked = BTreeMap<(String, String), (Arc<CachedService>, Instant)>;

/// Never returns.
pub(super) async fn run(client: Client, lookup: &Lookup, events: Events, caches: Caches) {
    tokio::join!(caches.pods.synced(), caches.services.synced(), caches.datacenters.synced());
    let reconciles = Reconciles::of_cluster("service events", BACKOFF);
    let (mut changes, mut checked) = (caches.services.changes(), Checked::new());
    let mut api_targets = caches.api_targets.each_ref().map(Cache::changes);
    let mut ingresses = caches.ingress_targets.changes();
    loop {
        sleep(DEBOUNCE).await;
        let is_success = reconciles.run(check(&client, lookup, &events, &caches, &mut checked)).await.is_ok();

        tokio::select! {
            () = sleep(if is_success { REPEAT_INTERVAL } else { reconciles.backoff() }) => {}
            () = changes.next() => {}
            () = ingresses.next() => {}
            _ = select_all(api_targets.iter_mut().map(|changes| Box::pin(changes.next()))) => {}
        }
    }
}

/// The reason and note of each problem that `service` has with the pods that it selects.
pub(crate) async fn problems(
    client: &Client,
    lookup: &Lookup,
    caches: &Caches,
    service: &CachedService,
) -> Result<BTreeSet<(&'static str, String)>, ApiError> {
    let mut problems = BTreeSet::new();
    if !may_have_problems(service) {
        return Ok(problems);
    }
    let selector: Vec<_> = service.selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true,{}", selector.join(",")));
    let pods = Api::<Pod>::namespaced(client.clone(), &service.namespace).list(&params.limit(PODS_MAX)).await;
    let pods = pods.map_err(ApiError::of("list the pods of the Service", &service.name))?;
    let mut examined = BTreeSet::new();
    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none() && service.selects(pod.labels())) {
        let Some((spec, sidecar)) = pod.spec.as_ref().and_then(|spec| Some((spec, SidecarSpec::of(spec)?))) else {
            continue;
        };
        let own = sidecar_ports(sidecar.services.len(), &sidecar.config, sidecar.redirect.is_some());
        if let Some((port, target)) = sidecar_target(service, &own) {
            let can_move = [SIDECAR_HTTP_PORT, DNS_PORT].contains(&target);
            let fix = if can_move { "restart the pods, and the sidecar moves" } else { "choose another port" };
            let note = format!("the targetPort {target} of port {} is a port of the pods' sidecar: {fix}", port.port);
            problems.insert(("SidecarPortTargeted", note));
        }
        let notes = sidecar.redirect.map(|rules| plain_callers(service, spec, &rules)).unwrap_or_default();
        if notes.is_empty() || !examined.insert((sidecar.services.clone(), notes.clone())) {
            continue;
        }
        let subject = Subject { namespace: &service.namespace, services: &sidecar.services, needs_mode: true };
        let is_permissive = match datacenter_of(pod).and_then(|(of, name)| caches.datacenters.get(&of, &name)) {
            Some(datacenter) => lookup.observe(&datacenter, subject).await.is_permissive,
            None => false,
        };
        problems.extend(notes.into_iter().filter(|_| !is_permissive).map(|note| ("PlainCallersReset", note)));
    }
    Ok(problems)
}

/// Checks the Services that have changed or are due. Returns the first failure.
async fn check(
    client: &Client,
    lookup: &Lookup,
    events: &Events,
    caches: &Caches,
    checked: &mut Checked,
) -> Result<(), ApiError> {
    let (mut before, mut result) = (std::mem::take(checked), Ok(()));
    for service in
        caches.with_plain_callers(caches.services.all()).into_iter().filter(|service| may_have_problems(service))
    {
        let key = (service.namespace.clone(), service.name.clone());
        let last = before.remove(&key).filter(|(it, at)| *it == service && at.elapsed() < REPEAT_INTERVAL);
        if last.is_none() && !caches.pods.in_namespace(&service.namespace).is_empty() {
            match problems(client, lookup, caches, &service).await {
                Ok(problems) => {
                    for (reason, note) in problems {
                        events.warning(&reference(&service), reason, &note).await;
                    }
                }
                Err(error) => {
                    result = result.and(Err(error));
                    continue;
                }
            }
        }
        checked.insert(key, last.unwrap_or_else(|| (service, Instant::now())));
    }
    result
}

/// Whether the Service is worth a list of its pods.
fn may_have_problems(service: &CachedService) -> bool {
    let fixed = [SIDECAR_HTTP_PORT, DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT, GRACEFUL_PORT];
    let is_sidecars = |it: &TargetPort| matches!(it, TargetPort::Number(it) if is_reserved(*it) || fixed.contains(it));
    let targets_sidecar = service.ports.iter().any(|port| is_sidecars(&port.target));
    !service.selector.is_empty() && (targets_sidecar || has_plain_callers(service))
}

fn reference(service: &CachedService) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Service".to_owned()),
        namespace: Some(service.namespace.clone()),
        name: Some(service.name.clone()),
        uid: Some(service.sync.uid.to_string()),
        ..ObjectReference::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;
    use crate::testing::run_for;

    #[tokio::test(start_paused = true)]
    async fn service_that_comes_after_its_pods_gets_one_event() {
        let (cluster, minute) = (Workloads::new(), Duration::from_secs(60));
        cluster.add_pod("web-0", "web", json!({}));
        let lookup = cluster.lookup();
        let mut running = Box::pin(run(cluster.api.client(), &lookup, cluster.events(), cluster.caches.clone()));
        let node_port = json!({ "type": "NodePort", "ports": [{ "port": 80, "targetPort": "http" }] });
        for (name, spec, expected) in [
            ("inner", json!({ "ports": [{ "port": 8080 }] }), None),
            ("edge", node_port.clone(), Some(("PlainCallersReset", "exclude-inbound-ports: \"8080\""))),
            ("model", json!({ "ports": [{ "port": 8600 }] }), Some(("SidecarPortTargeted", "restart the pods"))),
            ("other", json!({ "ports": [{ "port": 15001 }] }), Some(("SidecarPortTargeted", "choose another"))),
            ("metrics", json!({ "ports": [{ "port": 20001 }] }), None),
            (
                "monitored",
                json!({ "ports": [{ "name": "http-metrics", "port": 9102 }] }),
                Some(("PlainCallersReset", "by a Prometheus without a sidecar")),
            ),
            ("site", json!({ "ports": [{ "name": "web", "port": 80, "targetPort": 8080 }] }), None),
        ] {
            cluster.add_service(name, spec);
            run_for(minute, &mut running).await;
            cluster.assert_event(name, expected);
        }

        let webhook = json!({ "clientConfig": { "service": { "namespace": "apps", "name": "inner", "port": 8080 } } });
        let configuration = serde_json::from_value(json!({ "metadata": {}, "webhooks": [webhook] })).unwrap();
        cluster.caches.api_targets[1].seed("", "policy", Some(crate::shared::ApiTarget::all_in(&configuration)));
        run_for(minute, &mut running).await;
        cluster.assert_event("inner", Some(("PlainCallersReset", "the API server's calls")));

        let backend = json!({ "service": { "name": "site", "port": { "name": "web" } } });
        let ingress =
            json!({ "metadata": { "namespace": "apps", "name": "shop" }, "spec": { "defaultBackend": backend } });
        let targets = crate::shared::IngressTarget::all_in(&serde_json::from_value(ingress).unwrap());
        cluster.caches.ingress_targets.seed("apps", "shop", Some(targets));
        run_for(minute, &mut running).await;
        cluster.assert_event("site", Some(("PlainCallersReset", "calls for the Ingress \"shop\"")));

        cluster.store("/v1/config/proxy-defaults/global", json!({ "MutualTLSMode": "permissive" }));
        cluster.add_service("open", node_port);
        run_for(minute, &mut running).await;
        cluster.assert_event("open", None);
    }
}
