//! HTTPS client for a datacenter's servers, using its CA and management token.
//!
//! Covers only the calls that the operator needs. Each has a shorter timeout than the underlying client's.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use http::Method;
use lictor_client::{Client, ClientError, ClientSettings};
use lictor_runtime::transport::Boxed;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::k8s::names::{HTTPS_PORT, Names};

/// Request timeout, including the connect.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Credentials for querying the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Access {
    /// Certificate of the server CA.
    pub ca_pem: String,
    /// Management token.
    pub token: String,
}

/// A catalog node that represents a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodNode {
    /// Name of the node: `<pod>.<namespace>`.
    pub node: String,
    /// The pod's uid when it registered.
    pub pod_uid: String,
}

/// A request to the servers failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("request timed out after {CALL_TIMEOUT:?}")]
    TimedOut,
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("request failed on all {servers} servers")]
    Nobody { servers: i32 },
}

impl CallError {
    /// The HTTP status, if there was a response.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Client(ClientError::Status { status, .. }) => Some(*status),
            _ => None,
        }
    }
}

/// One request to the HTTP API of one server.
pub(crate) struct Call<'a> {
    pub ordinal: i32,
    pub method: Method,
    pub path: &'a str,
    pub query: &'a [(&'a str, &'a str)],
    pub body: Value,
}

/// The HTTP API of a datacenter's servers. Tests use a fake.
pub(crate) trait ServerApi: Send + Sync {
    /// Sends `call` and returns the JSON response, which is `null` if the body is empty.
    fn send<'a>(&'a self, names: &'a Names, access: &'a Access, call: Call<'a>) -> Boxed<'a, Result<Value, CallError>>;
}

/// Queries real servers over HTTPS.
pub(crate) struct HttpsServers;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogNode {
    node: String,
    #[serde(default)]
    meta: Option<BTreeMap<String, String>>,
}

impl ServerApi for HttpsServers {
    fn send<'a>(&'a self, names: &'a Names, access: &'a Access, call: Call<'a>) -> Boxed<'a, Result<Value, CallError>> {
        let Call { ordinal, method, path, query, body } = call;
        Box::pin(within(async move {
            let client = client(&names.pod_host(ordinal), access)?;
            let bytes = match method {
                Method::PUT => return client.put_json(path, query, &body).await,
                Method::POST => client.post_json(path, query, &body).await?,
                Method::DELETE if body.is_null() => client.delete(path, query).await?,
                Method::DELETE => client.delete_json(path, query, &body).await?,
                _ => client.get_bytes(path, query).await?.0,
            };
            if bytes.is_empty() {
                return Ok(Value::Null);
            }
            serde_json::from_slice(&bytes)
                .map_err(|error| ClientError::Reply { path: path.to_owned(), reason: error.to_string() })
        }))
    }
}

impl HttpsServers {
    /// Lists the catalog nodes that represent pods.
    pub(crate) async fn pod_nodes(
        &self,
        names: &Names,
        replicas: i32,
        access: &Access,
    ) -> Result<Vec<PodNode>, CallError> {
        let nodes: Vec<CatalogNode> = try_servers(names, replicas, access, |client| async move {
            client.get_json("/v1/catalog/nodes", &[]).await.map(|(nodes, _)| nodes)
        })
        .await?;
        let pod_node = |node: CatalogNode| {
            let pod_uid = node.meta?.remove("pod-uid")?;
            Some(PodNode { node: node.node, pod_uid })
        };
        Ok(nodes.into_iter().filter_map(pod_node).collect())
    }

    /// Deregisters a node with its services and checks.
    pub(crate) async fn deregister(
        &self,
        names: &Names,
        replicas: i32,
        access: &Access,
        node: &str,
    ) -> Result<(), CallError> {
        let body = json!({ "Node": node });
        let body = &body;
        try_servers(names, replicas, access, |client| async move {
            client.put_json::<_, Value>("/v1/catalog/deregister", &[], body).await
        })
        .await
        .map(drop)
    }
}

/// Tries each server in order until one succeeds or returns a 4xx status.
pub(crate) async fn try_servers<T, Asking>(
    names: &Names,
    replicas: i32,
    access: &Access,
    ask: impl Fn(Client) -> Asking,
) -> Result<T, CallError>
where
    Asking: Future<Output = Result<T, ClientError>>,
{
    for ordinal in 0..replicas {
        match within(ask(client(&names.pod_host(ordinal), access)?)).await {
            // 500 is also "no leader": another server may know one.
            Err(error) if error.status().is_some_and(|status| (400..500).contains(&status)) => return Err(error),
            Err(error) => tracing::debug!(%error, server = names.pod(ordinal), "request failed; trying next server"),
            Ok(answer) => return Ok(answer),
        }
    }
    Err(CallError::Nobody { servers: replicas })
}

async fn within<T>(asking: impl Future<Output = Result<T, ClientError>>) -> Result<T, CallError> {
    Ok(tokio::time::timeout(CALL_TIMEOUT, asking).await.map_err(|_| CallError::TimedOut)??)
}

/// A client of one server.
pub(crate) fn client(host: &str, access: &Access) -> Result<Client, ClientError> {
    Client::new(ClientSettings {
        address: format!("https://{host}:{HTTPS_PORT}"),
        ca_pem: Some(access.ca_pem.clone()),
        token: Some(access.token.clone()),
        ..ClientSettings::default()
    })
}
