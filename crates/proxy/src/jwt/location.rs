//! Where a request carries a token.

use hyper::header::{AUTHORIZATION, COOKIE, HeaderName};
use lictor_types::policy::{JwtLocation, JwtProvider};

use crate::head::Head;
use crate::http::failure::Failure;
use crate::http::{alias, message};

pub(crate) enum Location {
    Header { name: HeaderName, prefix: String, is_forwarded: bool },
    Query(String),
    Cookie(String),
}

/// Where `provider` expects its tokens.
pub(crate) fn locations(provider: &JwtProvider) -> Result<Vec<Location>, String> {
    let locations: Vec<_> = provider.locations.iter().map(Location::compile).collect::<Result<_, _>>()?;

    Ok(if locations.is_empty() { Location::defaults() } else { locations })
}

impl Location {
    /// Those of RFC 6750.
    fn defaults() -> Vec<Self> {
        let header = Self::Header { name: AUTHORIZATION, prefix: "Bearer ".into(), is_forwarded: false };
        vec![header, Self::Query("access_token".into())]
    }

    fn compile(definition: &JwtLocation) -> Result<Self, String> {
        match (&definition.header, &definition.query_param, &definition.cookie) {
            (Some(header), None, None) => Ok(Self::Header {
                name: super::provider::header_name(&header.name)?,
                prefix: header.value_prefix.clone(),
                is_forwarded: header.forward,
            }),
            (None, Some(parameter), None) if !parameter.name.is_empty() => Ok(Self::Query(parameter.name.clone())),
            (None, None, Some(cookie)) if !cookie.name.is_empty() => Ok(Self::Cookie(cookie.name.clone())),
            _ => Err("a location must set exactly one of Header, QueryParam and Cookie, with a Name".into()),
        }
    }

    /// Every token in this location. Bytes that are not UTF-8 make a token that is malformed.
    pub(crate) fn tokens<'a>(&self, head: &'a Head) -> Vec<&'a str> {
        let values: Vec<&[u8]> = match self {
            Self::Header { name, prefix, .. } => {
                let lines = head.headers.get_all(name);
                let split = lines.filter_map(|line| line.as_bytes().split_at_checked(prefix.len()));
                split.filter(|(start, _)| start.eq_ignore_ascii_case(prefix.as_bytes())).map(|it| it.1).collect()
            }
            Self::Query(name) => {
                let pairs = head.uri.query().unwrap_or_default().split('&');
                pairs.filter_map(|pair| value_of(name, pair.as_bytes())).collect()
            }
            Self::Cookie(name) => {
                let lines = head.headers.get_all(&COOKIE);
                let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
                pairs.filter_map(|pair| value_of(name, pair.trim_ascii())).collect()
            }
        };
        values.into_iter().map(|value| str::from_utf8(value).unwrap_or_default().trim().trim_matches('"')).collect()
    }

    /// Keeps the token from the application, unless it is in a cookie or in a header that is forwarded.
    pub(super) fn remove(&self, head: &mut Head) -> Result<(), Failure> {
        if let Self::Header { name, .. } = self {
            alias::remove(&mut head.headers, name);
        }
        if self.tokens(head).is_empty() {
            return Ok(());
        }
        match self {
            Self::Header { name, is_forwarded: false, .. } => head.headers.remove(name),
            Self::Query(name) => {
                let pairs = head.uri.query().unwrap_or_default().split('&');
                let others: Vec<_> = pairs.filter(|pair| value_of(name, pair.as_bytes()).is_none()).collect();
                head.uri = message::with_query(&head.uri, &others.join("&"))?;
            }
            Self::Header { .. } | Self::Cookie(_) => {}
        }
        Ok(())
    }
}

fn value_of<'a>(name: &str, pair: &'a [u8]) -> Option<&'a [u8]> {
    pair.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}
