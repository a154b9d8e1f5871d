//! The publisher of the address table on caches that its caller fills, for benchmarks without an API server.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use lictor_client::{ClientError, ClientSettings};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_types::address_table::Header;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use super::publisher::Publisher;
use super::store::Stored;
use super::{BACKOFF, REQUESTS};
use crate::k8s::cache::{Caches, slices};
use crate::k8s::error::chain;
use crate::k8s::names::Names;
use crate::servers::{Connection, Connector, Credentials, Servers};
use crate::supervisor::Reconciles;

/// The objects of a cluster with the datacenter `consul/dc1`, of which every namespace is a member. Clones share them.
#[derive(Clone)]
pub struct Cluster {
    caches: Caches,
    ranges: Header,
}

/// An object that the caches do not take.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// The address table does not depend on this kind.
    #[error("the kind {0:?} is not Service, EndpointSlice or Pod")]
    Kind(String),
    /// The JSON is not such an object.
    #[error("invalid Kubernetes object")]
    Invalid(#[from] serde_json::Error),
}

/// Servers at given addresses, by ordinal.
struct Listed(Vec<ClientSettings>);

impl Cluster {
    /// An empty cluster with these address ranges.
    pub fn new(ranges: Header) -> Self {
        Self { caches: Caches::default(), ranges }
    }

    /// Creates or replaces a Service, an EndpointSlice or an injected pod, as the API server would send it.
    pub fn apply(&self, object: Value) -> Result<(), ObjectError> {
        let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (namespace, name) = (&string(&object["metadata"]["namespace"]), &string(&object["metadata"]["name"]));
        let Caches { services, pods, slices, .. } = &self.caches;
        match string(&object["kind"]).as_str() {
            "Service" => services.seed(namespace, name, Some((&serde_json::from_value::<Service>(object)?).into())),
            "Pod" => pods.seed(namespace, name, Some((&serde_json::from_value::<Pod>(object)?).into())),
            "EndpointSlice" => {
                slices.seed(namespace, name, slices::trim(&serde_json::from_value::<EndpointSlice>(object)?));
            }
            kind => return Err(ObjectError::Kind(kind.to_owned())),
        }
        Ok(())
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, kind: &str, namespace: &str, name: &str) -> Result<(), ObjectError> {
        match kind {
            "Service" => self.caches.services.seed(namespace, name, None),
            "Pod" => self.caches.pods.seed(namespace, name, None),
            "EndpointSlice" => self.caches.slices.seed(namespace, name, None),
            kind => return Err(ObjectError::Kind(kind.to_owned())),
        }
        Ok(())
    }

    /// Publishes the table to `servers`, for reading on demand above `complete_rows_max` rows. Never returns.
    pub async fn publish(&self, servers: Vec<ClientSettings>, complete_rows_max: usize) {
        let datacenter = json!({ "metadata": { "namespace": "consul", "name": "dc1" }, "spec": {} });
        let Ok(datacenter) = serde_json::from_value::<ConsulDatacenter>(datacenter) else {
            unreachable!("every field of the spec has a default")
        };
        let (names, replicas) = (Names::new(&datacenter), i32::try_from(servers.len()).unwrap_or(i32::MAX));
        let (reconciles, warnings) =
            (Reconciles::of_datacenter("address table", BACKOFF, &names), watch::Sender::default());
        let credentials = Credentials::default();
        let servers = Servers::new(Arc::new(Listed(servers)), names, credentials, replicas, REQUESTS);
        let Self { caches, ranges } = self;
        let publisher = Publisher {
            caches,
            datacenter: &datacenter,
            ranges,
            complete_rows_max,
            reconciles: &reconciles,
            warnings: &warnings,
        };
        loop {
            if let Err(error) = async { publisher.sync(Stored::read(&servers).await?, || true).await }.await {
                reconciles.failed(&chain(&error));
                sleep(reconciles.backoff()).await;
            }
        }
    }
}

impl Connector for Listed {
    fn connect(&self, _: &Names, ordinal: i32, _: &Credentials) -> Result<Arc<dyn Connection>, ClientError> {
        let settings = usize::try_from(ordinal).ok().and_then(|ordinal| self.0.get(ordinal));
        let settings = settings.ok_or_else(|| ClientError::Settings("no server address was given".into()))?;
        Ok(Arc::new(lictor_client::Client::new(settings.clone())?))
    }
}
