//! Pipelined AppendEntries requests to one follower.
//!
//! Invariants
//! - Raft never receives a conflict for an acknowledged entry. A follower that lost one counts as unreachable.
//! - A leader that is part of every quorum sends only entries that are on its disk, and marks them as final.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::BoxStream;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Links, PeerClient, RpcError, broken, unreachable};
use crate::raft::types::{LogId, ServerId, Types, Vote};
use crate::raft::wire::{self, AppendFlags, PIPELINE, Reply};

/// How long a commit notification waits to piggyback on the next entry. A message costs the same with or without an
/// entry.
pub(in crate::raft) const COMMIT_DELAY: Duration = Duration::from_millis(2);

/// The rate that is assumed for requests whose progress is hidden, because the socket has buffered them: 1 Mbit/s.
const BUFFERED_BYTES_PER_SECOND: usize = 128 * 1024;

/// How long a request waits for the leader's own fsync. Raft then makes a new one.
const FLUSH_DEADLINE: Duration = Duration::from_secs(30);

/// Sends Raft's requests and returns the stream of results.
pub(super) fn replies<'s>(
    client: &'s mut PeerClient,
    input: impl Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 's,
) -> BoxStream<'s, Result<AppendResult<Types>, RpcError>> {
    let inflight = VecDeque::with_capacity(PIPELINE);
    let session = Session { client, input, input_open: true, inflight, held: None, over: false };
    Box::pin(unfold(session, |mut session| async move {
        let next = session.next().await?;
        Some((next, session))
    }))
}

