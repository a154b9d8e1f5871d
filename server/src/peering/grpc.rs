//! One gRPC call with a peer, directly on HTTP/2, so that each direction has its own flow control and limits.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue};
use lictor_peering::framing::{Deframer, Frame, frame};
use lictor_peering::limits::OPENING_BYTES_MAX;
use lictor_peering::names::excerpt;
use lictor_peering::wire::code;
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::timeout;

pub(super) const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
/// The response header with the public key that the acceptor's servers will always have: PEM, with `|` for line breaks.
/// Consul neither sends nor reads it.
pub(super) const SERVER_KEY: &str = "lictor-server-key";
/// The flow control window, which bounds what a peer can make us buffer.
pub(super) const WINDOW: u32 = 256 * 1024;
/// What h2 may spend on the overhead of unread frames. Its default would close a connection whose window is full of
/// acknowledgements.
pub(super) const FRAME_BUDGET: usize = 4 * WINDOW as usize;
pub(super) const HEADER_BYTES_MAX: u32 = 8 * 1024;
/// How long a peer may neither send nor read: three of its heartbeats.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(45);
/// How long a connection stays after its call, to deliver the last messages.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// Why a call has failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Status {
    pub(super) code: i32,
    pub(super) message: String,
}

impl Status {
    pub(super) fn new(code: i32, message: impl ToString) -> Self {
        Self { code, message: message.to_string() }
    }

    pub(super) fn unavailable(message: impl ToString) -> Self {
        Self::new(code::UNAVAILABLE, message)
    }

    /// The peer's error in headers or trailers.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok().filter(|code| *code != code::OK)?;
        let message =
            percent_decode(headers.get("grpc-message").map_or(&[], HeaderValue::as_bytes)).decode_utf8_lossy();
        Some(Self::new(code, format!("the peer responded: {}", excerpt(&message))))
    }

    pub(super) fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-status", self.code.into());
        if let Ok(message) = utf8_percent_encode(&self.message, NON_ALPHANUMERIC).to_string().try_into() {
            headers.insert("grpc-message", message);
        }
        headers
    }
}

impl From<h2::Error> for Status {
    fn from(error: h2::Error) -> Self {
        Self::unavailable(format!("the connection failed: {}", excerpt(&error.to_string())))
    }
}

impl From<prost::DecodeError> for Status {
    fn from(error: prost::DecodeError) -> Self {
        Self::new(code::INVALID_ARGUMENT, error)
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let code = match error.kind {
            ErrorKind::Forbidden => code::PERMISSION_DENIED,
            ErrorKind::BadRequest => code::INVALID_ARGUMENT,
            _ => code::UNAVAILABLE,
        };
        Self::new(code, error)
    }
}

/// A call whose headers have passed in both directions.
pub(super) struct Call {
    pub(super) receiver: Receiver,
    pub(super) sender: Sender,
    /// The acceptor's [`SERVER_KEY`], as PEM.
    pub(super) server_key: Option<String>,
    /// Dropping it closes the connection.
    pub(super) _connection: oneshot::Sender<()>,
}

pub(super) struct Receiver {
    body: RecvStream,
    unread: Bytes,
    deframer: Deframer,
}

impl Receiver {
    pub(super) fn new(body: RecvStream) -> Self {
        Self { body, unread: Bytes::new(), deframer: Deframer::default() }
    }

    /// The next message. The end of the call is an error too.
    pub(super) async fn next(&mut self, limit: usize) -> Result<Frame, Status> {
        loop {
            if let Some(frame) = self.deframer.next(&mut self.unread, limit).map_err(Status::unavailable)? {
                return Ok(frame);
            }
            let Some(data) = self.body.data().await else {
                let status = self.body.trailers().await?.as_ref().and_then(Status::of);
                return Err(status.unwrap_or_else(|| Status::unavailable("the peer closed the stream")));
            };
            self.unread = data?;
            self.body.flow_control().release_capacity(self.unread.len())?;
        }
    }

    /// The message that begins a call.
    pub(super) async fn opening<T: Message + Default>(&mut self) -> Result<T, Status> {
        match self.next(OPENING_BYTES_MAX).await? {
            Frame::Complete(message) => Ok(T::decode(message)?),
            Frame::Oversized(_) => Err(Status::new(
                code::INVALID_ARGUMENT,
                format!("the first message has more than {OPENING_BYTES_MAX} bytes"),
            )),
        }
    }
}

pub(super) struct Sender {
    pub(super) body: SendStream<Bytes>,
    pub(super) is_server: bool,
}

impl Sender {
    /// Waits for the peer's window, so that nothing queues up for a peer that does not read.
    pub(super) async fn send(&mut self, message: &impl Message) -> Result<(), Status> {
        let mut unsent = frame(message);
        while !unsent.is_empty() {
            self.body.reserve_capacity(unsent.len());
            while self.body.capacity() == 0 {
                let assigned = timeout(SILENCE_LIMIT, poll_fn(|context| self.body.poll_capacity(context))).await;
                let assigned = assigned.map_err(|_| Status::unavailable("the peer does not read the stream"))?;
                assigned.ok_or_else(|| Status::unavailable("the peer closed the stream"))??;
            }
            let chunk = unsent.split_to(self.body.capacity().min(unsent.len()));
            self.body.send_data(chunk, false)?;
        }
        Ok(())
    }

    /// Closes this direction after what was sent. Only a server can pass on an error.
    pub(super) fn finish(&mut self, error: Option<&Status>) {
        // It fails if the peer has already closed the call.
        let _either = if self.is_server {
            self.body.send_trailers(error.unwrap_or(&Status::new(code::OK, "")).headers())
        } else {
            self.body.send_data(Bytes::new(), true)
        };
    }
}
