//! Recovery of a lost quorum: by `lictor operator recover`, or by Consul's `raft/peers.json` at the next start.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lictor_runtime::fs::{Fs, Open, RealFs, read_all};
use lictor_runtime::{Clock, Rng};
use lictor_types::{Command, Envelope, Timestamp, encoding};
use serde::Deserialize;

use crate::raft::{DataDirectory, DataDirectoryError, Holding, RecoverError, Server, ServerId, Survivor};
use crate::recovery_log::{self, RECORD, Recovery};

/// Consul's recovery file, in the Raft directory.
const PEERS_FILE: &str = "peers.json";
/// The file's name after it has been applied.
const PEERS_USED: &str = "peers.json.used";

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DataDirectoryError),
    /// The Raft data cannot be used.
    #[error("{path}: {source}", path = .path.display())]
    Holding {
        /// The directory.
        path: PathBuf,
        /// Why.
        source: RecoverError,
    },
    /// The recovery log cannot be written, so nothing was changed.
    #[error("{path}: {source}; nothing was changed", path = .path.display())]
    Record {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The server is still running.
    #[error("{0} is used by another process: stop its server first")]
    Running(PathBuf),
    /// The directory holds no server data.
    #[error("{0} is not the data directory of a server: give the -data-dir of its agent")]
    NoServer(PathBuf),
    /// `peers.json` cannot be used.
    #[error("{path}: {why}", path = .path.display())]
    Peers {
        /// The file.
        path: PathBuf,
        /// Why.
        why: String,
    },
}

/// A stopped server. Holds the data directory's lock, so the server cannot start meanwhile.
pub struct StoppedServer {
    path: PathBuf,
    survivor: Survivor,
    _directory: DataDirectory,
}

impl StoppedServer {
    /// Opens the data directory of an agent.
    ///
    /// # Errors
    /// The server is running, or its data is missing or corrupt.
    pub fn open(data_dir: &Path, rng: &dyn Rng) -> Result<Self, RecoveryError> {
        let path = data_dir.join("raft");
        let fs = RealFs;
        if !fs.list(&path).is_ok_and(|names| names.iter().any(|name| name == "server.meta")) {
            return Err(RecoveryError::NoServer(data_dir.to_owned()));
        }
        let directory = DataDirectory::open(Arc::new(fs), &path, rng).map_err(|error| match error {
            DataDirectoryError::InUse { .. } => RecoveryError::Running(data_dir.to_owned()),
            other => other.into(),
        })?;
        let holding = |source| RecoveryError::Holding { path: data_dir.to_owned(), source };
        let survivor = Survivor::of(&directory).map_err(holding)?;
        Ok(Self { path: data_dir.to_owned(), survivor, _directory: directory })
    }

    /// A summary of its Raft data.
    pub fn holding(&self) -> &Holding {
        &self.survivor.holding
    }

    /// Makes this server the only voter. All former peers must rejoin as new servers. The action, its time and its
    /// author are appended to the recovery log.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn become_the_only_voter(self, by: &str, clock: &dyn Clock, rng: &dyn Rng) -> Result<(), RecoveryError> {
        let own = self.survivor.holding.id;
        let all = self.survivor.known_servers();
        let voters: BTreeMap<_, _> =
            all.iter().filter(|it| it.id == own).map(|it| (it.id, it.server.clone())).collect();
        let gone: Vec<ServerId> = all.iter().map(|it| it.id).filter(|id| *id != own).collect();
        let envelopes = removals(&gone, clock, rng);
        let Self { path, survivor, _directory } = self;
        let record = Recovery::begun(by, &survivor.holding, voters.iter(), &gone, clock);
        recorded(&record, &RealFs, &path, || survivor.recover(voters, BTreeMap::new(), &envelopes))
    }
}

/// Runs `recover`, with a recovery log entry before and after.
fn recorded(
    record: &Recovery,
    fs: &dyn Fs,
    data_dir: &Path,
    recover: impl FnOnce() -> Result<(), RecoverError>,
) -> Result<(), RecoveryError> {
    let unwritten = |source| RecoveryError::Record { path: data_dir.join(RECORD), source };
    let recovered = record.around(fs, data_dir, recover).map_err(unwritten)?;
    recovered.map_err(|source| RecoveryError::Holding { path: data_dir.to_owned(), source })
}

