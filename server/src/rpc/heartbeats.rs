//! The server's end of the heartbeat stream ([`lictor_rpc::heartbeats`]).
//!
//! Invariants
//! - A stream counts only after the leader has accepted its keepalive, with the checks of any other.
//! - A pod's later heartbeats reach the leader only while the catalog lacks the node or has it as failed, or reports
//!   cannot. A client agent's all do, so that the leader notices two agents of one name.
//! - A leave that has arrived is carried out, whatever becomes of the connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use lictor_agent_core::events::Cursor;
use lictor_rpc::connection::Handler;
use lictor_rpc::forward::keepalive_batch::Keepalive;
use lictor_rpc::heartbeats::{Goodbye, Heartbeat, Heartbeats, NodeVersion, Notice, Notices};
use lictor_rpc::relay;
use lictor_runtime::PeerIdentity;
use lictor_types::address_table::POD_UID_META;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, CheckStatus, Credential, Index, NodeName, encoding};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use super::{RpcHandler, leaves};
use crate::datacenter::heard::Change;
use crate::leader::catalog;

/// Timeout for the first message.
const OPEN_LIMIT: Duration = Duration::from_secs(10);
/// The heartbeats that have queued up get one response, up to this many.
const QUEUED_MAX: usize = 64;

struct HeartbeatStream {
    handler: RpcHandler,
    /// The node of the client's certificate.
    node: NodeName,
    /// Encoded, which takes a fraction of the memory.
    keepalive: Arc<[u8]>,
    /// An item stands for all messages that have queued up, and has the one with a goodbye.
    heartbeats: BoxStream<'static, Option<Heartbeat>>,
    is_pod: bool,
    /// See [`Heartbeat::says_goodbye`].
    says_goodbye: bool,
    takes_long_interval: bool,
    goodbye: Option<Goodbye>,
    /// See [`Heartbeat::credential`].
    leave_credential: Option<Credential>,
    has_begun_leave: bool,
    events: watch::Receiver<u64>,
    responses: u64,
    /// The time of the last response to a heartbeat that had not waited through a stall.
    served_at: Option<Instant>,
    is_accepted: bool,
    /// The indexes of the node and of the last restore at which `is_passing` was read.
    read_at: Option<(Index, Index)>,
    is_passing: bool,
    /// The last one that was sent.
    servers: Option<Arc<Report>>,
}

