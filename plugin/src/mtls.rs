//! Which ports of a mesh pod accept connections without mTLS.

use lictor_types::policy::{CommonDefaults, Listed, MutualTlsMode};

use crate::Result;
use crate::servers::Servers;
use crate::sidecar::Sidecar;

/// The two ways to admit callers without mTLS.
pub(crate) const ADMIT_PLAIN_TEXT: &str = "list the port in the pod's annotation \
    lictor.dev/transparent-proxy-exclude-inbound-ports, or set mutualTLSMode: permissive in the service's ServiceDefaults";

/// The config entries of a datacenter that set `mutualTLSMode`.
#[derive(Default)]
pub(crate) struct MtlsModes {
    pub service_defaults: Vec<Listed<CommonDefaults>>,
    pub proxy_defaults: Listed<CommonDefaults>,
}

impl MtlsModes {
    pub(crate) async fn read(servers: &Servers) -> Result<Self> {
        Ok(Self {
            service_defaults: servers.find("/v1/config/service-defaults", &[]).await?.unwrap_or_default(),
            proxy_defaults: servers.find("/v1/config/proxy-defaults/global", &[]).await?.unwrap_or_default(),
        })
    }

    /// Whether the sidecar resets a plain connection to `port`. A main port follows its service, and any other port
    /// needs all of the pod's services to be permissive.
    pub(crate) fn resets(&self, sidecar: &Sidecar, port: u16) -> bool {
        let is_main_port = sidecar.services().any(|(_, main)| main == port);
        let mut deciding = sidecar.services().filter(|(_, main)| !is_main_port || *main == port);
        sidecar.intercepts(port) && !deciding.all(|(service, _)| self.is_permissive(service))
    }

    pub(crate) fn is_permissive(&self, service: &str) -> bool {
        let own = self.service_defaults.iter().filter(|entry| entry.header.name == service);
        let mut modes = own.chain([&self.proxy_defaults]).map(|entry| &entry.mutual_tls_mode);
        modes.find(|mode| mode.is_set()) == Some(&MutualTlsMode::Permissive)
    }
}
