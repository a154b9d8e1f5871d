//! The two kinds of store. In both, a file is visible only once it is complete.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lictor_crds::backups;

use super::s3::Bucket;
use super::{Fault, Worker, spool_error};
use crate::backup_job::task::{Problem, Reason};

/// The group may read, because the UID of pods can change with their namespace.
const FILE_MODE: u32 = 0o640;

pub(super) enum Store {
    Volume { directory: PathBuf, claim: String },
    S3(Box<Bucket>),
}

impl Store {
    pub(super) async fn open(worker: &Worker<'_>, spec: &backups::Store) -> Result<Self, Problem> {
        match (&spec.pvc, &spec.s3) {
            (Some(pvc), _) => {
                let directory = worker.volume.join(relative(pvc.path.as_deref().unwrap_or_default())?);
                Ok(Self::Volume { directory, claim: pvc.claim_name.clone() })
            }
            (None, Some(s3)) => Ok(Self::S3(Box::new(Bucket::open(worker, s3).await?))),
            (None, None) => Err(Problem::new(Reason::StoreUnreachable, "the store has neither pvc nor s3")),
        }
    }

    pub(super) async fn put(&self, key: &str, from: &Path) -> Result<(), Fault> {
        let file = File::open(from).map_err(|error| Fault::Permanent(spool_error(error)))?;
        match self {
            Self::S3(bucket) => bucket.put(key, file).await,
            Self::Volume { directory, claim } => {
                write(directory, key, file).map_err(|error| failed("write", key, claim, &error))
            }
        }
    }

    pub(super) async fn get(&self, key: &str, to: &Path) -> Result<(), Fault> {
        let key = relative(key).map_err(Fault::Permanent)?;
        let mut to = File::create(to).map_err(|error| Fault::Permanent(spool_error(error)))?;
        match self {
            Self::S3(bucket) => bucket.get(key, &mut to).await,
            Self::Volume { directory, claim } => File::open(directory.join(key))
                .and_then(|mut file| io::copy(&mut file, &mut to).map(drop))
                .map_err(|error| failed("read", key, claim, &error)),
        }
    }

    /// A file that does not exist counts as deleted.
    pub(super) async fn delete(&self, key: &str) -> Result<(), Fault> {
        let key = relative(key).map_err(Fault::Permanent)?;
        match self {
            Self::S3(bucket) => bucket.delete(key).await,
            Self::Volume { directory, claim } => match fs::remove_file(directory.join(key)) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("delete", key, claim, &error)),
                _ => Ok(()),
            },
        }
    }
}

/// Strips the slashes around a path, and rejects one that leaves its directory.
pub(super) fn relative(path: &str) -> Result<&str, Problem> {
    if path.split('/').any(|segment| segment == "..") {
        return Err(Problem::new(Reason::StoreUnreachable, format!("the path {path:?} must not contain ..")));
    }
    Ok(path.trim_matches('/'))
}

fn write(directory: &Path, key: &str, mut from: File) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let partial = directory.join(format!(".{key}.partial"));
    let mut to = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&partial)?;
    let written = io::copy(&mut from, &mut to).and_then(|_| to.sync_all());
    let written = written.and_then(|()| fs::rename(&partial, directory.join(key)));
    if written.is_err() {
        // Frees the space on a full volume. The first error is the one to report.
        let _ = fs::remove_file(&partial);
    }
    written.and_then(|()| File::open(directory)?.sync_all())
}

fn failed(verb: &str, key: &str, claim: &str, error: &io::Error) -> Fault {
    let reason = if error.kind() == ErrorKind::NotFound { Reason::SnapshotNotFound } else { Reason::StoreUnreachable };
    Fault::Permanent(Problem::new(reason, format!("failed to {verb} {key} on PersistentVolumeClaim {claim}: {error}")))
}
