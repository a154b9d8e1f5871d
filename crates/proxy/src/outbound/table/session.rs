//! Session persistence: a token that the client returns names the backend and the endpoint of its session.
//!
//! The token holds no state of one proxy, so every replica of a gateway honours it. It is not signed: a client that
//! forges one can choose only among the endpoints of its rule.

use std::fmt;

use hyper::header::{HeaderName, HeaderValue, SET_COOKIE};
use lictor_route_table::SessionPersistence;
use xxhash_rust::xxh64::xxh64;

use crate::head::{Head, Headers};
use crate::http::exchange::Exchange;
use crate::outbound::hash;

/// Where a session is, and since when.
#[derive(Clone, Copy)]
pub(super) struct Token {
    backend: u64,
    /// A [`hash::of_address`].
    pub(super) endpoint: u64,
    /// In Unix milliseconds.
    issued: u64,
}

impl Token {
    /// The token of a request, unless it is malformed or has expired at `now`.
    pub(super) fn of(settings: &SessionPersistence, head: &Head, now: u64) -> Option<Self> {
        let value = match settings.is_header {
            true => head.headers.get(settings.name.as_str())?.to_str()?,
            false => hash::cookie(head, &settings.name)?,
        };
        let mut fields = value.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let token = Self { backend: fields.next()??, endpoint: fields.next()??, issued: fields.next()?? };
        let age = u128::from(now.saturating_sub(token.issued));
        settings.absolute_timeout.is_none_or(|limit| limit.is_zero() || age < limit.as_millis()).then_some(token)
    }

    pub(super) fn is_for(self, backend: &str) -> bool {
        self.backend == xxh64(backend.as_bytes(), 0)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:x}-{:x}-{:x}", self.backend, self.endpoint, self.issued)
    }
}

/// Adds a token to the response, if an endpoint of `backend` has responded that is not the one of `current`.
pub(super) fn issue(
    settings: &SessionPersistence,
    current: Option<Token>,
    backend: &str,
    exchange: &Exchange,
    headers: &mut Headers,
) {
    let endpoint = {
        let outcome = exchange.outcome();
        outcome.upstream.as_ref().filter(|_| outcome.failure.is_none()).map(|(_, address)| hash::of_address(address))
    };
    let Some(endpoint) = endpoint.filter(|it| current.is_none_or(|token| token.endpoint != *it)) else { return };
    let token = Token { backend: xxh64(backend.as_bytes(), 0), endpoint, issued: exchange.client.clock.unix_millis() };
    // The operator has validated the name.
    if settings.is_header {
        if let (Ok(name), Ok(token)) = (settings.name.parse::<HeaderName>(), token.to_string().try_into()) {
            headers.append(name, token);
        }
        return;
    }
    let lifetime = settings.absolute_timeout.filter(|it| settings.is_permanent && !it.is_zero());
    let age = lifetime.map(|it| format!("; Max-Age={}", it.as_secs().max(1))).unwrap_or_default();
    let is_https = exchange.head.headers.get("x-forwarded-proto").is_some_and(|it| it == "https");
    let cookie = format!("{}={token}; Path=/; HttpOnly{age}{}", settings.name, if is_https { "; Secure" } else { "" });
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        headers.append(SET_COOKIE, cookie);
    }
}
