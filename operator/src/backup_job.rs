//! The process in a backup Job: moves one snapshot between the servers and a store.
//!
//! A snapshot is spooled to a file and verified before it goes on, so neither side ever gets a corrupt one. The process
//! does one thing at a time, so it uses blocking file I/O.

mod http;
mod pod_identity;
mod s3;
mod servers;
mod store;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod web_identity;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use lictor_runtime::{Clock, SystemClock};
use sha2::{Digest, Sha256};

use self::store::Store;
use self::task::{
    Action, CA_DIRECTORY, CA_KEY, Problem, Reason, Report, SPOOL_DIRECTORY, Servers, SnapshotRef, TASK_VARIABLE, Task,
    VOLUME_DIRECTORY,
};
use crate::k8s::time::whole_second;

/// Where the kubelet reads the termination message.
const TERMINATION_LOG: &str = "/dev/termination-log";
/// The kubelet truncates a longer termination message.
const REPORT_BYTES_MAX: usize = 4096;
/// The size of one read from a file.
const CHUNK_BYTES: usize = 256 * 1024;
/// Attempts of a request that fails for a reason that may pass. The backoff between them doubles.
const ATTEMPTS: u32 = 4;

/// What a valid snapshot file says about itself.
#[derive(Clone, Debug)]
pub struct SnapshotInfo {
    index: u64,
    seal_key_id: Option<String>,
}

impl SnapshotInfo {
    /// `seal_key_id` is `None` for a snapshot of Consul.
    pub fn new(index: u64, seal_key_id: Option<String>) -> Self {
        Self { index, seal_key_id }
    }
}

/// The worker's dependencies.
struct Worker<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    inspect: fn(&Path) -> Result<SnapshotInfo, String>,
    clock: &'a dyn Clock,
    volume: PathBuf,
    /// The file that holds the snapshot on its way.
    spool: PathBuf,
    ca_file: PathBuf,
    /// The pause before the second attempt of a request.
    backoff: Duration,
}

/// A failed attempt.
enum Fault {
    Transient(Problem),
    Permanent(Problem),
}

/// Runs the task in this pod's environment, and writes the result to its termination message. `inspect` verifies a
/// snapshot file. Returns a line for the log.
///
/// # Errors
/// The task failed, or this is not the pod of a backup Job.
pub async fn backup_job(inspect: fn(&Path) -> Result<SnapshotInfo, String>) -> Result<String, String> {
    let task = std::env::var(TASK_VARIABLE)
        .map_err(|_| format!("{TASK_VARIABLE} is not set: only the operator's Jobs run this command"))?;
    let task: Task = serde_json::from_str(&task).map_err(|error| format!("invalid {TASK_VARIABLE}: {error}"))?;
    let worker = Worker {
        variable: &|name| std::env::var(name).ok(),
        inspect,
        clock: &SystemClock,
        volume: VOLUME_DIRECTORY.into(),
        spool: Path::new(SPOOL_DIRECTORY).join("snapshot"),
        ca_file: Path::new(CA_DIRECTORY).join(CA_KEY),
        backoff: Duration::from_secs(2),
    };
    let result = worker.run(&task).await;
    let line = match &result {
        Ok(report) => Ok([&[format!("{} {}: done", task.action.verb(), report.key)], &report.left_out[..]].concat()),
        Err(Problem { reason, message }) => Err(format!("{}: {message}", reason.as_str())),
    };
    let written = std::fs::write(TERMINATION_LOG, encode(result));
    let lines = line?;
    written.map_err(|error| format!("failed to write {TERMINATION_LOG}: {error}"))?;
    Ok(lines.join("\n"))
}

/// Encodes the result, and shortens it until it fits a termination message.
fn encode(mut result: Result<Report, Problem>) -> String {
    loop {
        let encoded = serde_json::json!(result).to_string();
        match &mut result {
            _ if encoded.len() <= REPORT_BYTES_MAX => return encoded,
            Ok(Report { left_out, .. }) if left_out.len() > 1 => {
                left_out.truncate(left_out.len() - 2);
                left_out.push("more, which the leader has logged".to_owned());
            }
            Ok(_) => return encoded,
            Err(Problem { message, .. }) => *message = message.chars().take(message.chars().count() / 2).collect(),
        }
    }
}

