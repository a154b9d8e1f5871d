//! The settings that a sidecar has only in a Kubernetes pod.

use lictor_pod::PodConfig;
use lictor_redirect::RedirectConfig;
use lictor_types::Locality;
use lictor_types::service::Upstream;

use crate::register::catalog_upstream;
use crate::settings::{SidecarSettings, UpstreamSpec};
use crate::workers::Workers;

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

    /// The upstream as it is registered and resolved.
    pub(crate) fn upstream(&self, spec: &UpstreamSpec) -> Upstream {
        let mut upstream = catalog_upstream(spec);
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
