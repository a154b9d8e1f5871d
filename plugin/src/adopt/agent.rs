//! One pod of Consul: its HTTP API through a port-forward, which the fence leaves open, and its shell.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::AttachParams;
use kube::{Api, ResourceExt};
use lictor_client::{Client, ClientError, ClientSettings};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncReadExt;

use super::Adoption;
use super::release::{self, CONTAINER};
use super::running::Running;
use crate::tunnel::{self, Pods, Remote, Tunnel};
use crate::{Error, Result};

/// Pods that are contacted at once.
const CONCURRENCY: usize = 32;
/// The most output of a command.
const OUTPUT_MAX: u64 = 16 << 20;

pub(super) struct Agent {
    pub pod: Pod,
    pub client: Client,
    url: String,
    pods: Api<Pod>,
    timeout: Duration,
    _tunnel: Tunnel,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Description {
    debug_config: Running,
}

impl Agent {
    /// The servers, and then the node agents.
    pub(super) async fn all(adoption: &Adoption<'_>) -> Result<Vec<Self>> {
        let pods = adoption.release.pods(adoption.cluster).await?;
        each(pods, |pod| Self::connect(adoption, pod, adoption.release.token.clone())).await
    }

    /// Like [`Self::all`], once every pod that is being replaced responds again.
    pub(super) async fn wait_for_all(adoption: &Adoption<'_>) -> Result<Vec<Self>> {
        let respond = async || {
            let agents = Self::all(adoption).await?;
            if agents.iter().filter(|agent| agent.is_server()).count() < adoption.release.replicas() {
                return Err(Error::new("a server is missing"));
            }

            each(&agents, Self::config).await?;
            Ok(agents)
        };
        adoption.until("Consul's pods", respond).await
    }

    pub(super) fn server(agents: &[Self]) -> Result<&Self> {
        agents.iter().find(|agent| agent.is_server()).ok_or_else(|| Error::new("no server of Consul runs"))
    }

    /// The leader, or any server if that is unknown. A follower would decode and encode each response again.
    pub(super) async fn leader(agents: &[Self]) -> Result<&Self> {
        let server = Self::server(agents)?;
        let address = server.get::<SocketAddr>("/v1/status/leader").await.ok();
        let leader_ip = address.map(|address| address.ip().to_string());

        let is_leader = |agent: &&Self| {
            agent.pod.status.as_ref().is_some_and(|status| status.pod_ip == leader_ip || status.host_ip == leader_ip)
        };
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
        let url = format!("{scheme}://{}", tunnel.address);

        Ok(Self {
            client: client(&url, token)?,
            url,
            pods: Api::namespaced(cluster.streaming.clone(), &release.namespace),
            timeout: cluster.request_timeout,
            pod,
            _tunnel: tunnel,
        })
    }

    /// A client with another token; with none if `token` is empty.
    pub(super) fn client_with(&self, token: &str) -> Result<Client> {
        client(&self.url, Some(token.to_owned()).filter(|token| !token.is_empty()))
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
    pub(super) async fn config(&self) -> Result<Running> {
        Ok(self.get::<Description>("/v1/agent/self").await?.debug_config)
    }

    /// The arguments of process 1, separated by NUL. Where that is the image's init, it has Consul's arguments too.
    pub(super) async fn command_line(&self) -> Result<String> {
        self.shell("cat /proc/1/cmdline").await
    }

    /// The path and the content of each file in `paths`, and of each file in the directories among them, in order.
    pub(super) async fn files(&self, paths: &[&str]) -> Result<Vec<(String, String)>> {
        let patterns = paths.iter().map(|path| format!("'{0}' '{0}'/*", path.replace('\'', r"'\''")));
        let patterns = Vec::from_iter(patterns).join(" ");
        let print = r#"printf '%s\000' "$file" && cat "$file" && printf '\000'"#;
        let script =
            format!(r#"LC_ALL=C; for file in {patterns}; do [ ! -f "$file" ] || {{ {print}; }} || exit; done"#);

        let output = self.shell(&script).await?;
        let parts = Vec::from_iter(output.split('\0'));
        Ok(parts.chunks_exact(2).map(|file| (file[0].to_owned(), file[1].to_owned())).collect())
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

fn client(url: &str, token: Option<String>) -> Result<Client> {
    let settings = ClientSettings {
        address: url.to_owned(),
        token,
        // The API server has authenticated the pod, and the tunnel ends on its loopback interface.
        is_unverified: true,
        ..ClientSettings::default()
    };
    Client::new(settings).map_err(Error::during("connect to Consul"))
}

/// Runs `work` for several items at once, and returns the results in order.
pub(super) async fn each<I, T, F>(items: impl IntoIterator<Item = I>, work: impl FnMut(I) -> F) -> Result<Vec<T>>
where
    F: Future<Output = Result<T>>,
{
    stream::iter(items).map(work).buffered(CONCURRENCY).try_collect().await
}
