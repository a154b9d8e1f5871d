//! The agent's data directory, as records of the saved state.
//!
//! No operation fails for a state that is not saved any more: its files are then empty, and the agent goes on in memory.

use std::io;
use std::path::Path;
use std::sync::Arc;

use lictor_runtime::fs::{File, Fs, Open};

use super::SavedState;

/// The prefix of the records' names.
pub(super) const PREFIX: &str = "agent-";

/// A file system of one directory.
pub(crate) struct AgentFiles(pub(crate) Arc<SavedState>);

struct AgentFile {
    state: Arc<SavedState>,
    name: String,
}

fn record_name(path: &Path) -> String {
    format!("{PREFIX}{}", path.file_name().unwrap_or_default().to_string_lossy())
}

impl Fs for AgentFiles {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn File>> {
        let name = record_name(path);
        if how == Open::Empty {
            self.0.write(&name, &[]);
        }

        // The agent treats an empty file as it does a missing one.
        Ok(Arc::new(AgentFile { state: Arc::clone(&self.0), name }))
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.write(&record_name(to), &self.0.read(&record_name(from)).unwrap_or_default());
        self.remove(from)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(&record_name(path));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, _: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn note(&self, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        self.0.write(&record_name(Path::new(name)), bytes.unwrap_or_default());
        Ok(())
    }

    fn noted(&self, name: &str) -> io::Result<Vec<u8>> {
        self.0.read(&record_name(Path::new(name))).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl AgentFile {
    fn content(&self) -> Vec<u8> {
        self.state.read(&self.name).unwrap_or_default()
    }

    fn edit(&self, edit: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut content = self.content();
        edit(&mut content);
        self.state.write(&self.name, &content);
        Ok(())
    }
}

impl File for AgentFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = self.content();
        io::Read::read(&mut content.get(offset as usize..).unwrap_or_default(), buffer)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let range = offset as usize..offset as usize + bytes.len();
        self.edit(|content| {
            content.resize(content.len().max(range.end), 0);
            content[range].copy_from_slice(bytes);
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.edit(|content| content.resize(content.len().max(len as usize), 0))
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content().len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.edit(|content| content.resize(len as usize, 0))
    }
}
