//! Memory budget for buffered requests and responses, per source and per process.
//!
//! A source that is under its limit may reserve any amount, so a single response of any size can be served. Sources
//! that hold nothing are rejected last, so a few clients that never read cannot starve the others.
//!
//! Invariants
//! - A small message, the common case, costs one comparison.
//! - A response shared by many readers exists once and is not counted. Nor are its older versions that a client leaves
//!   unread over HTTP/2: counting each once would cost every reader a lookup in a per-source table.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use tokio::time::{Instant, sleep};

use super::{Source, UNDER_WAY};

/// Messages up to this size are not counted.
pub const SMALL_BYTES: usize = 4 * 1024;
/// Per-source limit. A source at the limit is rejected until some of its responses are written.
const SOURCE_BYTES: usize = 128 * MIB;
/// Process-wide limit. It is doubled for sources that hold nothing yet.
const ALL_BYTES: usize = 4 * SOURCE_BYTES;
const MIB: usize = 1024 * 1024;
/// How long a streamed response waits for memory, and the interval of its attempts.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(60);
const STREAM_POLL: Duration = Duration::from_millis(50);

/// Bytes reserved by all sources.
static ALL: AtomicUsize = AtomicUsize::new(0);

/// Bytes reserved by a source, released on drop.
pub(super) struct Reservation {
    source: Source,
    all: &'static AtomicUsize,
    bytes: usize,
}

impl Source {
    /// Reserves `bytes` for this source and adds them to the total `all`.
    fn hold(&self, all: &'static AtomicUsize, bytes: usize) -> Result<Reservation, ApiError> {
        let of_source = self.0.held.fetch_add(bytes, Ordering::Relaxed);
        let of_all = all.fetch_add(bytes, Ordering::Relaxed);
        // On rejection, dropping this releases the bytes.
        let held = Reservation { source: self.clone(), all, bytes };
        let full = |kind, whose: &str, limit: usize| {
            let text = format!(
                "{whose} requests and unread responses reached the memory limit of {} MiB; try again later",
                limit / MIB
            );
            Err(ApiError::new(kind, text))
        };
        let limit_of_all = if of_source == 0 { 2 * ALL_BYTES } else { ALL_BYTES };
        if of_source >= SOURCE_BYTES {
            full(ErrorKind::TooMany, "this client's", SOURCE_BYTES)
        } else if of_all >= limit_of_all {
            full(ErrorKind::Unavailable, "all clients'", limit_of_all)
        } else {
            Ok(held)
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.source.0.held.fetch_sub(self.bytes, Ordering::Relaxed);
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A response body with its reservation.
struct Answer {
    bytes: Bytes,
    _held: Reservation,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reserves `bytes` until the current task's request completes. Tasks without a source are not limited.
///
/// # Errors
/// 429: the source is over its limit. 503: the process is over its limit.
pub fn hold(bytes: usize) -> Result<(), ApiError> {
    let held = UNDER_WAY.try_with(|it| it.source.hold(&ALL, bytes).map(|held| it.held.borrow_mut().push(held)));
    held.unwrap_or(Ok(()))
}

/// Reserves `bytes` for a streamed response until the result is dropped. Streams wait while their source holds half of
/// its limit, so that they cause no rejection of its other requests.
///
/// # Errors
/// As [`hold`], after that wait.
#[doc(hidden)]
pub async fn hold_for_stream(bytes: usize) -> Result<impl Send + 'static, ApiError> {
    let Ok(source) = UNDER_WAY.try_with(|request| request.source.clone()) else { return Ok(None) };
    super::give_back();

    let deadline = Instant::now() + STREAM_WAIT_MAX;
    let is_scarce =
        || source.0.held.load(Ordering::Relaxed) >= SOURCE_BYTES / 2 || ALL.load(Ordering::Relaxed) >= ALL_BYTES / 2;
    while is_scarce() && Instant::now() < deadline {
        sleep(STREAM_POLL).await;
    }

    source.hold(&ALL, bytes).map(Some)
}

/// Wraps a response so that it counts against the budget until it is fully written and dropped.
///
/// # Errors
/// As [`hold`].
pub fn hold_until_written(response: Bytes) -> Result<Bytes, ApiError> {
    if response.len() <= SMALL_BYTES || !response.is_unique() {
        return Ok(response);
    }
    match UNDER_WAY.try_with(|it| it.source.hold(&ALL, response.len())) {
        Ok(held) => Ok(Bytes::from_owner(Answer { bytes: response, _held: held? })),
        Err(_) => Ok(response),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(source: &Source) -> usize {
        source.0.held.load(Ordering::Relaxed)
    }

    #[test]
    fn source_limit_applies_first_and_any_single_response_fits() {
        // A separate total, because other tests reserve memory too.
        static TOGETHER: AtomicUsize = AtomicUsize::new(0);
        let sources: Vec<Source> = (0..5).map(|_| Source::default()).collect();
        let large = sources[0].hold(&TOGETHER, 2 * SOURCE_BYTES).unwrap();
        let error = sources[0].hold(&TOGETHER, 1).err().unwrap();
        assert!(error.status() == 429 && error.text.contains("128 MiB"), "{error}");
        let mut others: Vec<Reservation> =
            sources[1..3].iter().map(|source| source.hold(&TOGETHER, SOURCE_BYTES).unwrap()).collect();
        others.push(sources[4].hold(&TOGETHER, 1).expect("a source that holds nothing is rejected last"));
        let error = sources[4].hold(&TOGETHER, 1).err().unwrap();
        assert!(error.status() == 503 && error.text.contains("512 MiB"), "{error}");
        assert_eq!(held(&sources[4]), 1, "a rejected reservation is released");
        drop(large);
        others.push(sources[4].hold(&TOGETHER, 1).unwrap());
        drop(others);
        assert!(sources.iter().all(|source| held(source) == 0));
    }

    #[tokio::test]
    async fn request_counts_until_completion_and_response_until_written() {
        let source = Source::default();
        let work = async {
            hold(10).unwrap();
            hold(20).unwrap();
            assert_eq!(held(&source), 30);
            hold_until_written(vec![0_u8; 10_000].into()).unwrap()
        };
        let mut response = source.clone().works(work).await;
        assert_eq!(held(&source), 10_000);
        drop(response.split_to(9_999));
        assert_eq!(held(&source), 10_000);
        drop(response);
        assert_eq!(held(&source), 0);
    }

    #[tokio::test]
    async fn small_shared_and_sourceless_responses_are_not_counted() {
        let (source, shared) = (Source::default(), Bytes::from(vec![0_u8; 10_000]));
        let work = async { [shared.clone(), vec![0_u8; SMALL_BYTES].into()].map(|it| hold_until_written(it).unwrap()) };
        let responses = source.clone().works(work).await;
        assert_eq!((held(&source), responses[0].len()), (0, 10_000));
        hold(1).unwrap();
        assert_eq!(hold_until_written(vec![0_u8; 10_000].into()).unwrap().len(), 10_000);
    }
}
