//! One of the two meshes of a migration, through its HTTP API.

use std::collections::{BTreeMap, BTreeSet};

use lictor_client::{Client, ClientError, encode_id};
use lictor_types::policy::ServiceDefaults;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::json::{self, view, writable};
use super::plan::{Entries, KINDS, PEER};
use crate::input::text_field;
use crate::output::Failure;

/// The name of the side that is left.
pub(super) const CONSUL: &str = "Consul";

pub(super) struct Side {
    pub(super) name: &'static str,
    pub(super) client: Client,
    pub(super) entries: Entries,
    indexes: BTreeMap<(&'static str, String), String>,
    /// The mesh services that have an instance or a terminating gateway, each with its Kubernetes namespace if any.
    pub(super) services: BTreeMap<String, String>,
    /// The sidecars, Connect-native instances and gateways.
    pub(super) mesh_instances: Vec<Value>,
    pub(super) peers: Vec<String>,
    pub(super) other_datacenters: Vec<String>,
}

impl Side {
    pub(super) async fn read(name: &'static str, client: Client) -> Result<Self, Failure> {
        let mut side = Self {
            name,
            client,
            entries: Entries::new(),
            indexes: BTreeMap::new(),
            services: BTreeMap::new(),
            mesh_instances: Vec::new(),
            peers: Vec::new(),
            other_datacenters: Vec::new(),
        };

        if let Err(error @ ClientError::Status { .. }) = side.client.get_bytes("/v1/peerings", &[]).await {
            let needs = "it needs Consul 1.16 or later or Lictor 0.4.0, peering.enabled, and a management token";
            return Err(Failure::new(format!("Error listing the peerings of {name} ({needs}): {error}")));
        }
        for kind in KINDS {
            for entry in side.get::<Option<Vec<Value>>>(&format!("/v1/config/{kind}"), &[]).await?.unwrap_or_default() {
                let failed = Failure::because(format!("Error decoding a {kind} entry of {name}"));
                let header = json::check(kind, &entry).map_err(failed)?;

                let key = (kind, header.name);
                side.indexes.insert(key.clone(), header.modify_index.to_string());
                side.entries.insert(key, writable(entry));
            }
        }

        side.mesh_instances = side.instances(r#"ServiceKind != "" or ServiceConnect.Native == true"#).await?;
        side.services = side.mesh_services().await?;

        let peerings: Option<Vec<Value>> = side.get("/v1/peerings", &[]).await?;
        side.peers = peerings.iter().flatten().map(|peering| text_field(peering, "Name").to_owned()).collect();

        // The nearest comes first, which is its own.
        let datacenters: Vec<String> = side.get("/v1/catalog/datacenters", &[]).await?;
        side.other_datacenters = datacenters.into_iter().skip(1).collect();

        Ok(side)
    }

    async fn mesh_services(&self) -> Result<BTreeMap<String, String>, Failure> {
        let mut services = BTreeMap::new();
        let mut gateways = BTreeSet::new();

        for instance in &self.mesh_instances {
            let name = text_field(instance, "ServiceName");
            let service = match text_field(instance, "ServiceKind") {
                "connect-proxy" => text_field(&instance["ServiceProxy"], "DestinationServiceName"),
                "terminating-gateway" => {
                    gateways.insert(name);
                    continue;
                }
                _ if instance["ServiceConnect"]["Native"] == true => name,
                _ => continue,
            };
            services.insert(service.to_owned(), text_field(&instance["ServiceMeta"], "k8s-namespace").to_owned());
        }

        for gateway in gateways {
            let links: Option<Vec<Value>> =
                self.get(&format!("/v1/catalog/gateway-services/{}", encode_id(gateway)), &[]).await?;

            for link in links.iter().flatten() {
                let service = text_field(&link["Service"], "Name");
                let defaults = self.entries.get(&("service-defaults", service.to_owned()));
                // A destination is an address, which no peer can import.
                if service != "*"
                    && defaults.is_none_or(|defaults| view::<ServiceDefaults>(defaults).destination.is_none())
                {
                    services.entry(service.to_owned()).or_default();
                }
            }
        }

        Ok(services)
    }

    /// Fails for a partial result, which could lack a deny.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T, Failure> {
        let failed = format!("Error reading {path} of {}", self.name);
        let (result, _) = match self.client.get_json(path, query).await {
            // The usual advice names the variables, which hold Lictor's token.
            Err(ClientError::Status { status: 403, .. }) if self.name == CONSUL && self.client.token().is_none() => {
                return Err(Failure::new(format!("{failed}: it has ACLs; name its token in -consul-token-file")));
            }
            result => result.map_err(Failure::because(&failed))?,
        };

        if self.client.was_filtered() {
            return Err(Failure::new(format!("{failed}: ACLs hide a part of it; use a management token")));
        }
        Ok(result)
    }

    async fn instances(&self, filter: &str) -> Result<Vec<Value>, Failure> {
        let mut instances = Vec::new();
        let query = [("filter", filter)];
        for name in self.get::<BTreeMap<String, Value>>("/v1/catalog/services", &query).await?.keys() {
            instances
                .extend(self.get::<Vec<Value>>(&format!("/v1/catalog/service/{}", encode_id(name)), &query).await?);
        }
        Ok(instances)
    }

    /// The migration's peering; null without one.
    pub(super) async fn peering(&self) -> Result<Value, Failure> {
        let peerings: Option<Vec<Value>> = self.get("/v1/peerings", &[]).await?;
        Ok(peerings.into_iter().flatten().find(|it| it["Name"] == PEER).unwrap_or_default())
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        let failed = format!("Error at {path} of {}", self.name);
        let response = self.client.post_json(path, &[], body).await.map_err(Failure::because(&failed))?;
        serde_json::from_slice(&response).map_err(Failure::because(&failed))
    }

    /// Writes or deletes an entry, unless it has changed since it was read.
    pub(super) async fn write(&self, key: &(&'static str, String), entry: Option<&Value>) -> Result<(), Failure> {
        let (kind, name) = key;
        let query = [("cas", self.indexes.get(key).map_or("0", String::as_str))];
        let response = match entry {
            Some(entry) => self.client.put_bytes("/v1/config", &query, entry.to_string().into()).await,
            None => self.client.delete(&format!("/v1/config/{kind}/{}", encode_id(name)), &query).await,
        };
        let failed = format!("Error changing {kind} {name} in {}", self.name);
        if response.map_err(Failure::because(&failed))?.starts_with(b"false") {
            return Err(Failure::new(format!("{failed}: it has changed meanwhile")));
        }
        Ok(())
    }
}
