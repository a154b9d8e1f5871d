//! The call that login services such as oauth2-proxy expect, and the redirect to their sign-in page.

use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION, SET_COOKIE};
use hyper::{StatusCode, Uri};
use lictor_route_table::ForwardAuth;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::decision::Denial;
use crate::head::{Head, Value};
use crate::http::failure::Failure;
use crate::http::{alias, message};

pub(super) struct Login {
    path: Uri,
    sign_in_url: Option<String>,
}

impl Login {
    pub(super) fn compile(auth: &ForwardAuth) -> Result<Self, String> {
        let path = auth.path.parse().map_err(|_| format!("{:?} is not a path", auth.path))?;
        Ok(Self { path, sign_in_url: auth.sign_in_url.clone() })
    }

    /// A `GET` with the client's headers, and with its request in the headers of both ingress-nginx and Traefik.
    pub(super) fn request(&self, head: &Head) -> Result<Head, Failure> {
        // These are about the client's own body and resource, and could make the service respond with 304 or 416.
        let is_shown = |name: &HeaderName| {
            !message::is_hop_by_hop(name.into())
                && !["content-", "if-", "range"].iter().any(|it| name.as_str().starts_with(it))
        };
        let headers = copy(&head.headers.to_map(), is_shown).into();
        // The version stays, so that cookies which HTTP/2 has split are joined again.
        let mut request = Head { uri: self.path.clone(), version: head.version, headers, ..Head::default() };

        // The service may decide by any of them, so not even a trusted proxy can state another request.
        for (names, value) in [
            (&["x-original-url"][..], url(head)),
            (&["x-original-uri", "x-forwarded-uri", "x-auth-request-redirect"], head.uri.to_string()),
            (&["x-original-method", "x-forwarded-method"], head.method.to_string()),
            (&["x-forwarded-host"], host(head).to_owned()),
        ] {
            let value = HeaderValue::try_from(value).map_err(|_| Failure::ExternalFailed)?;
            for name in names.iter().copied().map(HeaderName::from_static) {
                alias::remove(&mut request.headers, &name);
                request.headers.insert(name, value.clone());
            }
        }
        Ok(request)
    }

    /// The redirect that replaces the service's 401, if there is a sign-in page and the client can follow.
    pub(super) fn sign_in(&self, denial: &Denial, head: &Head) -> Option<Denial> {
        let applies = denial.status == StatusCode::UNAUTHORIZED && !message::is_grpc(&head.headers);
        let mut location = self.sign_in_url.clone().filter(|_| applies)?;
        if !location.split(['?', '&']).any(|parameter| parameter.starts_with("rd=")) {
            // oauth2-proxy returns to a path without further settings. `//` would name another host.
            let is_local = location.starts_with('/') && !head.uri.path().starts_with("//");
            let back = if is_local { head.uri.to_string() } else { url(head) };
            location.push_str(if location.contains('?') { "&rd=" } else { "?rd=" });
            location.extend(utf8_percent_encode(&back, NON_ALPHANUMERIC));
        }
        let mut headers = copy(&denial.headers, |name| name == SET_COOKIE);
        headers.insert(LOCATION, location.try_into().ok()?);
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Some(Denial { status: StatusCode::FOUND, headers, body: Bytes::new() })
    }
}

fn copy(headers: &HeaderMap, is_copied: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    headers.iter().filter(|(name, _)| is_copied(name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn host(head: &Head) -> &str {
    head.headers.get(HOST).and_then(Value::to_str).unwrap_or_default()
}

fn url(head: &Head) -> String {
    format!("{}://{}{}", message::scheme(head), host(head), head.uri)
}
