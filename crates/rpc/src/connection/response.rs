//! Encodes RPC responses as gRPC bodies.
//!
//! Every sidecar watches the instances of its upstreams, so one change sends the same rows to thousands of connections.
//! They are encoded once, and all those responses share the bytes. So do the responses with equal KV listings.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use hyper::body::{Body, Frame};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::Response;
use lictor_types::{Answer, ApiError, CheckServiceNode, Read, Rows, RowsMark, encoding};
use parking_lot::Mutex;

use super::RESPONSE_BYTES_MAX;

/// A gRPC message starts with a compression flag and its length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Up to one HTTP/2 frame, copying the rows is cheaper than sending them in frames of their own.
const COPIED_BYTES_MAX: usize = 16 * 1024;
/// The watchers of one change are served together, so a few recent results are enough.
const CACHED_MAX: usize = 16;
/// Their total size.
const CACHED_BYTES_MAX: usize = 16 * 1024 * 1024;

static RECENT: EncodedRows = EncodedRows(Mutex::new(VecDeque::new()));

/// One gRPC message, followed by the status OK.
pub(super) struct ResponseBody {
    chunks: std::vec::IntoIter<Bytes>,
    has_ended: bool,
}

impl ResponseBody {
    /// Encodes `response`, or an error if it is too large.
    pub(super) fn new(response: Response) -> Self {
        let parts = encode(response, &RECENT);
        let length: usize = parts.iter().map(Bytes::len).sum();
        if length > RESPONSE_BYTES_MAX {
            let text =
                format!("response of {length} bytes exceeds the limit of {RESPONSE_BYTES_MAX} bytes; narrow the query");
            return Self::new(Response::Refused(ApiError::new(ErrorKind::TooLarge, text)));
        }
        Self::of_parts(&parts, length)
    }

    /// The body for a message that is already encoded.
    pub(super) fn encoded(message: Vec<u8>) -> Self {
        let length = message.len();
        Self::of_parts(&[message.into()], length)
    }

    fn of_parts(parts: &[Bytes], length: usize) -> Self {
        let copied = if length <= COPIED_BYTES_MAX { parts.len() } else { 1 };
        let (copied, shared) = parts.split_at(copied);
        let mut first = BytesMut::with_capacity(PREFIX_BYTES + copied.iter().map(Bytes::len).sum::<usize>());
        first.put_u8(0);
        first.put_u32(length as u32);
        copied.iter().for_each(|part| first.put_slice(part));
        let chunks = [&[first.freeze()], shared].concat();
        Self { chunks: chunks.into_iter(), has_ended: false }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(chunk) = self.chunks.next() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        let is_last = !std::mem::replace(&mut self.has_ended, true);
        Poll::Ready(is_last.then(|| Ok(status_ok())))
    }
}

/// The last frame of a call that succeeded.
pub(super) fn status_ok() -> Frame<Bytes> {
    Frame::trailers(HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]))
}

/// Returns the encoding of `response` in parts, of which the instances of a service or a KV listing are a shared one.
fn encode(mut response: Response, recent: &EncodedRows) -> Vec<Bytes> {
    let rows = match &mut response {
        Response::Read(Read { answer: Answer::CheckServiceNodes(rows), .. }) => recent.encoded(&std::mem::take(rows)),
        Response::Read(Read { answer: Answer::KvEntries(entries), .. }) => {
            recent.deduplicated(encoding::encode(&std::mem::take(entries)))
        }
        Response::Read(Read { answer: Answer::Keys(keys), .. }) => {
            recent.deduplicated(encoding::encode(&std::mem::take(keys)))
        }
        _ => return vec![encoding::encode(&response).into()],
    };

    let envelope = Bytes::from(encoding::encode(&response));
    let Ok(at) = offset_of_rows(&envelope) else { unreachable!("the fields of a response are permanent") };
    // An empty list takes one byte.
    vec![envelope.slice(..at), rows, envelope.slice(at + 1..)]
}

