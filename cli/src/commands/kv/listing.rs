//! Reads the entries under a prefix one by one, whatever the size of the response.

use std::fmt;
use std::io::{self, BufReader, Read};
use std::time::Duration;

use bytes::{Buf, Bytes};
use lictor_types::KvEntry;
use serde::Deserializer;
use serde::de::{Error, SeqAccess, Visitor};
use tokio::sync::mpsc;

use crate::api::Api;
use crate::output::Failure;

const FAILED: &str = "Error querying Consul agent";
const RECURSE: [(&str, &str); 1] = [("recurse", "")];
/// Chunks of the response that wait for the parser while it keeps up.
const CHUNKS_USUAL: usize = 16;
/// The same while it is stalled, for example by a pager. The agent closes a connection that is not read, so the download
/// then goes on with one chunk per [`STALL_INTERVAL`].
const CHUNKS_MAX: usize = 4096;
const STALL_INTERVAL: Duration = Duration::from_millis(250);
/// Idle timeout between two chunks.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

/// Calls `visit` with `state` and each entry at `path`, on a thread that may block. Returns the state.
pub(super) async fn for_each_entry<S: Send + 'static>(
    api: &Api,
    path: &str,
    mut state: S,
    visit: fn(&mut S, KvEntry) -> io::Result<()>,
) -> Result<S, Failure> {
    let mut reply = match api.client().get_stream(path, &api.query(&RECURSE)).await {
        // This request also explains a listing that ACLs have emptied.
        Err(error) if error.is_not_found() => {
            let entries: Option<Vec<KvEntry>> = api.find(path, &RECURSE).await.map_err(Failure::because(FAILED))?;
            entries
                .into_iter()
                .flatten()
                .try_for_each(|entry| visit(&mut state, entry))
                .map_err(Failure::because(FAILED))?;
            return Ok(state);
        }
        reply => reply.map_err(Failure::because(FAILED))?,
    };

    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let parsing = tokio::task::spawn_blocking(move || {
        let mut parser =
            serde_json::Deserializer::from_reader(BufReader::new(ChunkReader { chunks, rest: Bytes::new() }));
        parser.deserialize_seq(EntryVisitor { state, visit })
    });

    loop {
        let chunk = tokio::time::timeout(SILENCE_LIMIT, reply.next()).await.map_err(Failure::because(FAILED))?;
        let Some(chunk) = chunk.map_err(Failure::because(FAILED))? else { break };

        drop(tokio::time::timeout(STALL_INTERVAL, sender.reserve_many(CHUNKS_MAX - CHUNKS_USUAL)).await);
        // The parser has failed, and its error follows.
        if sender.send(chunk).await.is_err() {
            break;
        }
    }
    drop(sender);

    parsing.await.map_err(Failure::because(FAILED))?.map_err(Failure::because(FAILED))
}

struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            self.rest = self.chunks.blocking_recv().unwrap_or_default();
        }
        (&mut self.rest).reader().read(buffer)
    }
}

struct EntryVisitor<S> {
    state: S,
    visit: fn(&mut S, KvEntry) -> io::Result<()>,
}

impl<'de, S> Visitor<'de> for EntryVisitor<S> {
    type Value = S;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of KV entries")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut entries: A) -> Result<S, A::Error> {
        while let Some(entry) = entries.next_element()? {
            (self.visit)(&mut self.state, entry).map_err(A::Error::custom)?;
        }
        Ok(self.state)
    }
}
