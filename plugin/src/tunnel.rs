//! Forwards a loopback port to a pod, as `kubectl port-forward` does.

use std::net::{Ipv4Addr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, Portforwarder};
use kube::{Api, ResourceExt};
use lictor_operator::shared::Names;
use lictor_runtime::{AcceptFailures, Tasks};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::cluster::{Cluster, list};
use crate::sidecar::Sidecar;
use crate::{Error, Result};

/// Maximum concurrent connections. Each holds one connection to the API server.
const CONNECTIONS_MAX: usize = 64;
/// Bytes per copy, so that a snapshot or a list of all keys needs few of them.
const COPY_BUFFER: usize = 128 * 1024;

/// The far end of a tunnel.
#[derive(Clone)]
pub(crate) struct Remote {
    pub namespace: String,
    pub pods: Pods,
    pub port: u16,
}

#[derive(Clone)]
pub(crate) enum Pods {
    Named(String),
    /// Any pod with these labels, chosen for each connection, so that the tunnel survives a rolling update.
    Selected(String),
    /// Likewise, any pod of the user's namespace with a sidecar of this datacenter.
    Sidecars(Names),
}

/// A listening tunnel. Dropping it closes its connections.
pub(crate) struct Tunnel {
    pub address: SocketAddr,
    tasks: Tasks,
}

/// Listens on a loopback port; 0 is any free one.
pub(crate) async fn listen(port: u16) -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(Error::during(format!("listen on 127.0.0.1:{port}")))
}

impl Tunnel {
    pub(crate) async fn open(cluster: &Cluster, remote: Remote, listener: TcpListener) -> Result<Self> {
        // A missing pod or permission would otherwise show only as a closed connection.
        remote.connect(cluster).await?.abort();
        let address = listener.local_addr().map_err(Error::during("read the local port"))?;
        let tasks = Tasks::new();
        let cluster = cluster.clone();
        tasks.spawn(accept(listener, tasks.clone(), move |local| {
            let (cluster, remote) = (cluster.clone(), remote.clone());
            async move {
                if let Err(error) = remote.carry(&cluster, local).await {
                    (cluster.note)(&error.to_string());
                }
            }
        }));
        Ok(Self { address, tasks })
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Runs `serve` in `tasks` for each connection, for at most [`CONNECTIONS_MAX`] at a time.
pub(crate) async fn accept<F>(listener: TcpListener, tasks: Tasks, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let permits = std::sync::Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut failures = AcceptFailures::new("a local connection");
    while let Ok(permit) = permits.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((local, _)) => {
                let served = serve(local);
                tasks.spawn(async move {
                    let _permit = permit;
                    served.await;
                });
            }
            Err(error) => failures.rest(&error).await,
        }
    }
}

impl Remote {
    async fn carry(&self, cluster: &Cluster, mut local: TcpStream) -> Result<()> {
        let mut forwarder = self.connect(cluster).await?;
        if let Some(mut stream) = forwarder.take_stream(self.port) {
            // The local client sees a broken connection, and reports it in its own terms.
            let _ = tokio::io::copy_bidirectional_with_sizes(&mut local, &mut stream, COPY_BUFFER, COPY_BUFFER).await;
        }
        forwarder.abort();
        Ok(())
    }

    async fn connect(&self, cluster: &Cluster) -> Result<Portforwarder> {
        let name = match &self.pods {
            Pods::Named(name) => name.clone(),
            Pods::Sidecars(datacenter) => {
                let is_chosen = |it: &Sidecar| it.datacenter == *datacenter && it.http_port() == self.port;
                Sidecar::any(cluster, is_chosen).await?.pod.name_any()
            }
            Pods::Selected(labels) => {
                let api = Api::<Pod>::namespaced(cluster.client.clone(), &self.namespace);
                let pods = list(&api, ListParams::default().labels(labels), "the servers' pods").await?;
                let none = || Error::new(format!("no server runs in {}: see 'kubectl lictor status'", self.namespace));
                best(&pods).ok_or_else(none)?.name_any()
            }
        };
        let (pods, ports) = (Api::<Pod>::namespaced(cluster.streaming.clone(), &self.namespace), [self.port]);
        let operation = format!("forward a port to pod {}/{name}", self.namespace);
        let connected = tokio::time::timeout(cluster.request_timeout, pods.portforward(&name, &ports)).await;
        connected.map_err(Error::during(&operation))?.map_err(Error::during(&operation))
    }
}

/// A ready pod, else any that runs: a server without a leader is not ready, but still responds.
fn best(pods: &[Pod]) -> Option<&Pod> {
    let running = pods.iter().filter(|pod| pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running"));
    running.min_by_key(|pod| (pod.metadata.deletion_timestamp.is_some(), !crate::pods::is_ready(pod)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ready_pod_is_preferred_to_unready_and_terminating_ones() {
        let pod = |name: &str, phase: &str, ready: &str, deleted: Option<&str>| -> Pod {
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]});
            let pod = json!({"metadata": {"name": name, "deletionTimestamp": deleted}, "status": status});
            serde_json::from_value(pod).unwrap()
        };
        let pods = [
            pod("pending", "Pending", "False", None),
            pod("terminating", "Running", "True", Some("2026-01-01T00:00:00Z")),
            pod("unready", "Running", "False", None),
            pod("ready", "Running", "True", None),
        ];
        let chosen = [1, 2, 3, 4].map(|count| best(&pods[..count]).map(ResourceExt::name_any).unwrap_or_default());
        assert_eq!(chosen, ["", "terminating", "unready", "ready"]);
    }
}
