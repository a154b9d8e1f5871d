//! Finds the Services, Ingresses and NetworkPolicies of a namespace that the mesh leaves unprotected or conflicts with.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::Subject;
use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::output::some_of;

const NAME: &str = "network";

pub(super) async fn check(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let (client, namespace) = (&cluster.client, subject.name());
    let services =
        list(&Api::<Service>::namespaced(client.clone(), namespace), ListParams::default(), "Services").await?;
    let ingresses =
        list(&Api::<Ingress>::namespaced(client.clone(), namespace), ListParams::default(), "Ingresses").await?;
    let policies = Api::<NetworkPolicy>::namespaced(client.clone(), namespace);
    let policies = list(&policies, ListParams::default(), "NetworkPolicies").await?;
    let mut checks = Vec::new();

    let other_ports: Vec<String> = services.iter().flat_map(ports_without_tcp).collect();
    if !other_ports.is_empty() {
        let message = format!("the mesh carries only TCP, so these stay unprotected: {}", some_of(other_ports));
        checks.push(Check::warning(NAME, message, "restrict them with a NetworkPolicy"));
    }

    if !ingresses.is_empty() {
        let names = some_of(ingresses.iter().map(ResourceExt::name_any));
        let message =
            format!("strict mTLS resets the calls of an ingress controller that has no sidecar: Ingress {names}");
        checks.push(Check::warning(NAME, message, "give the controller a sidecar and intentions, or use a Gateway"));
    }

    if !policies.is_empty() {
        let names = some_of(policies.iter().map(ResourceExt::name_any));
        let message =
            format!("the mesh uses other ports than the applications, which may be blocked by NetworkPolicy {names}");
        let fix = format!(
            "allow TCP port 20000 wherever a policy allows a call, and egress to port 8300 of the servers in {}",
            subject.datacenter.names.namespace
        );
        checks.push(Check::warning(NAME, message, fix));
    }

    Ok(checks)
}

fn ports_without_tcp(service: &Service) -> Vec<String> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let others =
        ports.filter_map(|port| Some((port.protocol.as_deref().filter(|protocol| *protocol != "TCP")?, port.port)));
    others.map(|(protocol, port)| format!("{protocol} port {port} of Service {}", service.name_any())).collect()
}
