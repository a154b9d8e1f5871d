//! Frees the names of Consul's nodes in the imported catalog, so that Lictor's agents can take them.
//!
//! A new agent deregisters what it does not hold. So each node's services wait on an interim node, which has no agent,
//! until they are registered again. A lookup may find an instance twice, but never none.

use std::collections::BTreeMap;

use lictor_client::encode_id;
use lictor_types::check::SERF_HEALTH;
use lictor_types::json::null_is_default;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::Result;
use crate::servers::{Servers, failed};

/// The response of `/v1/catalog/node-services`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Listing {
    node: Option<lictor_types::Node>,
    #[serde(deserialize_with = "null_is_default")]
    pub services: Vec<Instance>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Instance {
    pub service: String,
    #[serde(deserialize_with = "null_is_default")]
    pub meta: BTreeMap<String, String>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    name: String,
    status: String,
    output: String,
}

pub(super) fn interim_name(node: &str) -> String {
    format!("{node}-moving")
}

pub(super) async fn listing(lictor: &Servers, node: &str) -> Result<Listing> {
    lictor.get(&format!("/v1/catalog/node-services/{}", encode_id(node)), &[]).await
}

/// No client may reach Lictor yet, because an instance has no check for a moment.
pub(super) async fn vacate(lictor: &Servers, name: &str) -> Result<()> {
    let Listing { node: Some(node), services } = listing(lictor, name).await? else { return Ok(()) };

    if !services.is_empty() {
        let mut checks: Vec<Check> = lictor.get(&format!("/v1/health/node/{}", encode_id(name)), &[]).await?;
        checks.retain(|check| check.id != SERF_HEALTH && check.service_id != "consul");

        for (field, part) in
            services.iter().map(|service| ("Service", json!(service))).chain([("Checks", json!(checks))])
        {
            let registration = json!({
                "Node": interim_name(name), "Address": node.address, "TaggedAddresses": node.tagged_addresses,
                "NodeMeta": node.meta, field: part,
            });
            let registered =
                lictor.client.put_bytes("/v1/catalog/register", &[], registration.to_string().into()).await;
            registered.map_err(failed(&format!("copy the node {name}")))?;
        }
    }

    remove(lictor, name).await
}

pub(super) async fn remove(lictor: &Servers, name: &str) -> Result<()> {
    let removed =
        lictor.client.put_bytes("/v1/catalog/deregister", &[], json!({"Node": name}).to_string().into()).await;
    removed.map(drop).map_err(failed(&format!("deregister the node {name}")))
}
