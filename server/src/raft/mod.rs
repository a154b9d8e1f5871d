//! Consensus: the servers of a datacenter agree on one order of envelopes and apply them to the state.
//!
//! ```text
//!  propose ──> proposer ── one entry per batch ──> raft ──> log ── one fsync per batch ──> disk
//!                  ^                                │ │
//!                  └───── outcomes ── StateMachine <┘ └──> network ── pipelined, raft/1 ──> other servers
//! ```
//!
//! Invariants
//! - Nothing outside this module names the library that implements raft.
//! - This module knows no tables: an envelope is bytes, and only [`StateMachine`] reads it.
//! - A successful [`Consensus::propose`] is durable on a quorum.
//! - Every queue and every wait has a limit.

mod address_overrides;
mod batch;
mod codec;
mod compaction;
mod contact;
mod data_directory;
mod disk_pacing;
mod election;
mod error;
mod executor;
mod fork;
mod full_disk;
mod history;
mod kinship;
mod lineage;
mod log;
mod membership;
mod network;
mod proposer;
mod reads;
mod recover;
mod serve;
mod settings;
mod snapshot;
mod state_machine;
mod status;
#[cfg(test)]
mod tests;
mod threads;
mod throttle;
mod timeouts;
mod types;
mod wire;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lictor_config::RaftLog;
use lictor_runtime::transport::SharedTransport;
use lictor_runtime::{Bug, PeerIdentity, Stream, Tasks};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftMetrics, ServerState};
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use data_directory::{DataDirectory, DataDirectoryError};
pub use error::{InitializeError, MembershipError, ProposeError, ReadError, StartError};
pub use executor::seed_randomness;
pub use log::{LogError, LogOptions};
pub use membership::{FormerVoters, Member, Membership};
pub use recover::{Holding, RecoverError, Survivor};
pub use serve::ServeError;
pub use settings::{Drive, Settings};
pub use state_machine::{SnapshotView, StateMachine};
pub use status::{Leader, Role, RoleCounters, ServerProgress, Status};
pub use types::{Server, ServerId, ServerIdError};

use compaction::Compactor;
use election::ElectionTimer;
use lineage::Lineage;
use log::{Log, LogStore};
use network::{Dialler, Links};
use proposer::Proposal;
use reads::{Reads, Waiter};
use serve::Service;
use snapshot::SnapshotStore;
use state_machine::Applier;
use threads::Threads;
use throttle::Throttle;
use timeouts::Timeouts;
use types::{LogId, Types};

/// The log target at which the library reports failed heartbeats. Subscribers should drop its
/// warnings: this module logs an unreachable peer once, with the cause.
pub const HEARTBEAT_LOG_TARGET: &str = "openraft::core::heartbeat::failure_log";

/// The maximum number of readers queued for the next read barrier.
const READ_QUEUE: usize = 16_384;
/// The upper bound of the entry size setting: an entry must fit in a network frame.
const ENTRY_LIMIT: usize = 16 << 20;
/// Stopping takes at most this long.
const STOP_DEADLINE: Duration = Duration::from_secs(5);

/// What consensus needs from outside.
pub struct Dependencies {
    /// The data directory.
    pub directory: Arc<DataDirectory>,
    /// How other servers are reached.
    pub transport: SharedTransport,
    /// The replicated state.
    pub machine: Arc<dyn StateMachine>,
    /// The owner of the tasks.
    pub tasks: Tasks,
    /// Counters of Raft role transitions.
    pub roles: RoleCounters,
}

/// A handle to this server's Raft node. Clones share it.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    id: ServerId,
    settings: Settings,
    raft: Raft<Types, Applier>,
    metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    log: Log,
    links: Arc<Links>,
    service: Arc<Service>,
    leader: watch::Receiver<Option<Leader>>,
    applied: watch::Receiver<Option<LogId>>,
    fatal: watch::Receiver<Option<String>>,
    proposals: mpsc::Sender<Proposal>,
    waiters: mpsc::Sender<Waiter>,
    /// Set during a leadership transfer, when the lease must not be used.
    transferring: watch::Sender<Option<Instant>>,
    /// Shared by the membership changes in progress, so that none is mistaken for an interrupted one.
    changes: RwLock<()>,
    compaction: watch::Sender<RaftLog>,
    /// Set on a leader whose quorum needs a follower with a full disk.
    quorum_lacks_space: AtomicBool,
    threads: Threads,
    tasks: Tasks,
}

