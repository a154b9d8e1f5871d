//! The server's end of the heartbeat stream ([`lictor_rpc::heartbeats`]).
//!
//! Invariants
//! - A stream counts only after the leader has accepted its keepalive, with the checks of any other.
//! - Later heartbeats reach the leader only while the catalog lacks the node or has it as failed, or reports cannot.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use lictor_agent_core::events::Cursor;
use lictor_rpc::connection::Handler;
use lictor_rpc::forward::keepalive_batch::Keepalive;
use lictor_rpc::heartbeats::{Heartbeats, NodeVersion, Notice, Notices};
use lictor_rpc::relay;
use lictor_runtime::PeerIdentity;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, CheckStatus, Index, NodeName, encoding};
use tokio::sync::watch;
use tokio::time::timeout;

use super::RpcHandler;
use crate::datacenter::heard::Change;
use crate::leader::catalog;

/// Timeout for the first message.
const OPEN_LIMIT: Duration = Duration::from_secs(10);
/// The heartbeats that have queued up get one response, up to this many.
const QUEUED_MAX: usize = 64;
/// A sidecar hangs up after this long without a byte, so its close proves nothing about it after a stall of the server.
const HANGS_UP_AFTER: Duration = Duration::from_secs(30);

struct HeartbeatStream {
    handler: RpcHandler,
    /// The node of the client's certificate.
    node: NodeName,
    /// Encoded, which takes a fraction of the memory.
    keepalive: Arc<[u8]>,
    heartbeats: BoxStream<'static, ()>,
    events: watch::Receiver<u64>,
    responses: u64,
    is_accepted: bool,
    /// The indexes of the node and of the last restore at which `is_passing` was read.
    read_at: Option<(Index, Index)>,
    is_passing: bool,
    /// The last one that was sent.
    servers: Option<Arc<Report>>,
}

pub(super) fn serve(handler: RpcHandler, node: NodeName, mut heartbeats: Heartbeats) -> Notices {
    let open = async move {
        let keepalive = timeout(OPEN_LIMIT, heartbeats.next()).await.ok()??.keepalive?;
        Some(Box::new(HeartbeatStream {
            events: handler.datacenter.events.changes(),
            handler,
            node,
            keepalive: encoding::encode(&keepalive).into(),
            heartbeats: heartbeats.map(drop).ready_chunks(QUEUED_MAX).map(drop).boxed(),
            responses: 0,
            is_accepted: false,
            read_at: None,
            is_passing: false,
            servers: None,
        }))
    };
    let next = |opened: Option<Box<HeartbeatStream>>| async move {
        let mut opened = opened?;
        Some((opened.next().await?, Some(opened)))
    };
    stream::once(Box::pin(open)).flat_map(move |opened| stream::unfold(opened, next)).boxed()
}

impl HeartbeatStream {
    /// `None` once the client has closed the stream.
    async fn next(&mut self) -> Option<Notice> {
        let is_unsolicited = self.responses > 0
            && tokio::select! {
                biased;
                heartbeat = self.heartbeats.next() => heartbeat.map(|()| false)?,
                Ok(()) = self.events.changed() => true,
            };
        // Boxed, because it would otherwise enlarge every idle stream.
        Some(Box::pin(self.notice(is_unsolicited)).await)
    }

    async fn notice(&mut self, is_unsolicited: bool) -> Notice {
        let datacenter = Arc::clone(&self.handler.datacenter);
        let mut notice = Notice::default();
        notice.is_unsolicited = is_unsolicited;
        notice.is_relayed = datacenter.wan_relay.is_active();
        if is_unsolicited || self.responses == 0 {
            notice.events = Some(datacenter.events.follow(&Cursor::default().question()).await);
        }
        if is_unsolicited {
            return notice;
        }
        notice.default_intention_allow = self.handler.default_intention_allow().filter(|_| self.responses == 0);
        self.responses += 1;
        notice.node = self.changed_node();
        if self.is_accepted {
            datacenter.heard.record(&self.node, &self.keepalive);
        }
        let is_reported = self.is_accepted && !notice.is_relayed && !datacenter.heard.needs_keepalives();
        let result = if is_reported && self.is_passing {
            datacenter.sidecars.record(&self.node);
            datacenter.heard.acknowledgement(*datacenter.load.is_led.borrow()).ok_or_else(ApiError::no_leader)
        } else {
            let (result, via) = relay::observe(self.forward_keepalive()).await;
            notice.is_relayed |= via.is_some();
            // A restarted server has applied its log meanwhile.
            notice.node = self.changed_node().or(notice.node);
            result
        };
        match result {
            Ok(servers) => {
                notice.servers = (self.servers.as_ref() != Some(&servers)).then(|| Report::clone(&servers));
                notice.move_to = datacenter.move_target(self.node.as_str());
                self.servers = Some(servers);
            }
            Err(error) => notice.error = Some(error),
        }
        notice
    }

    async fn forward_keepalive(&mut self) -> Result<Arc<Report>, ApiError> {
        let (credential, member): Keepalive =
            encoding::decode(&self.keepalive).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let request = Request::new(credential, RequestBody::Operate(Operation::Keepalive(member)));
        match self.handler.handle(PeerIdentity::Client { node: self.node.to_string() }, request).await {
            Response::Report(servers) => {
                self.is_accepted = true;
                self.handler.datacenter.heard.record(&self.node, &self.keepalive);
                Ok(Arc::new(servers))
            }
            Response::Refused(error) => Err(error),
            other => Err(other.unexpected()),
        }
    }

    /// Reads the node if it has changed since the last call.
    fn changed_node(&mut self) -> Option<NodeVersion> {
        self.handler.datacenter.published.look(|store| {
            let index = store.index_of_node(&self.node);
            if self.read_at.replace((index, store.restored_at())) == self.read_at {
                return None;
            }
            self.is_passing = catalog::serf_health(store, &self.node) == Some(CheckStatus::Passing);
            let mut version = NodeVersion::default();
            version.index = (self.is_passing || catalog::of_node(store, &self.node).is_some()).then_some(index);
            version.restored_at = store.restored_at();
            Some(version)
        })
    }
}

impl Drop for HeartbeatStream {
    fn drop(&mut self) {
        let datacenter = &self.handler.datacenter;
        // A sidecar that only tries this server closes the stream after the first response.
        let is_evidence = self.responses > 1
            && !datacenter.sidecars.is_stopping()
            && !datacenter.load.was_late_within(HANGS_UP_AFTER);
        datacenter.heard.remove(&self.node, &self.keepalive, if is_evidence { Change::Closed } else { Change::Ended });
    }
}
