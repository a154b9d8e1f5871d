//! What a running sidecar reports on its health port, read through a port-forward.

use std::time::Duration;

use lictor_client::ClientError;
use lictor_pod::failures::{self, Failure};
use lictor_pod::listeners::{self, Listener};
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::{Error, Result};

/// Maximum pods of a destination that are examined.
pub(super) const EXAMINED_MAX: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A sidecar with its reports. An error says why one is missing, which never ends the trace.
pub(super) struct Observed {
    pub sidecar: Sidecar,
    pub failures: Result<Vec<Failure>>,
    pub listeners: Result<Vec<Listener>>,
}

impl Observed {
    pub(super) async fn read(cluster: &Cluster, sidecar: Sidecar) -> Self {
        let (failures, listeners) = match sidecar.connect_to_health_port(cluster).await {
            Ok(port) => tokio::join!(get(&port, &sidecar, failures::PATH), get(&port, &sidecar, listeners::PATH)),
            Err(error) => (Err(error.clone()), Err(error)),
        };
        Self { sidecar, failures, listeners }
    }
}

/// `: REASON` if the sidecar says why it is not ready. It may not run, and the user may not reach it.
pub(super) async fn unready_reason(cluster: &Cluster, sidecar: &Sidecar) -> String {
    let probe = async {
        match sidecar.connect_to_health_port(cluster).await.ok()?.client.get_bytes("/ready", &[]).await {
            Err(ClientError::Status { status: 503, body }) => Some(format!(": {body}")),
            _ => None,
        }
    };
    tokio::time::timeout(TIMEOUT, probe).await.ok().flatten().unwrap_or_default()
}

pub(super) async fn get<T: DeserializeOwned>(port: &Servers, sidecar: &Sidecar, path: &str) -> Result<T> {
    let read = tokio::time::timeout(TIMEOUT, port.find(path, &[])).await;
    let report = read.map_err(Error::during(format!("read {path} of {sidecar}")))??;
    report.ok_or_else(|| Error::new(format!("the sidecar of {sidecar} is too old to report {path}; read its log")))
}
