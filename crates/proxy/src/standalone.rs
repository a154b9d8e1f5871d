//! The standalone proxy, for use beside a separate agent. It neither logs in nor registers services.
//!
//! The caller renews its certificate. The proxy gets everything else from a [`PlanSource`].

mod transparent;

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::proxy::plans::registration;
use lictor_identity::{Credentials, SpiffeError, SpiffeId, Tls};
use lictor_proxy_config::{ChecksPlan, TransparentPlan};
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use tokio::sync::watch;

use crate::guards;
use crate::inbound::{self, Acceptor, ApplicationAddresses, Drain, SourceError};
use crate::io::follow_memory_limit;
use crate::io::socket::{BindError, BoundPort, bind};
use crate::io::unix::SocketFile;
use crate::io::workers::Workers;
use crate::outbound::{self, Dialer, OnDemand, Outbound, Upstream};
use crate::plans::PlanSource;
use crate::settings::{ProxyDeps, ProxySettings, UnixSockets, UpstreamSpec};
use crate::telemetry::Metrics;
use transparent::Transparent;

/// Why a standalone proxy cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An upstream's datacenter or name is not valid in a certificate.
    #[error("invalid datacenter name: {0}")]
    Datacenter(#[from] SpiffeError),
    /// A port could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The source address cannot be used.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// An upstream's Unix socket could not be created.
    #[error("cannot listen on {}: {source}; LocalBindSocketPath must be unused, in a writable directory", path.display())]
    Socket {
        /// The socket's path.
        path: PathBuf,
        /// The error of the system call.
        source: std::io::Error,
    },
}

/// Where the application dials an upstream.
enum Local {
    Port(BoundPort),
    Socket(SocketFile, String),
}

/// A running proxy.
pub struct Proxy(Tasks);

/// What the proxies of one process share: their source of plans, connection limits, metrics and workers.
#[derive(Clone)]
pub struct ProxyGroup {
    plans: Arc<dyn PlanSource>,
    metrics: Metrics,
    workers: Workers,
    source: Ipv4Addr,
}

impl Proxy {
    /// Closes all listeners and connections within `limit`.
    pub async fn stop(self, limit: Duration) {
        self.0.stop(limit).await;
    }
}

impl ProxyGroup {
    /// A group without proxies.
    pub fn new(plans: Arc<dyn PlanSource>) -> Self {
        let metrics = Metrics::new(inbound::MAX_CONNECTIONS, outbound::MAX_CONNECTIONS);
        Self { plans, metrics, workers: Workers::default(), source: Ipv4Addr::LOCALHOST }
    }

    /// Carries the connections of the group's proxies on `workers`.
    #[must_use]
    pub fn on(self, workers: Workers) -> Self {
        Self { workers, ..self }
    }

    /// Connects to applications on loopback from `source`, an address of 127.0.0.0/8, instead of 127.0.0.1.
    #[must_use]
    pub fn with_source(self, source: Ipv4Addr) -> Self {
        Self { source, ..self }
    }

