//! Forwards keepalives from a follower to the leader in batches.
//!
//! 10,000 agents without a heartbeat stream send 2,000 keepalives per second. A call for each would cost the followers
//! and the leader more than the calls of the agents do.
//!
//! Invariants
//! - A keepalive is acknowledged only after the leader has recorded it, as without batches.
//! - A leader that does not know batches gets each keepalive in a call of its own.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::batches::{BatchLimits, send_in_batches};
use lictor_rpc::connection::RpcError;
use lictor_rpc::forward::keepalive_batch::{BatchReport, BatchResponse, Keepalive, KeepaliveBatch};
use lictor_runtime::PeerIdentity;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, Credential, Member, encoding};
use minicbor::bytes::ByteVec;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::ServerDatacenter;

/// The shortest time between two batches. A keepalive after a quiet period does not wait.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Batches in flight cover the hold time, so a slow leader delays no later batch.
const BATCHES: BatchLimits =
    BatchLimits { in_flight: 256, beside_after: BATCH_INTERVAL, pieces: 1_024, bytes: 1024 * 1024 };
/// Queued keepalives. Further ones are forwarded singly.
const QUEUED_MAX: usize = 8_192;
/// How long a leader that rejected a batch gets no other. A new leader gets one at once.
const UNSUPPORTED_FOR: Duration = Duration::from_secs(60);

/// `None` if the keepalive must be forwarded singly.
type Forwarded = Option<Result<Report, ApiError>>;

struct Queued {
    keepalive: ByteVec,
    reply: oneshot::Sender<Forwarded>,
}

/// The keepalives that wait for the next batch.
pub(crate) struct KeepaliveQueue {
    sender: mpsc::Sender<Queued>,
    /// Taken by [`run`].
    receiver: Mutex<Option<mpsc::Receiver<Queued>>>,
    /// The term in which the leader rejected a batch, and when.
    unsupported: Mutex<Option<(u64, Instant)>>,
}

impl Default for KeepaliveQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)), unsupported: Mutex::default() }
    }
}

/// Sends the queued keepalives until cancelled.
pub(super) async fn run(datacenter: Arc<ServerDatacenter>) {
    let Some(queue) = datacenter.keepalives.receiver.lock().take() else { return };
    let datacenter = &*datacenter;
    let send = |batch| async move {
        // The next batch starts early only if none is in flight.
        tokio::join!(biased; datacenter.send_keepalives(batch), sleep(BATCH_INTERVAL));
    };
    send_in_batches(queue, BATCHES, |queued| queued.keepalive.len(), send).await;
}

impl ServerDatacenter {
    /// Forwards a keepalive with the next batch.
    pub(super) async fn forward_keepalive(
        &self,
        credential: &Credential,
        member: &Member,
        deadline: Instant,
    ) -> Forwarded {
        let unsupported = *self.keepalives.unsupported.lock();
        if unsupported.is_some_and(|(term, at)| term == self.consensus.term() && at.elapsed() < UNSUPPORTED_FOR) {
            return None;
        }
        let keepalive = encoding::encode(&(credential, member));
        // Without a leader the caller waits for one, and an oversized member is rejected anyway.
        if keepalive.len() > BATCHES.bytes || self.consensus.leader().borrow().is_none() {
            return None;
        }
        let (reply, forwarded) = oneshot::channel();
        self.keepalives.sender.try_send(Queued { keepalive: keepalive.into(), reply }).ok()?;
        match timeout_at(deadline, forwarded).await {
            Ok(forwarded) => forwarded.ok().flatten(),
            Err(_) => Some(Err(ApiError::new(ErrorKind::Uncertain, "the leader did not acknowledge the keepalive"))),
        }
    }

