//! Finds the Services, Ingresses and NetworkPolicies of a namespace that the mesh leaves unprotected or conflicts with.

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::IngressTarget;

use super::Subject;
use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::doctor::exposure::{ports_without_tcp, unprotected};
use crate::doctor::network_policies;
use crate::output::some_of;
use crate::sidecar::UNFINISHED;

const NAME: &str = "network";

pub(super) async fn check(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let client = &cluster.client;
    let namespace = subject.name();
    let services = Api::<Service>::namespaced(client.clone(), namespace);
    let services = list(&services, ListParams::default(), "Services").await?;
    let mut checks = Vec::from_iter(unprotected(services.iter().flat_map(ports_without_tcp)));

    let ingresses = Api::<Ingress>::namespaced(client.clone(), namespace);
    let mut ingresses = list(&ingresses, ListParams::default(), "Ingresses").await?;
    ingresses.retain(|ingress| !IngressTarget::all_in(ingress).is_empty());
    if !ingresses.is_empty() {
        let names = some_of(ingresses.iter().map(ResourceExt::name_any));
        let message =
            format!("strict mTLS resets the calls of an ingress controller that has no sidecar: Ingress {names}");
        checks.push(Check::warning(NAME, message, "give the controller a sidecar and intentions, or use a Gateway"));
    }

    let policies = Api::<NetworkPolicy>::namespaced(client.clone(), namespace);
    let policies = list(&policies, ListParams::default(), "NetworkPolicies").await?;
    if !policies.is_empty() {
        // Also the pods without a sidecar, whose successors will need the servers.
        let pods = Api::<Pod>::namespaced(client.clone(), namespace);
        let pods = list(&pods, ListParams::default().fields(UNFINISHED), "pods").await?;
        let servers = network_policies::servers(cluster, &subject.datacenter).await?;

        checks.extend(network_policies::findings(&policies, pods.iter(), &subject.object, &servers));
    }

    Ok(checks)
}
