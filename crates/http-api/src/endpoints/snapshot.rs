//! `/v1/snapshot`: saves and restores the state as one archive. Both directions stream; the archive is never fully in
//! memory.

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures_util::stream;
use http::{HeaderName, HeaderValue, header};
use http_body_util::BodyExt;
use lictor_types::ApiError;
use lictor_types::archive::{
    PIECE_BYTES_MAX, RestoreWrite, SnapshotOpen, SnapshotOpened, SnapshotPiece, SnapshotRead, TransferId,
};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use tokio::time::{Instant, timeout};

use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, WriteContext, mark_index};

/// Idle timeout while a client uploads an archive.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Timeout for the servers to restore an uploaded archive.
const RESTORE_LIMIT: Duration = Duration::from_secs(30 * 60);
/// Timeout for the servers to produce the next chunk.
const PIECE_LIMIT: Duration = Duration::from_secs(5 * 60);
/// Poll interval for a chunk that is not ready. The servers also block on their side.
const AGAIN: Duration = Duration::from_millis(50);

fn transfer_id(caller: &Caller) -> TransferId {
    let mut id = TransferId::default();
    caller.state.agent.rng.fill(&mut id);
    id
}

/// `GET /v1/snapshot`.
pub(crate) async fn save(ctx: WriteContext) -> HandlerResult {
    let caller = ctx.into_caller();
    let id = transfer_id(&caller);
    let open = SnapshotOpen { id, stale: caller.params.has("stale") };
    let Report::SnapshotOpened(opened) = caller.operate(Operation::SnapshotOpen(open)).await? else {
        return unexpected();
    };
    // Fetch the first chunk before sending the status, so that an early failure is an error and not a truncated
    // archive.
    let first = piece(&caller, id, 0).await?;
    let begin = (caller, Some((first, 1)));
    let pieces = stream::try_unfold(begin, move |(caller, state)| async move {
        let Some((piece_now, next)) = state.filter(|(piece, _)| !piece.end) else { return Ok(None) };
        let following = piece(&caller, id, next).await.map_err(|failure| failure.0)?;
        Ok::<_, ApiError>(Some((Bytes::from(piece_now.bytes), (caller, Some((following, next + 1))))))
    });
    let mut response = Response::new(Body::from_stream(pieces));
    describe(&mut response, &opened);
    Ok(response)
}

fn describe(response: &mut Response, opened: &SnapshotOpened) {
    const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
    const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
    mark_index(response, opened.index);
    let known = HeaderValue::from_static(if opened.known_leader { "true" } else { "false" });
    let headers = response.headers_mut();
    headers.insert(KNOWN_LEADER, known);
    headers.insert(LAST_CONTACT, opened.last_contact_millis.into());
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
}

async fn piece(caller: &Caller, id: TransferId, piece: u64) -> Result<SnapshotPiece, HttpError> {
    let end = Instant::now() + PIECE_LIMIT;
    loop {
        let Report::SnapshotPiece(made) = caller.operate(Operation::SnapshotRead(SnapshotRead { id, piece })).await?
        else {
            return unexpected();
        };
        if made.end || !made.bytes.is_empty() {
            return Ok(made);
        }
        if Instant::now() >= end {
            return Err(ApiError::failed(format!(
                "failed to save snapshot: no data from the servers for {PIECE_LIMIT:?}"
            ))
            .into());
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// `PUT /v1/snapshot`.
pub(crate) async fn restore(ctx: WriteContext, mut body: Body) -> HandlerResult {
    let caller = ctx.into_caller();
    if caller.params.has("stale") {
        return Err(ApiError::failed("stale not allowed for restore").into());
    }
    let id = transfer_id(&caller);
    if let Err(failure) = hand_over(&caller, id, &mut body).await {
        // Drain the body: a client that is disconnected mid-upload may never see the error.
        let rest = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(SILENCE_MAX, rest).await;
        return Err(failure);
    }
    let end = Instant::now() + RESTORE_LIMIT;
    loop {
        match caller.operate(Operation::RestoreFinish(id)).await? {
            Report::Restored(Some(index), message) => {
                // Consul sends an empty body, and its clients ignore ours.
                let mut response = Response::new(Body::from(message.unwrap_or_default()));
                mark_index(&mut response, index);
                return Ok(response);
            }
            Report::Restored(None, _) if Instant::now() < end => tokio::time::sleep(AGAIN).await,
            Report::Restored(None, _) => {
                let text = format!("snapshot restore timed out after {RESTORE_LIMIT:?}; it may still complete");
                return Err(ApiError::failed(text).into());
            }
            _ => return unexpected(),
        }
    }
}

async fn hand_over(caller: &Caller, id: TransferId, body: &mut Body) -> Result<(), HttpError> {
    caller.operate(Operation::RestoreOpen(id)).await?;
    let mut waiting = Vec::new();
    let mut piece = 0;
    loop {
        let frame = timeout(SILENCE_MAX, body.frame()).await.map_err(|_| {
            let text = format!("snapshot upload stalled for {SILENCE_MAX:?}; nothing was changed");
            ApiError::new(ErrorKind::BadRequest, text)
        })?;
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| {
            ApiError::bad_request(format!("failed to read the snapshot upload: {error}; nothing was changed"))
        })?;
        let Ok(mut bytes) = frame.into_data() else { continue };
        while !bytes.is_empty() {
            let room = PIECE_BYTES_MAX - waiting.len();
            waiting.extend_from_slice(&bytes.split_to(room.min(bytes.len())));
            if waiting.len() == PIECE_BYTES_MAX {
                send(caller, id, &mut piece, std::mem::take(&mut waiting)).await?;
            }
        }
    }
    if waiting.is_empty() { Ok(()) } else { send(caller, id, &mut piece, waiting).await }
}

async fn send(caller: &Caller, id: TransferId, piece: &mut u64, bytes: Vec<u8>) -> Result<(), HttpError> {
    caller.operate(Operation::RestoreWrite(RestoreWrite { id, piece: *piece, bytes })).await?;
    *piece += 1;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http::Request;
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn denied_restore_drains_body_and_returns_403() {
        let api = Tested::responding(at(1, Answer::KvEntry(None)));
        *api.fake.refusal.lock() = Some(ApiError::permission_denied("x"));
        let taken = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&taken);
        let pieces = (0..100).map(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            Ok::<_, std::io::Error>("piece")
        });
        let request = Request::put("/v1/snapshot").body(Body::from_stream(stream::iter(pieces))).unwrap();
        let got = api.send(request).await;
        assert_eq!((got.status.as_u16(), taken.load(Ordering::Relaxed)), (403, 100));
    }
}
