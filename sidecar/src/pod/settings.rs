//! The settings that a sidecar has only in a Kubernetes pod.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use lictor_pod::{ANY_PORT_META, PodConfig};
use lictor_proxy::inbound::{ApplicationAddresses, MESH_SOURCE};
use lictor_proxy::{SettingsError, UpstreamSpec, Workers};
use lictor_redirect::RedirectConfig;
use lictor_types::Locality;
use lictor_types::address_table::POD_UID_META;
use lictor_types::route_table::FOLLOWS_ROUTES_META;
use lictor_types::service::Upstream;

use super::startup::gateway::GatewayRole;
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
    /// The pod's addresses besides the advertised one, with port 0. A link-local address carries its interface.
    pub other_addresses: Vec<SocketAddr>,
    /// Where connections are carried.
    pub workers: Workers,
    /// The file from which the server CA was read. Its changes apply without a restart.
    #[doc(hidden)]
    pub ca_file: Option<std::path::PathBuf>,
    /// Set if the process is a gateway.
    pub(crate) gateway: Option<GatewayRole>,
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
        let PodConfig { http_port, dns_port, .. } = self.config;
        for (listener, moved) in [(&mut settings.http_address, http_port), (&mut settings.dns_address, dns_port)] {
            if let (Some(listener), Some(port)) = (listener, moved) {
                listener.set_port(port);
            }
        }
        if self.redirect.is_some() {
            // The node stays in the catalog during the drain, after its services have left.
            settings.node_meta.insert(ANY_PORT_META.into(), "true".into());
        }
        if self.redirect.is_some() || settings.node_meta.contains_key(POD_UID_META) {
            settings.node_meta.insert(FOLLOWS_ROUTES_META.into(), self.redirect.is_some().to_string());
        }
    }

    /// Whether the sidecar shares a network namespace with nothing but its application, so that whatever listens on a
    /// service's port is that service.
    pub(crate) fn has_own_namespace(&self, settings: &SidecarSettings) -> bool {
        let is_pod =
            self.config.readiness.is_some() || self.redirect.is_some() || settings.node_meta.contains_key(POD_UID_META);
        is_pod && settings.local_address == Ipv4Addr::LOCALHOST
    }

    /// Where the proxy looks for the application, and from which address it connects.
    pub(crate) fn application(&self, settings: &SidecarSettings) -> Result<ApplicationAddresses, SettingsError> {
        let is_pod = self.has_own_namespace(settings);
        let source = self.config.source_address.unwrap_or(match self.redirect {
            // The pod's own address, because some applications trust all of 127.0.0.0/8.
            Some(_) if is_pod => Ipv4Addr::UNSPECIFIED,
            Some(_) => MESH_SOURCE,
            None => Ipv4Addr::LOCALHOST,
        });
        if !(source.is_loopback() || is_pod && source.is_unspecified()) {
            return Err(SettingsError::Missing("the source address is not in 127.0.0.0/8: use for example 127.0.0.6"));
        }
        if is_pod {
            let others = self.other_addresses.iter().copied().filter(|other| other.ip() != settings.address);
            let addresses: Vec<_> = [SocketAddr::new(settings.address, 0)].into_iter().chain(others).collect();
            let application = ApplicationAddresses::of_namespace(&addresses, source);

            return Ok(match self.restored_address(settings.address) {
                Some(pod) if source.is_unspecified() => application.restoring_callers(pod),
                _ => application,
            });
        }
        ApplicationAddresses::single(settings.local_address, source).map_err(|_| {
            SettingsError::Missing("-source-address cannot reach an application at ::1: use -local-address=127.0.0.1")
        })
    }

    /// The pod's primary `address`, if the application is to see its callers' addresses there and the rules do that.
    fn restored_address(&self, address: IpAddr) -> Option<Ipv4Addr> {
        self.redirect.as_ref().filter(|rules| rules.restores_callers)?;

        // Callers dial the primary address, so their own is of that family.
        match address {
            IpAddr::V4(pod) if lictor_redirect::restores_callers(pod) => return Some(pod),
            IpAddr::V4(_) => tracing::warn!(
                "the application sees the pod's address in place of its callers': the pod's rules lack the chain for \
                 that; upgrade the CNI plugin, or load the kernel module nft_nat, and then replace the pod"
            ),
            IpAddr::V6(_) => {
                tracing::warn!("the application sees the pod's address in place of its callers': that needs IPv4");
            }
        }
        None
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
        let optional = optional.chain(pod.liveness_port);
        let redirected =
            self.redirect.iter().flat_map(|it| [Some(it.outbound_port), Some(it.plain_inbound_port), it.dns_port]);
        services.chain(listeners).chain(optional).chain(redirected.flatten()).collect()
    }

    /// The upstream as it is registered and resolved.
    pub(crate) fn upstream(&self, spec: &UpstreamSpec) -> Upstream {
        let mut upstream = spec.to_catalog();
        if self.config.prepared_queries.contains(&spec.local.port()) {
            upstream.destination_type = "prepared_query".into();
        }
        if let Some(peer) = spec.datacenter.as_deref().and_then(lictor_peering::mesh::target_peer) {
            upstream.destination_peer = Some(peer.into());
            upstream.datacenter.clear();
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
