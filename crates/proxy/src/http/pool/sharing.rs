//! Which clients share an HTTP/2 connection.
//!
//! Its streams share the server's connection window, the socket's queue and any error of the connection. So a client
//! that moves a large body has the connection to itself until that request ends.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::http::exchange::{Client, Exchange};

/// Half of the smallest connection window that servers use.
const LARGE_UPLOAD: usize = 32 * 1024;
const LARGE_DOWNLOAD: usize = 256 * 1024;

/// The claims on one connection.
#[derive(Default)]
pub(super) struct Claims(Mutex<State>);

#[derive(Default)]
struct State {
    /// The client for which the connection is reserved, while that is connected.
    owner: Weak<Client>,
    /// The requests with a large body.
    large: Vec<(Weak<Exchange>, Weak<Client>)>,
}

/// How well a connection suits a client. The best comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    Own,
    Free,
    /// It belongs to another client.
    Reserved,
    /// It has another client's large body.
    Congested,
}

/// Claims the connection for a request once one of its bodies turns out large.
pub(super) struct Meter {
    claims: Arc<Claims>,
    exchange: Weak<Exchange>,
    remaining: usize,
}

impl Claims {
    pub(super) fn fit(&self, client: &Client) -> Fit {
        let mut state = self.0.lock();
        let is_client = |other: &Weak<Client>| std::ptr::eq(other.as_ptr(), client);
        state.large.retain(|(exchange, _)| exchange.strong_count() > 0);

        if !state.large.iter().all(|(_, other)| is_client(other)) {
            Fit::Congested
        } else if !state.large.is_empty() || is_client(&state.owner) {
            Fit::Own
        } else if state.owner.strong_count() > 0 {
            Fit::Reserved
        } else {
            Fit::Free
        }
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.0.lock().owner.strong_count() > 0
    }

    pub(super) fn reserve(&self, client: &Arc<Client>) {
        self.0.lock().owner = Arc::downgrade(client);
    }

    pub(super) fn meter_upload(self: &Arc<Self>, exchange: &Arc<Exchange>) -> Meter {
        Meter { claims: Arc::clone(self), exchange: Arc::downgrade(exchange), remaining: LARGE_UPLOAD }
    }

    pub(super) fn meter_download(self: &Arc<Self>, exchange: &Arc<Exchange>) -> Meter {
        Meter { remaining: LARGE_DOWNLOAD, ..self.meter_upload(exchange) }
    }
}

impl Meter {
    pub(super) fn add(&mut self, bytes: usize) {
        self.remaining = self.remaining.saturating_sub(bytes);

        if self.remaining == 0
            && let Some(exchange) = std::mem::take(&mut self.exchange).upgrade()
        {
            self.claims.0.lock().large.push((Arc::downgrade(&exchange), Arc::downgrade(&exchange.client)));
        }
    }
}
