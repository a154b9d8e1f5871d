//! Serves the peers that dial this server. A connection has one call, and reaches nothing but the two methods here.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response, header};
use lictor_agent_core::listener_tls::VirtualHost;
use lictor_identity::{KeyedChain, SpokenTls, Tls};
use lictor_peering::names;
use lictor_peering::wire::{self, Payload, SecretRequest, SecretResponse, StreamMessage, code};
use lictor_rpc::SharedDatacenter;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_rpc::extension::{ExtendedCommand, ExtendedOutcome};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{ConnLimit, Stream};
use lictor_types::Credential;
use lictor_types::ca::CaRecord;
use rustls::ServerConfig;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::Peerings;
use super::grpc::{
    CONTENT_TYPE, Call, FRAME_BUDGET, HEADER_BYTES_MAX, LINGER, Receiver, SERVER_KEY, Sender, Status, WINDOW,
};

/// How long a connection may take to authenticate.
const OPENING_LIMIT: Duration = Duration::from_secs(10);
/// Connections that have not authenticated, in total and from one address.
const OPENING_MAX: usize = 128;
const OPENING_PER_ADDRESS: usize = 32;
/// The age at which the certificate is replaced.
const CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(3600);

/// This server's certificate for peers.
pub(super) struct Certificate {
    issuer: String,
    issued: Instant,
    tls: Arc<ServerConfig>,
}

pub(super) struct Listener {
    peerings: Arc<Peerings>,
    /// Takes the exchange of a secret to the leader.
    datacenter: SharedDatacenter,
    opening: Semaphore,
    opening_by_address: Arc<ConnLimit>,
}

impl VirtualHost for Listener {
    fn tls(&self, server_name: &str) -> Option<Arc<ServerConfig>> {
        let peerings = &self.peerings;
        names::trust_domain_of(server_name).filter(|_| peerings.is_enabled())?;
        let store = peerings.published.load();
        let is_own =
            |ca: &&CaRecord| server_name == names::server_name(&peerings.settings.datacenter, &ca.trust_domain);
        let ca = store.authority().filter(is_own)?;
        let mut cached = peerings.certificate.lock();
        if cached
            .as_ref()
            .is_none_or(|it| it.issuer != ca.intermediate_pem || it.issued.elapsed() > CERTIFICATE_AGE_MAX)
        {
            match self.issue(ca, server_name) {
                Ok(tls) => {
                    *cached = Some(Certificate { issuer: ca.intermediate_pem.clone(), issued: Instant::now(), tls })
                }
                Err(error) => tracing::warn!(%error, "failed to issue the certificate for peers"),
            }
        }
        cached.as_ref().map(|certificate| Arc::clone(&certificate.tls))
    }

    fn serve(&self, stream: Stream, client: IpAddr) -> Boxed<'_, ()> {
        Box::pin(async move {
            if self.serve_connection(stream, client).await.is_none() {
                tracing::debug!(%client, "closed a connection of a peer before its call");
            }
        })
    }
}

impl Listener {
    pub(super) fn new(peerings: Arc<Peerings>, datacenter: SharedDatacenter) -> Self {
        Self { peerings, datacenter, opening: Semaphore::new(OPENING_MAX), opening_by_address: Arc::default() }
    }

    fn issue(&self, ca: &CaRecord, server_name: &str) -> Result<Arc<ServerConfig>, Box<dyn std::error::Error>> {
        let Peerings { seal, settings, clock, rng, .. } = &*self.peerings;
        let ca = crate::leader::ca::opened(ca, seal)?;
        let (leaf, key) = ca.issue_for_peering(settings.datacenter.parse()?, server_name, seal, clock.now(), &**rng)?;
        let chain = KeyedChain::from_pem(&leaf.chain_pem, &key)?;
        Ok(Tls::new(Arc::clone(clock)).https_server(&chain, None, &SpokenTls::default())?)
    }

