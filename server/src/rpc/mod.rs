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
use lictor_runtime::{AcceptFailures, Bug, PeerIdentity, Tasks};
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, Credential, LeafCertificate, NodeName, Requirement};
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
        let Some(_login) = self.logins.admit(&accepted.address).await else { return };
        let Some(agent) = login::serve(datacenter, &accepted.address, &mut accepted.stream).await else { return };
        // This peer has presented the credential for which the certificate was signed, so it is that certificate's holder.
        if let Ok(Ok(())) = timeout(LOGIN_LIMIT, write_frame(&mut accepted.stream, &true)).await {
            let peer = PeerIdentity::Client { node: agent.node.to_string() };
            self.spawn_rpc(Accepted { peer, valid_for: Some(agent.valid_for), ..accepted });
        }
        login::pacing::await_registration(&datacenter.published, agent.node).await;
    }

    fn spawn_rpc(&self, Accepted { peer, address, stream, place: connection_permit, valid_for, .. }: Accepted) {
        let permit = (peer != PeerIdentity::Server).then(|| Arc::clone(&self.agents).try_acquire_owned());
        let Ok(permit) = permit.transpose() else {
            tracing::warn!(%address, at_most = AGENTS_MAX, "too many agent connections; closing the connection");
            return;
        };
        let owner = self.tasks.child();
        let handler = Arc::clone(&self.handler);
        // Not cancelled on shutdown, so that in-flight calls complete.
        self.tasks.spawn_to_end(async move {
            let _held = (permit, connection_permit);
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
            if let Err(error) = admit(&peer, &request) {
                return Response::Refused(error);
            }
            // These certificates take their identity from the connection.
            let signed = match (&peer, &request.body) {
                (PeerIdentity::Client { node }, RequestBody::Operate(Operation::SignAgent(csr))) => {
                    Some(sign_agent(datacenter, &request.credential, node, csr).await.map(Report::Leaf))
                }
                (
                    PeerIdentity::ServerElsewhere { datacenter: theirs },
                    RequestBody::Operate(Operation::SignIntermediate(csr)),
                ) => {
                    let signed = datacenter.signer.sign_intermediate(&request.credential, theirs, csr).await;
                    Some(signed.map(|signed| Report::Intermediate(Box::new(signed))))
                }
                _ => None,
            };
            if let Some(signed) = signed {
                return signed.map_or_else(Response::Refused, Response::Report);
            }
            match peer {
                PeerIdentity::ServerElsewhere { .. } => Box::pin(serve_other_datacenter(datacenter, request)).await,
                peer => crate::admission::on_behalf_of(peer, datacenter.serve(request)).await,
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
    let as_anybody = Request { credential: Credential::anonymous(), ..request.clone() };
    match datacenter.serve_with_gateways(request).await {
        Response::Refused(error) if error == ApiError::acl_not_found() => {
            datacenter.serve_with_gateways(as_anybody).await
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

/// Checks that a peer may send this request, regardless of its token.
fn admit(peer: &PeerIdentity, request: &Request) -> Result<(), ApiError> {
    let server = *peer == PeerIdentity::Server;
    let node = match peer {
        PeerIdentity::Server => None,
        // It forwards its agents' requests, so it needs no permission beyond their tokens.
        PeerIdentity::ServerElsewhere { .. } if request.datacenter.is_some() => {
            return Err(ApiError::permission_denied("a request from another datacenter cannot be forwarded"));
        }
        PeerIdentity::ServerElsewhere { .. } if matches!(request.body, RequestBody::Relay(_)) => {
            return Err(ApiError::permission_denied("only the agents of this datacenter may send batched writes"));
        }
        PeerIdentity::ServerElsewhere { .. } => None,
        PeerIdentity::Client { node } => Some(node.as_str()),
        PeerIdentity::Workload { .. } | PeerIdentity::Anonymous => {
            return Err(ApiError::permission_denied("only agents and servers may make RPC requests"));
        }
    };
    if request.forwarded && !server {
        return Err(ApiError::permission_denied("only servers may forward requests"));
    }
    let RequestBody::Operate(operation) = &request.body else { return Ok(()) };
    match operation {
        // A client may act only for its own node, so one certificate cannot mark other nodes alive or left.
        Operation::Keepalive(member) if !server && node != Some(member.name.as_str()) => {
            Err(not_yours(member.name.as_str(), peer))
        }
        Operation::Keepalive(member) if !server && member.is_server() => {
            Err(ApiError::permission_denied("a client's certificate cannot announce a server"))
        }
        Operation::GossipKeys(name) if !server && node != Some(name.as_str()) => Err(not_yours(name.as_str(), peer)),
        Operation::Leave(_) if Bug::FarewellForOthers.is_injected() => Ok(()),
        Operation::Leave(name) if !server && node != Some(name.as_str()) => Err(not_yours(name.as_str(), peer)),
        // The forwarding server would present the request as its own.
        Operation::SignIntermediate(_) if !matches!(peer, PeerIdentity::ServerElsewhere { .. }) => {
            Err(ApiError::permission_denied("only the servers of another datacenter may request an intermediate CA"))
        }
        Operation::JoinServer(_)
        | Operation::Probe
        | Operation::ReadIndex
        | Operation::Login(_)
        | Operation::RenewLogin(_)
        | Operation::RotatedGossipKeys { .. }
        | Operation::Standing(_)
        | Operation::LeaveRaft(_)
        | Operation::CompareState(_)
        | Operation::CompareStateV2(_)
            if !server =>
        {
            Err(ApiError::permission_denied("only servers may request this operation"))
        }
        _ => Ok(()),
    }
}

fn not_yours(node: &str, peer: &PeerIdentity) -> ApiError {
    let needed = Requirement::write(lictor_types::Resource::Node, node);
    let holder = match peer {
        PeerIdentity::Client { node: own } => format!("the agent {own:?}"),
        PeerIdentity::ServerElsewhere { datacenter } => format!("a server of the datacenter {datacenter:?}"),
        PeerIdentity::Server | PeerIdentity::Workload { .. } | PeerIdentity::Anonymous => "this peer".to_owned(),
    };
    ApiError::permission_denied(format!("the certificate of {holder} lacks permission {needed}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lictor_types::rpc::StateHash;
    use lictor_types::{Index, Member, MemberStatus};

    use super::*;

    fn keepalive(name: &str, role: &str) -> Request {
        let member = Member {
            name: name.parse().unwrap(),
            id: String::new(),
            address: "127.0.0.1".into(),
            port: 8301,
            tags: BTreeMap::from([("role".to_owned(), role.to_owned())]),
            meta: BTreeMap::new(),
            status: MemberStatus::Alive,
            protocols: None,
        };
        request(Operation::Keepalive(member), false)
    }

    fn request(operation: Operation, forwarded: bool) -> Request {
        Request { forwarded, ..Request::new(Credential::anonymous(), RequestBody::Operate(operation)) }
    }

    #[test]
    fn a_client_speaks_for_its_own_node_only() {
        let client = PeerIdentity::Client { node: "a".into() };
        assert!(admit(&client, &keepalive("a", "node")).is_ok());
        assert!(admit(&client, &keepalive("b", "node")).is_err());
        assert!(admit(&client, &keepalive("a", "consul")).is_err());
        assert!(admit(&client, &request(Operation::Leave("b".parse().unwrap()), false)).is_err());
        assert!(admit(&client, &request(Operation::Probe, false)).is_err());
        assert!(admit(&client, &request(Operation::LeaveRaft("x".into()), false)).is_err());
        assert!(admit(&client, &request(Operation::Standing("x".into()), false)).is_err());
        let keys_of = |node: &str| request(Operation::GossipKeys(node.parse().unwrap()), false);
        assert!(admit(&client, &keys_of("a")).is_ok() && admit(&client, &keys_of("b")).is_err());
        let rotated = request(Operation::RotatedGossipKeys { wan: true }, false);
        assert!(admit(&client, &rotated).is_err() && admit(&PeerIdentity::Server, &rotated).is_ok());
        let comparison = StateHash { index: Index(1), hash: 1, leader: "s1".into(), wait_millis: 1 };
        assert!(admit(&client, &request(Operation::CompareStateV2(comparison.clone()), false)).is_err());
        assert!(admit(&PeerIdentity::Server, &request(Operation::CompareStateV2(comparison), true)).is_ok());
        assert!(admit(&client, &request(Operation::Status, true)).is_err());
        assert!(admit(&PeerIdentity::Server, &keepalive("b", "consul")).is_ok());
        let intermediate = request(Operation::SignIntermediate(Vec::new()), false);
        assert!(admit(&client, &Request { datacenter: Some("dc1".into()), ..intermediate }).is_err());
    }

    #[test]
    fn injected_fault_is_detected() {
        assert!(Bug::FarewellForOthers.is_noticed_by(a_client_speaks_for_its_own_node_only));
    }

    #[test]
    fn remote_server_cannot_act_for_nodes_or_forward() {
        let theirs = PeerIdentity::ServerElsewhere { datacenter: "dc2".into() };
        assert!(admit(&theirs, &request(Operation::Status, false)).is_ok());
        assert!(admit(&theirs, &request(Operation::Status, true)).is_err());
        assert!(admit(&theirs, &keepalive("b", "consul")).is_err());
        assert!(admit(&theirs, &keepalive("b", "node")).is_err());
        assert!(admit(&theirs, &request(Operation::GossipKeys("b".parse().unwrap()), false)).is_err());
        assert!(admit(&theirs, &request(Operation::Probe, false)).is_err());
        let onward = Request { datacenter: Some("dc3".into()), ..request(Operation::Status, false) };
        assert!(admit(&theirs, &onward).is_err());
        assert!(admit(&PeerIdentity::Client { node: "a".into() }, &onward).is_ok());
    }

    #[test]
    fn a_workload_cannot_speak_rpc_at_all() {
        let workload = PeerIdentity::Workload { service: "web".into() };
        assert!(admit(&workload, &request(Operation::Status, false)).is_err());
        assert!(admit(&PeerIdentity::Anonymous, &request(Operation::Status, false)).is_err());
    }
}
