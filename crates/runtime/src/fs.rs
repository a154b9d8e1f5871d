//! The file operations that the WAL and snapshots need, behind a trait so that tests can simulate crashes.
//!
//! Invariants
//! - Data is durable only after [`File::sync_data`] returns. A create, rename or remove is durable only after
//!   [`Fs::sync_dir`] of its directory returns.
//! - A failed fsync ([`File::sync_data`]) may discard the dirty pages, so it must never be retried on the same data.
//! - Directories are created with mode 0700 and files with mode 0600.

mod memory;

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use memory::{Crash, Fault, MemoryFs, Step};
use rustix::fs::OFlags;

/// Suffix of the temporary file of an atomic write.
const NEW: &str = ".new";
/// Linux's world-writable tmpfs.
const MEMORY: &str = "/dev/shm";

/// How [`Fs::open`] opens a file. Every file is opened for reading and writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// The file must exist.
    Existing,
    /// The file is made when it does not exist.
    OrCreate,
    /// The file is made, or emptied when it exists.
    Empty,
}

/// A file system.
pub trait Fs: Send + Sync + 'static {
    /// Simulated write latency, for async callers that cannot block. Zero for a real disk, which blocks the thread.
    fn latency(&self) -> Duration {
        Duration::ZERO
    }

    /// Makes `path` and every directory above it.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Opens the file at `path` for reading and writing.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>>;

    /// The names in the directory `path`, sorted.
    ///
    /// # Errors
    /// As the operating system reports them; a name that is not UTF-8 is an error.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Renames `from` to `to`, replacing it, atomically.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes the file at `path`.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in the directory `path` durable.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Takes the lock file at `path` for as long as the returned value lives.
    ///
    /// # Errors
    /// `WouldBlock` if the lock is already held.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// The space that is left on the file system of `path`, if that is known.
    #[doc(hidden)]
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Stores a few bytes under `name` in shared memory, replacing the previous value; `None` deletes it. The value
    /// survives a process restart but not a reboot, and is never written to disk.
    ///
    /// # Errors
    /// Shared memory is unavailable, or another user owns the name.
    fn note(&self, _name: &str, _bytes: Option<&[u8]>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The value last stored by [`Fs::note`] under `name`, by this or an earlier process.
    ///
    /// # Errors
    /// As [`Fs::note`]; `NotFound` when there is nothing.
    fn noted(&self, _name: &str) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An open file. All positions are explicit: a file has no cursor.
pub trait File: Send + Sync {
    /// Reads up to `buffer.len()` bytes at `offset`; 0 at the end of the file.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// As the operating system reports them; part of `bytes` may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Preallocates the first `len` bytes. The file is then at least that long, and new bytes read as zero.
    ///
    /// # Errors
    /// `StorageFull` when there is no room.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// As the operating system reports them. After an error nothing is known about what was written.
    fn sync_data(&self) -> io::Result<()>;

    /// The length of the file.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Cuts the file to `len`, or lengthens it with zeros.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Drops the file's clean pages from the page cache. After a failed [`File::sync_data`], even in an earlier
    /// process,
    /// the cache may hold data that never reached the disk. This is a hint that some file systems ignore.
    fn forget_cached(&self) {}

    /// Whether the file is known to have no name left, so that closing it frees its space.
    fn is_unlinked(&self) -> bool {
        false
    }
}

/// Fills `buffer` from `offset`.
///
/// # Errors
/// `UnexpectedEof` when the file ends before the buffer is full.
pub fn read_exact_at(file: &dyn File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file ends inside the range read")),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The whole content of `file`.
///
/// # Errors
/// As the operating system reports them.
pub fn read_all(file: &dyn File) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len()?).map_err(|_| io::Error::other("the file is larger than memory"))?;
    let mut bytes = vec![0; len];
    read_exact_at(file, &mut bytes, 0)?;
    Ok(bytes)
}