    async fn serve_connection(&self, stream: Stream, client: IpAddr) -> Option<()> {
        let mut permits =
            Some((self.opening_by_address.take(client, OPENING_PER_ADDRESS)?, self.opening.try_acquire().ok()?));
        let deadline = Instant::now() + OPENING_LIMIT;
        let handshake = h2::server::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .data_frame_budget(FRAME_BUDGET)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_concurrent_streams(1)
            .handshake(stream);
        let mut connection = timeout_at(deadline, handshake).await.ok()?.ok()?;
        let (request, mut response) = timeout_at(deadline, connection.accept()).await.ok()??.ok()?;
        let call = async {
            match timeout_at(deadline, self.handle(request, &mut response)).await {
                Ok(Ok(Some(closed))) => {
                    permits = None;
                    let _dropped = closed.await;
                }
                Ok(Err(status)) => {
                    tracing::debug!(%client, %status, "rejected a call of a peer");
                    // It fails if the peer has already closed the call.
                    let _either = response.send_response(head(status.headers()), true);
                }
                Ok(Ok(None)) | Err(_) => {}
            }
        };
        // Accepting drives the connection.
        tokio::select! {
            () = call => {}
            _ = connection.accept() => return Some(()),
        }
        connection.graceful_shutdown();
        let _either = timeout(LINGER, connection.accept()).await;
        Some(())
    }

    /// For a stream, returns a channel that closes with it.
    async fn handle(
        &self,
        request: Request<RecvStream>,
        response: &mut SendResponse<Bytes>,
    ) -> Result<Option<oneshot::Receiver<()>>, Status> {
        let peerings = &self.peerings;
        let (request, body) = request.into_parts();
        let mut receiver = Receiver::new(body);
        let mut accept =
            |headers| response.send_response(head(headers), false).map(|body| Sender { body, is_server: true });
        match request.uri.path() {
            wire::EXCHANGE_SECRET => {
                let SecretRequest { peer_id, secret } = receiver.opening().await?;
                let command = ExtendedCommand::ExchangePeeringSecret(peer_id, Credential::new(secret));
                let outcome = self.datacenter.execute(&Credential::anonymous(), command).await?;
                let ExtendedOutcome::Secret(Credential { secret }) = outcome else {
                    return Err(unexpected_answer().into());
                };
                let mut sender = accept(HeaderMap::new())?;
                sender.send(&SecretResponse { secret }).await?;
                sender.finish(None);
                Ok(None)
            }
            wire::STREAM_RESOURCES => {
                let Some(Payload::Open(open)) = receiver.opening::<StreamMessage>().await?.payload else {
                    return Err(Status::new(code::INVALID_ARGUMENT, "the first message must be Open"));
                };
                if !peerings.consensus.is_leader() {
                    // Consul's dialer recognizes this message.
                    return Err(Status::new(
                        code::FAILED_PRECONDITION,
                        "cannot establish a peering stream on a follower node",
                    ));
                }
                let peer = peerings.authenticate_stream(&open).await?;
                let mut links = peerings.links.subscribe();
                let running =
                    links.wait_for(|links| links.get(&peer).is_some_and(|link| link.peering.id == open.peer_id));
                let link = running.await.map(|links| Arc::clone(&links[&peer])).map_err(Status::unavailable)?;

                let key = peerings.seal.peering_public_key().map_err(Status::unavailable)?.replace('\n', "|");
                let mut headers = HeaderMap::new();
                headers.insert(SERVER_KEY, key.parse().map_err(Status::unavailable)?);

                let (connection, closed) = oneshot::channel();
                link.accept(Call { receiver, sender: accept(headers)?, server_key: None, _connection: connection });
                Ok(Some(closed))
            }
            _ => Err(Status::new(code::UNIMPLEMENTED, "this server name serves only peering")),
        }
    }
}

fn head(mut headers: HeaderMap) -> Response<()> {
    headers.insert(header::CONTENT_TYPE, CONTENT_TYPE);
    let mut response = Response::new(());
    *response.headers_mut() = headers;
    response
}
