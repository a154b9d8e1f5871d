//! The parameters of the mesh gateway's workload, and the address that it advertises to peers.

use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client};
use lictor_crds::v1alpha1::{MeshGateway, ServiceType};
use lictor_peering::mesh::Address;
use lictor_peering::names::split_address;

use super::workload::Workload;
use crate::controllers::policy::gateways::check_parameters;

/// The port of its Service.
const PORT: u16 = 443;

/// Completes `workload`. After an error it has no address, so its pods stay as they are.
pub(super) async fn configure(client: &Client, workload: &mut Workload, gateway: &MeshGateway) -> Result<(), String> {
    workload.parameters = gateway.parameters.clone();
    workload.ports = vec![PORT];
    check_parameters(&gateway.parameters)?;
    let service = Api::<Service>::namespaced(client.clone(), &workload.namespace).get_opt(&workload.name).await;
    let service = service.map_err(|error| format!("failed to read its Service: {error}"))?;
    workload.wan_address = Some(address(gateway, service.unwrap_or_default())?);
    Ok(())
}

/// Where other clusters dial the gateway.
pub(crate) fn address(gateway: &MeshGateway, service: Service) -> Result<Address, &'static str> {
    if let Some(written) = &gateway.address {
        let address = split_address(written).or_else(|| split_address(&format!("{written}:{PORT}")));
        return address.ok_or("spec.gateways.mesh.address is neither HOST nor HOST:PORT");
    }
    let host = if gateway.parameters.service.type_ == ServiceType::ClusterIp {
        service.spec.and_then(|spec| spec.cluster_ip)
    } else {
        let assigned = service.status.and_then(|status| status.load_balancer?.ingress).into_iter().flatten();
        // The order may vary, and each change of the address replaces the pods.
        assigned.filter_map(|it| it.ip.or(it.hostname)).min_by_key(|host| (host.contains(':'), host.clone()))
    };
    Ok((host.ok_or("its Service has no address: wait for the load balancer, or set spec.gateways.mesh.address")?, PORT))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn address_is_the_written_one_or_that_of_the_service() {
        let of_type = |name| json!({"parameters": {"service": {"type": name}}});
        for (gateway, ingress, expected) in [
            (
                json!({}),
                json!([{"ip": "2001:db8::1"}, {"ip": "203.0.113.2"}, {"ip": "203.0.113.1"}]),
                Some(("203.0.113.1", 443)),
            ),
            (json!({}), json!([{"hostname": "lb.test"}]), Some(("lb.test", 443))),
            (json!({}), json!([]), None),
            (of_type("NodePort"), json!([]), None),
            (of_type("ClusterIP"), json!([]), Some(("10.96.0.9", 443))),
            (json!({"address": "east.test"}), json!([{"ip": "203.0.113.1"}]), Some(("east.test", 443))),
            (json!({"address": "[2001:db8::1]:30443"}), json!([]), Some(("2001:db8::1", 30443))),
            (json!({"address": "east.test:70000"}), json!([]), None),
        ] {
            let service = json!({"spec": {"clusterIP": "10.96.0.9"}, "status": {"loadBalancer": {"ingress": ingress}}});
            let found = address(&from_value(gateway.clone()).unwrap(), from_value(service).unwrap()).ok();
            assert_eq!(found, expected.map(|(host, port)| (host.to_owned(), port)), "{gateway}");
        }
    }
}
