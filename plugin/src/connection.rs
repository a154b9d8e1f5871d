//! The Kubernetes client, from kubectl's flags and the kubeconfig.

mod credentials;
mod kubeconfig;
mod retry;

use std::path::PathBuf;
use std::time::Duration;
use std::{env, io};

use clap::Args;
use http::Uri;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kube::client::{Body, ConfigExt};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use lictor_client::forward_proxy::{self, Proxy, port};
use lictor_runtime::Resolver;
use lictor_runtime::transport::Boxed;
use tokio::net::TcpStream;
use tower::retry::RetryLayer;
use tower::{BoxError, ServiceBuilder};

use self::retry::RetryAfter;
use crate::{Error, Note, Result};

/// The flags of every verb.
#[derive(Args, Clone)]
#[command(next_help_heading = "Global options")]
pub(crate) struct KubeFlags {
    /// Namespace of the datacenter; for the verbs about workloads, such as why and stat, theirs.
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
    /// Bearer token for the API server, instead of the kubeconfig's.
    #[arg(long, global = true, value_name = "TOKEN")]
    token: Option<String>,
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
    /// The same flags for one of several contexts.
    pub(crate) fn in_context(&self, context: &str) -> Result<Self> {
        if [&self.context, &self.cluster, &self.user, &self.token].iter().any(|flag| flag.is_some()) {
            return Err(Error::new(
                "--context, --cluster, --user and --token cannot apply to two clusters: remove them",
            ));
        }
        Ok(Self { context: Some(context.to_owned()), ..self.clone() })
    }

    /// A client without deadlines.
    pub(crate) async fn client(&self, note: Note) -> Result<Client> {
        let (mut config, proxy_url) = self.config().await?;
        let credentials = &mut config.auth_info;
        if let Some(token) = &self.token {
            credentials.token = Some(token.clone().into());
            // The client would prefer these to a token.
            (credentials.auth_provider, credentials.username, credentials.exec) = (None, None, None);
        }
        if let Some(user) = &self.as_user {
            credentials.impersonate = Some(user.clone());
            credentials.impersonate_groups = Some(self.as_group.clone());
        }

        let variable = |name: &str| env::var(name).ok();
        let proxy_url = proxy_url.or_else(|| forward_proxy::from_environment(&config.cluster_url, variable));
        let invalid = |error| Error::new(format!("{error}: check proxy-url and HTTPS_PROXY"));
        let proxy = proxy_url.as_deref().map(Proxy::parse).transpose().map_err(invalid)?.flatten();
        let proxy = proxy.filter(|proxy| proxy.address.scheme_str() == Some("http"));
        if proxy_url.is_some() && proxy.is_none() {
            note("warning: only http:// and socks5:// proxies are supported; connecting to the API server directly");
        }
        build(config, proxy).map_err(Error::during("set up the kubeconfig's credentials"))
    }

    /// Also returns the cluster's `proxy-url`.
    async fn config(&self) -> Result<(Config, Option<String>)> {
        const LOAD: &str = "load the kubeconfig";
        let file = match &self.kubeconfig {
            Some(path) => Kubeconfig::read_from(path),
            None => kubeconfig::merged(env::var_os("KUBECONFIG"), env::home_dir().as_deref()),
        };
        let file = file.map_err(Error::during(LOAD))?;
        let (context, cluster, user) = (self.context.clone(), self.cluster.clone(), self.user.clone());
        let is_selected = self.kubeconfig.is_some() || context.is_some() || cluster.is_some() || user.is_some();
        if !is_selected && file.current_context.is_none() {
            let error = "found no kubeconfig with a current context: check KUBECONFIG, or pass --context";
            // In a pod, this finds its ServiceAccount.
            return Config::incluster().map(|config| (config, None)).map_err(|_| Error::new(error));
        }
        let options = KubeConfigOptions { context, cluster, user };
        let proxy_url = kubeconfig::proxy_url(&file, &options);
        Ok((Config::from_custom_kubeconfig(file, &options).await.map_err(Error::during(LOAD))?, proxy_url))
    }
}

/// Not `Client::try_from`, which resolves the API server's name with `getaddrinfo`: the packaged binary is static.
fn build(config: Config, proxy: Option<Proxy>) -> Result<Client, kube::Error> {
    let resolver = Resolver::from_system();
    let dialer = tower::service_fn(move |uri: Uri| -> Boxed<'static, _> {
        match proxy.clone() {
            Some(proxy) => Box::pin(dial_through(resolver.clone(), proxy, uri)),
            None => Box::pin(dial(resolver.clone(), uri, "the API server")),
        }
    });

    let authorization = config.auth_layer()?;
    let connector = credentials::connector(config.clone(), authorization.is_some(), dialer)?;
    let pool: Pool<_, Body> = Pool::builder(TokioExecutor::new()).build(connector);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .layer(RetryLayer::new(RetryAfter::default()))
        .option_layer(authorization)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(pool);
    Ok(Client::new(service, config.default_namespace))
}

