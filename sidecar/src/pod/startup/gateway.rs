//! Runs a gateway in place of the sidecar's listeners. Login, certificates, telemetry, probes and drain are the same.
//!
//! ```text
//! start   serve health ─> log in ─> leaf certificate ─> serve ─> register ─> started ─ has its listeners ─> ready
//! stop    unready ─> deregister ─> accept some more ─> close listeners ─> drain connections ─> leave
//! ```

use std::sync::Arc;
use std::time::Duration;

use lictor_agent::client::ClientDeps;
use lictor_identity::{Credentials, SpiffeId};
use lictor_pod::gateway::GatewayKind;
use lictor_proxy::inbound::Drain;
use lictor_proxy::outbound::Dialer;
use lictor_proxy::telemetry::Metrics;
use lictor_proxy::{PlanSource, ProxyDeps, SettingsError, Workers};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Tasks;
use lictor_runtime::transport::Boxed;
use lictor_types::ServiceName;
use lictor_types::address_table::GATEWAY_META;
use tokio::sync::watch;

use super::{
    BoundPorts, Member, Prepared, Shared, Sidecar, SidecarAddresses, StartError, health_address, listen_admin,
};
use crate::pod::admin::Step;
use crate::pod::settings::PodSettings;
use crate::settings::SidecarSettings;

/// The output of a gateway's catalog check while it is ready, or else why it is not.
pub type GatewayStatus = Result<String, String>;
/// Serves a gateway until it is dropped. An error ends the process.
pub type ServeGateway = Box<dyn FnOnce(GatewayHost) -> Boxed<'static, Result<(), String>> + Send>;

/// How a gateway differs from a sidecar before and after it serves.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct GatewayRole {
    /// Its kind in the catalog.
    pub kind: GatewayKind,
    /// The most connections of all listeners together.
    pub connection_limit: usize,
    /// How long it accepts connections once it is no longer ready.
    pub accept_limit: Duration,
}

impl GatewayRole {
    /// Creates a role.
    pub fn new(kind: GatewayKind, connection_limit: usize, accept_limit: Duration) -> Self {
        Self { kind, connection_limit, accept_limit }
    }
}

/// What a gateway gets once it has logged in and has its certificate.
#[non_exhaustive]
pub struct GatewayHost {
    /// Its mesh service.
    pub service: ServiceName,
    /// Its identity.
    pub id: SpiffeId,
    /// Queries and the update stream, with its token.
    pub watcher: QueryWatcher,
    /// The plans of mesh services.
    pub plans: Arc<dyn PlanSource>,
    /// Its leaf certificate, which is renewed.
    pub credentials: Credentials,
    /// Dials backends as the gateway.
    pub dialer: Dialer,
    /// The clock, randomness and resolver.
    pub deps: ProxyDeps,
    /// What the health port serves and the traffic reports count. A drain waits for the inbound connections.
    pub metrics: Metrics,
    /// The drain, which the listeners must follow.
    pub drain: Drain,
    /// Where connections are carried.
    pub workers: Workers,
    /// Tasks that stop after the drain.
    pub tasks: Tasks,
    /// Sets the readiness probe and the catalog check.
    pub status: watch::Sender<GatewayStatus>,
}

impl Sidecar {
    /// Like [`Sidecar::start_in_pod`], for a gateway. The one service of `settings` is its identity, and is registered
    /// with the port of its inbound address. Only the health and metrics ports are bound here.
    ///
    /// # Errors
    /// As for [`Sidecar::start`].
    pub fn start_gateway(
        mut settings: SidecarSettings,
        mut pod: PodSettings,
        deps: ClientDeps,
        role: GatewayRole,
        serve: ServeGateway,
    ) -> Result<Self, StartError> {
        if settings.services.len() > 1 || !settings.upstreams.is_empty() || pod.redirect.is_some() {
            let error = SettingsError::Missing("a gateway has one service, no upstreams and no redirection rules");
            return Err(StartError::Settings(vec![error]));
        }

        pod.gateway = Some(role);
        settings.node_meta.insert(GATEWAY_META.into(), role.kind.as_str().into());
        let mut prepared = Prepared::new(&mut settings, &pod, &deps)?;
        prepared.gateway = Some(serve);

        let admin = listen_admin(&settings, &pod)?;
        let health = health_address(&admin);
        let addresses = SidecarAddresses { inbound: Vec::new(), upstreams: Vec::new(), health };

        let (shared, credentials) = Shared::start(settings, pod, deps, prepared, BoundPorts::default());
        Ok(Self::serving(shared, credentials, addresses, admin))
    }
}

impl Shared {
    /// The startup steps of a gateway that follow the login.
    pub(super) async fn boot_gateway(
        self: &Arc<Self>,
        member: &Member,
        plans: Arc<dyn PlanSource>,
        service: ServiceName,
        id: SpiffeId,
        credentials: Credentials,
        serve: ServeGateway,
    ) {
        // The renewal task owns the publisher, so it is dropped only at shutdown.
        credentials.clone().ready().await;

        let serving = serve(GatewayHost {
            service,
            id,
            watcher: member.watcher.clone(),
            plans,
            dialer: self.dialer(&credentials),
            credentials,
            deps: self.proxy_deps(),
            metrics: self.metrics.clone(),
            drain: self.drain.clone(),
            workers: self.pod.workers.clone(),
            tasks: self.inbound_tasks.clone(),
            status: self.gateway_status.clone(),
        });
        let broken = self.broken.clone();
        self.inbound_tasks.spawn(async move {
            if let Err(error) = serving.await {
                broken.send_replace(Some(error));
            }
        });

        self.step.send_replace(Step::Registering);
        let local = &member.agent.local;
        member.registrations.register(local, &member.watcher).await;

        let check = member.registrations.gateway_check(local);
        self.background_tasks.spawn(check.report(self.gateway_status.subscribe(), GatewayStatus::clone));
    }
}
