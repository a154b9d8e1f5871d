//! Service and MeshService.

use serde::Deserialize;

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServiceSpec {
    r#type: String,
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    external_name: String,
    pub(crate) ports: Vec<ServicePort>,
}

impl ServiceSpec {
    /// The host of an ExternalName Service.
    pub(crate) fn external_name(&self) -> Option<&str> {
        (self.r#type == "ExternalName").then(|| self.external_name.trim_end_matches('.'))
    }

    pub(crate) fn has_cluster_ip(&self) -> bool {
        self.external_name().is_none() && self.cluster_ip != "None"
    }

    pub(crate) fn tcp_ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.ports.iter().filter(|port| matches!(port.protocol.as_str(), "" | "TCP"))
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ServicePort {
    pub(crate) name: String,
    pub(crate) port: u16,
    protocol: String,
    pub(crate) app_protocol: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MeshServiceSpec {
    pub(crate) name: String,
    pub(crate) peer: String,
}
