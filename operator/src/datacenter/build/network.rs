//! The servers' Services: a headless one for per-pod DNS names, one for API clients, and an optional one for DNS.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use lictor_crds::datacenter::ConsulDatacenter;

use crate::names::{HTTPS_PORT, Names, RPC_PORT, owned_metadata};

/// All Services of `datacenter`.
pub(super) fn services(datacenter: &ConsulDatacenter) -> Vec<Service> {
    let mut services = vec![headless(datacenter), client(datacenter)];
    services.extend(datacenter.spec.dns.enabled.then(|| dns(datacenter)));
    services
}

/// Gives each server pod a DNS name. Unready pods are included, because servers must find each other to become ready.
fn headless(datacenter: &ConsulDatacenter) -> Service {
    let names = Names::of(datacenter);
    Service {
        metadata: owned_metadata(datacenter, names.server()),
        spec: Some(ServiceSpec {
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(names.selector()),
            ports: Some(vec![port("server", RPC_PORT), port("https", HTTPS_PORT)]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// The ClusterIP Service for HTTP API clients. It routes only to ready servers.
fn client(datacenter: &ConsulDatacenter) -> Service {
    let names = Names::of(datacenter);
    Service {
        metadata: owned_metadata(datacenter, names.client()),
        spec: Some(ServiceSpec {
            selector: Some(names.selector()),
            ports: Some(vec![port("https", HTTPS_PORT)]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// The ports are named, so a server that has not yet restarted with the DNS listener is not an endpoint.
fn dns(datacenter: &ConsulDatacenter) -> Service {
    let names = Names::of(datacenter);
    let udp = ServicePort { protocol: Some("UDP".to_owned()), ..port("dns-udp", 53) };
    Service {
        metadata: owned_metadata(datacenter, names.dns()),
        spec: Some(ServiceSpec {
            cluster_ip: datacenter.spec.dns.cluster_ip.clone(),
            selector: Some(names.selector()),
            ports: Some(vec![port("dns-tcp", 53), udp]),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

fn port(name: &str, number: i32) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: number,
        target_port: Some(IntOrString::String(name.to_owned())),
        protocol: Some("TCP".to_owned()),
        ..ServicePort::default()
    }
}