/// Builds the commands that ban the lost servers. If they returned, they could form a quorum of the old configuration.
fn removals(gone: &[ServerId], clock: &dyn Clock, rng: &dyn Rng) -> Vec<Vec<u8>> {
    let removal = |id: &ServerId| {
        let mut request_id = [0; 16];
        rng.fill(&mut request_id);
        let command = Command::ServerRemoved(id.to_string());
        encoding::encode(&Envelope { request_id, leader_time: Timestamp::from(clock.now()), command, ahead: None })
    };
    gone.iter().map(removal).collect()
}

#[derive(Deserialize)]
struct Peer {
    id: String,
    address: String,
    #[serde(default)]
    non_voter: bool,
}

/// Applies `peers.json` if it exists, and logs the most recent recovery, if any.
///
/// # Errors
/// The file or the Raft data cannot be used. The server must not start.
pub(crate) fn at_the_start(
    directory: &DataDirectory,
    fs: &dyn Fs,
    data_dir: &Path,
    clock: &dyn Clock,
    rng: &dyn Rng,
) -> Result<(), RecoveryError> {
    by_peers_file(directory, fs, data_dir, clock, rng)?;
    if let Some(Recovery { time, by, state, removed, .. }) = recovery_log::last(fs, data_dir) {
        let removed = removed.len();
        tracing::info!(%time, %by, %state, removed, "this server was recovered after the loss of a quorum");
    }
    Ok(())
}

/// Applies `peers.json` if it exists, then renames it.
///
/// # Errors
/// The file or the Raft data cannot be used. The server must not start.
fn by_peers_file(
    directory: &DataDirectory,
    fs: &dyn Fs,
    data_dir: &Path,
    clock: &dyn Clock,
    rng: &dyn Rng,
) -> Result<(), RecoveryError> {
    let path = &*data_dir.join("raft");
    let file = path.join(PEERS_FILE);
    let bytes = match fs.open(&file, Open::Existing).and_then(|opened| read_all(&*opened)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(RecoveryError::Peers { path: file, why: error.to_string() }),
    };
    let wrong = |why: String| RecoveryError::Peers { path: file.clone(), why };
    let holding = |source| RecoveryError::Holding { path: path.to_owned(), source };
    let survivor = Survivor::of(directory).map_err(holding)?;
    let known = survivor.known_servers();
    let (mut voters, mut learners) = (BTreeMap::new(), BTreeMap::new());
    for peer in parse(&bytes).map_err(wrong)? {
        let id: ServerId = peer.id.parse().map_err(|error| wrong(format!("{error}")))?;
        let name = known.iter().find(|it| it.id == id).map_or(peer.id, |it| it.server.name.clone());
        let list = if peer.non_voter { &mut learners } else { &mut voters };
        list.insert(id, Server { name, address: peer.address });
    }
    let is_retained = |id: &ServerId| voters.contains_key(id) || learners.contains_key(id);
    let gone: Vec<ServerId> = known.iter().map(|it| it.id).filter(|id| !is_retained(id)).collect();
    tracing::warn!(file = %file.display(), voters = voters.len(), gone = gone.len(), "recovering raft with the peers of this file");
    let envelopes = removals(&gone, clock, rng);
    let record = Recovery::begun("peers.json, at the start", &survivor.holding, voters.iter(), &gone, clock);
    recorded(&record, fs, data_dir, || survivor.recover(voters, learners, &envelopes))?;
    let aside = fs.rename(&file, &path.join(PEERS_USED)).and_then(|()| fs.sync_dir(path));
    aside.map_err(|error| RecoveryError::Peers { path: file, why: error.to_string() })
}

fn parse(bytes: &[u8]) -> Result<Vec<Peer>, String> {
    let right = "write [{\"id\": \"<raft id>\", \"address\": \"<host:port>\", \"non_voter\": false}]";
    let peers: Vec<Peer> = serde_json::from_slice(bytes).map_err(|error| format!("{error}: {right}"))?;
    if peers.iter().all(|peer| peer.non_voter) {
        return Err(format!("it lists no voter: {right}"));
    }
    Ok(peers)
}
