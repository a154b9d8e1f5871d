//! What a gateway's listeners would do with a request, for tools that explain it.

use hyper::http::request::Parts;
use lictor_route_table::{Header, Listener};

use super::listeners::ByHostname;
use super::requests;
use crate::head::Head;

/// The open listener on `port` for the SNI or hostname `name`, which is in lower case. Certificates are not checked.
pub fn listener<'a>(header: &'a Header, port: u16, name: &str) -> Option<&'a Listener> {
    let mut listeners = ByHostname::new();
    for listener in header.listeners.iter().filter(|it| it.port == port) {
        listeners.insert(listener, listener);
    }
    listeners.select(name).copied().filter(|it| !it.is_closed)
}

/// Normalizes a request with a `Host` header as routes see it, and returns its hostname.
///
/// # Errors
/// The reason why the gateway responds with 400.
pub fn admit(head: &mut Parts) -> Result<String, String> {
    Head::edit(head, |head| requests::normalize(head, &[]).map(String::from)).map_err(|failure| failure.to_string())
}
