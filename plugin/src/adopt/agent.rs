//! One pod of Consul: its HTTP API through a port-forward, which the fence leaves open, and its shell.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::AttachParams;
use kube::{Api, ResourceExt};
use lictor_client::{Client, ClientError, ClientSettings};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use super::Adoption;
use super::release::{self, CONTAINER};
use crate::tunnel::{self, Pods, Remote, Tunnel};
use crate::{Error, Result};

/// Pods that are contacted at once.
const CONCURRENCY: usize = 32;
/// The most output of a command.
const OUTPUT_MAX: u64 = 16 << 20;
/// The fields of `DebugConfig` with the addresses at which clients can write.
const LISTENERS: [&str; 4] = ["HTTPAddrs", "HTTPSAddrs", "GRPCAddrs", "GRPCTLSAddrs"];

pub(super) struct Agent {
    pub pod: Pod,
    pub client: Client,
    pods: Api<Pod>,
    timeout: Duration,
    _tunnel: Tunnel,
}

impl Agent {
    /// The servers, and then the node agents.
    pub(super) async fn all(adoption: &Adoption<'_>) -> Result<Vec<Self>> {
        let pods = adoption.release.pods(adoption.cluster).await?;
        each(pods, |pod| Self::connect(adoption, pod, adoption.release.token.clone())).await
    }

    pub(super) fn server(agents: &[Self]) -> Result<&Self> {
        agents.iter().find(|agent| agent.is_server()).ok_or_else(|| Error::new("no server of Consul runs"))
    }

    /// The leader, or any server if that is unknown. A follower would decode and encode each response again.
    pub(super) async fn leader(agents: &[Self]) -> Result<&Self> {
        let server = Self::server(agents)?;
        let address = server.get::<SocketAddr>("/v1/status/leader").await.ok();
        let leader_ip = address.map(|address| address.ip().to_string());

        let is_leader = |agent: &&Self| agent.pod.status.as_ref().is_some_and(|status| status.pod_ip == leader_ip);
        Ok(agents.iter().filter(|agent| agent.is_server()).find(is_leader).unwrap_or(server))
    }

    pub(super) async fn connect(adoption: &Adoption<'_>, pod: Pod, token: Option<String>) -> Result<Self> {
        let Adoption { cluster, release, .. } = adoption;
        let ports = release::container(&pod).into_iter().flat_map(|container| container.ports.iter().flatten());
        let port = |name: &str| ports.clone().find(|port| port.name.as_deref() == Some(name));
        let (scheme, port) = match (port("http"), port("https")) {
            (Some(port), _) => ("http", port),
            (None, Some(port)) => ("https", port),
            _ => {
                return Err(Error::new(format!(
                    "pod {} has no container {CONTAINER} with a port http",
                    pod.name_any()
                )));
            }
        };

        let pods = Pods::Named(pod.name_any());
        let remote = Remote { namespace: release.namespace.clone(), pods, port: port.container_port as u16 };
        let tunnel = Tunnel::open(cluster, remote, tunnel::listen(0).await?).await?;
        let settings = ClientSettings {
            address: format!("{scheme}://{}", tunnel.address),
            token,
            ca_pem: release.ca.clone(),
            // The API server has authenticated the pod, and the tunnel ends on its loopback interface.
            is_unverified: release.ca.is_none(),
            server_name: Some("localhost".to_owned()),
            ..ClientSettings::default()
        };

        Ok(Self {
            client: Client::new(settings).map_err(Error::during("connect to Consul"))?,
            pods: Api::namespaced(cluster.streaming.clone(), &release.namespace),
            timeout: cluster.request_timeout,
            pod,
            _tunnel: tunnel,
        })
    }

    pub(super) fn name(&self) -> String {
        self.pod.name_any()
    }

    pub(super) fn is_server(&self) -> bool {
        release::is_server(&self.pod)
    }

    /// The Kubernetes node.
    pub(super) fn host(&self) -> String {
        self.pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default()
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let failed = Error::during(format!("read {path} of {}", self.name()));
        match self.client.get_json(path, &[]).await {
            Ok((value, _)) => Ok(value),
            Err(error @ ClientError::Status { status: 403, .. }) => {
                Err(failed(error).with_fix("name a management token of Consul in --consul-token-file"))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Its running configuration.
    pub(super) async fn config(&self) -> Result<Value> {
        Ok(self.get::<Value>("/v1/agent/self").await?["DebugConfig"].take())
    }

    /// Whether it accepts clients only on loopback.
    pub(super) async fn is_fenced(&self) -> Result<bool> {
        Ok(listens_only_on_loopback(&self.config().await?))
    }

    /// Ends its process without a graceful leave. The command may die with it, so only the effect shows success.
    pub(super) async fn crash(&self) {
        // Go exits on this signal even as process 1.
        let _either = self.shell("kill -QUIT 1").await;
    }

    /// Runs a script in its container, and returns the output. The chart's own command needs a shell too.
    pub(super) async fn shell(&self, script: &str) -> Result<String> {
        let operation = format!("run a command in pod {}", self.name());
        let running = async {
            let params = AttachParams::default().container(CONTAINER).stderr(false);
            let started = self.pods.exec(&self.name(), ["/bin/sh", "-c", script], &params).await;
            let mut process = started.map_err(Error::during(&operation))?;
            let status = process.take_status();

            let mut output = String::new();
            if let Some(stdout) = process.stdout() {
                stdout.take(OUTPUT_MAX).read_to_string(&mut output).await.map_err(Error::during(&operation))?;
            }

            let status = match status {
                Some(status) => status.await,
                None => None,
            };
            match status {
                Some(status) if status.status.as_deref() == Some("Success") => Ok(output),
                status => {
                    let cause = status.and_then(|status| status.message).unwrap_or_else(|| "it has ended".to_owned());
                    Err(Error::new(format!("failed to {operation}: {cause}")))
                }
            }
        };

        tokio::time::timeout(self.timeout, running).await.map_err(Error::during(&operation))?
    }
}

/// Runs `work` for several items at once, and returns the results in order.
pub(super) async fn each<I, T, F>(items: impl IntoIterator<Item = I>, work: impl FnMut(I) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    stream::iter(items).map(work).buffered(CONCURRENCY).try_collect().await
}

/// An address that cannot be read counts as open.
fn listens_only_on_loopback(config: &Value) -> bool {
    let is_loopback = |address: &Value| {
        let address = address.as_str().and_then(|url| url.strip_prefix("tcp://")?.parse::<SocketAddr>().ok());
        address.is_some_and(|address| address.ip().is_loopback())
    };
    let addresses = Vec::from_iter(LISTENERS.iter().filter_map(|field| config[field].as_array()).flatten());

    !addresses.is_empty() && addresses.into_iter().all(is_loopback)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_open_or_unknown_listener_is_no_fence() {
        let local = json!(["tcp://127.0.0.1:8500"]);
        assert!(listens_only_on_loopback(&json!({"HTTPAddrs": local, "HTTPSAddrs": []})));

        for config in [
            json!({"HTTPAddrs": local, "GRPCTLSAddrs": ["tcp://0.0.0.0:8502"]}),
            json!({"HTTPAddrs": local, "HTTPSAddrs": ["unix:///consul.sock"]}),
            json!({}),
        ] {
            assert!(!listens_only_on_loopback(&config), "{config}");
        }
    }
}