pub(super) fn serve(handler: RpcHandler, node: NodeName, mut heartbeats: Heartbeats) -> Notices {
    let open = async move {
        let Heartbeat { keepalive, says_goodbye, takes_long_interval, .. } =
            timeout(OPEN_LIMIT, heartbeats.next()).await.ok()??;
        let keepalive = keepalive?;
        let goodbyes = heartbeats.map(|heartbeat| heartbeat.goodbye.and(Some(heartbeat))).ready_chunks(QUEUED_MAX);

        Some(Box::new(HeartbeatStream {
            events: handler.datacenter.events.changes(),
            handler,
            node,
            keepalive: encoding::encode(&keepalive).into(),
            heartbeats: goodbyes.map(|queued| queued.into_iter().flatten().next()).boxed(),
            is_pod: keepalive.1.meta.contains_key(POD_UID_META),
            says_goodbye,
            takes_long_interval,
            goodbye: None,
            leave_credential: None,
            has_begun_leave: false,
            responses: 0,
            served_at: None,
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
        if self.responses == 0 {
            self.read_queued();
        }

        let mut is_unsolicited = false;
        if self.responses > 0 && self.goodbye.is_none() {
            tokio::select! {
                biased;
                queued = self.heartbeats.next() => self.note_goodbye(queued?),
                Ok(()) = self.events.changed(), if self.is_pod => is_unsolicited = true,
            }
        }

        if self.goodbye.is_some() {
            self.begin_leave()?.await.ok()?;
            let mut notice = Notice::default();
            notice.has_left = true;
            return Some(notice);
        }

        // Boxed, because it would otherwise enlarge every idle stream.
        Some(Box::pin(self.notice(is_unsolicited)).await)
    }

    /// Looks for a goodbye among the messages that have arrived.
    fn read_queued(&mut self) {
        while let Some(Some(queued)) = self.heartbeats.next().now_or_never() {
            self.note_goodbye(queued);
        }
    }

    fn note_goodbye(&mut self, queued: Option<Heartbeat>) {
        if let Some(last) = queued
            && self.goodbye.is_none()
        {
            self.goodbye = last.goodbye;
            self.leave_credential = last.credential;
        }
    }

    /// Passes on the sidecar's leave, if it has sent one and that has not begun. The result completes on success.
    fn begin_leave(&mut self) -> Option<oneshot::Receiver<()>> {
        if self.goodbye != Some(Goodbye::Leaving) || std::mem::replace(&mut self.has_begun_leave, true) {
            return None;
        }

        self.handler.datacenter.heard.remove(&self.node, &self.keepalive, Change::Stopped);

        let (accepted, has_left) = oneshot::channel();
        let (first_credential, member): Keepalive = encoding::decode(&self.keepalive).ok()?;
        let keepalive = (self.leave_credential.take().unwrap_or(first_credential), member);
        let leave = leaves::pass_on(self.handler.clone(), self.node.clone(), keepalive, accepted);

        let node = self.node.clone();
        self.handler.tasks.spawn(async move {
            if let Err(error) = leave.await {
                tracing::warn!(%node, %error, "a pod's leave was not carried out");
            }
        });
        Some(has_left)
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
        notice.takes_leave = self.is_pod && self.responses == 0;
        self.responses += 1;
        if !datacenter.load.is_behind() {
            self.served_at = Some(Instant::now());
        }
        notice.node = self.changed_node();
        if self.is_accepted {
            datacenter.heard.record(&self.node, &self.keepalive);
        }
        let is_reported = self.is_accepted && !notice.is_relayed && !datacenter.heard.needs_keepalives();
        let result = if is_reported && self.is_passing && self.is_pod {
            datacenter.sidecars.record(&self.node);
            // Only here do the reports stand in for the heartbeats, whose interval the leader otherwise relies on.
            notice.has_long_interval = self.takes_long_interval && datacenter.heard.grants_long_interval();
            datacenter.heard.acknowledgement(datacenter.cluster.was_led_at_last_poll()).ok_or_else(ApiError::no_leader)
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
            Err(error) => {
                notice.error = Some(error);
                notice.has_long_interval = false;
            }
        }
        notice
    }

    async fn forward_keepalive(&mut self) -> Result<Arc<Report>, ApiError> {
        let (credential, member): Keepalive =
            encoding::decode(&self.keepalive).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let request = Request::new(credential, RequestBody::Operate(Operation::Keepalive(member)));
        let handler = self.handler.clone();
        let mut call = handler.handle(PeerIdentity::Client { node: self.node.to_string() }, request);

        // The agent is heard however long the leader takes.
        let response = loop {
            tokio::select! {
                biased;
                response = &mut call => break response,
                Some(queued) = self.heartbeats.next() => self.note_goodbye(queued),
            }
            if self.is_accepted {
                self.handler.datacenter.heard.record(&self.node, &self.keepalive);
            }
        };

        match response {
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
        // A server that was slow sees the close of the connection before the messages that preceded it.
        self.read_queued();
        self.begin_leave();

        let datacenter = &self.handler.datacenter;
        let has_listened = !datacenter.sidecars.is_stopping() && !datacenter.load.explains_close(self.served_at);
        let change = match self.goodbye {
            None if has_listened && self.says_goodbye => Change::Stopped,
            // A sidecar of 0.4.0 that only tries this server closes the stream after the first response.
            None if has_listened && self.responses > 1 => Change::Closed,
            _ => Change::Ended,
        };
        datacenter.heard.remove(&self.node, &self.keepalive, change);
    }
}
