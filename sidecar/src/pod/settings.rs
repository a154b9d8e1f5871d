//! The settings that a sidecar has only in a Kubernetes pod.

use std::sync::Arc;

use lictor_pod::PodConfig;
use lictor_proxy::{UpstreamSpec, Workers};
use lictor_redirect::{DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT, RedirectConfig};
use lictor_types::Locality;
use lictor_types::service::Upstream;

use crate::settings::SidecarSettings;

/// What the injector and the kubelet pass besides [`SidecarSettings`]. The default is a sidecar outside Kubernetes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PodSettings {
    /// The injector's document.
    pub config: PodConfig,
    /// The pod's redirection rules, in transparent mode.
    pub redirect: Option<RedirectConfig>,
    /// The region and zone of the pod's node.
    pub locality: Option<Locality>,
    /// Where connections are carried.
    pub workers: Workers,
}

impl PodSettings {
    /// Applies the settings that the flags of older sidecars cannot express.
    pub(crate) fn apply(&self, settings: &mut SidecarSettings) {
        if self.config.is_client_only {
            settings.services.iter_mut().for_each(|service| service.port = 0);
        }
        for upstream in &mut settings.upstreams {
            if let Some(address) = self.config.upstream_addresses.get(&upstream.local.port()) {
                upstream.local.set_ip(*address);
            }
        }
    }

    /// The ports that no caller may name: the sidecar's listeners, and the services' main ports, each of which has an
    /// inbound port and intentions of its own.
    pub(crate) fn reserved_ports(&self, settings: &SidecarSettings) -> Arc<[u16]> {
        let pod = &self.config;
        let services = settings.services.iter().flat_map(|service| [service.port, service.inbound_address.port()]);
        let upstreams = settings.upstreams.iter().map(|upstream| upstream.local);
        let own = [settings.health_address, settings.http_address, settings.dns_address].into_iter().flatten();
        let listeners = upstreams.chain(own).map(|address| address.port());
        let optional = pod.metrics.iter().map(|it| it.port).chain(pod.graceful.iter().map(|it| it.port));
        services.chain(listeners).chain(optional).chain([DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT]).collect()
    }

    /// The upstream as it is registered and resolved.
    pub(crate) fn upstream(&self, spec: &UpstreamSpec) -> Upstream {
        let mut upstream = spec.to_catalog();
        if self.config.prepared_queries.contains(&spec.local.port()) {
            upstream.destination_type = "prepared_query".into();
        }
        upstream
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upstreams_on_listed_ports_are_prepared_queries() {
        let mut pod = PodSettings::default();
        pod.config.prepared_queries = vec![9090];
        let is_query = |text| pod.upstream(&UpstreamSpec::parse(text).unwrap()).is_query();
        assert_eq!(["nearest:9090", "api:9091"].map(is_query), [true, false]);
    }
}
