//! Discards the rest of an HTTP/2 upload that has lost its reader, usually to an early response such as 403.
//!
//! Otherwise the stream is reset, as HTTP/2 permits. But some clients, such as httpx, read no response before they have sent
//! their body, and wait for credit even on a stream that is reset.

use std::future::poll_fn;
use std::time::Duration;

use lictor_runtime::Tasks;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::http::http2_body::Http2Body;
use crate::http::window::INITIAL;
use crate::telemetry::span::spawn_stream;

/// The most that is discarded. A client with more left to send is better off with the reset.
const BYTES_MAX: u64 = 8 * 1024 * 1024;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Receives a body when its reader drops it.
pub(super) struct Sink(oneshot::Sender<Http2Body>);

impl Sink {
    /// `None` for a body that needs no further credit, or whose length is unknown, as in gRPC: it may never end.
    pub(super) fn for_body(body: &Http2Body, tasks: &Tasks) -> Option<Self> {
        body.size_hint().exact().filter(|length| *length > INITIAL as u64)?;

        let (sender, receiver) = oneshot::channel::<Http2Body>();
        spawn_stream(tasks, async move {
            let Ok(mut body) = receiver.await else { return };
            let discarding = async { while let Some(Ok(_)) = poll_fn(|cx| body.poll_frame(cx)).await {} };
            // After the timeout, dropping the body resets the stream.
            let _ = timeout(TIMEOUT, discarding).await;
        });
        Some(Self(sender))
    }

    pub(super) fn take_over(self, body: &Http2Body) {
        if !body.is_drained() && body.size_hint().lower() <= BYTES_MAX {
            // The task has ended only if the proxy is stopping.
            let _ = self.0.send(body.successor());
        }
    }
}
