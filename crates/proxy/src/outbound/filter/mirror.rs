//! Sends copies of requests to another backend.
//!
//! A copy collects the body while the original streams, and leaves once it is complete. It is dropped, never queued, if
//! a limit is reached.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Version;
use hyper::body::{Body, Frame, SizeHint};
use lictor_route_table as table;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::{Backends, FilterState, side_call};
use crate::head::Head;
use crate::http::exchange::{Client, Exchange};
use crate::http::message;
use crate::http::response::BodyError;
use crate::http::server::Incoming;
use crate::io::memory;

/// The largest body that is copied.
pub(super) const BODY_MAX: usize = 1024 * 1024;
/// The most copies in progress.
pub(super) const COPIES_MAX: usize = 512;
/// The most bytes that their bodies hold together.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The limits that all mirrors share.
pub(super) struct MirrorBudget {
    copies: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

pub(super) struct Mirror {
    backend: String,
    numerator: u64,
    denominator: u64,
    state: FilterState,
}

/// A copy that has not left yet.
struct Shadow {
    mirror: Arc<Mirror>,
    backends: Arc<dyn Backends>,
    exchange: Arc<Exchange>,
    body: Vec<u8>,
    /// Its shares of the budget: one copy, and the bytes of `body`.
    permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
}

/// The original's body.
struct Tee {
    body: Incoming,
    /// The declared length. Such a body may not be polled after its last byte.
    length: Option<u64>,
    shadow: Option<Shadow>,
}

impl Default for MirrorBudget {
    fn default() -> Self {
        Self { copies: Arc::new(Semaphore::new(COPIES_MAX)), bytes: Arc::new(Semaphore::new(BYTES_MAX)) }
    }
}

impl MirrorBudget {
    fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if memory::was_short() {
            return None;
        }
        Arc::clone(&self.bytes).try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }
}

impl Mirror {
    pub(super) fn compile(mirror: &table::Mirror, state: FilterState) -> Result<Self, String> {
        if mirror.denominator == 0 {
            return Err("a mirror's denominator must be above zero".into());
        }
        let (numerator, denominator) = (mirror.numerator.into(), mirror.denominator.into());
        Ok(Self { backend: mirror.backend.clone(), numerator, denominator, state })
    }

    /// Copies this mirror's share of requests, except upgrades.
    pub(super) fn copy(
        self: &Arc<Self>,
        head: &Head,
        body: &mut Incoming,
        client: &Client,
        backends: &Arc<dyn Backends>,
    ) {
        let is_drawn = self.numerator >= self.denominator || client.rng.below(self.denominator) < self.numerator;
        if !is_drawn || message::is_upgrade(head) || body.size_hint().lower() > BODY_MAX as u64 {
            return;
        }
        let budget = &self.state.0.mirrors;
        let Some(permits) = Arc::clone(&budget.copies).try_acquire_owned().ok().zip(budget.reserve(0)) else {
            return tracing::debug!(backend = self.backend, "dropped a mirrored request at a limit");
        };
        let (mirror, backends) = (Arc::clone(self), Arc::clone(backends));
        let exchange = side_call::exchange(head.clone(), client);
        let shadow = Shadow { mirror, backends, exchange, body: Vec::new(), permits };
        if body.is_end_stream() {
            return shadow.send();
        }
        let length = body.size_hint().exact();
        *body = Incoming::Filtered(Box::pin(Tee { body: super::take_body(body), length, shadow: Some(shadow) }));
    }
}

impl Shadow {
    /// `None` if `data` exceeds a limit.
    fn extended(mut self, data: &[u8]) -> Option<Self> {
        let fits = self.body.len() + data.len() <= BODY_MAX;
        self.permits.1.merge(self.mirror.state.0.mirrors.reserve(data.len()).filter(|_| fits)?);
        self.body.extend_from_slice(data);
        Some(self)
    }

    fn send(self) {
        let Self { mirror, backends, exchange, body, permits } = self;
        let tasks = mirror.state.0.tasks.clone();
        tasks.spawn(async move {
            let _permits = permits;
            let is_grpc = exchange.head.version == Version::HTTP_2 && message::is_grpc(&exchange.head.headers);
            let call = async {
                let response = backends.call(&mirror.backend, exchange, Incoming::Complete(body.into()), is_grpc).await;
                // Read to its end, so that the connection is reused.
                let mut body = response.body;
                while let Some(Ok(_)) = body.frame().await {}
            };
            if timeout(side_call::TIMEOUT, call).await.is_err() {
                tracing::debug!(backend = mirror.backend, "mirrored request timed out");
            }
        });
    }
}

impl Body for Tee {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let (shadow, has_trailers) = match &frame {
            Some(Ok(frame)) => {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                (self.shadow.take().and_then(|it| it.extended(data)), frame.is_trailers())
            }
            Some(Err(_)) => (self.shadow.take().and(None), false),
            None => (self.shadow.take(), false),
        };
        let has_ended = has_trailers || self.body.is_end_stream();
        match shadow {
            Some(shadow) if has_ended || self.length == Some(shadow.body.len() as u64) => shadow.send(),
            shadow => self.shadow = shadow,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