impl Worker<'_> {
    async fn run(&self, task: &Task) -> Result<Report, Problem> {
        let store = Store::open(self, &task.store).await?;
        let unchanged = |problem: Problem| Problem { message: problem.message + "; nothing was changed", ..problem };
        match &task.action {
            Action::Save { servers, datacenter } => self.save(&store, servers, datacenter).await,
            Action::Verify(snapshot) => self.fetch(&store, snapshot).await.map_err(unchanged),
            Action::Restore { servers, snapshot } => {
                let report = self.fetch(&store, snapshot).await.map_err(unchanged)?;
                let left_out = servers::restore(self, servers, report.seal_key_id.is_none()).await?;
                Ok(Report { left_out, ..report })
            }
            Action::Delete { key } => {
                self.retry(async || store.delete(key).await).await?;
                Ok(Report { key: key.clone(), ..Report::default() })
            }
        }
    }

    async fn save(&self, store: &Store, servers: &Servers, datacenter: &str) -> Result<Report, Problem> {
        servers::save(self, servers).await?;
        let trust_domain = servers::trust_domain(self, servers).await;
        let mut report = Report { trust_domain, ..self.verify("the servers' snapshot")? };
        let time = whole_second(self.clock.now()).strftime("%Y%m%dT%H%M%SZ").to_string();
        report.key = format!("{datacenter}-{time}-{}.snap", report.index);
        let key = &report.key;
        self.retry(async || store.put(key, &self.spool).await).await?;
        let read = self.retry(async || store.get(key, &self.spool).await).await;
        let mut problem = match read.and_then(|()| digest(&self.spool).map_err(spool_error)) {
            Ok((_, sha256)) if sha256 == report.sha256 => return Ok(report),
            Ok(_) => {
                Problem::new(Reason::Corrupt, format!("the store returned other bytes for {key} than it was given"))
            }
            Err(problem) => problem,
        };
        // No ConsulBackup will name this file, so retention would never delete it.
        if store.delete(key).await.is_err() {
            problem.message.push_str("; delete the unverified file by hand");
        }
        Err(problem)
    }

    /// Downloads a snapshot to the spool and checks that the target can restore it.
    async fn fetch(&self, store: &Store, snapshot: &SnapshotRef) -> Result<Report, Problem> {
        let key = &snapshot.key;
        self.retry(async || store.get(key, &self.spool).await).await?;
        let report = Report { key: key.clone(), ..self.verify(key)? };
        if let Some(recorded) = snapshot.sha256.as_ref().filter(|recorded| **recorded != report.sha256) {
            let message = format!("{key} has the SHA-256 {}, but its ConsulBackup recorded {recorded}", report.sha256);
            return Err(Problem::new(Reason::Corrupt, message));
        }
        let Some(needed) = report.seal_key_id.as_ref().filter(|id| snapshot.seal_key_id.as_ref() != Some(*id)) else {
            return Ok(report);
        };
        let actual = snapshot.seal_key_id.as_ref().map_or_else(|| "none".to_owned(), |id| format!("the key {id}"));
        let message = format!(
            "{key} needs the seal key {needed}, but this datacenter has {actual}: only a new datacenter with that key \
             in spec.restoreFrom.sealKeySecretName can restore it"
        );
        Err(Problem::new(Reason::SealKeyMismatch, message))
    }

    /// Verifies the spooled snapshot, which errors call `name`.
    fn verify(&self, name: &str) -> Result<Report, Problem> {
        let corrupt = |error| Problem::new(Reason::Corrupt, format!("{name} is not a valid snapshot: {error}"));
        let SnapshotInfo { index, seal_key_id } = (self.inspect)(&self.spool).map_err(corrupt)?;
        let (size_bytes, sha256) = digest(&self.spool).map_err(spool_error)?;
        Ok(Report { index: index.cast_signed(), size_bytes, sha256, seal_key_id, ..Report::default() })
    }

    async fn retry<T>(&self, attempt: impl AsyncFn() -> Result<T, Fault>) -> Result<T, Problem> {
        let mut failures = 0;
        loop {
            match attempt().await {
                Ok(value) => return Ok(value),
                Err(Fault::Transient(_)) if failures + 1 < ATTEMPTS => failures += 1,
                Err(Fault::Transient(problem) | Fault::Permanent(problem)) => return Err(problem),
            }
            tokio::time::sleep(self.backoff * (1 << (failures - 1))).await;
        }
    }
}

fn spool_error(error: io::Error) -> Problem {
    Problem::new(Reason::JobFailed, format!("failed to spool the snapshot in the pod's ephemeral storage: {error}"))
}

/// The size and the SHA-256 of a file.
fn digest(path: &Path) -> io::Result<(i64, String)> {
    let (mut file, mut digest) = (File::open(path)?, Sha256::new());
    read_chunks(&mut file, |chunk| digest.update(chunk))?;
    Ok((file.metadata()?.len().cast_signed(), HEXLOWER.encode(&digest.finalize())))
}

/// Passes the content of `file` to `consume`, and rewinds it.
fn read_chunks(file: &mut File, mut consume: impl FnMut(&[u8])) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut chunk)? {
            0 => return file.rewind(),
            read => consume(&chunk[..read]),
        }
    }
}

/// A request body that streams `file`.
fn body(file: File) -> lictor_client::stream::SentBody {
    lictor_client::stream::body(futures_util::stream::try_unfold(file, |mut file| async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = file.read(&mut chunk)?;
        chunk.truncate(read);
        Ok((read > 0).then(|| (chunk.into(), file)))
    }))
}