impl Consensus {
    /// Recovers the data directory and starts the Raft node.
    ///
    /// # Errors
    /// The log or the latest snapshot is damaged or cannot be read; the error says where and what to do.
    #[expect(clippy::too_many_lines, reason = "the order in which the parts start is readable in one place")]
    pub async fn start(settings: Settings, dependencies: Dependencies) -> Result<Self, StartError> {
        let Dependencies { directory, transport, machine, tasks, roles } = dependencies;
        let tasks = tasks.child();
        let id = directory.server_id();
        if settings.entry_bytes > ENTRY_LIMIT || settings.entry_bytes <= batch::OVERHEAD {
            let why = format!("an entry may take up to {ENTRY_LIMIT} bytes, not {}", settings.entry_bytes);
            return Err(StartError::Settings(why));
        }
        let (log, flusher) = Log::open(directory.fs(), &directory.log(), settings.log)?;
        let voted_before = log.vote().is_some();
        match settings.drive {
            Drive::Threads => flusher.drive_on_thread().map_err(StartError::Thread)?,
            Drive::Tasks => tasks.spawn(flusher.drive_in_task()),
        }
        let snapshots = SnapshotStore::open(directory.fs(), directory.snapshots()).map_err(StartError::Snapshot)?;
        let (progress, applied) = watch::channel(None);
        let lineage = Arc::new(Lineage::open(log.clone()).map_err(|error| StartError::Raft(error.to_string()))?);
        let applier = Applier::new(machine, snapshots.clone(), lineage.clone(), settings.drive, progress);
        let config = Arc::new(settings.raft().validate().map_err(|error| StartError::Settings(error.to_string()))?);
        let timeouts = Arc::new(Timeouts::new(&settings));
        let store = LogStore::new(log.clone(), lineage.clone(), timeouts.clone());
        let threads = Threads::start(settings.drive).map_err(StartError::Thread)?;
        let links = Links::new(
            directory.clone(),
            log.clone(),
            lineage.clone(),
            transport,
            tasks.clone(),
            threads.handle.clone(),
            timeouts,
        );
        let dialler = Dialler(links.clone());
        let built = threads.run(async move {
            let raft = Raft::build(id, config, dialler, store, applier).await.map_err(|error| error.to_string())?;
            lineage.read_log().map_err(|error| error.to_string())?;
            raft.run();
            Ok(raft)
        });
        let raft = built.await.map_err(StartError::Thread)?.map_err(StartError::Raft)?;
        links.metrics.get_or_init(|| raft.metrics());

        // Before the restart, this server may have granted a lease that is still running. It does not vote until that
        // lease has certainly expired, and the election timeout is longer still.
        let wait = if voted_before { settings.lease() } else { Duration::ZERO };
        let reverted = watch::Sender::new(None);
        links.contact.restart_timer();
        // The caller's runtime polls the sockets that heartbeats arrive on, so the timer must stall when it does.
        tasks.spawn(
            ElectionTimer {
                own: id,
                raft: raft.clone(),
                log: log.clone(),
                links: links.clone(),
                reverted: reverted.subscribe(),
            }
            .run(),
        );
        let throttle = Throttle::default();
        let service = Arc::new(Service {
            raft: raft.clone(),
            metrics: raft.metrics(),
            directory,
            log: log.clone(),
            throttle: throttle.clone(),
            snapshots: snapshots.clone(),
            drive: settings.drive,
            links: links.clone(),
            heartbeat: settings.heartbeat(),
            reverted,
            only_voters: kinship::OnlyVoters::default(),
            forks: fork::Forks::default(),
            votes_from: Instant::now() + wait,
            next_incoming: AtomicU64::new(0),
        });
        let (leader_sender, leader) = watch::channel(None);
        let (fatal_sender, fatal) = watch::channel(None);
        let reverted = service.reverted.subscribe();
        let watch_leader =
            status::watch_leader(raft.clone(), log.clone(), reverted, leader_sender, fatal_sender, roles);
        threads::spawn_on(&threads.handle, &tasks, watch_leader);
        // Batches form on the caller's runtime, after the requests that are ready there. Raft's thread would wake for
        // the first request and send it alone.
        let (proposals, waiting) = mpsc::channel(settings.proposal_queue);
        tasks.spawn(proposer::run(raft.clone(), waiting, throttle.clone(), settings.entry_bytes, settings.deadline));
        let (waiters, waiting) = mpsc::channel(READ_QUEUE);
        let reads = Reads {
            own: id,
            raft: raft.clone(),
            links: links.clone(),
            leader: leader.clone(),
            applied: applied.clone(),
            deadline: settings.deadline,
        };
        tasks.spawn(reads.run(waiting));
        let compaction = watch::Sender::new(settings.kept_short);
        let compactor = Compactor {
            raft: raft.clone(),
            log: log.clone(),
            segment_bytes: settings.log.segment_bytes,
            snapshots,
            links: links.clone(),
            throttle,
            settings: compaction.subscribe(),
        };
        threads::spawn_on(&threads.handle, &tasks, compactor.run());
        let metrics = raft.metrics();
        let transferring = watch::Sender::new(None);
        let consensus = Self {
            inner: Arc::new(Inner {
                id,
                settings,
                raft,
                metrics,
                log,
                links,
                service,
                leader,
                applied,
                fatal,
                proposals,
                waiters,
                transferring,
                changes: RwLock::new(()),
                compaction,
                quorum_lacks_space: AtomicBool::new(false),
                threads,
                tasks,
            }),
        };
        let inner = &consensus.inner;
        threads::spawn_on(&inner.threads.handle, &inner.tasks, full_disk::watch(Arc::downgrade(inner)));
        Ok(consensus)
    }

