//! The client side of the Raft transport.
//!
//! Each client that Raft creates has its own stream, so heartbeats, replication, votes and snapshots never block each
//! other. A dropped client's stream is pooled for the next client of the same server.
//!
//! Invariants
//! - Every wait has a limit.
//! - A reply is never taken for that of another request: replies come in order, and abandoned ones are counted and
//!   skipped.

pub(super) mod appends;
mod followers;

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, Stream, StreamExt};
use lictor_runtime::Tasks;
use lictor_runtime::transport::{ALPN_RAFT, SharedTransport};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, WatchReceiverOf};
use openraft::{AsyncRuntime, LinearizerOption, RaftMetrics};
use parking_lot::Mutex;
use rand::RngExt;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, FramedWrite};
use tokio_util::io::InspectWriter;

use super::address_overrides::AddressOverrides;
use super::codec;
use super::contact::Contact;
use super::data_directory::DataDirectory;
use super::executor::Executor;
use super::kinship;
use super::lineage::Lineage;
use super::log::Log;
use super::snapshot::SnapshotFile;
use super::threads::spawn_on;
use super::timeouts::Timeouts;
use super::types::{LogId, Server, ServerId, Types, Vote};
use super::wire::{self, AppendFlags, Introduction, PIPELINE, Reply, Request};
use followers::Followers;

/// The maximum number of idle streams per server.
const IDLE_STREAMS: usize = 4;
/// A stream with more outstanding replies than this is closed.
const OWED_LIMIT: usize = 2 * PIPELINE;
/// Backoff for an address after a failed dial.
const DIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The dial timeout.
const DIAL_DEADLINE: Duration = Duration::from_secs(3);
/// Timeout of one snapshot chunk, from the last progress in sending it.
const CHUNK_DEADLINE: Duration = Duration::from_secs(10);
/// Interval between checks for that progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for installing a snapshot.
const INSTALL_DEADLINE: Duration = Duration::from_secs(120);
/// Interval between dials of a follower that needs a snapshot and is down.
const REDIAL_INTERVAL: Duration = Duration::from_millis(500);
/// How long those dials go on before Raft reads the snapshot again.
const REDIAL_LIMIT: Duration = Duration::from_secs(3600);

type RpcError = RPCError<Types>;

