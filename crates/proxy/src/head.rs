//! The heads of requests and responses, in one form for all HTTP versions.
//!
//! They resemble those of the `http` crate, but have [`Headers`] in place of its map.

mod field;
mod headers;
mod lines;
#[cfg(test)]
mod tests;

use hyper::http::{Extensions, request, response};
use hyper::{Method, StatusCode, Uri, Version};

pub(crate) use field::{Name, Value};
pub(crate) use headers::Headers;

/// A request without its body.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) version: Version,
    pub(crate) headers: Headers,
    pub(crate) extensions: Extensions,
}

/// A response without its body.
#[derive(Debug, Default)]
pub(crate) struct ResponseHead {
    pub(crate) status: StatusCode,
    pub(crate) headers: Headers,
    pub(crate) extensions: Extensions,
}

pub(crate) struct Response<B> {
    pub(crate) head: ResponseHead,
    pub(crate) body: B,
}

impl<B> Response<B> {
    /// A response without headers.
    pub(crate) fn new(status: StatusCode, body: B) -> Self {
        Self { head: ResponseHead { status, ..ResponseHead::default() }, body }
    }

    pub(crate) fn map<T>(self, convert: impl FnOnce(B) -> T) -> Response<T> {
        Response { head: self.head, body: convert(self.body) }
    }
}

impl Head {
    /// Runs `edit` on a head of the `http` crate, which the crate's public functions take.
    pub(crate) fn edit<T>(parts: &mut request::Parts, edit: impl FnOnce(&mut Self) -> T) -> T {
        let mut head = Self::from(parts.clone());
        let result = edit(&mut head);
        *parts = hyper::Request::from(head).into_parts().0;
        result
    }
}

impl From<request::Parts> for Head {
    fn from(request::Parts { method, uri, version, headers, extensions, .. }: request::Parts) -> Self {
        Self { method, uri, version, headers: headers.into(), extensions }
    }
}

impl From<Head> for hyper::Request<()> {
    fn from(Head { method, uri, version, headers, extensions }: Head) -> Self {
        let mut request = Self::new(());
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.version_mut() = version;
        *request.headers_mut() = headers.into_map();
        *request.extensions_mut() = extensions;
        request
    }
}

impl From<response::Parts> for ResponseHead {
    fn from(response::Parts { status, headers, extensions, .. }: response::Parts) -> Self {
        Self { status, headers: headers.into(), extensions }
    }
}

/// For HTTP/2, which needs none of the extensions.
impl From<ResponseHead> for hyper::Response<()> {
    fn from(head: ResponseHead) -> Self {
        let mut response = Self::new(());
        *response.status_mut() = head.status;
        *response.headers_mut() = head.headers.into_map();
        response
    }
}
