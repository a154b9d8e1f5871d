//! The errors that the Raft module returns to its callers.

use std::io;

use thiserror::Error;

use super::Leader;
use super::log::LogError;

fn who_does(leader: Option<&Leader>) -> String {
    match leader {
        Some(leader) => format!(": the leader is {} at {}", leader.name, leader.address),
        None => " and knows of no leader".to_owned(),
    }
}

/// Consensus cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshots cannot be used.
    #[error("cannot read the snapshots: {0}")]
    Snapshot(#[source] io::Error),
    /// A thread cannot be spawned.
    #[error("failed to start a Raft thread: {0}")]
    Thread(#[source] io::Error),
    /// The settings are invalid.
    #[error("invalid Raft settings: {0}")]
    Settings(String),
    /// The data on disk is inconsistent.
    #[error("failed to recover Raft state: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether durable data is corrupt. The server must not vote with what remains.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Log(LogError::Corrupt { .. } | LogError::Missing { .. }) => true,
            Self::Snapshot(error) => error.kind() == io::ErrorKind::InvalidData,
            Self::Log(_) | Self::Thread(_) | Self::Settings(_) | Self::Raft(_) => false,
        }
    }
}

/// A proposal failed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// This server is not the leader. The proposal was not applied.
    #[error("this server is not the leader{}", who_does(.0.as_ref()))]
    NotLeader(Option<Leader>),
    /// It was not confirmed. It may have been applied or may still be: try again with the same request id.
    #[error("{0}: try again with the same request id")]
    Unavailable(String),
    /// The proposal queue is full. The proposal was not applied.
    #[error("{limit} writes are already queued: try again later")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// The disk is full. It was not applied.
    #[error("the disk of the leader is full, or that of a server in its quorum: free up space in the data directory")]
    NoSpace,
    /// The envelope does not fit an entry. It was not applied.
    #[error("the write takes {bytes} bytes; at most {limit} are allowed")]
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// Raft has stopped on this server.
    #[error("fatal Raft error: {0}")]
    Fatal(String),
}

/// A linearizable read failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// No leader is known, or the read must run on the leader and this server is not it.
    #[error("this server is not the leader{}", who_does(.0.as_ref()))]
    NotLeader(Option<Leader>),
    /// Leadership was not confirmed in time.
    #[error("{0}")]
    Unavailable(String),
    /// The read queue is full.
    #[error("{limit} reads are already queued: try again later")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// Raft has stopped on this server.
    #[error("fatal Raft error: {0}")]
    Fatal(String),
}

/// Bootstrapping a cluster failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InitializeError {
    /// This server belongs to one already.
    #[error("this server belongs to a cluster already")]
    AlreadyInitialized,
    /// It would not be a member itself.
    #[error("the members of a new cluster must include the server that makes it")]
    NotAMember,
    /// Raft has stopped on this server.
    #[error("fatal Raft error: {0}")]
    Fatal(String),
}

/// A membership change failed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// This server is not the leader.
    #[error("this server is not the leader{}", who_does(.0.as_ref()))]
    NotLeader(Option<Leader>),
    /// Another change is in progress.
    #[error("another Raft membership change is in progress: try again when it completes")]
    InProgress,
    /// The change is invalid for the current membership.
    #[error("the change was refused: {0}")]
    Refused(String),
    /// The change was not confirmed. Check the membership before retrying.
    #[error("{0}")]
    Unavailable(String),
    /// Raft has stopped on this server.
    #[error("fatal Raft error: {0}")]
    Fatal(String),
}
