//! An upstream's `Limits`: caps on connections, waiting requests and requests in flight.

use std::sync::Arc;

use lictor_proxy_config::Limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Enforces the limits of one backend. An unset limit, or 0, is none.
#[derive(Default)]
pub(crate) struct Limiter {
    limits: Limits,
    connections: Option<Arc<Semaphore>>,
    pending: Option<Arc<Semaphore>>,
    requests: Option<Arc<Semaphore>>,
}

/// A share of the limits, until it is dropped.
pub(crate) struct Permit {
    _connection: Option<OwnedSemaphorePermit>,
    _request: Option<OwnedSemaphorePermit>,
}

impl Limiter {
    /// A limiter for `limits`. That is `before` if it has the same ones, so that open requests still count.
    pub(crate) fn of(limits: Limits, before: Option<&Arc<Self>>) -> Arc<Self> {
        let semaphore = |limit: Option<u32>| limit.filter(|it| *it > 0).map(|it| Arc::new(Semaphore::new(it as usize)));
        before.filter(|it| it.limits == limits).cloned().unwrap_or_else(|| {
            Arc::new(Self {
                limits,
                connections: semaphore(limits.connections),
                pending: semaphore(limits.pending_requests),
                requests: semaphore(limits.concurrent_requests),
            })
        })
    }

    /// Admits a TCP connection, or returns `None` at the limit.
    pub(crate) fn connection(&self) -> Option<Permit> {
        Some(Permit { _connection: take(self.connections.as_ref())?, _request: None })
    }

    /// Admits a request, or returns `None` at a limit. One that needs a connection of its own may wait for it.
    pub(crate) async fn request(&self, needs_connection: bool) -> Option<Permit> {
        let connections = self.connections.as_ref().filter(|_| needs_connection);
        let connection = match take(connections) {
            Some(permit) => permit,
            None => {
                let _pending = take(self.pending.as_ref())?;
                Arc::clone(connections?).acquire_owned().await.ok()
            }
        };
        Some(Permit { _connection: connection, _request: take(self.requests.as_ref())? })
    }
}

/// `None` at the limit, `Some(None)` if there is no limit.
fn take(limit: Option<&Arc<Semaphore>>) -> Option<Option<OwnedSemaphorePermit>> {
    limit.map(|it| Arc::clone(it).try_acquire_owned()).transpose().ok()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn requests_wait_for_a_connection_until_too_many_do() {
        let limits = Limits { connections: Some(1), pending_requests: Some(1), concurrent_requests: Some(2) };
        let limiter = Limiter::of(limits, None);
        let first = limiter.request(true).now_or_never().unwrap().unwrap();
        assert!(limiter.connection().is_none());
        let mut second = pin!(limiter.request(true));
        assert!(second.as_mut().now_or_never().is_none(), "it waits");
        assert!(limiter.request(true).now_or_never().unwrap().is_none(), "one request is pending already");
        let stream = limiter.request(false).now_or_never().unwrap();
        assert!(
            stream.is_some() && Limiter::of(limits, Some(&limiter)).request(false).now_or_never().unwrap().is_none()
        );
        drop(first);
        assert!(second.now_or_never().unwrap().is_some());
    }
}
