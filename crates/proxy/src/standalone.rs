//! The standalone proxy, for use beside a separate agent. It neither logs in nor registers services.
//!
//! The caller renews its certificate. The proxy gets everything else from a [`PlanSource`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_agent_core::proxy::plans::registration;
use lictor_identity::{Credentials, SpiffeError, SpiffeId, Tls};
use lictor_rpc::SharedDatacenter;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::ServiceName;

use crate::connections::Connections;
use crate::drain::Drain;
use crate::http::exposed;
use crate::inbound::{self, Inbound};
use crate::intention::{self, Intentions};
use crate::mesh_ports::MeshPorts;
use crate::metrics::Metrics;
use crate::outbound::{self, Dialer, Outbound};
use crate::plans::{PlanSource, TcpPlans};
use crate::register::catalog_upstream;
use crate::settings::UpstreamSpec;
use crate::sidecar::{StartError, bind};
use crate::upstream::Upstream;
use crate::workers::Workers;

/// Settings of a standalone proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySettings {
    /// The application's service name.
    pub service: ServiceName,
    /// The inbound listen address and the application's address; `None` for an outbound-only proxy.
    pub inbound: Option<(SocketAddr, SocketAddr)>,
    /// The application's upstreams.
    pub upstreams: Vec<UpstreamSpec>,
}

/// A running proxy.
pub struct Proxy(Tasks);

/// What the proxies of one process share: their source of plans, connection limits, metrics and workers.
#[derive(Clone)]
pub struct ProxyGroup {
    plans: Arc<dyn PlanSource>,
    metrics: Metrics,
    workers: Workers,
}

impl Proxy {
    /// Binds all ports, waits for the certificate and starts proxying TCP. Connections that match no intention are denied,
    /// so `datacenter` must report the default policy as a wildcard intention.
    ///
    /// # Errors
    /// A port cannot be bound, or a name is not valid in a certificate.
    pub fn start(
        settings: ProxySettings,
        datacenter: SharedDatacenter,
        credentials: Credentials,
        deps: ClientDeps,
    ) -> Boxed<'static, Result<Self, StartError>> {
        ProxyGroup::new(Arc::new(TcpPlans::new(datacenter, Arc::clone(&deps.rng)))).start(settings, credentials, deps)
    }

    /// Closes all listeners and connections within `limit`.
    pub async fn stop(self, limit: Duration) {
        self.0.stop(limit).await;
    }
}

impl ProxyGroup {
    /// A group without proxies.
    pub fn new(plans: Arc<dyn PlanSource>) -> Self {
        let side = |limit| (Arc::default(), Connections::limited_to(limit));
        Self {
            plans,
            metrics: Metrics { inbound: side(inbound::MAX_CONNECTIONS), outbound: side(outbound::MAX_CONNECTIONS) },
            workers: Workers::default(),
        }
    }

    /// Carries the connections of the group's proxies on `workers`.
    #[must_use]
    pub fn on(self, workers: Workers) -> Self {
        Self { workers, ..self }
    }

    /// Binds all ports, waits for the certificate and the inbound plan, and starts proxying.
    ///
    /// # Errors
    /// A port cannot be bound, or a name is not valid in a certificate.
    pub fn start(
        &self,
        settings: ProxySettings,
        credentials: Credentials,
        deps: ClientDeps,
    ) -> Boxed<'static, Result<Proxy, StartError>> {
        let Self { plans, metrics, workers } = self.clone();
        Box::pin(async move {
            let ClientDeps { clock, rng, resolver } = deps;
            let ProxySettings { service, inbound, upstreams } = settings;
            let accepts = match inbound {
                Some((listens, application)) => Some((bind(&format!("the service {service}"), listens)?, application)),
                None => None,
            };
            let calls = upstreams
                .into_iter()
                .map(|upstream| Ok((bind(&format!("the upstream {upstream}"), upstream.local)?, upstream)));
            let calls = calls.collect::<Result<Vec<_>, StartError>>()?;
            let Some(own) = credentials.clone().ready().await else {
                // The publisher is gone, so stay closed.
                return std::future::pending().await;
            };
            let (tls, tasks) = (Tls::new(clock), Tasks::new());
            for (port, spec) in calls {
                let upstream = Arc::new(Upstream::new(spec.service.clone(), called_by(own.id(), &spec)?));
                tasks.spawn(Arc::clone(&upstream).follow(
                    Arc::clone(&plans),
                    registration(&service),
                    catalog_upstream(&spec),
                ));
                let dialer = Dialer {
                    tls: tls.clone(),
                    credentials: credentials.clone(),
                    resolver: resolver.clone(),
                    locality: None,
                    rng: Arc::clone(&rng),
                    connections: metrics.outbound.1.clone(),
                    counters: Arc::clone(&metrics.outbound.0),
                    tasks: tasks.clone(),
                };
                let (what, address) = (format!("the upstream {spec}"), port.address());
                port.serve_on(&workers, &tasks, |listener| Outbound { upstream, dialer }.serve(listener))
                    .map_err(|source| StartError::Bind { what, address, source })?;
            }
            if let Some((port, application)) = accepts {
                let (publisher, intentions) = Intentions::closed();
                tasks.spawn(intention::follow(plans, service.clone(), registration(&service), publisher));
                let half = Inbound {
                    service: service.clone(),
                    application,
                    ports: MeshPorts::default(),
                    tls,
                    rng,
                    credentials,
                    intentions,
                    handshakes: Connections::limited_to(inbound::MAX_HANDSHAKES),
                    connections: metrics.inbound.1.clone(),
                    counters: Arc::clone(&metrics.inbound.0),
                    drain: Drain::new(),
                    tasks: tasks.clone(),
                };
                half.ready().await;
                let (what, address) = (format!("the service {service}"), port.address());
                port.serve_on(&workers, &tasks, |listener| half.clone().serve(listener))
                    .map_err(|source| StartError::Bind { what, address, source })?;
                tasks.spawn(exposed::keep(half, address.ip(), Some(metrics)));
            }
            Ok(Proxy(tasks))
        })
    }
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