    /// Serves an accepted `raft/1` stream until the peer closes it.
    ///
    /// # Errors
    /// `identity` is not a server, or the other side breaks the protocol or the stream.
    pub async fn serve(&self, identity: &PeerIdentity, stream: Stream) -> Result<(), ServeError> {
        // Defense in depth: the listener has already checked, but a mesh certificate must never reach Raft.
        if *identity != PeerIdentity::Server {
            return Err(ServeError::Refused("the peer is not a server, and only servers may use Raft".to_owned()));
        }
        let service = Arc::clone(&self.inner.service);
        self.inner.threads.run(async move { service.serve(stream).await }).await?
    }

    /// Commits and applies `envelope`, and returns its outcome.
    ///
    /// # Errors
    /// See [`ProposeError`]. Only [`ProposeError::Unavailable`] leaves open whether it was applied.
    pub async fn propose(&self, envelope: Vec<u8>) -> Result<Vec<u8>, ProposeError> {
        self.propose_unless(None, envelope).await
    }

    /// Like [`Self::propose`]. If `withdrawn` is cancelled before the envelope is appended, it never is, and the error
    /// is [`ProposeError::NotLeader`]. So it precedes in the log whatever is proposed after the cancellation.
    pub(crate) async fn propose_unless(
        &self,
        withdrawn: Option<CancellationToken>,
        envelope: Vec<u8>,
    ) -> Result<Vec<u8>, ProposeError> {
        let inner = &*self.inner;
        self.check_proposal(&envelope)?;

        let (reply, outcome) = oneshot::channel();
        inner.proposals.try_send(Proposal { envelope, withdrawn, reply }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded { limit: inner.settings.proposal_queue },
            mpsc::error::TrySendError::Closed(_) => ProposeError::Fatal("this server is stopping".to_owned()),
        })?;

