//! Quarantine of a corrupt Raft log or snapshot, or of a log that was restored from an older copy.
//!
//! The server may have acknowledged entries that it can no longer read, so it must never vote under its id again: a
//! quorum that includes it could elect a leader without committed entries. Its files are moved aside and it restarts as
//! a new, join-only server, which the leader catches up and promotes in place of the old one. Peer addresses are saved
//! next to the Raft directory beforehand, because the configuration may list none.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lictor_config::Config;
use lictor_runtime::fs::{Fs, Open, RealFs, read_all, write_whole};
use lictor_types::NodeName;

use crate::boot::StartError;
use crate::datacenter::ServerDatacenter;
use crate::raft::DataDirectoryError;

/// The name prefix of quarantined directories, followed by a number.
const ASIDE: &str = "raft.damaged-";
/// The maximum number of quarantined directories. Beyond that, an operator must intervene.
const ASIDE_MAX: u32 = 8;
/// The file with the addresses of the other servers of raft, one a line.
const OTHERS: &str = "other-servers";
/// Interval between checks for changed peer addresses.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether `error` indicates corruption of durable data.
fn is_damage(error: &StartError) -> bool {
    match error {
        StartError::Raft(error) => error.is_damage(),
        StartError::DataDirectory(DataDirectoryError::Damaged { .. }) => true,
        _ => false,
    }
}

/// Quarantines corrupt files if peers can restore the data. Returns whether to retry the start.
pub(crate) fn put_aside(config: &Config, error: &StartError) -> bool {
    let Some(data) = &config.data_dir else { return false };
    let names_others = config.bootstrap_expect != 1 && !config.join.servers.is_empty();
    // Without peers these files are the only copy, so an operator must decide.
    if !is_damage(error) || (!names_others && last_others(data).is_empty()) {
        return false;
    }
    match rename(data) {
        Ok(aside) => {
            tracing::error!(
                %error,
                aside = %aside.display(),
                "Raft data is damaged; quarantined the files and rejoining as a new server"
            );
            true
        }
        Err(failure) => {
            tracing::error!(%failure, "failed to quarantine the damaged Raft files");
            false
        }
    }
}

fn rename(data: &Path) -> std::io::Result<PathBuf> {
    let names = RealFs.list(data)?;
    let free = (1..=ASIDE_MAX).map(|number| format!("{ASIDE}{number}")).find(|name| !names.contains(name));
    let free = free.ok_or_else(|| {
        std::io::Error::other(format!(
            "{ASIDE_MAX} quarantined directories already exist in {}; remove some",
            data.display()
        ))
    })?;
    let aside = data.join(free);
    RealFs.rename(&data.join("raft"), &aside)?;
    RealFs.sync_dir(data)?;
    Ok(aside)
}

/// The last known peer addresses. A corrupt line is just an unreachable address.
pub(crate) fn last_others(data: &Path) -> Vec<String> {
    let bytes = RealFs.open(&data.join(OTHERS), Open::Existing).and_then(|file| read_all(&*file)).unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
}

/// Keeps [`last_others`] up to date while the server named `own` runs.
pub(crate) async fn note_others(datacenter: Arc<ServerDatacenter>, own: NodeName, data: PathBuf) {
    let (mut noted, mut has_complained) = (last_others(&data), false);
    loop {
        let others = datacenter.cluster.servers().into_iter().filter(|server| server.name != own);
        let others: Vec<String> = others.map(|it| it.address).collect();
        // A server that has not joined yet knows no peers and still needs the saved addresses.
        if others != noted && datacenter.cluster.is_member() {
            let (path, text) = (data.join(OTHERS), others.join("\n"));
            let written = tokio::task::spawn_blocking(move || write_whole(&RealFs, &path, text.as_bytes())).await;
            match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => (noted, has_complained) = (others, false),
                Err(_) if has_complained => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to save peer addresses; retrying");
                    has_complained = true;
                }
            }
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Returns whether files were quarantined here. If so, the server ignores `bootstrap_expect` and `node_id`.
pub(crate) fn was_damaged(data: &Path) -> bool {
    RealFs.list(data).is_ok_and(|names| names.iter().any(|name| name.starts_with(ASIDE)))
}
