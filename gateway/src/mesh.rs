//! A mesh gateway: its certificate, its routes and its two ports.

use std::sync::Arc;

use lictor_identity::{Credential, Credentials, CredentialsPublisher, KeyedChain, SigningRequest, Tls};
use lictor_proxy::edge::mesh::{MeshGateway, Side};
use lictor_proxy::io::socket::BindError;
use lictor_proxy::outbound::Dialer;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_rpc::extension::{ExtendedAnswer, ExtendedCommand, ExtendedOutcome, ExtendedQuery};
use lictor_types::rpc::SignLeaf;
use tokio::sync::{Notify, watch};

use crate::classic::ClassicGateway;

const WHAT: &str = "the mesh gateway";

/// Returns only if a port cannot be bound.
pub(crate) async fn run(
    gateway: &ClassicGateway,
    port: u16,
    egress_port: u16,
    ready: &watch::Sender<bool>,
) -> Result<(), BindError> {
    let ClassicGateway { service, deps, metrics, drain, tasks, plans, watcher, workers, .. } = gateway;
    let sides = [(Side::Peers, gateway.bind(WHAT, port)?), (Side::Egress, gateway.bind(WHAT, egress_port)?)];
    let (publisher, mut credentials) = Credentials::closed();
    let dialer = Dialer::new(Tls::new(Arc::clone(&deps.clock)), credentials.clone(), deps, metrics, tasks.clone());
    let proxy = MeshGateway::new(
        service.clone(),
        dialer,
        Arc::clone(plans),
        watcher.clone(),
        metrics.inbound.clone(),
        drain.clone(),
    );
    let has_routes = Notify::new();
    let mut apply = |answer| {
        if let ExtendedAnswer::GatewayRoutes(routes) = answer {
            proxy.apply(routes);
            proxy.preload();
            has_routes.notify_one();
        }
    };
    let listen = async {
        tokio::join!(has_routes.notified(), credentials.ready());
        proxy.preload();

        for (side, ports) in sides {
            for port in ports {
                let address = port.address();
                port.serve_on(workers, tasks, |socket| Arc::clone(&proxy).serve(socket, side))
                    .map_err(|source| BindError { what: WHAT.into(), address, source })?;
            }
        }
        ready.send_replace(true);
        std::future::pending().await
    };
    tokio::select! {
        result = listen => result,
        () = watcher.follow_extended("the mesh gateway's routes", ExtendedQuery::GatewayRoutes, &mut apply) => Ok(()),
        () = renew(gateway, &publisher) => Ok(()),
    }
}

/// Renews the gateway's certificate whenever that of its service changes. Both have the same lifetime and roots.
async fn renew(gateway: &ClassicGateway, publisher: &CredentialsPublisher) {
    let mut of_service = gateway.credentials.clone();
    let mut failures = 0;
    while let Some(own) = of_service.ready().await {
        match sign(gateway, &own).await {
            Ok(chain) => {
                publisher.publish(own.with_gateway_chain(chain));
                failures = 0;
                if !of_service.changed().await {
                    break;
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to get the mesh gateway's certificate; retrying");
                gateway.watcher.pause_before_retry(failures).await;
                failures = failures.saturating_add(1);
            }
        }
    }
    // The process is stopping, and its connections still drain.
    std::future::pending().await
}

async fn sign(
    gateway: &ClassicGateway,
    own: &Credential,
) -> Result<KeyedChain, Box<dyn std::error::Error + Send + Sync>> {
    let request = SigningRequest::create(own.id())?;
    let command =
        ExtendedCommand::SignMeshGateway(SignLeaf { service: gateway.service.clone(), csr: request.csr_pem.into() });
    match gateway.watcher.datacenter.execute(&gateway.watcher.token(), command).await? {
        ExtendedOutcome::Chain(chain) => Ok(KeyedChain::from_pem(&chain, &request.key_pem)?),
        _ => Err(unexpected_answer().into()),
    }
}