fn unreachable(why: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn broken(why: impl ToString) -> RpcError {
    RPCError::Network(NetworkError::from_string(why))
}

/// An outbound stream. Dropping it closes it.
struct Connection {
    /// The dialed address.
    address: String,
    outgoing: mpsc::Sender<Bytes>,
    incoming: mpsc::Receiver<Bytes>,
    /// The sizes of the requests whose replies have not come yet.
    owed: VecDeque<usize>,
    /// How many bytes the transport has accepted. While this grows, the link is slow and not dead.
    written: Arc<AtomicU64>,
    /// The vote of the last introduction that was sent.
    introduced: Option<Vote>,
    broken: bool,
    tasks: Tasks,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl Connection {
    fn usable(&self) -> bool {
        !self.broken && !self.outgoing.is_closed() && !self.incoming.is_closed() && self.owed.len() <= OWED_LIMIT
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    async fn send(&mut self, request: &Request<'_>) -> Result<(), RpcError> {
        let frame = codec::encode(request);
        if frame.len() > wire::FRAME_LIMIT {
            return Err(unreachable(format!("a message of {} bytes exceeds the frame limit", frame.len())));
        }

        let size = frame.len();
        match self.outgoing.send(frame.into()).await {
            Ok(()) => {
                self.owed.push_back(size);
                if let Request::Append { vote, .. } | Request::SnapshotBegin { vote, .. } = request {
                    self.introduced = Some((*vote).into());
                }
                Ok(())
            }
            Err(_) => {
                self.broken = true;
                Err(broken("the stream ended"))
            }
        }
    }

    /// Receives the next reply, skipping those of requests before the last `inflight`.
    async fn receive(&mut self, inflight: usize) -> Result<Reply, RpcError> {
        loop {
            let Some(frame) = self.incoming.recv().await else {
                self.broken = true;
                return Err(broken("the stream ended"));
            };
            let abandoned = self.owed.len() > inflight;
            self.owed.pop_front();
            match codec::decode("reply", &frame) {
                Ok(Reply::Refused(why)) => {
                    self.broken = true;
                    return Err(unreachable(format!("the server refused the stream: {why}")));
                }
                Ok(_) if abandoned => {}
                Ok(Reply::Failed(why)) => return Err(broken(format!("the peer failed the request: {why}"))),
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    self.broken = true;
                    return Err(broken(error));
                }
            }
        }
    }

    async fn call(&mut self, request: &Request<'_>, limit: Duration) -> Result<Reply, RpcError> {
        let result = timeout(limit, async {
            self.send(request).await?;
            self.receive(1).await
        })
        .await;
        result.unwrap_or_else(|_| Err(unreachable(format!("no response within {limit:?}"))))
    }

    /// Like [`Self::call`], but `limit` counts from the last progress in sending the request.
    async fn call_at_any_rate(&mut self, request: &Request<'_>, limit: Duration) -> Result<Reply, RpcError> {
        let timed_out = || unreachable(format!("no response within {limit:?}"));
        timeout(limit, self.send(request)).await.map_err(|_| timed_out())??;

        let mut deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let written = self.written();
            if let Ok(reply) = timeout(PROGRESS_INTERVAL, self.receive(1)).await {
                return reply;
            }
            if self.written() > written {
                deadline = Instant::now() + limit;
            }
        }
        Err(timed_out())
    }
}

/// What all clients of one server share.
pub(super) struct Links {
    own: ServerId,
    /// See [`Introduction::run`].
    run: u64,
    directory: Arc<DataDirectory>,
    log: Log,
    pub(super) lineage: Arc<Lineage>,
    transport: SharedTransport,
    tasks: Tasks,
    /// Raft's runtime. It owns every stream, because one that a reader dialed may carry heartbeats later.
    runtime: Handle,
    /// Set once Raft runs.
    pub(super) metrics: OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>,
    pub(super) timeouts: Arc<Timeouts>,
    pub(super) contact: Contact,
    pub(super) followers: Followers,
    /// Set while this server is a leader without a quorum and sends no heartbeats.
    pub(super) heartbeats_paused: AtomicBool,
    /// Set while this server is a leader without a quorum, also between those pauses.
    pub(super) lacks_quorum: AtomicBool,
    idle: Mutex<BTreeMap<(ServerId, String), Vec<Connection>>>,
    pub(super) address_overrides: AddressOverrides,
    not_before: Mutex<BTreeMap<String, Instant>>,
    /// The highest commit index sent to any server.
    pub(super) announced_commit: AtomicU64,
    /// No earlier entry is sent, because that would delay its purge.
    pub(super) replicated_from: AtomicU64,
}

impl Links {
    pub(super) fn new(
        directory: Arc<DataDirectory>,
        log: Log,
        lineage: Arc<Lineage>,
        transport: SharedTransport,
        tasks: Tasks,
        runtime: Handle,
        timeouts: Arc<Timeouts>,
    ) -> Arc<Self> {
        let own = directory.server_id();
        let idle = Mutex::default();
        Arc::new(Self {
            own,
            run: Executor::thread_rng().random(),
            directory,
            log,
            lineage,
            transport,
            tasks,
            runtime,
            metrics: OnceLock::new(),
            timeouts,
            contact: Contact::new(),
            followers: Followers::default(),
            heartbeats_paused: AtomicBool::new(false),
            lacks_quorum: AtomicBool::new(false),
            idle,
            address_overrides: AddressOverrides::default(),
            not_before: Mutex::default(),
            announced_commit: AtomicU64::new(0),
            replicated_from: AtomicU64::new(0),
        })
    }

    /// Builds an append message. Its commit index is recorded before sending, because the follower may then apply it
    /// and serve it to readers.
    fn append<'r>(
        &self,
        request: &'r AppendEntriesRequest<Types>,
        flags: AppendFlags,
        connection: &Connection,
    ) -> Request<'r> {
        if let Some(committed) = &request.leader_commit {
            self.announced_commit.fetch_max(committed.index(), Ordering::SeqCst);
        }

        let flags = AppendFlags { lacks_quorum: self.lacks_quorum.load(Ordering::Relaxed), ..flags };
        wire::append(request, flags, self.introduction(request.vote, connection))
    }

    /// The introduction for a request under `vote`, unless `connection` has had it.
    fn introduction(&self, vote: Vote, connection: &Connection) -> Option<Introduction> {
        (connection.introduced != Some(vote)).then(|| Introduction { run: self.run, history: self.lineage.history() })
    }

    /// The options of a ReadIndex round at this server.
    pub(super) fn read_index_option(&self) -> LinearizerOption {
        let sends_heartbeat = !self.heartbeats_paused.load(Ordering::Relaxed);
        LinearizerOption::new(Some(Duration::ZERO), sends_heartbeat).with_wait_timeout(self.timeouts.barrier())
    }

    /// The highest commit index that this server has sent. Local reads must not see less, because a follower may
    /// already have served it.
    pub(super) fn announced_commit(&self) -> u64 {
        self.announced_commit.load(Ordering::SeqCst)
    }

    fn release(&self, target: ServerId, connection: Connection) {
        if connection.usable() {
            let mut idle = self.idle.lock();
            let pooled = idle.entry((target, connection.address.clone())).or_default();
            pooled.retain(Connection::usable);
            if pooled.len() < IDLE_STREAMS {
                pooled.push(connection);
            }
        }
    }

    /// Returns a stream to the server whose Raft address is `stored`.
    async fn connect(self: &Arc<Self>, target: ServerId, stored: &str) -> Result<Connection, RpcError> {
        if target == self.own {
            return Err(unreachable("a server does not dial itself"));
        }
        let address = self.address_overrides.of(target, stored);
        {
            let mut idle = self.idle.lock();
            while let Some(connection) = idle.get_mut(&(target, address.clone())).and_then(Vec::pop) {
                if connection.usable() {
                    return Ok(connection);
                }
            }
        }
        if self.not_before.lock().get(&address).is_some_and(|until| Instant::now() < *until) {
            return Err(unreachable(format!("{address} is in dial backoff")));
        }
        let (sender, receiver) = oneshot::channel();
        let links = self.clone();
        // Dial in a separate task, so that a caller that times out leaves the stream for the next one. Otherwise no
        // dial might ever complete on a slow machine.
        spawn_on(&self.runtime, &self.tasks, async move {
            let outcome = links.dial(target, &address).await;
            if outcome.is_err() {
                links.address_overrides.tried(target, &address, false);
            }
            if let Err(Ok(connection)) = sender.send(outcome) {
                links.release(target, connection);
            }
        });
        receiver.await.unwrap_or_else(|_| Err(unreachable("this server is stopping")))
    }

    async fn dial(&self, target: ServerId, address: &str) -> Result<Connection, RpcError> {
        let dialled = timeout(DIAL_DEADLINE, self.transport.dial(address, ALPN_RAFT)).await;
        let failure = match dialled {
            Ok(Ok(stream)) => {
                self.not_before.lock().remove(address);
                return self.greet(target, address, stream).await;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no connection within {DIAL_DEADLINE:?}"),
        };
        self.not_before.lock().insert(address.to_owned(), Instant::now() + DIAL_BACKOFF);
        Err(unreachable(format!("cannot dial {address}: {failure}")))
    }

    async fn greet(
        &self,
        target: ServerId,
        address: &str,
        stream: lictor_runtime::Stream,
    ) -> Result<Connection, RpcError> {
        let (read, write) = tokio::io::split(stream);
        let mut source = FramedRead::new(read, wire::framing());
        let written = Arc::new(AtomicU64::new(0));
        let counter = written.clone();
        let write = InspectWriter::new(write, move |bytes: &[u8]| {
            counter.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        });
        let mut sink = FramedWrite::new(write, wire::framing());
        let (outgoing, mut to_send) = mpsc::channel::<Bytes>(PIPELINE);
        let (received, incoming) = mpsc::channel(2 * OWED_LIMIT);
        let tasks = self.tasks.child();
        tasks.spawn(async move {
            while let Some(frame) = to_send.recv().await {
                let mut sent = sink.feed(frame).await;
                while let (Ok(()), Ok(frame)) = (&sent, to_send.try_recv()) {
                    sent = sink.feed(frame).await;
                }
                if sent.is_err() || SinkExt::<Bytes>::flush(&mut sink).await.is_err() {
                    return;
                }
            }
        });
        tasks.spawn(async move {
            while let Some(Ok(frame)) = source.next().await {
                if received.send(frame.freeze()).await.is_err() {
                    return;
                }
            }
        });
        let mut connection = Connection {
            address: address.to_owned(),
            outgoing,
            incoming,
            owed: VecDeque::new(),
            written,
            introduced: None,
            broken: false,
            tasks,
        };
        let hello = Request::Hello {
            version: wire::VERSION,
            from: self.own.0.into(),
            to: target.0.into(),
            cluster: self.directory.cluster_id(),
            is_only_voter: Some(self.is_only_voter()),
        };
        connection.send(&hello).await?;
        // The peer replies to a hello only to reject it.
        connection.owed.clear();
        Ok(connection)
    }

    /// True while the membership is unknown too, which costs at most a second dial.
    fn is_only_voter(&self) -> bool {
        self.metrics.get().is_none_or(|metrics| {
            kinship::has_no_voter_but(metrics.borrow_watched().membership_config.membership(), self.own)
        })
    }

    /// Requests the read index from `leader`.
    pub(super) async fn read_index(
        self: &Arc<Self>,
        leader: ServerId,
        address: &str,
        limit: Duration,
    ) -> Result<Result<LogId, Option<ServerId>>, RpcError> {
        let call = async {
            let mut connection = self.connect(leader, address).await?;
            let reply = connection.call(&Request::ReadIndex, limit).await;
            self.address_overrides.tried(leader, &connection.address, reply.is_ok());
            self.release(leader, connection);
            match reply? {
                Reply::ReadIndex(position) => Ok(Ok(position.into())),
                Reply::NotLeader(other) => Ok(Err(other.map(|id| ServerId(id.into())))),
                _ => Err(broken("unexpected reply type")),
            }
        };
        timeout(limit, call).await.unwrap_or_else(|_| Err(unreachable(format!("no response within {limit:?}"))))
    }
}

