//! Starts a gateway of any kind in the sidecar's lifecycle.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt;
use lictor_agent::client::ClientDeps;
use lictor_identity::SealKey;
use lictor_pod::gateway::{ACCEPT_SECONDS, EGRESS_PORT, GatewayKind};
use lictor_proxy::edge;
use lictor_sidecar::{GatewayHost, GatewayRole, PodSettings, ServeGateway, Sidecar, SidecarSettings, StartError};
use tokio::sync::watch;

use crate::api;
use crate::classic::ClassicGateway;

/// What a gateway needs besides the settings of a sidecar.
#[derive(Debug)]
#[non_exhaustive]
pub struct GatewaySettings {
    /// What configures it.
    pub kind: GatewayKind,
    /// Opens the private keys in a Gateway's rows. Without it, only listeners without a certificate open.
    pub key: Option<SealKey>,
    /// The address of its listeners. `None` is every address.
    pub address: Option<IpAddr>,
    /// How long it accepts connections once it is no longer ready. It counts towards the drain limit.
    pub accept_limit: Duration,
}

impl GatewaySettings {
    /// The defaults of a pod.
    pub fn new(kind: GatewayKind) -> Self {
        Self { kind, key: None, address: None, accept_limit: Duration::from_secs(ACCEPT_SECONDS) }
    }
}

/// Starts a gateway whose identity is the one service of `sidecar`. A terminating or mesh gateway listens on the port
/// of that service's inbound address. Steps that need the servers continue in the background.
///
/// # Errors
/// The settings are invalid, or the health port cannot be bound.
pub fn start(
    settings: GatewaySettings,
    sidecar: SidecarSettings,
    pod: PodSettings,
    deps: ClientDeps,
) -> Result<Sidecar, StartError> {
    let GatewaySettings { kind, key, address, accept_limit } = settings;
    let port = sidecar.services.first().map_or(0, |service| service.inbound_address.port());
    let serve: ServeGateway = match kind {
        GatewayKind::Api => Box::new(move |host| api::serve(host, key, address).boxed()),
        _ => Box::new(move |host| serve_classic(host, address, kind, port).boxed()),
    };
    Sidecar::start_gateway(sidecar, pod, deps, GatewayRole::new(kind, edge::connection_limit(), accept_limit), serve)
}

/// An ingress gateway does not use `port`.
async fn serve_classic(host: GatewayHost, address: Option<IpAddr>, kind: GatewayKind, port: u16) -> Result<(), String> {
    let GatewayHost { service, watcher, plans, credentials, deps, metrics, drain, workers, tasks, status, .. } = host;
    let mut gateway = ClassicGateway::new(service, watcher, plans, credentials, deps, metrics);
    (gateway.drain, gateway.workers, gateway.tasks, gateway.address) = (drain, workers, tasks, address);
    let (ready, mut is_ready) = watch::channel(false);
    let mut serving = match kind {
        GatewayKind::Terminating => gateway.run_terminating(port, ready),
        GatewayKind::Mesh => gateway.run_mesh(port, EGRESS_PORT, ready),
        _ => gateway.run_ingress(ready),
    };
    loop {
        tokio::select! {
            result = &mut serving => return result.map_err(|error| error.to_string()),
            Ok(()) = is_ready.changed() => {}
        }
        status.send_modify(|status| {
            *status = match (kind, *is_ready.borrow_and_update()) {
                (GatewayKind::Mesh, true) => Ok("serving peers".into()),
                (_, true) => Ok("serving its config entry".into()),
                (_, false) => Err("waiting for the listeners of its config entry".into()),
            };
        });
    }
}
