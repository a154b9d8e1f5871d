//! The webhook's HTTPS server. The handlers are in `webhook`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use lictor_runtime::{AcceptFailures, Tasks};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::certificate::Credential;
use super::router::{self, Webhook};
use crate::metrics::METRICS;
use crate::settings::OperatorSettings;

/// Timeout for draining connections at shutdown.
pub(super) const DRAIN_LIMIT: Duration = Duration::from_secs(5);
/// Maximum AdmissionReview size: etcd limits an object to 1.5 MiB, and a review holds two.
const REVIEW_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum concurrent connections. The API server needs a few, and each probe one.
const CONNECTIONS_MAX: usize = 256;
/// TLS handshake timeout.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for reading request headers.
const HEADER_LIMIT: Duration = Duration::from_secs(10);

/// The injector failed.
#[derive(Debug, thiserror::Error)]
pub enum InjectorError {
    /// Binding the listener failed.
    #[error("failed to listen on {address}; check that the port is free and not below 1024")]
    Listen {
        /// The listen address.
        address: std::net::SocketAddr,
        /// The bind error.
        #[source]
        source: io::Error,
    },
}

/// Waits for a certificate, then serves until `shutdown`.
pub(super) async fn serve(
    settings: Arc<OperatorSettings>,
    webhook: Webhook,
    mut credential: watch::Receiver<Credential>,
    tasks: Tasks,
    shutdown: CancellationToken,
) -> Result<(), InjectorError> {
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        there = credential.wait_for(Option::is_some) => if there.is_err() { return Ok(()) },
    }
    // Wait for the caches to sync, or valid pods would be rejected or misnamed.
    let caches = &webhook.caches;
    let synced =
        async { tokio::join!(caches.datacenters.synced(), caches.namespaces.synced(), caches.services.synced()) };
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        _ = synced => {}
    }
    let address = settings.listen;
    let listener = TcpListener::bind(address).await.map_err(|source| InjectorError::Listen { address, source })?;
    tracing::info!(%address, "injector listening");
    METRICS.set_webhook_listening();
    let service = TowerToHyperService::new(router(webhook));
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut failures = AcceptFailures::new("a connection to the injector");
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return Ok(()) };
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let Some(config) = credential.borrow().clone() else { continue };
                let connection =
                    serve_connection(stream, TlsAcceptor::from(config), service.clone(), permit, tasks.clone());
                tasks.spawn_to_end(connection);
            }
            Err(error) => failures.rest(&error).await,
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    service: TowerToHyperService<Router>,
    _permit: OwnedSemaphorePermit,
    tasks: Tasks,
) {
    let stream = match tokio::time::timeout(HANDSHAKE_LIMIT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => return tracing::debug!("TLS handshake timed out"),
    };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_LIMIT)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = tasks.stopping() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "webhook connection failed");
    }
}

fn router(webhook: Webhook) -> Router {
    router::router(webhook).route("/healthz", get(|| async { "ok\n" })).layer(DefaultBodyLimit::max(REVIEW_BYTES_MAX))
}