/// Writes `path` atomically and durably: temporary file, fsync, rename, then fsync of the directory.
///
/// # Errors
/// Any I/O error. The file is then either unchanged, or replaced but not yet durable.
pub fn write_whole(fs: &dyn Fs, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut beside = path.as_os_str().to_owned();
    beside.push(NEW);
    let beside = PathBuf::from(beside);
    let file = fs.open(&beside, Open::Empty)?;
    file.write_all_at(bytes, 0)?;
    file.sync_data()?;
    fs.rename(&beside, path)?;
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    fs.sync_dir(directory.unwrap_or(Path::new(".")))
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealFs;

impl Fs for RealFs {
    fn free_bytes(&self, path: &Path) -> Option<u64> {
        let usage = rustix::fs::statvfs(path).ok()?;
        // A file system without a size, such as ramfs, reports zeros.
        (usage.f_blocks > 0).then(|| usage.f_bavail.saturating_mul(usage.f_frsize))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(with_owner(path))
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(how != Open::Existing)
            .truncate(how == Open::Empty)
            .mode(0o600)
            .open(path)
            .map_err(with_owner(path))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path).map_err(with_owner(path))? {
            let name = entry?.file_name().into_string().map_err(|name| {
                io::Error::new(io::ErrorKind::InvalidData, format!("the file name {} is not UTF-8", name.display()))
            })?;
            names.push(name);
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(with_owner(to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = fs::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path);
        let file = file.map_err(with_owner(path))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(fs::TryLockError::WouldBlock) => {
                Err(io::Error::new(io::ErrorKind::WouldBlock, format!("{} is held by another process", path.display())))
            }
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn note(&self, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        let path = Path::new(MEMORY).join(name);
        let Some(bytes) = bytes else { return fs::remove_file(path) };
        let file = open_own(&path, true)?;
        file.write_all_at(bytes, 0)?;
        file.set_len(bytes.len() as u64)
    }

    fn noted(&self, name: &str) -> io::Result<Vec<u8>> {
        read_all(&RealFile(open_own(&Path::new(MEMORY).join(name), false)?))
    }
}

/// Adds to a denial whose file it is, because an earlier start as root, or a container's volume, is the usual cause.
fn with_owner(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return error;
        }

        // A path that is missing or out of reach is denied by a directory above it.
        let owned = path.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?.uid())));
        let user = rustix::process::geteuid().as_raw();
        let cause = match owned {
            Some((existing, owner)) if owner != user && existing == path => {
                format!("{} belongs to the user {owner}; give it to the user {user}", path.display())
            }
            // That directory may be /var/lib, which must keep its owner.
            Some((existing, owner)) if owner != user => format!(
                "{} belongs to the user {owner}; the user {user} needs a directory of its own for {}",
                existing.display(),
                path.display()
            ),
            _ => format!("check the mode of {}", path.display()),
        };
        io::Error::new(error.kind(), format!("{error}: {cause}"))
    }
}

/// Opens a file in a world-writable directory. Does not follow symlinks, and rejects other users' files.
fn open_own(path: &Path, create: bool) -> io::Result<fs::File> {
    // Without `O_NONBLOCK`, a lease held by the file's owner could block the open for 45 seconds.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(create).truncate(false).mode(0o600);
    let file = options.custom_flags(flags.bits() as i32).open(path)?;
    if file.metadata()?.uid() == rustix::process::geteuid().as_raw() {
        Ok(file)
    } else {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("{} is owned by another user", path.display())))
    }
}

struct RealFile(fs::File);

impl File for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        match fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // Some file systems do not support fallocate, so only extend the length.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
                if self.len()? < len {
                    self.0.set_len(len)?;
                }
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn forget_cached(&self) {
        // Best-effort: on failure, reads use the page cache.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&self.0, 0, None, rustix::fs::Advice::DontNeed);
    }

    fn is_unlinked(&self) -> bool {
        self.0.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_persists_until_deleted_and_ignores_symlinks() {
        let name = format!("lictor-test-{}", std::process::id());
        RealFs.note(&name, Some(b"longer")).unwrap();
        RealFs.note(&name, Some(b"short")).unwrap();
        assert_eq!(RealFs.noted(&name).unwrap(), b"short");
        RealFs.note(&name, None).unwrap();
        assert_eq!(RealFs.noted(&name).unwrap_err().kind(), io::ErrorKind::NotFound);

        let (target, path) = (format!("{name}-elsewhere"), Path::new(MEMORY).join(&name));
        RealFs.note(&target, Some(b"mine")).unwrap();
        std::os::unix::fs::symlink(Path::new(MEMORY).join(&target), &path).unwrap();
        assert!(RealFs.note(&name, Some(b"x")).is_err() && RealFs.noted(&name).is_err());
        assert_eq!(RealFs.noted(&target).unwrap(), b"mine");
        RealFs.note(&name, None).unwrap();
        RealFs.note(&target, None).unwrap();
    }
}
