//! The agent's PID file, for scripts and supervisors.

use std::path::PathBuf;

use crate::output::Failure;

/// A PID file that is removed on drop.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    pub(super) fn write(path: PathBuf) -> Result<Self, Failure> {
        // The directory is often one that the agent would create later, on the way to its data directory.
        let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        created
            .and_then(|()| std::fs::write(&path, std::process::id().to_string()))
            .map_err(Failure::because(format!("cannot write the pid file {}", path.display())))?;
        Ok(Self(path))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Best effort at exit. A stale file points to a process that no longer exists.
        let _ = std::fs::remove_file(&self.0);
    }
}
