//! Opens an agent's HTTP, HTTPS, DNS and gRPC listeners on the configured addresses.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use lictor_agent_core::listener_tls::{self, ActiveTls, OwnCertificate, VirtualHost};
use lictor_agent_core::{Agent, events, metrics};
use lictor_config::{Config, UnixSockets};
use lictor_dns::DnsListener;
use lictor_grpc::router as grpc_router;
use lictor_http_api::{ActiveLimits, Answers, ConnectionLimits, HttpListener, UnixHttpListener};
use lictor_runtime::{Tasks, Within};

/// Maximum UDP sockets per DNS listener. The kernel load-balances queries across them.
const DNS_SOCKETS_MAX: usize = 16;

/// The bound addresses, with the actual port where 0 was requested.
#[derive(Clone, Debug, Default)]
pub struct Listeners {
    /// Plain HTTP.
    pub http: Vec<SocketAddr>,
    /// HTTPS.
    pub https: Vec<SocketAddr>,
    /// DNS.
    pub dns: Vec<SocketAddr>,
    /// Plaintext gRPC.
    pub grpc: Vec<SocketAddr>,
    /// gRPC over TLS.
    pub grpc_tls: Vec<SocketAddr>,
    /// In-process access to the HTTP API.
    pub within: Within,
}

/// Binds all listeners before serving any, so that an address in use fails startup with nothing half open. `own` is the
/// fallback certificate where the configuration names none.
///
/// # Errors
/// An address cannot be bound, or a certificate is missing or unusable.
pub async fn open(agent: &Arc<Agent>, own: Option<OwnCertificate>, tasks: &Tasks) -> io::Result<Listeners> {
    open_with(agent, own, None, tasks).await
}

/// Like [`open`], with another host on the listeners for gRPC over TLS.
#[doc(hidden)]
pub async fn open_with(
    agent: &Arc<Agent>,
    own: Option<OwnCertificate>,
    grpc_host: Option<Arc<dyn VirtualHost>>,
    tasks: &Tasks,
) -> io::Result<Listeners> {
    let config = agent.config.load_full();
    let (addresses, own) = (&config.addresses, own.map(Arc::new));
    let https = listener_tls::HTTPS.in_force(agent, own.as_ref(), tasks)?;
    let grpc_tls = listener_tls::GRPC.in_force(agent, own.as_ref(), tasks)?;
    let (mut bound, mut resolvers) = (Listeners::default(), Vec::new());
    let (mut api, mut grpc) = (Listening::of(&config), Listening::of(&config));
    let sockets = &addresses.sockets;
    bound.http = api.add("http", &addresses.http, &sockets.http, None).await?;
    bound.https = api.add("https", &addresses.https, &sockets.https, https).await?;
    bound.grpc = grpc.add("grpc", &addresses.grpc, &sockets.grpc, None).await?;
    bound.grpc_tls = grpc.add("grpc_tls", &addresses.grpc_tls, &sockets.grpc_tls, grpc_tls).await?;
    for address in &addresses.dns {
        // One socket per worker thread.
        let workers = tokio::runtime::Handle::current().metrics().num_workers().min(DNS_SOCKETS_MAX);
        let listener = DnsListener::bind(*address, workers).await?;
        bound.dns.push(listener.local_address()?);
        resolvers.push(listener);
    }
    let routes = lictor_http_api::api(Arc::clone(agent));
    let limited = Arc::clone(agent);
    let limits: ActiveLimits = Arc::new(move || {
        let config = limited.config.load();
        ConnectionLimits {
            per_client: config.limits.http_max_conns_per_client,
            head_bytes: config.http.head_bytes_max,
            handshake: config.limits.https_handshake_timeout,
        }
    });
    bound.within = lictor_http_api::serve_within(&routes, &limits, tasks);
    api.serve(&routes, &limits, tasks);
    // Without the file there are no search domains.
    let dns_handler =
        lictor_dns::DnsHandler::of(agent, &std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    lictor_dns::serve(resolvers, &dns_handler, tasks);
    grpc.serve(&Answers::from(grpc_router(agent, &dns_handler)).with_host(grpc_host), &limits, tasks);
    tasks.spawn(events::follow(Arc::clone(agent)));
    tasks.spawn(metrics::tell(Arc::clone(agent)));
    Ok(bound)
}

/// The listeners of one API.
struct Listening {
    ports: Vec<HttpListener>,
    sockets: Vec<UnixHttpListener>,
    owners: UnixSockets,
}

impl Listening {
    fn of(config: &Config) -> Self {
        Self { ports: Vec::new(), sockets: Vec::new(), owners: config.unix_sockets }
    }

    /// Binds more listeners and returns their actual addresses. `key` names the port's configuration key.
    async fn add(
        &mut self,
        key: &str,
        addresses: &[SocketAddr],
        sockets: &[PathBuf],
        tls: Option<ActiveTls>,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut open = Vec::new();
        for address in addresses {
            let listener = HttpListener::bind(*address, tls.clone()).await;
            // Name the key, because some ports are enabled by default.
            let named = |error: io::Error| io::Error::new(error.kind(), format!("{error}; see ports.{key}"));
            let listener = listener.map_err(named)?;
            open.push(listener.socket.local_addr()?);
            self.ports.push(listener);
        }
        for path in sockets {
            self.sockets.push(UnixHttpListener::bind(path, &self.owners, tls.clone())?);
        }
        Ok(open)
    }

    fn serve(self, api: &Answers, limits: &ActiveLimits, tasks: &Tasks) {
        lictor_http_api::serve(self.ports, api, Arc::clone(limits), tasks);
        lictor_http_api::serve_unix(self.sockets, api, limits, tasks);
    }
}
