//! The settings that a sidecar has only in a Kubernetes pod.

use lictor_pod::PodConfig;
use lictor_redirect::RedirectConfig;
use lictor_types::Locality;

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
}
