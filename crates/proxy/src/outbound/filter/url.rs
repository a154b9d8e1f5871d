//! Redirects and rewrites.

use bytes::Bytes;
use hyper::header::{HOST, HeaderValue, LOCATION};
use hyper::http::uri::Authority;
use hyper::{StatusCode, Uri};
use lictor_route_table::{self as table, PathChange};

use crate::head::{Head, Response};
use crate::http::failure::Failure;
use crate::http::message;

const INVALID_HOST: Failure = Failure::BadRequest("the request's host is invalid");

/// The path by which a request was routed.
#[derive(Clone, Copy)]
pub(super) struct MatchedPath<'a> {
    pub(super) path: &'a str,
    /// The length of the part that the rule has matched.
    pub(super) length: usize,
}

pub(super) struct Rewrite {
    host: Option<HeaderValue>,
    path: Option<PathChange>,
}

pub(super) struct Redirect {
    scheme: Option<&'static str>,
    host: Option<Authority>,
    port: Option<u16>,
    path: Option<PathChange>,
    status: StatusCode,
}

impl Rewrite {
    pub(super) fn compile(rewrite: &table::Rewrite) -> Result<Self, String> {
        let host = parse_host(rewrite.hostname.as_deref())?;
        Ok(Self { host: host.and_then(|it| it.as_str().parse().ok()), path: rewrite.path.clone() })
    }

    pub(super) fn apply(&self, head: &mut Head, matched: MatchedPath<'_>) -> Result<(), Failure> {
        if let Some(change) = &self.path {
            head.uri = matched.changed(change, &head.uri)?;
        }
        if let Some(host) = &self.host {
            head.headers.insert(HOST, host.clone());
        }
        Ok(())
    }
}

impl Redirect {
    pub(super) fn compile(redirect: &table::Redirect) -> Result<Self, String> {
        let scheme = match redirect.scheme.as_deref() {
            None => None,
            Some("http") => Some("http"),
            Some("https") => Some("https"),
            Some(other) => return Err(format!("a redirect's scheme must be http or https, not {other:?}")),
        };
        let status = match redirect.status {
            301 => StatusCode::MOVED_PERMANENTLY,
            0 | 302 => StatusCode::FOUND,
            303 => StatusCode::SEE_OTHER,
            307 => StatusCode::TEMPORARY_REDIRECT,
            308 => StatusCode::PERMANENT_REDIRECT,
            other => return Err(format!("a redirect's status must be 301, 302, 303, 307 or 308, not {other}")),
        };
        let host = parse_host(redirect.hostname.as_deref())?;
        Ok(Self { scheme, host, port: redirect.port, path: redirect.path.clone(), status })
    }

    /// The response to a request that arrived as `received` on `dialled_port`, and that earlier filters made `head`.
    pub(super) fn response(
        &self,
        received: &Head,
        head: &Head,
        matched: MatchedPath<'_>,
        dialled_port: u16,
    ) -> Result<Response<Option<Bytes>>, Failure> {
        let requested = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
        let authority = self.host.clone().or_else(requested).ok_or(INVALID_HOST)?;
        let scheme = self.scheme.unwrap_or_else(|| message::scheme(received));
        let well_known = if scheme == "https" { 443 } else { 80 };
        let port = match self.port.unwrap_or(if self.scheme.is_some() { well_known } else { dialled_port }) {
            port if port == well_known => String::new(),
            port => format!(":{port}"),
        };
        let target = self.path.as_ref().map_or_else(|| Ok(head.uri.clone()), |it| matched.changed(it, &head.uri))?;
        let location = HeaderValue::try_from(format!("{scheme}://{}{port}{target}", authority.host()));
        let mut response = super::empty_response(self.status);
        response.head.headers.insert(LOCATION, location.map_err(|_| INVALID_HOST)?);
        Ok(response)
    }
}

impl MatchedPath<'_> {
    /// The changed path, with the query of `uri`.
    fn changed(self, change: &PathChange, uri: &Uri) -> Result<Uri, Failure> {
        let (prefix, rest) = self.path.split_at_checked(self.length).unwrap_or((self.path, ""));
        let path = match change {
            PathChange::Full(path) => path.clone(),
            PathChange::Characters(replacement) => format!("{replacement}{rest}"),
            PathChange::Segments(replacement) => {
                let rest = &self.path[prefix.trim_end_matches('/').len()..];
                format!("{}{rest}", replacement.trim_end_matches('/'))
            }
            _ => return Err(Failure::InvalidFilter),
        };
        message::with_path(uri, path)
    }
}

fn parse_host(host: Option<&str>) -> Result<Option<Authority>, String> {
    host.map(|host| host.parse().map_err(|_| format!("{host:?} is not a hostname"))).transpose()
}
