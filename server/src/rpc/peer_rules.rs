//! Decides by a caller's certificate which requests it may send, before any token is looked at.

use lictor_runtime::{Bug, PeerIdentity};
use lictor_types::rpc::{Operation, Request, RequestBody};
use lictor_types::{ApiError, Requirement, Resource};

/// Checks that a peer may send this request, regardless of its token.
pub(super) fn admit(peer: &PeerIdentity, request: &Request) -> Result<(), ApiError> {
    match peer {
        PeerIdentity::Server | PeerIdentity::Client { .. } => {}
        // It forwards its agents' requests, so it needs no permission beyond their tokens.
        PeerIdentity::ServerElsewhere { .. } => {
            if request.datacenter.is_some() {
                return Err(ApiError::permission_denied("a request from another datacenter cannot be forwarded"));
            }
            if matches!(request.body, RequestBody::Relay(_)) {
                return Err(ApiError::permission_denied("only the agents of this datacenter may send batched writes"));
            }
        }
        PeerIdentity::Workload { .. } | PeerIdentity::Anonymous => {
            return Err(ApiError::permission_denied("only agents and servers may make RPC requests"));
        }
    }

    if request.forwarded && *peer != PeerIdentity::Server {
        return Err(ApiError::permission_denied("only servers may forward requests"));
    }

    match &request.body {
        RequestBody::Operate(operation) => admit_operation(peer, operation),
        _ => Ok(()),
    }
}

fn admit_operation(peer: &PeerIdentity, operation: &Operation) -> Result<(), ApiError> {
    match operation {
        // The forwarding server would present the request as its own.
        Operation::SignIntermediate(_) if !matches!(peer, PeerIdentity::ServerElsewhere { .. }) => {
            Err(ApiError::permission_denied("only the servers of another datacenter may request an intermediate CA"))
        }
        _ if *peer == PeerIdentity::Server => Ok(()),

        Operation::Keepalive(member) => {
            require_own_node(peer, member.name.as_str())?;
            if member.is_server() {
                return Err(ApiError::permission_denied("a client's certificate cannot announce a server"));
            }
            Ok(())
        }
        Operation::GossipKeys(node) => require_own_node(peer, node.as_str()),
        Operation::Leave(_) if Bug::FarewellForOthers.is_injected() => Ok(()),
        Operation::Leave(node) => require_own_node(peer, node.as_str()),

        Operation::JoinServer(_)
        | Operation::Probe
        | Operation::ReadIndex
        | Operation::Login(_)
        | Operation::RenewLogin(_)
        | Operation::RotatedGossipKeys { .. }
        | Operation::Standing(_)
        | Operation::LeaveRaft(_)
        | Operation::CompareState(_)
        | Operation::CompareStateV2(_) => Err(ApiError::permission_denied("only servers may request this operation")),
        _ => Ok(()),
    }
}

/// A client may act only for its own node, so one certificate cannot mark other nodes alive or left.
fn require_own_node(peer: &PeerIdentity, node: &str) -> Result<(), ApiError> {
    let holder = match peer {
        PeerIdentity::Client { node: own } if own.as_str() == node => return Ok(()),
        PeerIdentity::Client { node: own } => format!("the agent {own:?}"),
        PeerIdentity::ServerElsewhere { datacenter } => format!("a server of the datacenter {datacenter:?}"),
        PeerIdentity::Server | PeerIdentity::Workload { .. } | PeerIdentity::Anonymous => "this peer".to_owned(),
    };

    let needed = Requirement::write(Resource::Node, node);
    Err(ApiError::permission_denied(format!("the certificate of {holder} lacks permission {needed}")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lictor_types::rpc::StateHash;
    use lictor_types::{Credential, Index, Member, MemberStatus};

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
