//! Passes a leave from a heartbeat stream to the leader. It may be late, and must not remove the pod's successor.

use std::time::Duration;

use lictor_rpc::connection::Handler;
use lictor_rpc::extension::{self, ExtendedCommand};
use lictor_rpc::forward::keepalive_batch::Keepalive;
use lictor_runtime::PeerIdentity;
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use lictor_types::{ApiError, NodeName};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::RpcHandler;
use crate::leader::{RETRY_INTERVAL, catalog};
use crate::login::succession;

/// How long a leave is retried. It covers an election among slow servers.
const LEAVE_LIMIT: Duration = Duration::from_secs(30);
/// How long a leader has to write an accepted leave, before the leave is repeated.
const WRITE_LIMIT: Duration = Duration::from_secs(3);
/// Far below the time that a container needs to restart and register its node again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats the leave until the catalog has dropped the node, and signals `accepted` when a leader first takes it. `node`
/// is that of the sidecar's certificate.
pub(super) async fn pass_on(
    handler: RpcHandler,
    node: NodeName,
    keepalive: Keepalive,
    accepted: oneshot::Sender<()>,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + LEAVE_LIMIT;
    let mut accepted = Some(accepted);

    loop {
        // A restarted container has the name and the ID of the one that has left.
        if handler.datacenter.heard.has(&node) {
            return Err(ApiError::failed("its sidecar runs again"));
        }

        match attempt(&handler, &node, &keepalive).await {
            Ok(()) => {}
            Err(error) if error.may_retry() && Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error),
        }

        if let Some(accepted) = accepted.take() {
            // The sidecar may have exited.
            let _ = accepted.send(());
        }

        // The leader holds a leave only in memory until it has written it, and may lose its leadership before that.
        // A relaying server cannot observe the write.
        if handler.datacenter.wan_relay.is_active() || is_removed_soon(&handler, &node, &keepalive.1.id).await {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(ApiError::failed("the leader has accepted it, but the node is still in the catalog"));
        }
    }
}

/// Whether the catalog drops the node with this ID within [`WRITE_LIMIT`].
async fn is_removed_soon(handler: &RpcHandler, node: &NodeName, id: &str) -> bool {
    let removal = async {
        loop {
            let listed = handler.datacenter.published.look(|store| catalog::member(store, node));
            if listed.is_none_or(|listed| !listed.id.eq_ignore_ascii_case(id)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    timeout(WRITE_LIMIT, removal).await.is_ok()
}

async fn attempt(handler: &RpcHandler, node: &NodeName, (credential, member): &Keepalive) -> Result<(), ApiError> {
    let datacenter = &handler.datacenter;

    // The relay knows no extended command.
    if !datacenter.wan_relay.is_active() {
        let server = datacenter.consensus.id().to_string();
        let command = ExtendedCommand::Leave { node: node.clone(), node_id: member.id.clone(), server };
        match datacenter.execute_at_leader(credential, command, Instant::now() + datacenter.settings.hold).await {
            Err(error) if error == extension::unsupported() => {}
            result => return result.map(drop),
        }
    }

    // A leader of 0.4.0 knows only the name, which a StatefulSet gives to a new pod.
    let listed = datacenter.published.look(|store| catalog::member(store, node));
    if listed.is_some_and(|listed| !listed.id.eq_ignore_ascii_case(&member.id)) {
        return Ok(());
    }
    succession::reject_replaced_login(datacenter, credential, node)?;

    let request = Request::new(credential.clone(), RequestBody::Operate(Operation::Leave(node.clone())));
    match handler.handle(PeerIdentity::Client { node: node.to_string() }, request).await {
        Response::Refused(error) => Err(error),
        _ => Ok(()),
    }
}