/// Completes at `until`, or never if no request is held.
async fn held_no_longer(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// Waits for the reply to the oldest of the `inflight` requests.
///
/// A request that times out is sent again from its start, and no later entry can pass it. So a follower that responds
/// to heartbeats also gets the time that a slow link needs, counted from the last progress in sending.
async fn receive(client: &mut PeerClient, inflight: usize) -> Result<Reply, RpcError> {
    let connection = client.connection.as_mut().ok_or_else(|| broken("the stream ended"))?;
    let limit = client.links.timeouts.rpc();
    let mut waited = Duration::ZERO;

    loop {
        let written = connection.written();
        if let Ok(reply) = timeout(limit, connection.receive(inflight)).await {
            return reply;
        }
        if connection.written() > written {
            waited = Duration::ZERO;
        }

        let bytes: usize = connection.owed.iter().rev().skip(inflight - 1).sum();
        let transfer = Duration::from_secs((bytes / BUFFERED_BYTES_PER_SECOND) as u64);
        let is_silent = client.links.followers.silence(client.target).is_none_or(|silence| silence >= limit);
        if is_silent || waited >= transfer {
            return Err(broken("the follower did not respond in time"));
        }
        waited += limit;
    }
}

/// Whether no other server can be elected without the vote of `own`, whichever of its memberships counts.
fn is_in_every_quorum(own: ServerId, metrics: &RaftMetrics<Types>) -> bool {
    [&metrics.committed_membership_config, &metrics.membership_config].into_iter().all(|stored| {
        stored.membership().get_joint_config().iter().any(|voters| voters.len() == 1 && voters.contains(&own))
    })
}

/// If this server is part of every quorum, waits until the entries of `request` are on its disk. Returns whether that
/// has made them final. Otherwise a learner could not distinguish this server's crash from the start of an old copy.
async fn make_final(links: &Links, request: &AppendEntriesRequest<Types>) -> bool {
    let (Some(entry), Some(metrics)) = (request.entries.last(), links.metrics.get()) else { return false };
    let last = Some(entry.log_id);
    if !is_in_every_quorum(links.own, &metrics.borrow_watched()) {
        return false;
    }
    if request.leader_commit >= last {
        return true;
    }

    links.log.flushed().await;
    if !links.log.is_writable() {
        return false;
    }

    // Metrics lag behind the log, and one of these entries may have changed the membership.
    let mut metrics = metrics.clone();
    loop {
        {
            let now = metrics.borrow_watched();
            if now.vote.leader_id > request.vote.leader_id {
                return false;
            }
            if now.vote.leader_id == request.vote.leader_id && now.last_log_index >= Some(entry.log_id.index) {
                return now.local_committed >= last || is_in_every_quorum(links.own, &now);
            }
        }
        if metrics.changed().await.is_err() {
            return false;
        }
    }
}

/// An append request in flight.
#[derive(Clone, Copy, Default)]
struct Sent {
    /// The leadership that sent it.
    vote: Option<Vote>,
    /// The follower had acknowledged `previous` before this request was sent.
    is_acknowledged: bool,
    /// The entry that it follows.
    previous: Option<LogId>,
    /// The entry that it ends with.
    last: Option<LogId>,
}

/// One run of pipelined append requests.
///
/// It connects only when the first request is there: raft waits out its backoff before it makes that one, and a
/// session that failed earlier would be tried again at once, without end.
struct Session<'s, S> {
    client: &'s mut PeerClient,
    input: S,
    input_open: bool,
    inflight: VecDeque<Sent>,
    /// A commit-only request, and the deadline until which a later request may replace it.
    held: Option<(AppendEntriesRequest<Types>, Instant)>,
    over: bool,
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin> Session<'_, S> {
    async fn next(&mut self) -> Option<Result<AppendResult<Types>, RpcError>> {
        while !self.over && (self.input_open || !self.inflight.is_empty()) {
            let may_send = self.input_open && self.inflight.len() < PIPELINE;
            let held_until = self.held.as_ref().map(|(_, until)| *until);
            let deadline = self.client.links.timeouts.rpc();
            let due = tokio::select! {
                biased;
                reply = receive(self.client, self.inflight.len()), if !self.inflight.is_empty() => {
                    let sent = self.inflight.pop_front().unwrap_or_default();
                    return Some(self.take(sent, reply));
                }
                request = self.input.next(), if may_send => self.due_with(request),
                () = held_no_longer(held_until) => self.held.take().map(|(request, _)| request),
            };
            let Some(request) = due else { continue };
            let (vote, previous) = (request.vote, request.prev_log_id);
            let is_acknowledged = self.client.links.followers.has_acknowledged(vote, self.client.target, previous);
            let Ok(is_final) = timeout(FLUSH_DEADLINE, make_final(&self.client.links, &request)).await else {
                return Some(self.take(Sent::default(), Err(broken("this server's own fsync did not finish in time"))));
            };
            let flags = AppendFlags { is_acknowledged, is_final, ..AppendFlags::default() };
            let sent = timeout(deadline, self.send(&request, flags)).await;
            if let Err(error) = sent.unwrap_or_else(|_| Err(unreachable("the follower cannot be reached"))) {
                return Some(self.take(Sent::default(), Err(error)));
            }
            let last = wire::last_log_id(&request);
            self.inflight.push_back(Sent { vote: Some(vote), is_acknowledged, previous, last });
        }
        None
    }

    /// Returns the request to send now, given Raft's next request or the end of its input.
    fn due_with(&mut self, request: Option<AppendEntriesRequest<Types>>) -> Option<AppendEntriesRequest<Types>> {
        let held = self.held.take();
        let Some(request) = request else {
            self.input_open = false;
            return held.map(|(request, _)| request);
        };
        if !request.entries.is_empty() {
            return Some(request);
        }
        // The preceding entry is uncommitted, and the reply to this request may be what commits it.
        if request.leader_commit < request.prev_log_id {
            return Some(request);
        }
        self.held = Some((request, held.map_or_else(|| Instant::now() + COMMIT_DELAY, |(_, until)| until)));
        None
    }

    async fn send(&mut self, request: &AppendEntriesRequest<Types>, flags: AppendFlags) -> Result<(), RpcError> {
        let replicated_from = self.client.links.replicated_from.load(Ordering::Relaxed);
        if request.entries.first().is_some_and(|entry| entry.log_id.index() < replicated_from) {
            return Err(broken("the follower lags too far, and gets a snapshot instead"));
        }

        // Never reconnect while replies are outstanding: they arrive on this stream.
        if self.inflight.is_empty() {
            self.client.connection().await?;
        }
        let connection = self.client.connection.as_mut().ok_or_else(|| broken("the stream ended"))?;

        let message = self.client.links.append(request, flags, connection);
        connection.send(&message).await
    }

    fn take(&mut self, sent: Sent, reply: Result<Reply, RpcError>) -> Result<AppendResult<Types>, RpcError> {
        let Sent { vote, is_acknowledged, previous, last } = sent;
        self.client.tried(reply.is_ok());
        if let Ok(Reply::Appended { is_disk_full }) = &reply {
            self.client.links.followers.set_disk_full(self.client.target, *is_disk_full == Some(true));
        }

        let response = reply.and_then(|reply| match reply {
            // A follower of release 0.1.0 does not notice this itself.
            Reply::Conflict if is_acknowledged => Err(unreachable(
                "the server lost Raft entries that it had acknowledged: restart it with an empty data directory",
            )),
            reply => reply.into_append_result(previous, last).ok_or_else(|| broken("unexpected reply type")),
        });
        let is_complete = matches!(response, Ok(Ok(accepted)) if accepted == last);

        let PeerClient { links, target, address, .. } = &*self.client;
        match &response {
            Ok(Err(AppendError::HigherVote(_))) => {}
            Ok(_) if is_complete => links.followers.responded(vote, *target, address, last),
            Ok(_) => links.followers.responded(vote, *target, address, None),
            Err(error) => links.followers.failed(*target, address, error),
        }

        // The requests after an incomplete one cannot succeed either, so their replies are skipped.
        self.over = !is_complete;
        if response.is_err() {
            self.client.connection = None;
        }
        response
    }
}