/// The factory of peer clients.
pub(super) struct Dialler(pub Arc<Links>);

impl RaftNetworkFactory<Types> for Dialler {
    type Network = PeerClient;

    async fn new_client(&mut self, target: ServerId, node: &Server) -> PeerClient {
        PeerClient { links: self.0.clone(), target, address: node.address.clone(), connection: None }
    }
}

/// The Raft client for one server.
pub(super) struct PeerClient {
    links: Arc<Links>,
    target: ServerId,
    address: String,
    connection: Option<Connection>,
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.links.release(self.target, connection);
        }
    }
}

impl PeerClient {
    async fn connection(&mut self) -> Result<&mut Connection, RpcError> {
        let address = self.links.address_overrides.of(self.target, &self.address);
        let connection = match self.connection.take().filter(|it| it.usable() && it.address == address) {
            Some(connection) => connection,
            None => self.links.connect(self.target, &self.address).await?,
        };
        Ok(self.connection.insert(connection))
    }

    /// Sends the request that `build` makes for the current stream, and waits for its reply.
    async fn call<'r>(
        &mut self,
        build: impl FnOnce(&Connection) -> Request<'r>,
        limit: Duration,
    ) -> Result<Reply, RpcError> {
        let call = async {
            let connection = self.connection().await?;
            let request = build(connection);
            connection.call(&request, limit).await
        };
        let result = timeout(limit, call).await;
        self.tried(matches!(result, Ok(Ok(_))));
        result.unwrap_or_else(|_| Err(unreachable(format!("no response within {limit:?}"))))
    }

    /// Records whether the server responded on the current stream.
    fn tried(&self, responded: bool) {
        if let Some(connection) = &self.connection {
            self.links.address_overrides.tried(self.target, &connection.address, responded);
        }
    }

    async fn candidacy(&mut self, request: Request<'static>) -> Result<VoteResponse<Types>, RpcError> {
        match self.call(|_| request, self.links.timeouts.rpc()).await? {
            Reply::Vote { vote, granted, last } => {
                Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), granted))
            }
            _ => Err(broken("unexpected reply type")),
        }
    }

    /// Completes once there is a stream to the server.
    async fn until_connected(&mut self) {
        while self.connection().await.is_err() {
            tokio::time::sleep(REDIAL_INTERVAL).await;
        }
    }

    async fn send_snapshot(&mut self, vote: &Vote, snapshot: &SnapshotFile) -> Result<Vote, RpcError> {
        let length = snapshot.len();
        let links = self.links.clone();
        let connection = self.connection().await?;
        let introduction = links.introduction(*vote, connection);
        let begin = Request::SnapshotBegin { vote: vote.into(), length, introduction };
        match connection.call(&begin, CHUNK_DEADLINE).await? {
            Reply::SnapshotTaken => {}
            _ => return Err(broken("unexpected reply type")),
        }
        let mut sent = 0;
        loop {
            let chunk = snapshot.chunk(sent).map_err(broken)?;
            sent += chunk.len() as u64;
            let limit = if sent == length { INSTALL_DEADLINE } else { CHUNK_DEADLINE };
            let lacks_quorum = links.lacks_quorum.load(Ordering::Relaxed).then_some(true);
            let request = Request::SnapshotChunk { bytes: (&chunk[..]).into(), lacks_quorum };
            match connection.call_at_any_rate(&request, limit).await? {
                Reply::SnapshotTaken if sent < length => {}
                Reply::Snapshot(vote) => return Ok(vote.into()),
                _ => return Err(broken("unexpected reply type")),
            }
        }
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RpcError> {
        let links = self.links.clone();
        let reply = self
            .call(|connection| links.append(&rpc, AppendFlags::default(), connection), links.timeouts.rpc())
            .await?;

        reply
            .into_append_result(rpc.prev_log_id, wire::last_log_id(&rpc))
            .ok_or_else(|| broken("unexpected reply type"))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move { Ok(appends::replies(self, input)) })
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, _option: RPCOption) -> Result<VoteResponse<Types>, RpcError> {
        // The voters get a full election timeout, however long the fsync of the own vote took.
        self.links.contact.restart_timer();
        self.candidacy(Request::Vote((&rpc).into())).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, _option: RPCOption) -> Result<VoteResponse<Types>, RpcError> {
        self.candidacy(Request::PreVote((&rpc).into())).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut cancel = std::pin::pin!(cancel);
        let sent = tokio::select! {
            biased;
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(&vote, &snapshot.snapshot) => sent,
        };
        if sent.is_err() {
            // Close the stream, because the peer may be waiting for more chunks.
            self.connection = None;

            // Raft reads and verifies the entire snapshot before each attempt, so the next waits for the follower.
            // Meanwhile an open file would keep a replaced snapshot on the disk.
            drop(snapshot);
            tokio::select! {
                biased;
                closed = cancel => return Err(StreamingError::Closed(closed)),
                _either = timeout(REDIAL_LIMIT, self.until_connected()) => {}
            }
        }
        Ok(SnapshotResponse::new(sent?))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        match self.call(|_| wire::transfer(&request), self.links.timeouts.rpc()).await? {
            Reply::TransferLeader { accepted: true } => Ok(Ok(())),
            Reply::TransferLeader { accepted: false } => {
                let expected = request.last_log_id().copied();
                Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual: None }))
            }
            _ => Err(broken("unexpected reply type")),
        }
    }
}