async fn dial(resolver: Resolver, uri: Uri, peer: &'static str) -> io::Result<TokioIo<TcpStream>> {
    let address = format!("{}:{}", uri.host().unwrap_or_default(), port(&uri));
    let unreachable = |error: io::Error| io::Error::other(format!("cannot reach {peer} at {address}: {error}"));
    let addresses = resolver.resolve(&address).await.map_err(unreachable)?;
    let stream = TcpStream::connect(&addresses[..]).await.map_err(unreachable)?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

async fn dial_through(resolver: Resolver, proxy: Proxy, server: Uri) -> io::Result<TokioIo<TcpStream>> {
    let name = proxy.address.authority().map(ToString::to_string).unwrap_or_default();
    let failed = |cause: String| io::Error::other(format!("cannot reach the API server through {name}: {cause}"));

    let stream = dial(resolver, proxy.address.clone(), "the proxy").await.map_err(|error| failed(error.to_string()))?;
    proxy.tunnel(stream, server).await.map_err(failed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::assert_has;

    /// Reads the head of a request, and sends a response.
    async fn exchange(stream: &mut TcpStream, response: &str) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(head).unwrap()
    }

    #[tokio::test]
    async fn only_a_postponed_request_is_repeated() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = build(Config::new(url.parse().unwrap()), None).unwrap();

        let serving = async {
            for status in [429, 429, 504] {
                let head = format!("HTTP/1.1 {status} \r\nretry-after: 0\r\nconnection: close\r\n\r\n");
                exchange(&mut listener.accept().await.unwrap().0, &head).await;
            }
            let _repeated = listener.accept().await;
        };
        let result = tokio::select! {
            result = client.apiserver_version() => result,
            () = serving => panic!("a request was repeated after a 504"),
        };

        assert!(matches!(&result, Err(kube::Error::Api(status)) if status.code == 504), "{result:?}");
    }

    #[tokio::test]
    async fn request_passes_the_proxy_of_the_kubeconfig_with_the_token_of_the_flag() {
        // One listener is both the proxy and the API server.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, file) = (listener.local_addr().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let cluster =
            json!({"server": format!("http://{address}"), "proxy-url": format!("http://me:p%40ss@{address}")});
        let kubeconfig = json!({
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{"name": "a", "cluster": cluster}],
            "users": [{"name": "a", "user": {"username": "old", "password": "old"}}],
        });
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        let line = ["kubectl-lictor", "status", "--token=new", "--kubeconfig", file.path().to_str().unwrap()];
        let flags = crate::arguments::parse(line.map(Into::into).into()).unwrap().kube;
        let client = flags.client(|_| {}).await.unwrap();
        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let connect = exchange(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
            assert_has(&connect, &format!("CONNECT {address} "));
            assert_has(&connect, "Basic bWU6cEBzcw==");
            let body = r#"{"minor":"35"}"#;
            exchange(&mut stream, &format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())).await
        };
        let (request, version) = tokio::join!(serving, client.apiserver_version());
        assert_has(&request, "authorization: Bearer new");
        assert_eq!(version.unwrap().minor, "35");
    }

    #[tokio::test]
    async fn exec_credential_runs_once() {
        let runs = tempfile::NamedTempFile::new().unwrap();
        let script = format!(r#"echo run >> {}; echo '{{"status": {{"token": "a"}}}}'"#, runs.path().display());
        let mut config = Config::new("http://127.0.0.1:1".parse().unwrap());
        let exec = json!({"command": "sh", "args": ["-c", script], "interactiveMode": "Never"});
        config.auth_info = serde_json::from_value(json!({"exec": exec})).unwrap();

        build(config, None).unwrap();
        assert_eq!(std::fs::read_to_string(runs).unwrap(), "run\n");
    }

    #[tokio::test]
    async fn client_certificate_of_version_1_is_accepted() {
        let directory = tempfile::tempdir().unwrap();
        // Without extensions, OpenSSL before 3.2 signs a request as version 1, and later ones do with `-x509v1`.
        let script = "openssl req -new -newkey rsa:2048 -nodes -keyout key -subj /CN=admin -out request && \
                      { openssl req -x509v1 -in request -key key -out certificate || \
                        openssl x509 -req -in request -signkey key -out certificate; } && \
                      openssl x509 -in certificate -text | grep -q 'Version: 1'";
        let created = std::process::Command::new("sh").args(["-c", script]).current_dir(&directory).output().unwrap();
        assert!(created.status.success(), "{created:?}");

        let mut config = Config::new("https://127.0.0.1:1".parse().unwrap());
        config.auth_info.client_certificate = Some(directory.path().join("certificate").display().to_string());
        config.auth_info.client_key = Some(directory.path().join("key").display().to_string());
        assert!(config.rustls_client_config().is_err(), "kube loads it now, so `credentials` need not");

        build(config, None).unwrap();
    }
}
