//! The Kubernetes client, from kubectl's flags and the kubeconfig.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use http::Uri;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use lictor_runtime::Resolver;
use tokio::net::TcpStream;
use tower::{BoxError, ServiceBuilder};

use crate::{Error, Note, Result};

/// The flags of every verb.
#[derive(Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct KubeFlags {
    /// Namespace of the datacenter; for why, inject and migrate, of the workloads.
    #[arg(short, long, global = true, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Name of the ConsulDatacenter, if there are several.
    #[arg(short, long, global = true, value_name = "NAME")]
    pub datacenter: Option<String>,
    /// The kubeconfig file. Defaults to KUBECONFIG, or ~/.kube/config.
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The kubeconfig context to use.
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// The kubeconfig cluster to use.
    #[arg(long, global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// The kubeconfig user to use.
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// User to impersonate.
    #[arg(long = "as", global = true, value_name = "USER")]
    as_user: Option<String>,
    /// Group to impersonate.
    #[arg(long, global = true, value_name = "GROUP", requires = "as_user")]
    as_group: Vec<String>,
    /// Timeout of one request to the API server.
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    pub request_timeout: Duration,
}

/// Parses a duration such as `90s` or `5m`.
pub(crate) fn timeout(text: &str) -> Result<Duration, String> {
    let duration = lictor_types::duration::parse(text).ok().filter(|duration| !duration.is_zero());
    duration.ok_or_else(|| "expected a positive duration, such as 90s or 5m".to_owned())
}

impl KubeFlags {
    /// A client without deadlines.
    pub(crate) async fn client(&self, note: Note) -> Result<Client> {
        let mut config = self.config().await?;
        if let Some(user) = &self.as_user {
            config.auth_info.impersonate = Some(user.clone());
            config.auth_info.impersonate_groups = Some(self.as_group.clone());
        }
        if config.proxy_url.is_some() {
            note("warning: proxy-url and HTTPS_PROXY are not supported; connecting to the API server directly");
        }
        build(config).map_err(Error::during("set up the kubeconfig's credentials"))
    }

    async fn config(&self) -> Result<Config> {
        const LOAD: &str = "load the kubeconfig";
        let (context, cluster, user) = (self.context.clone(), self.cluster.clone(), self.user.clone());
        let file = match &self.kubeconfig {
            Some(path) => Kubeconfig::read_from(path),
            // This also finds a pod's ServiceAccount.
            None if context.is_none() && cluster.is_none() && user.is_none() => {
                return match Config::from_kubeconfig(&KubeConfigOptions::default()).await {
                    Ok(config) => Ok(config),
                    Err(error) => Config::incluster().map_err(|_| Error::during(LOAD)(error)),
                };
            }
            None => Kubeconfig::read(),
        };
        let options = KubeConfigOptions { context, cluster, user };
        Config::from_custom_kubeconfig(file.map_err(Error::during(LOAD))?, &options).await.map_err(Error::during(LOAD))
    }
}

/// Not `Client::try_from`, which resolves the API server's name with `getaddrinfo`: the packaged binary is static.
fn build(config: Config) -> Result<Client, kube::Error> {
    let resolver = Resolver::from_system();
    let dialer = tower::service_fn(move |uri: Uri| dial(resolver.clone(), uri));
    let pool: Pool<_, Body> =
        Pool::builder(TokioExecutor::new()).build(config.rustls_https_connector_with_connector(dialer)?);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(pool);
    Ok(Client::new(service, config.default_namespace))
}

async fn dial(resolver: Resolver, uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let port = uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 });
    let address = format!("{}:{port}", uri.host().unwrap_or_default());
    let unreachable = |error: io::Error| io::Error::other(format!("cannot reach the API server at {address}: {error}"));
    let addresses = resolver.resolve(&address).await.map_err(unreachable)?;
    let stream = TcpStream::connect(&addresses[..]).await.map_err(unreachable)?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}
