//! The part of `Datacenter` that an ingress or terminating gateway needs, on top of the agent's HTTP API.

use std::sync::Arc;

use lictor_client::{Client, ClientError, encode_path};
use lictor_rpc::{Datacenter, SharedDatacenter};
use lictor_runtime::transport::Boxed;
use lictor_types::gateway::GatewayService;
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{
    Answer, ApiError, CheckServiceNode, Command, ConfigEntry, ConfigKind, Credential, Index, LeafCertificate, Outcome,
    Query, QueryOptions, Read, Timestamp,
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::commands::connect::proxy::WAIT;

const LEAF_PATH: &str = "/v1/internal/proxy-plan/leaf";

pub(super) struct GatewayAgent(pub(super) Client);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Signed {
    serial_number: String,
    chain: String,
    uri: String,
    valid_after: Timestamp,
    valid_before: Timestamp,
    roots_index: Index,
}

impl GatewayAgent {
    /// Runs a query, blocking until its index exceeds `after`.
    async fn query(&self, query: Query, after: Option<Index>) -> Result<(Answer, u64), ClientError> {
        let after = after.map(|after| after.0.to_string());
        let params: Vec<(&str, &str)> = after.iter().flat_map(|after| [("index", after.as_str()), WAIT]).collect();
        match query {
            Query::CaRoots => {
                let (roots, meta) = self.0.get_json("/v1/agent/connect/ca/roots", &params).await?;
                Ok((Answer::CaRoots(Some(roots)), meta.index))
            }
            Query::ConfigEntry(key) => {
                let path = format!("/v1/config/{}/{}", key.kind.as_str(), encode_path(&key.name));
                let (shown, meta) = self.0.find_json::<Value>(&path, &params).await?;
                let entry = shown.map(|shown| entry(key.kind, &shown)).transpose();
                Ok((Answer::ConfigEntry(entry.map_err(|reason| ClientError::Reply { path, reason })?), meta.index))
            }
            Query::GatewayServices(gateway) => {
                let path = format!("/v1/catalog/gateway-services/{}", encode_path(gateway.as_str()));
                let (shown, meta) = self.0.get_json::<Option<Vec<Value>>>(&path, &params).await?;
                Ok((Answer::GatewayServices(shown.iter().flatten().map(gateway_service).collect()), meta.index))
            }
            Query::HealthService(query) => {
                let path = format!("/v1/health/service/{}", encode_path(query.service.as_str()));
                let (instances, meta) = self.0.get_json::<Vec<CheckServiceNode>>(&path, &params).await?;
                Ok((Answer::CheckServiceNodes(instances.into()), meta.index))
            }
            _ => Err(ClientError::Settings("the built-in gateway does not support this query".into())),
        }
    }

    async fn sign(&self, SignLeaf { service, csr }: SignLeaf) -> Result<LeafCertificate, String> {
        let request = json!({ "Service": service.as_str(), "CSR": String::from_utf8_lossy(&csr) });
        let response = self.0.post_json(LEAF_PATH, &[], &request).await.map_err(|error| match error {
            ClientError::Status { status: 404, .. } => "the agent cannot sign for a gateway; upgrade it".to_owned(),
            error => error.to_string(),
        })?;
        let Signed { serial_number, chain, uri, valid_after, valid_before, roots_index } =
            serde_json::from_slice(&response).map_err(|error| error.to_string())?;
        Ok(LeafCertificate { serial_number, chain_pem: chain, uri, valid_after, valid_before, roots_index })
    }
}

impl Datacenter for GatewayAgent {
    fn write<'a>(&'a self, _: &'a Credential, _: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async { Err(ApiError::failed("the built-in gateway does not support writes")) })
    }

    fn read<'a>(&'a self, _: &'a Credential, query: Query, options: QueryOptions) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            let result = self.query(query, options.block.map(|block| block.after)).await;
            let (answer, index) = result.map_err(|error| ApiError::failed(error.to_string()))?;
            // A result can change at the same index when the token gains permissions, so each counts as filtered.
            Ok(Read {
                index: Index(index.max(1)),
                answer,
                filtered_by_acls: true,
                last_contact_millis: 0,
                known_leader: true,
            })
        })
    }

    fn operate<'a>(&'a self, _: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(async move {
            match operation {
                Operation::SignLeaf(request) => self.sign(request).await.map(Report::Leaf).map_err(ApiError::failed),
                _ => Err(ApiError::failed("the built-in gateway does not support operator requests")),
            }
        })
    }

    fn elsewhere(self: Arc<Self>, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        Ok(Arc::new(Self(self.0.in_datacenter(datacenter))))
    }
}

fn entry(kind: ConfigKind, shown: &Value) -> Result<Box<ConfigEntry>, String> {
    let mut entry = ConfigEntry::parse(kind, shown)?;
    entry.modify_index = Index(shown["ModifyIndex"].as_u64().unwrap_or_default());
    Ok(Box::new(entry))
}

/// The fields that a gateway does not take from its entry.
fn gateway_service(shown: &Value) -> GatewayService {
    let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    GatewayService {
        service: string(&shown["Service"]["Name"]),
        gateway_kind: string(&shown["GatewayKind"]),
        port: shown["Port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or_default(),
        ca_file: string(&shown["CAFile"]),
        cert_file: string(&shown["CertFile"]),
        key_file: string(&shown["KeyFile"]),
        sni: string(&shown["SNI"]),
        from_wildcard: shown["FromWildcard"] == true,
        ..GatewayService::default()
    }
}
