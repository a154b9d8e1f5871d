//! Runs Kubernetes probes against the application, as the kubelet does.
//!
//! Invariants
//! - A probe connects only to its declared port at the pod's address. A redirect to anywhere else is not followed.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ACCEPT, CONNECTION, HOST, HeaderName, HeaderValue, LOCATION, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use lictor_agent_core::local::ask_url;
use lictor_client::one_shot;
use lictor_config::CheckDefinition;
use lictor_pod::{Action, HttpGet, Probe};
use lictor_runtime::{Resolver, Stream};
use tokio::net::TcpStream;

/// Maximum redirects of one probe, as in the kubelet.
const REDIRECTS_MAX: usize = 10;
/// Applications recognize probes by this prefix, for example to leave them out of access logs.
const PROBE_AGENT: &str = "kube-probe/lictor";

/// Runs probes at one address.
#[derive(Clone)]
pub(crate) struct Prober {
    /// The pod's address.
    pub(crate) address: IpAddr,
    pub(crate) resolver: Resolver,
}

/// Why a probe failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("HTTP status {0}")]
    Status(StatusCode),
    #[error("{0}")]
    Other(String),
}

impl ProbeError {
    pub(crate) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(error.to_string())
    }
}

impl Prober {
    /// Runs `probe` once, within its timeout.
    pub(crate) async fn run(&self, probe: &Probe) -> Result<(), ProbeError> {
        let target = SocketAddr::new(self.address, probe.port);
        let limit = Duration::from_secs(probe.timeout_seconds.into());
        let run = async {
            match &probe.action {
                Action::Tcp => TcpStream::connect(target).await.map(drop).map_err(ProbeError::other),
                Action::Http(request) => follow_redirects(target, request.clone()).await,
                Action::Grpc(service) => {
                    let check = CheckDefinition { grpc: format!("{target}/{service}"), ..CheckDefinition::default() };
                    ask_url(&check, &self.resolver, limit).await.map_err(ProbeError::Other)
                }
            }
        };
        let timed_out = |_| Err(ProbeError::Other(format!("timed out after {}s", limit.as_secs())));
        tokio::time::timeout(limit, Box::pin(run)).await.unwrap_or_else(timed_out)
    }
}

/// Sends one GET on `tcp`, and returns the response's head. There is no timeout.
async fn get(tcp: TcpStream, get: &HttpGet) -> Result<Response<()>, ProbeError> {
    let target = tcp.peer_addr().map_err(ProbeError::other)?;
    let request = request(target, get)?;
    let stream: Stream = if get.is_https {
        let config = lictor_identity::insecure::client().map_err(ProbeError::other)?;
        one_shot::tls(tcp, Arc::new(config), &target.ip().to_string()).await.map_err(ProbeError::other)?
    } else {
        Box::new(tcp)
    };
    let (mut sender, connection) = one_shot::handshake(stream).await.map_err(ProbeError::other)?;
    let exchange = async { Ok(sender.send_request(request).await.map_err(ProbeError::other)?.map(drop)) };
    connection.drive(exchange).await.map_err(|failure| failure.error)
}

/// Passes on a status from 200 to 399, after following redirects within `target`.
async fn follow_redirects(target: SocketAddr, mut request: HttpGet) -> Result<(), ProbeError> {
    let origin = format!("{}://{target}", if request.is_https { "https" } else { "http" });
    for _ in 0..=REDIRECTS_MAX {
        let tcp = one_shot::connect(&[target], None).await.map_err(ProbeError::other)?;
        let response = get(tcp, &request).await?;
        let status = response.status();
        if !status.is_success() && !status.is_redirection() {
            return Err(ProbeError::Status(status));
        }
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        let path = location.map(|location| location.strip_prefix(&origin).unwrap_or(location));
        match path.filter(|path| status.is_redirection() && path.starts_with('/') && !path.starts_with("//")) {
            Some(path) => path.clone_into(&mut request.path),
            None => return Ok(()),
        }
    }
    Err(ProbeError::Other(format!("stopped after {REDIRECTS_MAX} redirects")))
}

fn request(target: SocketAddr, get: &HttpGet) -> Result<Request<String>, ProbeError> {
    let mut request = Request::get(get.path.replace(' ', "%20")).body(String::new()).map_err(ProbeError::other)?;
    let headers = request.headers_mut();
    for (name, value) in &get.headers {
        let name = HeaderName::try_from(name).map_err(ProbeError::other)?;
        headers.append(name, HeaderValue::try_from(value).map_err(ProbeError::other)?);
    }
    headers.entry(HOST).or_insert(HeaderValue::try_from(target.to_string()).map_err(ProbeError::other)?);
    for (name, value) in [(USER_AGENT, PROBE_AGENT), (ACCEPT, "*/*"), (CONNECTION, "close")] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    Ok(request)
}
