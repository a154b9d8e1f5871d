//! Reads the entries under a prefix one by one, whatever the size of the response.

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::chunked_array;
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
pub(super) async fn for_each_entry<S: Send + 'static, Entry: DeserializeOwned + 'static>(
    api: &Api,
    path: &str,
    mut state: S,
    visit: fn(&mut S, Entry) -> io::Result<()>,
) -> Result<S, Failure> {
    let mut reply = match api.client().get_stream(path, &api.query(&RECURSE)).await {
        // This request also explains a listing that ACLs have emptied.
        Err(error) if error.is_not_found() => {
            let entries: Option<Vec<Entry>> = api.find(path, &RECURSE).await.map_err(Failure::because(FAILED))?;
            entries
                .into_iter()
                .flatten()
                .try_for_each(|entry| visit(&mut state, entry))
                .map_err(Failure::because(FAILED))?;
            return Ok(state);
        }
        reply => reply.map_err(Failure::because(FAILED))?,
    };

    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let parsing = tokio::task::spawn_blocking(move || {
        let chunks = std::iter::from_fn(|| chunks.blocking_recv());
        chunked_array::for_each(chunks, |entry| visit(&mut state, entry)).map(|()| state)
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
