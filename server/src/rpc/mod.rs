//! The server port: one listener for four protocols, selected by ALPN.
//!
//! - `raft/1`: servers only; handed to consensus.
//! - `h2`: RPC of agents and servers.
//! - `gossip/1`: servers only; WAN gossip with servers behind mesh gateways.
//! - `login/1`: any client with a login credential. After a grant, the connection serves the RPC of that agent.
//!
//! The TLS handshake identifies the peer before any protocol data is read. Connection limits for agents and logins
//! never lock out another server.

mod extension;
mod heartbeats;
mod leaves;
mod peer_rules;
mod stream;

use std::io;
use std::sync::Arc;

use lictor_identity::gateway_path::ALPN_GOSSIP;
use lictor_rpc::connection::{Handler, serve_connection};
use lictor_rpc::extension::{ExtendedRequest, ExtendedResponse, Inquiry, InquiryResponse};
use lictor_rpc::forward::keepalive_batch::{BatchResponse, KeepaliveBatch};
use lictor_rpc::heartbeats::{Heartbeats, Notices};
use lictor_rpc::login::{LOGIN_LIMIT, write_frame};
use lictor_rpc::relay::{RelayRequest, RelayResponse};
use lictor_rpc::stream::wire::{Requests, Responses};
use lictor_rpc::traffic::{TrafficRequest, TrafficResponse};
use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, Accepted, Boxed, SharedTransport};
use lictor_runtime::{AcceptFailures, PeerIdentity, Tasks};
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, Credential, LeafCertificate, NodeName};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::datacenter::ServerDatacenter;
use crate::login::{self, pacing::LoginQueue};
use stream::Streams;

/// The maximum number of agent connections. Excess agents are disconnected and try another server.
pub(crate) const AGENTS_MAX: usize = 20_000;

/// What the connections of the server port share.
#[derive(Clone)]
struct Port {
    handler: Arc<RpcHandler>,
    agents: Arc<Semaphore>,
    logins: Arc<LoginQueue>,
    tasks: Tasks,
}

/// Accepts and serves connections until the tasks are stopped.
pub async fn serve(datacenter: Arc<ServerDatacenter>, transport: SharedTransport, tasks: Tasks) {
    let streams = Streams::start(Arc::clone(&datacenter), &tasks);
    let port = Port {
        handler: Arc::new(RpcHandler { datacenter: Arc::clone(&datacenter), streams, tasks: tasks.clone() }),
        agents: Arc::new(Semaphore::new(AGENTS_MAX)),
        logins: Arc::new(LoginQueue::new(Arc::clone(&transport))),
        tasks: tasks.clone(),
    };

    let mut failures = AcceptFailures::new("a connection of a peer");
    loop {
        let accepted = match transport.accept().await {
            Ok(accepted) => accepted,
            // The listener was closed during shutdown.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
            Err(error) => {
                failures.rest(&error).await;
                continue;
            }
        };

        datacenter.server_metrics.connections.increment();
        match accepted.protocol.as_str() {
            ALPN_RAFT => {
                let datacenter = Arc::clone(&datacenter);
                tasks.spawn(async move {
                    if let Err(error) = datacenter.consensus.serve(&accepted.peer, accepted.stream).await {
                        tracing::debug!(address = %accepted.address, %error, "Raft stream closed");
                    }
                });
            }
            ALPN_GOSSIP => {
                if let Some(tunnel) = datacenter.remote_datacenters.tunnel.get() {
                    tunnel.accept(accepted);
                }
            }
            ALPN_LOGIN => tasks.spawn(port.clone().serve_login(accepted)),
            _ => port.spawn_rpc(accepted),
        }
    }
}

impl Port {
    /// After a grant it completes only when the agent has started; see [`login::pacing`].
    async fn serve_login(self, mut accepted: Accepted) {
        let datacenter = &self.handler.datacenter;
        let Some(_permit) = self.logins.admit(&accepted.address).await else { return };

        let Some(agent) = login::serve(datacenter, &accepted.address, &mut accepted.stream).await else { return };

        // This peer has presented the credential for which the certificate was signed, so it is that certificate's holder.
        if let Ok(Ok(())) = timeout(LOGIN_LIMIT, write_frame(&mut accepted.stream, &true)).await {
            let peer = PeerIdentity::Client { node: agent.node.to_string() };
            self.spawn_rpc(Accepted { peer, valid_for: Some(agent.valid_for), ..accepted });
        }

        login::pacing::await_registration(&datacenter.published, agent.node).await;
    }

    fn spawn_rpc(&self, accepted: Accepted) {
        let Accepted { peer, address, stream, place: connection_permit, valid_for, .. } = accepted;

        // Servers need no permit, so that agents cannot lock them out.
        let mut agent_permit = None;
        if peer != PeerIdentity::Server {
            let Ok(permit) = Arc::clone(&self.agents).try_acquire_owned() else {
                tracing::warn!(%address, at_most = AGENTS_MAX, "too many agent connections; closing the connection");
                return;
            };
            agent_permit = Some(permit);
        }

        let owner = self.tasks.child();
        let handler = Arc::clone(&self.handler);
        // Not cancelled on shutdown, so that in-flight calls complete.
        self.tasks.spawn_to_end(async move {
            let _held = (agent_permit, connection_permit);
            serve_connection(stream, peer, valid_for, handler, &owner).await;
        });
    }
}

