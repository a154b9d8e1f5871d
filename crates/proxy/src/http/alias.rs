//! Header names that differ only in punctuation, such as `x-user` and `x_user`.
//!
//! CGI, WSGI and PHP give the application one variable for all of them, so a client could forge a header by an alias.

use hyper::header::{HeaderMap, HeaderName};

use super::message;

/// Whether two names in lower case are equal but for their punctuation.
#[inline]
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    let dashed = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    one.len() == other.len() && one.bytes().map(dashed).eq(other.bytes().map(dashed))
}

/// Removes the aliases of `name`.
pub(crate) fn remove(headers: &mut HeaderMap, name: &HeaderName) {
    let is_alias = |it: &&HeaderName| is_same(it.as_str(), name.as_str()) && *it != name && message::is_editable(it);
    while let Some(alias) = headers.keys().find(is_alias).cloned() {
        headers.remove(alias);
    }
}

/// Removes `name` with its aliases.
pub(crate) fn remove_with(headers: &mut HeaderMap, name: &HeaderName) {
    headers.remove(name);
    remove(headers, name);
}
