//! Cross-origin resource sharing.

use hyper::Method;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, ORIGIN, VARY,
};
use lictor_route_table as table;

use crate::head::{Head, Headers, Value};

/// The standard's default for `Access-Control-Max-Age`.
const MAX_AGE_SECONDS: u32 = 5;

pub(super) struct Cors {
    /// `None` allows every origin.
    origins: Option<Vec<Origin>>,
    methods: List,
    headers: List,
    exposed: List,
    allows_credentials: bool,
    max_age: HeaderValue,
}

/// An origin in lowercase. In a policy, its host may begin with `*`.
struct Origin {
    scheme: String,
    host: String,
    port: Option<u16>,
}

enum List {
    Empty,
    All,
    Joined(HeaderValue),
}

pub(super) fn is_preflight(head: &Head) -> bool {
    head.method == Method::OPTIONS
        && head.headers.contains_key(ORIGIN)
        && head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

impl Cors {
    pub(super) fn compile(cors: &table::Cors) -> Result<Self, String> {
        let parse = |it: &String| Origin::parse(it).ok_or_else(|| format!("{it:?} is not an origin"));
        let allows_all = cors.allow_origins.iter().any(|it| it == "*");
        let origins = (!allows_all).then(|| cors.allow_origins.iter().map(parse).collect::<Result<Vec<_>, _>>());
        Ok(Self {
            origins: origins.transpose()?,
            methods: List::of(&cors.allow_methods)?,
            headers: List::of(&cors.allow_headers)?,
            exposed: List::of(&cors.expose_headers)?,
            allows_credentials: cors.allow_credentials,
            max_age: if cors.max_age_seconds == 0 { MAX_AGE_SECONDS } else { cors.max_age_seconds }.into(),
        })
    }

    /// Gives the response to `request` the headers of this policy, instead of any that the backend has sent.
    pub(super) fn decorate(&self, request: &Head, response: &mut Headers) {
        for name in [ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_ALLOW_CREDENTIALS] {
            response.remove(name);
        }
        // Also without an origin, or a cache would serve this response to a request that has one.
        response.append(VARY, HeaderValue::from_static("Origin"));
        let Some(origin) = request.headers.get(ORIGIN).filter(|origin| self.allows(*origin)) else { return };
        let exposed = match &self.exposed {
            List::Empty => None,
            // With credentials a browser reads `*` as a name.
            List::All if self.allows_credentials => {
                response.to_map().keys().map(HeaderName::as_str).collect::<Vec<_>>().join(", ").parse().ok()
            }
            List::All => Some(HeaderValue::from_static("*")),
            List::Joined(names) => Some(names.clone()),
        };
        if let Some(names) = exposed {
            response.append(ACCESS_CONTROL_EXPOSE_HEADERS, names);
        }
        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.to_header_value());
        if self.allows_credentials {
            response.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        if is_preflight(request) {
            let requested = |name| request.headers.get_all(name);
            self.methods.grant(requested(&ACCESS_CONTROL_REQUEST_METHOD), ACCESS_CONTROL_ALLOW_METHODS, response);
            self.headers.grant(requested(&ACCESS_CONTROL_REQUEST_HEADERS), ACCESS_CONTROL_ALLOW_HEADERS, response);
            response.insert(ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
        }
    }

    fn allows(&self, origin: Value<'_>) -> bool {
        let Some(allowed) = &self.origins else { return true };
        origin
            .to_str()
            .and_then(Origin::parse)
            .is_some_and(|origin| allowed.iter().any(|listed| listed.covers(&origin)))
    }
}

impl Origin {
    fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (scheme, authority) = text.split_once("://")?;
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, Some(port.parse().ok()?)),
            None => (authority, [("http", 80), ("https", 443)].iter().find(|it| it.0 == scheme).map(|it| it.1)),
        };
        let is_host = !host.is_empty() && host.bytes().all(|it| it.is_ascii_alphanumeric() || b"*-._[:]".contains(&it));
        is_host.then(|| Self { scheme: scheme.into(), host: host.into(), port })
    }

    fn covers(&self, other: &Self) -> bool {
        let has_host = match self.host.strip_prefix('*') {
            Some(suffix) => other.host.len() > suffix.len() && other.host.ends_with(suffix),
            None => self.host == other.host,
        };
        has_host && self.scheme == other.scheme && self.port == other.port
    }
}

impl List {
    fn of(names: &[String]) -> Result<Self, String> {
        match names {
            [] => Ok(Self::Empty),
            _ if names.iter().any(|it| it == "*") => Ok(Self::All),
            _ => names.join(", ").parse().map(Self::Joined).map_err(|_| format!("{names:?} is not a list of names")),
        }
    }

    /// Sets the header `name` of a preflight response. A wildcard echoes, which works with credentials too.
    fn grant<'a>(&self, requested: impl Iterator<Item = Value<'a>>, name: HeaderName, response: &mut Headers) {
        match self {
            Self::Empty => {}
            Self::All => {
                for value in requested {
                    response.append(&name, value.to_header_value());
                }
            }
            Self::Joined(names) => response.insert(name, names.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::testing::head;

    #[test]
    fn exposed_headers_are_added_to_those_of_the_backend() {
        let policy = from_value(json!({"allow_origins": ["*"], "expose_headers": ["X-A"]})).unwrap();
        let mut response = head("GET /\naccess-control-expose-headers: X-Total").headers;

        Cors::compile(&policy).unwrap().decorate(&head("GET /\norigin: https://a.test"), &mut response);
        assert_eq!(Vec::from_iter(response.get_all(&ACCESS_CONTROL_EXPOSE_HEADERS)), ["X-Total", "X-A"]);
    }
}