    /// The metrics of the group's proxies.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Binds all ports, waits for the certificate and the inbound plan, and starts proxying.
    ///
    /// # Errors
    /// A port cannot be bound, a name is not valid in a certificate, or the source cannot reach the application.
    pub fn start(
        &self,
        settings: ProxySettings,
        credentials: Credentials,
        deps: ProxyDeps,
    ) -> Boxed<'static, Result<Proxy, StartError>> {
        self.start_with_sockets(settings, UnixSockets::default(), credentials, deps)
    }

    /// As [`ProxyGroup::start`], with `sockets` in place of local addresses.
    ///
    /// # Errors
    /// As [`ProxyGroup::start`], or a socket cannot be created.
    pub fn start_with_sockets(
        &self,
        settings: ProxySettings,
        sockets: UnixSockets,
        credentials: Credentials,
        deps: ProxyDeps,
    ) -> Boxed<'static, Result<Proxy, StartError>> {
        let Self { plans, metrics, workers, source } = self.clone();
        Box::pin(async move {
            let ProxySettings { service, inbound, upstreams } = settings;
            let accepts = match inbound {
                Some((listens, application)) => {
                    let addresses = ApplicationAddresses::single(application.ip(), source)?
                        .with_socket(application.port(), sockets.application.as_deref());
                    Some((bind(&format!("the service {service}"), listens)?, application, addresses))
                }
                None => None,
            };
            let calls = upstreams.into_iter().enumerate().map(|(index, upstream)| {
                let local = match sockets.upstreams.get(&index) {
                    Some((path, mode)) => {
                        let socket = workers.run(|| SocketFile::listen(path, *mode));
                        let socket = socket.map_err(|source| StartError::Socket { path: path.clone(), source })?;
                        Local::Socket(socket, path.display().to_string())
                    }
                    None => Local::Port(bind(&format!("the upstream {upstream}"), upstream.local)?),
                };
                Ok((local, upstream))
            });
            let calls = calls.collect::<Result<Vec<_>, StartError>>()?;
            let Some(own) = credentials.clone().ready().await else {
                // The publisher is gone, so stay closed.
                return std::future::pending().await;
            };
            let (tls, tasks) = (Tls::new(Arc::clone(&deps.clock)), Tasks::new());
            tasks.spawn(follow_memory_limit());
            for (local, spec) in calls {
                let mut declared = spec.to_catalog();
                if let Local::Socket(_, path) = &local {
                    declared.local_bind_socket_path = Some(path.clone());
                }
                let upstream = Arc::new(Upstream::new(spec.service.clone(), called_by(own.id(), &spec)?));
                tasks.spawn(Arc::clone(&upstream).follow(Arc::clone(&plans), registration(&service), declared));
                let dialer = Dialer::new(tls.clone(), credentials.clone(), &deps, &metrics, tasks.clone());
                let outbound = Outbound::new(upstream, dialer);
                let port = match local {
                    Local::Port(port) => port,
                    Local::Socket(socket, _) => {
                        workers.run(|| tasks.spawn(outbound.serve_socket(socket)));
                        continue;
                    }
                };
                let (what, address) = (format!("the upstream {spec}"), port.address());
                port.serve_on(&workers, &tasks, |listener| outbound.serve(listener)).map_err(|source| BindError {
                    what,
                    address,
                    source,
                })?;
            }
            if let Some((port, application, addresses)) = accepts {
                let dialer = Dialer::new(tls.clone(), credentials.clone(), &deps, &metrics, tasks.clone());
                let intentions = guards::watch(Arc::clone(&plans), &service, dialer, guards::Host::Service, &tasks);
                let acceptor = Acceptor::new(tls, &deps, &metrics, Drain::new(), tasks.clone());
                let mut half = acceptor.inbound(service.clone(), application, credentials, intentions);
                half.application = addresses;
                half.ready().await;
                let (what, address) = (format!("the service {service}"), port.address());
                port.serve_on(&workers, &tasks, |listener| half.clone().serve(listener))
                    .map_err(|source| BindError { what, address, source })?;
                tasks.spawn(half.serve_exposed_with(address.ip(), Some(metrics), watch_checks(plans, &tasks)));
            }
            Ok(Proxy(tasks))
        })
    }

    /// Starts a proxy for redirected connections. It listens while it has a certificate and a transparent plan.
    pub fn start_transparent(&self, credentials: Credentials, deps: ProxyDeps) -> Proxy {
        let Self { plans: source, metrics, workers, .. } = self.clone();
        let tasks = Tasks::new();
        let dialer =
            Dialer::new(Tls::new(Arc::clone(&deps.clock)), credentials.clone(), &deps, &metrics, tasks.clone());
        tasks.spawn(follow_memory_limit());
        tasks.spawn(async move {
            let Some(own) = credentials.clone().ready().await else { return };
            let (sender, plans) = watch::channel(None::<Arc<TransparentPlan>>);
            let mut publish = |plan: Option<TransparentPlan>| {
                let warning = plan.as_ref().and_then(|it| it.warning.clone());
                let before = sender.send_replace(plan.map(Arc::new));
                if let Some(reason) = warning.filter(|_| before.is_none_or(|it| it.warning.is_none())) {
                    tracing::warn!(reason, "upstreams omitted from the transparent proxy");
                }
            };
            let on_demand = OnDemand::with_plans(dialer.clone(), Arc::clone(&source), own.id().clone());
            let proxy = Arc::new(Transparent { dialer, on_demand, plans, workers });
            tokio::join!(source.transparent(&mut publish), proxy.on_demand.drop_idle(), Arc::clone(&proxy).run());
        });
        Proxy(tasks)
    }
}

/// Follows the exposed checks in one of `tasks`.
fn watch_checks(source: Arc<dyn PlanSource>, tasks: &Tasks) -> watch::Receiver<ChecksPlan> {
    let (sender, checks) = watch::channel(ChecksPlan::default());
    let mut publish = move |plan: ChecksPlan| {
        for check in plan.paths.iter().filter(|it| it.listener_port == 0) {
            tracing::warn!(
                path = check.path,
                "no port left to expose a check; widen the agent's ports.expose_min_port to expose_max_port"
            );
        }
        sender.send_replace(plan);
    };
    tasks.spawn(async move { source.checks(&mut publish).await });
    checks
}

/// The identity that `upstream` must present, given our identity `own`.
fn called_by(own: &SpiffeId, upstream: &UpstreamSpec) -> Result<SpiffeId, SpiffeError> {
    match own {
        SpiffeId::Service { trust_domain, datacenter, .. } => {
            let datacenter = upstream.datacenter.as_deref().unwrap_or(datacenter.as_str());
            SpiffeId::service(trust_domain, datacenter, upstream.service.as_str())
        }
        // Not a service identity. No instance presents it, so every connection fails.
        other => Ok(other.clone()),
    }
}
