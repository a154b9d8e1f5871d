//! Requests to a datacenter's servers over pooled connections, with failover.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use lictor_client::{Client, ClientError, encode_path};
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_runtime::transport::Boxed;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::pass::PassError;
use crate::k8s::names::Names;
use crate::servers::{self, Access};

/// Timeout of one request to one server.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Query parameters.
pub(crate) type Query<'a> = &'a [(&'a str, &'a str)];

/// The method of a request, with its body.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Method<'a> {
    Get,
    Put(&'a Value),
    Delete,
}

/// A request to the servers failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the servers refused the request: {message}")]
    Refused { status: u16, message: String },
    #[error("no server completed the request: {0}")]
    Unavailable(String),
    #[error("failed to decode the servers' response from {path}")]
    Reply { path: String, source: serde_json::Error },
}

/// The HTTP API of a datacenter, with its management token. Tests use a fake.
pub(crate) trait Servers: Send + Sync {
    /// Returns the body of a successful response.
    fn call<'a>(&'a self, method: Method<'a>, path: &'a str, query: Query<'a>)
    -> Boxed<'a, Result<Vec<u8>, CallError>>;
}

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

impl dyn Servers + '_ {
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, query: Query<'_>) -> Result<T, CallError> {
        decode(path, &self.call(Method::Get, path, query).await?)
    }

    pub(crate) async fn put(&self, path: &str, query: Query<'_>, body: &Value) -> Result<Value, CallError> {
        decode(path, &self.call(Method::Put(body), path, query).await?)
    }

    /// Returns false if a check-and-set failed.
    pub(crate) async fn delete(&self, path: &str, query: Query<'_>) -> Result<bool, CallError> {
        Ok(self.call(Method::Delete, path, query).await?.trim_ascii() != b"false")
    }

    /// The instances of one service.
    pub(crate) async fn instances(&self, service: &str, query: Query<'_>) -> Result<Vec<Instance>, CallError> {
        self.get(&format!("/v1/catalog/service/{}", encode_path(service)), query).await
    }

    /// The instances of all services that match a filter expression.
    pub(crate) async fn search(&self, filter: &str) -> Result<Vec<Instance>, CallError> {
        let query = [("filter", filter)];
        let services: BTreeMap<String, Value> = self.get("/v1/catalog/services", &query).await?;
        let mut instances = Vec::new();
        for service in services.keys() {
            instances.extend(self.instances(service, &query).await?);
        }
        Ok(instances)
    }
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(path: &str, body: &'a [u8]) -> Result<T, CallError> {
    serde_json::from_slice(body).map_err(|source| CallError::Reply { path: path.to_owned(), source })
}

/// Whether the datacenter has had a leader, and so has a CA and a management token.
pub(crate) fn is_bootstrapped(datacenter: &ConsulDatacenter) -> bool {
    datacenter.status.as_ref().is_some_and(|status| status.bootstrapped && status.server_ca.is_some())
}

/// The connections of one job, which are replaced when the CA, the number of servers or the token changes.
#[derive(Default)]
pub(crate) struct Connection(Option<Https>);

struct Https {
    ca_pem: String,
    clients: Vec<Client>,
    /// The server that responded last.
    preferred: AtomicUsize,
}

impl Connection {
    pub(crate) async fn servers(
        &mut self,
        client: &kube::Client,
        datacenter: &ConsulDatacenter,
    ) -> Result<&dyn Servers, PassError> {
        let ca_pem = datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref()).unwrap_or_default();
        let replicas = datacenter.spec.servers.replicas;
        let is_current = |https: &Https| https.ca_pem == ca_pem && i32::try_from(https.clients.len()) == Ok(replicas);
        if let Some(https) = self.0.take().filter(is_current) {
            return Ok(self.0.insert(https));
        }
        let names = Names::of(datacenter);
        let secret = Api::<Secret>::namespaced(client.clone(), &names.namespace).get(&names.bootstrap_token()).await?;
        let token = secret.data.and_then(|mut data| data.remove("token")).unwrap_or_default();
        let access = Access { ca_pem: ca_pem.to_owned(), token: String::from_utf8_lossy(&token.0).trim().to_owned() };
        let clients = (0..replicas).map(|ordinal| servers::client(&names.pod_host(ordinal), &access));
        let clients = clients.collect::<Result<_, _>>().map_err(|error| CallError::Unavailable(error.to_string()))?;
        Ok(self.0.insert(Https { ca_pem: access.ca_pem, clients, preferred: AtomicUsize::new(0) }))
    }

    /// Makes the next pass read the token again if the servers rejected it.
    pub(crate) fn note(&mut self, error: &PassError) {
        if matches!(error, PassError::Servers(CallError::Refused { status: 403, .. })) {
            self.0 = None;
        }
    }
}

impl Servers for Https {
    fn call<'a>(
        &'a self,
        method: Method<'a>,
        path: &'a str,
        query: Query<'a>,
    ) -> Boxed<'a, Result<Vec<u8>, CallError>> {
        Box::pin(async move {
            let first = self.preferred.load(Ordering::Relaxed);
            let mut failure = String::new();
            for at in (first..self.clients.len()).chain(0..first) {
                let result = match tokio::time::timeout(CALL_TIMEOUT, send(&self.clients[at], method, path, query))
                    .await
                {
                    Ok(Ok(body)) => Ok(body),
                    // Consul's API reports a refused write as 500. For a read it means that this server has no leader.
                    Ok(Err(ClientError::Status { status, body })) if status < 500 || !matches!(method, Method::Get) => {
                        Err(CallError::Refused { status, message: body })
                    }
                    Ok(Err(error)) => {
                        failure = error.to_string();
                        continue;
                    }
                    Err(_) => {
                        failure = format!("timed out after {CALL_TIMEOUT:?}");
                        continue;
                    }
                };
                self.preferred.store(at, Ordering::Relaxed);
                return result;
            }
            Err(CallError::Unavailable(failure))
        })
    }
}

async fn send(client: &Client, method: Method<'_>, path: &str, query: Query<'_>) -> Result<Vec<u8>, ClientError> {
    let body = match method {
        Method::Get => client.get_bytes(path, query).await?.0,
        Method::Put(body) => client.put_bytes(path, query, body.to_string().into()).await?,
        Method::Delete => client.delete(path, query).await?,
    };
    Ok(body.into())
}
