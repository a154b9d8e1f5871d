//! The server side of the Raft transport, `raft/1`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, Sink, SinkExt, StreamExt};
use lictor_runtime::Stream;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftMetrics, Snapshot};
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, FramedWrite};

use super::codec;
use super::data_directory::DataDirectory;
use super::fork::{Forks, Leadership, Position, Rejection};
use super::kinship::{self, Listing, OnlyVoters, Sender};
use super::log::{Extent, Log};
use super::network::Links;
use super::settings::Drive;
use super::snapshot::{Incoming, SnapshotStore};
use super::state_machine::{Applier, blocking};
use super::throttle::Throttle;
use super::types::{Entry, Payload, ServerId, Types, Vote};
use super::wire::{self, AppendFlags, Candidacy, Introduction, PIPELINE, Reply, Request};

/// Timeout for the peer's hello.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for the peer to accept a reply.
const REPLY_DEADLINE: Duration = Duration::from_secs(10);

/// Why a stream from another server ended.
#[derive(Debug, Error)]
pub enum ServeError {
    /// Bytes could not be read or written.
    #[error("the stream failed: {0}")]
    Stream(#[from] std::io::Error),
    /// The peer violated the protocol.
    #[error("the other server does not follow the protocol: {0}")]
    Protocol(String),
    /// The peer addressed another server, or belongs to another cluster.
    #[error("the stream was refused: {0}")]
    Refused(String),
    /// The peer timed out.
    #[error("the other server did not {0} in time")]
    TooSlow(&'static str),
}

/// Handles Raft requests from other servers.
pub(super) struct Service {
    pub raft: Raft<Types, Applier>,
    pub metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    pub directory: Arc<DataDirectory>,
    pub log: Log,
    pub throttle: Throttle,
    pub snapshots: SnapshotStore,
    pub drive: Drive,
    pub links: Arc<Links>,
    pub heartbeat: Duration,
    /// Set once a leader has shown that this server lost acknowledged entries. It then handles no more requests.
    pub reverted: watch::Sender<Option<Reverted>>,
    pub only_voters: OnlyVoters,
    pub forks: Forks,
    /// No vote is granted before this time, because a lease granted before the restart may still be running.
    pub votes_from: Instant,
    pub next_incoming: AtomicU64,
}

/// The discovery that this server's log went back in time.
#[derive(Clone, Debug)]
pub(super) struct Reverted {
    pub why: String,
    /// Whether the data directory is marked, so that the next start quarantines it.
    pub is_marked: bool,
}

/// What one stream retains between its requests.
#[derive(Default)]
struct StreamState {
    /// The latest introduction of the sender as a leader.
    introduction: Option<Introduction>,
    receiving: Option<Receiving>,
}

/// A snapshot that is being received.
struct Receiving {
    vote: Vote,
    length: u64,
    file: Incoming,
}

fn failed(why: impl ToString) -> Reply {
    Reply::Failed(why.to_string())
}

/// Sends the peer the reason for which its stream closes.
async fn reject(sink: &mut (impl Sink<Bytes> + Unpin), why: String) -> ServeError {
    let rejection = codec::encode(&Reply::Refused(why.clone()));

    // Best effort: the peer may be gone.
    let _ = timeout(REPLY_DEADLINE, sink.send(Bytes::from(rejection))).await;
    ServeError::Refused(why)
}

impl Service {
    /// Serves one stream until the peer closes it.
    pub(super) async fn serve(self: &Arc<Self>, stream: Stream) -> Result<(), ServeError> {
        let (read, write) = tokio::io::split(stream);
        let mut source = FramedRead::new(read, wire::framing());
        let mut sink = FramedWrite::new(write, wire::framing());
        let hello = timeout(HELLO_DEADLINE, source.next()).await.map_err(|_| ServeError::TooSlow("send its hello"))?;
        let Some(hello) = hello.transpose()? else { return Ok(()) };
        let sender = match self.greet(&hello) {
            Ok(sender) => sender,
            Err(why) => return Err(reject(&mut sink, why).await),
        };

        let mut state = StreamState::default();
        let mut replies: FuturesOrdered<BoxFuture<'static, Reply>> = FuturesOrdered::new();
        loop {
            tokio::select! {
                biased;
                Some(reply) = replies.next(), if !replies.is_empty() => {
                    let sent = sink.send(Bytes::from(codec::encode(&reply)));
                    timeout(REPLY_DEADLINE, sent).await.map_err(|_| ServeError::TooSlow("accept a reply"))??;
                }
                frame = source.next(), if replies.len() < PIPELINE => {
                    let Some(frame) = frame.transpose()? else { return Ok(()) };
                    // This server may have joined or founded a cluster since the hello.
                    if let Err(why) = self.check_kinship(&sender) {
                        return Err(reject(&mut sink, why).await);
                    }
                    replies.push_back(self.respond(frame.freeze(), &mut state).await?);
                }
            }
        }
    }

    fn greet(&self, frame: &[u8]) -> Result<Sender, String> {
        let hello = codec::decode::<Request<'_>>("hello", frame).map_err(|error| error.to_string())?;
        let Request::Hello { version, from, to, cluster, is_only_voter } = hello else {
            return Err("the first message is not a hello".to_owned());
        };
        let (from, to, own) = (ServerId(from.into()), ServerId(to.into()), self.directory.server_id());
        if version != wire::VERSION {
            return Err(format!(
                "{from} speaks version {version} of raft's protocol and this server {}",
                wire::VERSION
            ));
        }
        if to != own {
            return Err(format!("{from} means server {to}, but this is server {own}"));
        }

        let sender = Sender { id: from, cluster_id: cluster };
        self.check_kinship(&sender)?;
        if is_only_voter == Some(true) {
            self.check_only_voter(from)?;
        }
        Ok(sender)
    }

    /// Either this server has missed the removal of the other voters, or `sender` runs from an old copy of its data
    /// directory, and would overwrite committed entries.
    fn check_only_voter(&self, sender: ServerId) -> Result<(), String> {
        let is_agreed = kinship::has_no_voter_but(self.metrics.borrow_watched().membership_config.membership(), sender);
        if is_agreed || self.only_voters.admit(sender) {
            return Ok(());
        }

        Err(format!(
            "{sender} leads as the only voter, but this server knows of other voters: if {sender} runs from an old \
             copy of its data directory, restart it with an empty one and with retry_join"
        ))
    }

    fn is_only_voter(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();

        membership.voter_ids().next().is_some() && kinship::has_no_voter_but(membership, self.directory.server_id())
    }

    /// Reads the log's marks too, because the metrics are empty for a moment after the start.
    fn position(&self) -> std::io::Result<Position> {
        // The entries come first: with an older vote, a deposed leader would be held to its successor's entries.
        let committed = self.links.lineage.committed()?;
        let marked = self.links.lineage.last_final()?;
        let stored = self.log.vote().map(|body| codec::decode_vote(&body)).transpose()?;
        let metrics = self.metrics.borrow_watched();

        let vote = stored.filter(|stored| *stored > metrics.vote).unwrap_or(metrics.vote);
        let committed = committed.max(metrics.local_committed);
        Ok(Position { vote, committed, last_final: marked.max(committed) })
    }

    /// Rejects a leader whose history shows a fork.
    fn check_leader(&self, vote: Vote, state: &StreamState, own: Position) -> Result<Leadership, Rejection> {
        let introduction = state.introduction.as_ref();
        let leader = Leadership { vote, run: introduction.map(|introduction| introduction.run) };
        let theirs = introduction.map(|introduction| &introduction.history);

        self.forks.check_history(leader, theirs, own, || self.links.lineage.history())?;
        Ok(leader)
    }

    /// Decides whether Raft gets `request`, whose frame has this many `bytes`. The error is the reply.
    async fn prepare_append(
        &self,
        request: &AppendEntriesRequest<Types>,
        is_final: bool,
        bytes: usize,
        state: &StreamState,
    ) -> Result<(), Reply> {
        let own = self.position().map_err(failed)?;
        let leader = self.check_leader(request.vote, state, own).map_err(failed)?;
        let is_current = !own.has_deposed(leader);
        if is_current {
            self.forks.check_entries(leader, request, own.committed, &self.log, self.drive).await.map_err(failed)?;
        }

        if !self.admit(&request.entries, bytes).await {
            return Err(failed("its disk is full, or too slow to compact the log"));
        }

        if let Some(last) = request.entries.last().filter(|_| is_final && is_current) {
            self.links.lineage.mark_final(last.log_id).map_err(failed)?;
        }
        Ok(())
    }

    /// Opens the file for a snapshot of `length` bytes. The error is the reply.
    fn begin_snapshot(&self, vote: Vote, length: u64, state: &mut StreamState) -> Result<Reply, Reply> {
        state.receiving = None;
        self.check_leader(vote, state, self.position().map_err(failed)?).map_err(failed)?;

        let serial = self.next_incoming.fetch_add(1, Ordering::Relaxed);
        let file = self.snapshots.incoming(serial).map_err(failed)?;
        state.receiving = Some(Receiving { vote, length, file });
        Ok(Reply::SnapshotTaken)
    }

    fn check_kinship(&self, sender: &Sender) -> Result<(), String> {
        let own = self.directory.server_id();
        let listing = Listing::new(self.metrics.borrow_watched().membership_config.membership(), own, sender.id);

        kinship::check(&self.directory, sender, listing)
    }

    /// Starts handling one request. Changes to `state` complete before this returns.
    async fn respond(
        self: &Arc<Self>,
        frame: Bytes,
        state: &mut StreamState,
    ) -> Result<BoxFuture<'static, Reply>, ServeError> {
        let request = codec::decode::<Request<'_>>("request", &frame);
        let mut request = request.map_err(|error| ServeError::Protocol(error.to_string()))?;
        // A stream gets an introduction once, even if that request fails.
        if let Request::Append { introduction, .. } | Request::SnapshotBegin { introduction, .. } = &mut request
            && introduction.is_some()
        {
            state.introduction = introduction.take();
        }
        if let Some(reverted) = &*self.reverted.borrow() {
            return Err(ServeError::Refused(reverted.why.clone()));
        }

        // Another server can lead only if this one runs from an old copy, and has committed other entries since.
        if !matches!(request, Request::ReadIndex | Request::TransferLeader { .. }) && self.is_only_voter() {
            let why = "it is the only voter in its own log: if it runs from an old copy of its data directory, restart \
                       it with an empty one and with retry_join";
            return Ok(async move { failed(why) }.boxed());
        }

        let service = self.clone();
        Ok(match request {
            Request::Hello { .. } => return Err(ServeError::Protocol("duplicate hello".to_owned())),
            Request::Append { vote, previous, committed, entries, is_acknowledged, is_final, lacks_quorum, .. } => {
                let flags = AppendFlags {
                    is_acknowledged: is_acknowledged == Some(true),
                    is_final: is_final == Some(true),
                    lacks_quorum: lacks_quorum == Some(true),
                };
                let request = wire::append_request(vote, previous, committed, entries, &frame)
                    .map_err(|error| ServeError::Protocol(error.to_string()))?;
                if let Err(reply) = self.prepare_append(&request, flags.is_final, frame.len(), state).await {
                    return Ok(async move { reply }.boxed());
                }
                async move { service.append(request, flags).await }.boxed()
            }
            Request::Vote(candidacy) => async move { service.vote(candidacy, true).await }.boxed(),
            Request::PreVote(candidacy) => async move { service.vote(candidacy, false).await }.boxed(),
            Request::TransferLeader { from, to, last } => {
                let request = wire::transfer_request(from, to, last);
                async move {
                    match service.raft.handle_transfer_leader(request).await {
                        Ok(outcome) => Reply::TransferLeader { accepted: outcome.is_ok() },
                        Err(error) => failed(error),
                    }
                }
                .boxed()
            }
            Request::ReadIndex => async move { service.read_index().await }.boxed(),
            Request::SnapshotBegin { vote, length, .. } => {
                let (Ok(reply) | Err(reply)) = self.begin_snapshot(vote.into(), length, state);
                async move { reply }.boxed()
            }
            Request::SnapshotChunk { bytes, lacks_quorum } => {
                let reply = self.chunk(&mut state.receiving, bytes, lacks_quorum == Some(true)).await;
                async move { reply }.boxed()
            }
        })
    }

    /// Waits until the log has space for `entries`, for as long as the leader waits. Returns whether it has.
    async fn admit(&self, entries: &[Entry], bytes: usize) -> bool {
        // A heartbeat brings the commit index, which compaction may need. Reads need a new leader's first entry.
        let has_writes = entries.iter().any(|entry| matches!(entry.payload, Payload::Normal(_)));
        if entries.is_empty() || (!has_writes && self.log.has_space_for_a_term()) {
            return true;
        }

        let extent = Extent { entries: entries.len() as u64, bytes: bytes as u64 };
        timeout(self.links.timeouts.rpc(), self.throttle.admit(extent)).await.is_ok()
    }

    async fn append(&self, request: AppendEntriesRequest<Types>, flags: AppendFlags) -> Reply {
        let (contact, timeouts) = (&self.links.contact, &self.links.timeouts);
        let (leader, previous) = (request.vote, request.prev_log_id);
        let last = wire::last_log_id(&request);
        let waited = contact.waited_for(&leader);
        let _handling = contact.handling();

        // The library responds to a heartbeat while earlier entries wait for the disk. The leader would then take a
        // server whose disk hangs for healthy.
        let flushed = self.log.flushed();
        let result = self.raft.append_entries(request).await;
        if matches!(result, Ok(Ok(_))) {
            flushed.await;
        }

        match result.map(|result| Reply::from_append_result(result, last)) {
            Ok(reply @ Reply::HigherVote(_)) => reply,
            Ok(Reply::Conflict) if flags.is_acknowledged => self.revert(previous.map_or(0, |entry| entry.index())),
            Ok(mut reply) => {
                if let Reply::Appended { is_disk_full } = &mut reply {
                    *is_disk_full = self.log.is_full().then_some(true);
                }

                if flags.lacks_quorum {
                    // Such a leader only probes. As contact, each probe would make this server ready for a moment.
                    contact.restart_timer();
                    return reply;
                }

                contact.record_contact(leader);
                // A longer silence was an outage, which no timeout should ride out.
                if waited < timeouts.election() {
                    timeouts.observe(waited.saturating_sub(self.heartbeat));
                }
                reply
            }
            Err(error) => failed(error),
        }
    }

    /// Takes this server out of Raft for good: what lost the acknowledged entry `index` may have lost a vote too.
    fn revert(&self, index: u64) -> Reply {
        let why = format!(
            "this server acknowledged Raft entry {index} but no longer has it: its data directory was restored from an \
             older copy, or its disk lost fsynced writes"
        );
        // Inside the channel's lock, so that concurrent requests mark the directory once.
        self.reverted.send_if_modified(|reverted| {
            if reverted.is_some() {
                return false;
            }
            tracing::error!("{why}; it must not vote under its current ID again");
            let marked = self.directory.mark_damaged(&why);
            if let Err(error) = &marked {
                tracing::error!(%error, "failed to mark the data directory; empty it before restarting this server");
            }
            *reverted = Some(Reverted { why: why.clone(), is_marked: marked.is_ok() });
            true
        });
        failed(why)
    }

    /// Handles a vote request, or a pre-vote if `counts` is false.
    async fn vote(&self, candidacy: Candidacy, counts: bool) -> Reply {
        if Instant::now() < self.votes_from {
            return failed("this server started a moment ago and does not vote yet");
        }
        let request = candidacy.into_request(self.metrics.borrow_watched().vote);
        let voted = if counts {
            let _handling = self.links.contact.handling();
            let voted = self.raft.vote(request).await;
            if voted.as_ref().is_ok_and(|response| response.vote_granted) {
                self.links.contact.restart_timer();
            }
            voted
        } else {
            self.raft.pre_vote(request).await
        };
        match voted {
            Ok(response) => response.into(),
            Err(error) => failed(error),
        }
    }

    async fn read_index(&self) -> Reply {
        match self.raft.get_read_linearizer(self.links.read_index_option()).await {
            Ok(linearizer) => Reply::ReadIndex(linearizer.read_log_id().log_id().into()),
            Err(error) => match error.forward_to_leader() {
                Some(forward) => Reply::NotLeader(forward.leader_id.map(|id| id.0.into())),
                None => failed(error),
            },
        }
    }

    async fn chunk(&self, receiving: &mut Option<Receiving>, bytes: &[u8], lacks_quorum: bool) -> Reply {
        let Some(mut current) = receiving.take() else {
            return failed("a part of a snapshot came before its beginning");
        };

        // As for an append: a leader without a quorum must not make this server ready.
        if lacks_quorum {
            self.links.contact.restart_timer();
        } else {
            self.links.contact.record_contact(current.vote);
        }

        let _handling = self.links.contact.handling();
        if let Err(error) = current.file.push(bytes) {
            return failed(error);
        }
        if current.file.received() > current.length {
            return failed("the snapshot exceeds its declared length");
        }
        if current.file.received() < current.length {
            *receiving = Some(current);
            return Reply::SnapshotTaken;
        }
        let (meta, snapshot) = match blocking(self.drive, move || current.file.finish()).await {
            Ok(finished) => finished,
            Err(error) => return failed(error),
        };
        match self.raft.install_full_snapshot(current.vote, Snapshot { meta, snapshot: snapshot.clone() }).await {
            Ok(response) => {
                self.snapshots.discard_if_unused(&snapshot);
                Reply::Snapshot((&response.vote).into())
            }
            Err(error) => failed(error),
        }
    }
}
