//! Headers and pseudo-headers by name, as routes, intentions, hashes and access logs refer to them.

use hyper::header::{CONTENT_TYPE, HOST, HeaderName};

use crate::head::{Head, Headers};

/// The methods of RFC 9110 and RFC 5789.
pub(crate) const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];

/// The scheme by which the client has sent an accepted request: `http` or `https`.
pub(crate) fn scheme(head: &Head) -> &'static str {
    let first = head.headers.get("x-forwarded-proto").and_then(|value| value.to_str()?.split(',').next());
    let is_https = first.is_some_and(|it| it.trim().eq_ignore_ascii_case("https"));
    if is_https { "https" } else { "http" }
}

/// Whether a message is gRPC. gRPC-Web is not.
pub(crate) fn is_grpc(headers: &Headers) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// A header or pseudo-header of a request.
#[derive(Clone, Debug)]
pub(crate) enum Field {
    Method,
    /// With the query.
    Path,
    Scheme,
    Header(HeaderName),
    /// A name that no request can have.
    Invalid,
}

impl Field {
    /// Parses a name in any case.
    pub(crate) fn named(name: &str) -> Self {
        match name.to_ascii_lowercase().as_str() {
            ":method" => Self::Method,
            ":path" => Self::Path,
            ":scheme" => Self::Scheme,
            ":authority" => Self::Header(HOST),
            name => name.parse().map_or(Self::Invalid, Self::Header),
        }
    }

    /// The value of each line with this name.
    pub(crate) fn values<'a>(&self, head: &'a Head) -> impl Iterator<Item = &'a [u8]> {
        let (pseudo, lines) = match self {
            Self::Method => (Some(head.method.as_str()), None),
            Self::Path => (head.uri.path_and_query().map(|it| it.as_str()), None),
            Self::Scheme => (Some("http"), None),
            Self::Header(name) => (None, Some(head.headers.get_all(name))),
            Self::Invalid => (None, None),
        };
        pseudo.map(str::as_bytes).into_iter().chain(lines.into_iter().flatten().map(|value| value.as_bytes()))
    }
}