    async fn send_keepalives(&self, queued: Vec<Queued>) {
        let (keepalives, replies): (_, Vec<_>) = queued.into_iter().map(|it| (it.keepalive, it.reply)).unzip();
        let mut batch = KeepaliveBatch::default();
        (batch.server, batch.sidecars, batch.keepalives) =
            (self.consensus.id().to_string(), self.sidecars.count(), keepalives);
        let response = self.call_leader_with_batch(batch).await;
        if let Some(Ok(report)) = &response {
            self.sidecars.set_counts(report.sidecars.clone(), &self.consensus.id().to_string());
        }
        for (at, reply) in replies.into_iter().enumerate() {
            let result = response.as_ref().and_then(|response| match response {
                Ok(BatchReport { rejections, report, .. }) => match rejections.get(at)? {
                    Some(error) => Some(Err(error.clone())),
                    None => report.clone().map(Ok),
                },
                Err(error) => Some(Err(error.clone())),
            });
            // The sender of the keepalive may be gone.
            let _ = reply.send(result);
        }
    }

    /// `None` if the leader does not know batches.
    async fn call_leader_with_batch(&self, batch: KeepaliveBatch) -> Option<BatchResponse> {
        let (term, leader) = (self.consensus.term(), self.consensus.leader().borrow().clone());
        let Some(leader) = leader.filter(|_| !self.consensus.is_leader()) else {
            return Some(Err(ApiError::no_leader()));
        };
        let result = tokio::select! {
            biased;
            result = self.cluster.to_leader.keepalives(&leader.address, batch, self.settings.hold) => result,
            () = self.cluster.replaced(&leader) => return Some(Err(ApiError::no_leader())),
        };
        match result {
            Ok(response) => Some(response),
            Err(error @ RpcError::Message { .. }) => {
                tracing::debug!(%error, "the leader rejected a batch of keepalives; forwarding them singly");
                *self.keepalives.unsupported.lock() = Some((term, Instant::now()));
                None
            }
            Err(error) => Some(Err(error.into_refusal())),
        }
    }

    /// Serves a follower's batch. The follower has checked that each member sent its own keepalive.
    pub(crate) async fn serve_keepalives(&self, peer: PeerIdentity, batch: KeepaliveBatch) -> BatchResponse {
        if peer != PeerIdentity::Server {
            return Err(ApiError::permission_denied("only servers may forward keepalives"));
        }
        self.server_metrics.requests.increment();
        self.cluster.require_leader()?;
        let mut response = BatchReport::default();
        for bytes in &batch.keepalives {
            let result = match encoding::decode::<Keepalive>(bytes) {
                Ok((credential, member)) => self.operate_here(&credential, Operation::Keepalive(member)).await,
                Err(error) => Err(ApiError::bad_request(error.to_string())),
            };
            response.rejections.push(result.map(|report| response.report = Some(report)).err());
        }
        if self.cluster.servers().iter().any(|server| server.id == batch.server) {
            self.sidecars.record_server(batch.server, batch.sidecars);
        }
        response.sidecars = self.sidecars.counts(self.consensus.id().to_string());
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::members::tests::member;

    #[tokio::test(start_paused = true)]
    async fn each_keepalive_of_a_batch_has_its_own_outcome() {
        let server = crate::testing::server().await;
        let encoded = |name, id, port| {
            ByteVec::from(encoding::encode(&(Credential::anonymous(), Member { port, ..member(name, id, "node") })))
        };
        let mut batch = KeepaliveBatch::default();
        batch.keepalives =
            vec![encoded("a", "1", 1), vec![0xff].into(), encoded("clone", "1", 2), encoded("b", "2", 3)];
        let client = PeerIdentity::Client { node: "a".into() };
        assert_eq!(server.datacenter.serve_keepalives(client, batch.clone()).await.unwrap_err().status(), 403);
        let response = server.datacenter.serve_keepalives(PeerIdentity::Server, batch).await.unwrap();
        let statuses: Vec<_> = response.rejections.iter().map(|it| it.as_ref().map(ApiError::status)).collect();
        assert_eq!(statuses, [None, Some(400), Some(403), None]);
        assert!(matches!(response.report, Some(Report::Servers(servers, _)) if servers.len() == 1));
        let members = server.datacenter.members.list();
        let clients: Vec<_> = members.iter().filter(|it| !it.is_server()).map(|it| it.name.as_str()).collect();
        assert_eq!(clients, ["a", "b"]);
    }
}