fn offset_of_rows(response: &[u8]) -> Result<usize, minicbor::decode::Error> {
    let mut decoder = minicbor::Decoder::new(response);
    let enter_variant =
        |decoder: &mut minicbor::Decoder<'_>| decoder.array().and_then(|_| decoder.u32()).and_then(|_| decoder.array());
    enter_variant(&mut decoder)?;
    decoder.map()?;
    // The key and the value of the index, and the key of the answer.
    (0..3).try_for_each(|_| decoder.skip())?;
    enter_variant(&mut decoder)?;
    Ok(decoder.position())
}

/// The latest encoded rows, newest first.
#[derive(Default)]
struct EncodedRows(Mutex<VecDeque<(Option<RowsMark<CheckServiceNode>>, Bytes)>>);

impl EncodedRows {
    /// Instances are found by identity, so callers share bytes only if the query cache gave them the same rows.
    fn encoded(&self, rows: &Rows<CheckServiceNode>) -> Bytes {
        if let Some((_, bytes)) =
            self.0.lock().iter().find(|(mark, _)| mark.as_ref().is_some_and(|mark| rows.has(mark)))
        {
            return bytes.clone();
        }
        self.insert(Some(rows.mark()), encoding::encode(rows))
    }

    /// Replaces `encoded` by equal recent bytes.
    fn deduplicated(&self, encoded: Vec<u8>) -> Bytes {
        if encoded.len() <= COPIED_BYTES_MAX {
            return encoded.into();
        }
        if let Some((_, bytes)) = self.0.lock().iter().find(|(_, bytes)| *bytes == encoded) {
            return bytes.clone();
        }
        self.insert(None, encoded)
    }

    fn insert(&self, mark: Option<RowsMark<CheckServiceNode>>, encoded: Vec<u8>) -> Bytes {
        let bytes = Bytes::from(encoded.into_boxed_slice());
        let mut recent = self.0.lock();
        recent.push_front((mark, bytes.clone()));
        while recent.len() > CACHED_MAX || recent.iter().map(|(_, it)| it.len()).sum::<usize>() > CACHED_BYTES_MAX {
            recent.pop_back();
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::{CheckStatus, Index};

    use super::*;
    use crate::testing::row;

    fn rows(count: usize) -> Rows<CheckServiceNode> {
        vec![row("n", "10.0.0.1", "", CheckStatus::Passing); count].into()
    }

    fn response(index: u64, rows: &Rows<CheckServiceNode>) -> Response {
        let answer = Answer::CheckServiceNodes(rows.clone());
        Response::Read(Read {
            index: Index(index),
            answer,
            filtered_by_acls: true,
            last_contact_millis: 300,
            known_leader: true,
        })
    }

    #[test]
    fn body_is_one_grpc_message_with_the_plain_encoding() {
        let sized = [(1, 0), (300, 1), (u64::MAX, 2000)].map(|(index, count)| response(index, &rows(count)));
        for response in sized.into_iter().chain([Response::Refused(ApiError::no_leader())]) {
            let plain = encoding::encode(&response);
            let body = ResponseBody::new(response).chunks.as_slice().concat();
            assert_eq!(body, [&[0][..], &(plain.len() as u32).to_be_bytes(), &plain].concat());
        }
    }

    #[test]
    fn only_the_same_recent_rows_share_their_encoding() {
        let (recent, shared) = (EncodedRows::default(), rows(3));
        let of = |rows: &Rows<CheckServiceNode>| encode(response(7, rows), &recent).swap_remove(1);
        let first = of(&shared);
        assert_eq!(of(&shared).as_ptr(), first.as_ptr());
        for _ in 0..CACHED_MAX {
            assert_ne!(of(&rows(3)).as_ptr(), first.as_ptr());
        }
        assert_ne!(of(&shared).as_ptr(), first.as_ptr(), "the entry was evicted");
    }
}
