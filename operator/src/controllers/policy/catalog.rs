//! Reads service instances from the catalog.

use std::collections::BTreeMap;

use lictor_client::encode_path;
use serde::Deserialize;
use serde_json::Value;

use crate::servers::{Query, ServerError, Servers};

/// The fields of a catalog instance that the operator reads.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Instance {
    pub node: String,
    pub node_meta: Option<BTreeMap<String, String>>,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    pub service_meta: Option<BTreeMap<String, String>>,
    pub service_proxy: Value,
}

impl Instance {
    /// Namespace and name of the pod that registered it.
    pub(crate) fn pod(&self) -> Option<(&str, &str)> {
        self.node_meta.as_ref()?.get("pod-uid")?;
        self.node.rsplit_once('.').map(|(pod, namespace)| (namespace, pod))
    }

    pub(crate) fn meta(&self, key: &str) -> Option<&str> {
        self.service_meta.as_ref()?.get(key).map(String::as_str)
    }
}

/// The instances of one service.
pub(super) async fn instances(
    servers: &Servers,
    service: &str,
    query: Query<'_>,
) -> Result<Vec<Instance>, ServerError> {
    servers.get(&format!("/v1/catalog/service/{}", encode_path(service)), query).await
}

/// The instances of all services that match a filter expression.
pub(super) async fn search(servers: &Servers, filter: &str) -> Result<Vec<Instance>, ServerError> {
    let query = [("filter", filter)];
    let services: BTreeMap<String, Value> = servers.get("/v1/catalog/services", &query).await?;
    let mut matches = Vec::new();
    for service in services.keys() {
        matches.extend(instances(servers, service, &query).await?);
    }
    Ok(matches)
}
