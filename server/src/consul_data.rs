//! A data directory that a Consul server has used. Its Raft data is neither read nor changed.

use std::path::{Path, PathBuf};

use lictor_agent_core::agent::write_node_id;
use lictor_runtime::fs::RealFs;

/// The log stores of Consul: BoltDB, and the metadata of its write-ahead log.
const LOG_STORES: [&str; 2] = ["raft/raft.db", "raft/wal/wal-meta.db"];

/// Warns if `data_dir` has the state of a Consul server, which a user may expect this agent to serve.
pub(crate) fn warn_if_present(data_dir: &Path) {
    let Some(store) = log_store(data_dir) else { return };

    tracing::warn!(
        "{} holds the state of a Consul server, which Lictor does not read: none of its keys, tokens or catalog is \
         served. Move the state by a snapshot, as docs/consul/migrate-from-consul.md describes. Consul's files stay as \
         they are; delete them to end this warning",
        store.display()
    );
}

/// Writes a server's ID to `node-id`, unless a Consul server needs its own there for a rollback.
pub(crate) fn publish_server_id(data_dir: &Path, id: &str) {
    if log_store(data_dir).is_some() {
        return;
    }

    // Only people read the file, so a full disk must not stop the server.
    if let Err(error) = write_node_id(data_dir, &RealFs, id) {
        tracing::warn!(%error, "failed to write the server's ID to node-id in its data directory");
    }
}

fn log_store(data_dir: &Path) -> Option<PathBuf> {
    LOG_STORES.iter().map(|store| data_dir.join(store)).find(|path| path.exists())
}
