//! Snapshot save: a blocking thread produces the archive, with backpressure from the reader.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::agent::LICTOR_VERSION;
use lictor_types::ApiError;
use lictor_types::archive::{PIECE_BYTES_MAX, SnapshotOpened, SnapshotPiece, SnapshotRead, TransferId};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, timeout};

use super::container::{self, Meta, Origin};
use super::{Archives, SAVES_MAX, too_many};

/// The number of pieces buffered ahead of the reader.
const PREFETCHED_PIECES: usize = 2;
/// How long a read waits for a piece before the client has to poll again.
const PIECE_WAIT: Duration = Duration::from_secs(2);

/// A snapshot that is being read.
pub(crate) struct Save {
    opened: SnapshotOpened,
    pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
    next: u64,
    last: Option<SnapshotPiece>,
    pub(super) used: Instant,
}

/// The number of unfinished saves. Finished ones are retained in case the client retries the last read.
fn under_way(saves: &BTreeMap<TransferId, Arc<Mutex<Save>>>) -> usize {
    let is_over = |save: &Save| save.last.as_ref().is_some_and(|piece| piece.end);
    // A locked save is being read right now.
    saves.values().filter(|save| save.try_lock().map_or(true, |save| !is_over(&save))).count()
}

/// Splits the output into pieces and blocks until they are consumed.
struct Pieces {
    piece: Vec<u8>,
    to: mpsc::Sender<io::Result<Vec<u8>>>,
}

impl Pieces {
    fn send(&mut self) -> io::Result<()> {
        let piece = std::mem::replace(&mut self.piece, Vec::with_capacity(PIECE_BYTES_MAX));
        self.to
            .blocking_send(Ok(piece))
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the snapshot reader is gone"))
    }
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES_MAX - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE_BYTES_MAX {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() { Ok(()) } else { self.send() }
    }
}

impl Archives {
    pub(super) fn open_save(&self, id: TransferId) -> Result<SnapshotOpened, ApiError> {
        let mut saves = self.saves.lock();
        if let Some(open) = saves.get(&id) {
            // A retry after a lost response.
            return open
                .try_lock()
                .map(|save| save.opened.clone())
                .map_err(|_| too_many("this snapshot is being read"));
        }
        if under_way(&saves) >= SAVES_MAX {
            return Err(too_many(format!("{SAVES_MAX} snapshots are being saved on this server; try again later")));
        }
        let store = self.published.load();
        let term = self.consensus.status().term;
        let now = self.now();
        let opened = SnapshotOpened {
            index: store.index(),
            last_contact_millis: self.consensus.last_contact().as_millis() as u64,
            known_leader: self.cluster.is_led(),
        };
        let meta = Meta {
            version: 1,
            id: format!("{term}-{}-{}", store.index(), now.0),
            index: store.index().0,
            term,
            size: 0,
            lictor: Some(Origin {
                release: LICTOR_VERSION.into(),
                datacenter: self.settings.datacenter.clone(),
                cluster_id: store.cluster().map(|it| it.cluster_id.clone()).unwrap_or_default(),
                seal_key_id: self.seal.id().to_string(),
            }),
        };
        let (to, pieces) = mpsc::channel(PREFETCHED_PIECES);
        tokio::task::spawn_blocking(move || {
            let failed = to.clone();
            let store = store.for_archive();
            if let Err(error) = container::write(&store, meta, Pieces { piece: Vec::new(), to }) {
                // The reader may be gone, which is then the cause of the error.
                let _ = failed.blocking_send(Err(error));
            }
        });
        let save = Save { opened: opened.clone(), pieces, next: 0, last: None, used: Instant::now() };
        saves.insert(id, Arc::new(Mutex::new(save)));
        Ok(opened)
    }

    pub(super) async fn read_save(&self, read: &SnapshotRead) -> Result<SnapshotPiece, ApiError> {
        let save = self.saves.lock().get(&read.id).cloned();
        let unknown = "this server does not know of the snapshot that is being read: it restarted, or the download was idle \
             for too long; save it again";
        let save = save.ok_or_else(|| ApiError::failed(unknown))?;
        let mut save = save.lock().await;
        save.used = Instant::now();
        if read.piece + 1 == save.next
            && let Some(last) = &save.last
        {
            return Ok(last.clone());
        }
        if read.piece != save.next {
            return Err(ApiError::failed(format!(
                "piece {} of a snapshot was requested after {}",
                read.piece, save.next
            )));
        }
        let piece = match timeout(PIECE_WAIT, save.pieces.recv()).await {
            Err(_) => return Ok(SnapshotPiece { bytes: Vec::new(), end: false }),
            Ok(Some(Ok(bytes))) => SnapshotPiece { bytes, end: false },
            Ok(Some(Err(error))) => return Err(ApiError::failed(format!("cannot write the snapshot: {error}"))),
            Ok(None) => SnapshotPiece { bytes: Vec::new(), end: true },
        };
        save.next += 1;
        save.last = Some(piece.clone());
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::Index;

    use super::*;

    #[tokio::test]
    async fn finished_save_does_not_count_toward_limit() {
        let save = |end| {
            let opened = SnapshotOpened { index: Index(1), last_contact_millis: 0, known_leader: true };
            let last = Some(SnapshotPiece { bytes: Vec::new(), end });
            Arc::new(Mutex::new(Save { opened, pieces: mpsc::channel(1).1, next: 1, last, used: Instant::now() }))
        };
        let saves: BTreeMap<TransferId, _> = (0..6).map(|id| ([id; 16], save(id != 3))).collect();
        assert_eq!(under_way(&saves), 1);
        let read_now = saves[&[0_u8; 16]].lock().await;
        assert_eq!(under_way(&saves), 2);
        drop(read_now);
    }
}
