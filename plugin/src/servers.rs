//! A datacenter's HTTP API, through a port-forward to the plain listener on a server's loopback address.

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use lictor_client::{Client, ClientError, ClientSettings};
use lictor_operator::shared::HTTP_PORT;
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::tunnel::{self, Pods, Remote, Tunnel};
use crate::{Error, Result};

pub(crate) const TOKEN_VARIABLE: &str = "CONSUL_HTTP_TOKEN";
pub(crate) const TOKEN_FILE_VARIABLE: &str = "CONSUL_HTTP_TOKEN_FILE";

/// A client of the servers.
pub(crate) struct Servers {
    pub client: Client,
    /// Whether its token views only the user's namespace.
    pub is_viewer: bool,
    /// `None` for a fake.
    _tunnel: Option<Tunnel>,
}

impl Servers {
    /// Connects to any server.
    pub(crate) async fn connect(cluster: &Cluster, datacenter: &Datacenter) -> Result<Self> {
        let token = token(cluster, datacenter).await?;
        Self::connect_to(cluster, remote(datacenter, None), Some(token)).await
    }

    /// Connects to any HTTP port.
    pub(crate) async fn connect_to(cluster: &Cluster, remote: Remote, token: Option<String>) -> Result<Self> {
        #[cfg(test)]
        if let Some(responses) =
            cluster.fakes.get(if let Pods::Named(name) = &remote.pods { name.as_str() } else { "" })
        {
            return Ok(Self::fake(responses.clone()));
        }
        let tunnel = Tunnel::open(cluster, remote, tunnel::listen(0).await?).await?;
        let settings = ClientSettings { address: tunnel.address.to_string(), token, ..ClientSettings::default() };
        Ok(Self { client: Client::new(settings).map_err(failed("connect"))?, is_viewer: false, _tunnel: Some(tunnel) })
    }

    /// The namespace that a verb is limited to.
    pub(crate) fn selected_namespace<'a>(&self, cluster: &'a Cluster) -> Option<&'a str> {
        cluster.chosen_namespace.as_deref().or(self.is_viewer.then(|| cluster.namespace()))
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T> {
        Ok(self.client.get_json(path, query).await.map_err(failed(&format!("read {path}")))?.0)
    }

    /// Like [`Servers::get`], with `None` for 404.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<Option<T>> {
        Ok(self.client.find_json(path, query).await.map_err(failed(&format!("read {path}")))?.0)
    }

    /// Servers that respond with `responses`, by path, and with 404 otherwise.
    #[cfg(test)]
    pub(crate) fn fake(responses: crate::testing::Responses) -> Self {
        use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
        let tasks = lictor_runtime::Tasks::new();
        let connect = move || -> lictor_runtime::Stream {
            let ((near, far), responses) = (tokio::io::duplex(1 << 16), responses.clone());
            tasks.spawn(async move {
                let (mut far, mut line) = (BufReader::new(far), String::new());
                far.read_line(&mut line).await.unwrap();
                let path = line.split([' ', '?']).nth(1).unwrap();
                let (status, body) = responses.get(path).map_or((404, &[][..]), |body| (200, &body[..]));
                let head =
                    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
                far.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
            });
            Box::new(near)
        };
        Self {
            client: Client::within(lictor_runtime::Within::new(connect), ClientSettings::default()),
            is_viewer: false,
            _tunnel: None,
        }
    }
}

/// The HTTP API of the named server, or of any.
pub(crate) fn remote(datacenter: &Datacenter, pod: Option<String>) -> Remote {
    let pods = pod.map_or_else(|| Pods::Selected(datacenter.names.selector_text()), Pods::Named);
    Remote { namespace: datacenter.names.namespace.clone(), pods, port: HTTP_PORT as u16 }
}

/// The user's ACL token if the environment names one, else the management token.
pub(crate) async fn token(cluster: &Cluster, datacenter: &Datacenter) -> Result<String> {
    if let Some(path) = variable(TOKEN_FILE_VARIABLE) {
        let read =
            std::fs::read_to_string(&path).map_err(Error::during(format!("read {TOKEN_FILE_VARIABLE} {path}")))?;
        return Ok(read.trim().to_owned());
    }
    if let Some(token) = variable(TOKEN_VARIABLE) {
        return Ok(token);
    }
    let name = datacenter.names.bootstrap_token();
    let secret = Api::<Secret>::namespaced(cluster.client.clone(), &datacenter.names.namespace).get(&name).await;
    let secret =
        secret.map_err(Error::during(format!("read the management token, and {TOKEN_VARIABLE} is not set")))?;
    let token = secret.data.and_then(|mut data| String::from_utf8(data.remove("token")?.0).ok());
    token.map(|token| token.trim().to_owned()).ok_or_else(|| Error::new(format!("Secret {name} has no key \"token\"")))
}

/// Returns a closure that reports a failed request to the servers.
pub(crate) fn failed(operation: &str) -> impl FnOnce(ClientError) -> Error {
    move |error| {
        let own = [TOKEN_FILE_VARIABLE, TOKEN_VARIABLE].into_iter().find(|name| variable(name).is_some());
        match (&error, own) {
            (ClientError::Status { status: 403, body }, Some(name)) => {
                Error::new(format!("failed to {operation}: {body}; the token is from {name}, which you can unset"))
            }
            _ => Error::during(operation)(error),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