/// Handles RPC requests. Checks the peer's certificate identity before `ServerDatacenter` authorizes the token.
#[derive(Clone)]
struct RpcHandler {
    datacenter: Arc<ServerDatacenter>,
    streams: Arc<Streams>,
    /// For the work that outlasts a connection.
    tasks: Tasks,
}

impl Handler for RpcHandler {
    fn handle(&self, peer: PeerIdentity, request: Request) -> Boxed<'_, Response> {
        Box::pin(async move {
            let datacenter = &self.datacenter;
            if let Err(error) = peer_rules::admit(&peer, &request) {
                return Response::Refused(error);
            }

            match (&peer, &request.body) {
                // These two certificates take their identity from the connection.
                (PeerIdentity::Client { node }, RequestBody::Operate(Operation::SignAgent(csr))) => {
                    match sign_agent(datacenter, &request.credential, node, csr).await {
                        Ok(leaf) => Response::Report(Report::Leaf(leaf)),
                        Err(error) => Response::Refused(error),
                    }
                }
                (
                    PeerIdentity::ServerElsewhere { datacenter: secondary },
                    RequestBody::Operate(Operation::SignIntermediate(csr)),
                ) => match datacenter.signer.sign_intermediate(&request.credential, secondary, csr).await {
                    Ok(signed) => Response::Report(Report::Intermediate(Box::new(signed))),
                    Err(error) => Response::Refused(error),
                },

                (PeerIdentity::ServerElsewhere { .. }, _) => {
                    Box::pin(serve_other_datacenter(datacenter, request)).await
                }
                _ => crate::admission::on_behalf_of(peer, datacenter.serve(request)).await,
            }
        })
    }

    fn move_target(&self, node: &str) -> Option<String> {
        self.datacenter.move_target(node)
    }

    fn keepalives(&self, peer: PeerIdentity, batch: KeepaliveBatch) -> Boxed<'_, BatchResponse> {
        Box::pin(self.datacenter.serve_keepalives(peer, batch))
    }

    fn execute(&self, peer: PeerIdentity, request: ExtendedRequest) -> Boxed<'_, ExtendedResponse> {
        Box::pin(extension::execute(&self.datacenter, peer, request))
    }

    fn inquire(&self, peer: PeerIdentity, request: Inquiry) -> Boxed<'_, InquiryResponse> {
        Box::pin(extension::inquire(&self.datacenter, peer, request))
    }

    fn default_intention_allow(&self) -> Option<bool> {
        Some(self.datacenter.settings.default_intention_allow)
    }

    fn traffic(&self, peer: PeerIdentity, request: TrafficRequest) -> Boxed<'_, TrafficResponse> {
        Box::pin(self.datacenter.traffic.serve(peer, request))
    }

    fn stream(&self, peer: PeerIdentity, requests: Requests) -> Option<Responses> {
        Some(Arc::clone(&self.streams).serve(peer, requests))
    }

    fn heartbeats(&self, peer: PeerIdentity, heartbeats: Heartbeats) -> Option<Notices> {
        let PeerIdentity::Client { node } = peer else { return None };
        Some(heartbeats::serve(self.clone(), node.parse().ok()?, heartbeats))
    }

    fn relay(&self, peer: PeerIdentity, request: RelayRequest) -> Boxed<'_, RelayResponse> {
        Box::pin(self.datacenter.serve_relay(peer, request))
    }
}

/// Serves a request from a remote datacenter. An unknown token is treated as anonymous, as in Consul.
async fn serve_other_datacenter(datacenter: &ServerDatacenter, request: Request) -> Response {
    if let (RequestBody::Write(write), Some(primary)) = (&request.body, &datacenter.settings.primary)
        && datacenter.replicated_part(&write.command).is_some()
    {
        // Forwarding it could loop.
        return Response::Refused(ApiError::failed(format!(
            "this data is replicated and must be written in the primary datacenter {primary:?}"
        )));
    }

    let anonymous = Request { credential: Credential::anonymous(), ..request.clone() };
    match datacenter.serve_with_gateways(request).await {
        Response::Refused(error) if error == ApiError::acl_not_found() => {
            datacenter.serve_with_gateways(anonymous).await
        }
        response => response,
    }
}

/// Renews a client agent's certificate and extends its login token to match.
async fn sign_agent(
    datacenter: &ServerDatacenter,
    credential: &Credential,
    node: &str,
    csr: &[u8],
) -> Result<LeafCertificate, ApiError> {
    let leaf = datacenter.signer.sign_agent_certificate(datacenter.namespaces.by_token(credential), node, csr).await?;

    let node: NodeName = node.parse().map_err(|error| ApiError::bad_request(format!("{error}")))?;
    datacenter.operate_anywhere(credential, Operation::RenewLogin(node)).await?;
    Ok(leaf)
}