        match tokio::time::timeout(inner.settings.deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => {
                Err(ProposeError::Unavailable("this server stopped before the write was confirmed".to_owned()))
            }
            Err(_) => Err(ProposeError::Unavailable("the write was not confirmed in time".to_owned())),
        }
    }

    /// Rejects what cannot be committed now. Nothing has been queued then, so the outcome is certain.
    fn check_proposal(&self, envelope: &[u8]) -> Result<(), ProposeError> {
        let inner = &*self.inner;

        let limit = inner.settings.entry_bytes - batch::OVERHEAD;
        if envelope.len() > limit {
            return Err(ProposeError::TooLarge { bytes: envelope.len(), limit });
        }

        if let Some(reason) = &*inner.fatal.borrow() {
            return Err(ProposeError::Fatal(reason.clone()));
        }

        let leader = inner.leader.borrow();
        if leader.as_ref().is_none_or(|leader| leader.id != inner.id) {
            return Err(ProposeError::NotLeader(leader.clone()));
        }
        if inner.log.is_full() || inner.quorum_lacks_space.load(Ordering::Relaxed) {
            return Err(ProposeError::NoSpace);
        }

        Ok(())
    }

    /// The length and capacity of the proposal queue.
    pub fn queue(&self) -> (usize, usize) {
        let capacity = self.inner.proposals.max_capacity();
        (capacity - self.inner.proposals.capacity(), capacity)
    }

    /// Returns once this server has applied everything committed before the call, so that a subsequent read is
    /// linearizable. Works on every server. Concurrent callers share one ReadIndex request, and each returns within two
    /// deadlines.
    ///
    /// # Errors
    /// No leader is known, or it did not confirm its leadership in time.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        let inner = &*self.inner;
        if Bug::ReadWithoutQuorum.is_injected() {
            return Ok(());
        }
        if let Some(why) = &*inner.fatal.borrow() {
            return Err(ReadError::Fatal(why.clone()));
        }
        let (waiter, outcome) = oneshot::channel();
        inner.waiters.try_send(waiter).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadError::Overloaded { limit: READ_QUEUE },
            mpsc::error::TrySendError::Closed(_) => ReadError::Fatal("this server is stopping".to_owned()),
        })?;
        outcome.await.unwrap_or_else(|_| Err(ReadError::Fatal("this server is stopping".to_owned())))
    }

    /// Whether this server holds the leader lease, so that its state is current. This needs no RPC, but assumes that
    /// clock rates differ by at most 10%.
    pub fn lease_valid(&self) -> bool {
        self.lease_valid_with(*self.inner.applied.borrow())
    }

    /// Like `lease_valid`, for a given applied position.
    fn lease_valid_with(&self, applied: Option<LogId>) -> bool {
        let inner = &*self.inner;
        let metrics = inner.metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return false;
        }
        if Bug::ReadWithoutQuorum.is_injected() {
            return true;
        }
        if inner.transferring.borrow().is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let mut lease = inner.settings.read_lease();
        if Bug::LeaseTooLong.is_injected() {
            lease *= 20;
        }
        let configs = metrics.membership_config.membership().get_joint_config();
        let votes = configs.iter().any(|voters| voters.contains(&inner.id));
        let confirmed = status::has_quorum_within(inner.id, &metrics, lease);
        // Until it applies an entry of its own term, a new leader may lack writes that its predecessor acknowledged.
        let term_applied = applied.is_some_and(|applied| *applied.committed_leader_id() == metrics.vote.leader_id);
        confirmed && term_applied && votes
    }

    /// For reads in default mode on the leader: returns at once under the lease, and after a barrier without it.
    ///
    /// # Errors
    /// This server is not the leader, or could not confirm its leadership.
    pub async fn lease_read(&self) -> Result<(), ReadError> {
        if self.lease_valid() {
            return self.applied_what_others_know().await;
        }
        let leader = self.inner.leader.borrow().clone();
        if leader.as_ref().is_none_or(|leader| leader.id != self.inner.id) {
            return Err(ReadError::NotLeader(leader));
        }
        self.read_barrier().await
    }

    /// Waits until this server has applied the commit index that it sent to followers. A follower may apply it sooner
    /// and serve it, and a later read here must not see less.
    async fn applied_what_others_know(&self) -> Result<(), ReadError> {
        let announced = self.inner.links.announced_commit();
        let has =
            |applied: &Option<LogId>| announced == 0 || applied.is_some_and(|applied| applied.index() >= announced);
        if has(&self.inner.applied.borrow()) {
            return Ok(());
        }
        let mut applied = self.inner.applied.clone();
        match tokio::time::timeout(self.inner.settings.deadline, applied.wait_for(has)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Fatal("this server is stopping".to_owned())),
            Err(_) => Err(ReadError::Unavailable("timed out applying committed entries".to_owned())),
        }
    }

    /// Applies new snapshot and log compaction settings.
    pub fn keep_log_short(&self, by: RaftLog) {
        self.inner.compaction.send_replace(by);
    }

    /// The identity of this server.
    pub fn id(&self) -> ServerId {
        self.inner.id
    }

    /// Becomes `Some` after a fatal error such as a disk failure. The process must exit. Acknowledged writes are
    /// retained.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.inner.fatal.clone()
    }

    /// Shuts Raft down. Acknowledged writes are durable, and pending ones are abandoned.
    pub async fn shutdown(&self) {
        let inner = &*self.inner;
        let stopped = async {
            if inner.raft.shutdown().await.is_err() {
                tracing::warn!("raft did not stop cleanly");
            }
            inner.log.close();
            inner.log.ended().await;
        };
        if tokio::time::timeout(STOP_DEADLINE, stopped).await.is_err() {
            tracing::warn!("raft did not stop within {STOP_DEADLINE:?}");
        }
        if !inner.tasks.stop(STOP_DEADLINE).await {
            tracing::warn!("Raft tasks did not stop within {STOP_DEADLINE:?}");
        }
        inner.threads.stop();
    }
}
