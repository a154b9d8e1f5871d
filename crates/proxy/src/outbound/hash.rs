//! The request hash for `ring_hash` and `maglev`, computed as Envoy computes it.

use hyper::header::{COOKIE, HeaderValue};
use lictor_proxy_config::{HashInput, HashPolicy};
use xxhash_rust::xxh64::xxh64;

use crate::head::{Head, Value};
use crate::http::exchange::Client;
use crate::http::matcher::query_parameter;
use crate::request_field::Field;

/// The hash of a request, if any policy yields one, and the `Set-Cookie` values of generated cookies.
pub(super) fn of_request(policies: &[HashPolicy], head: &Head, client: &Client) -> (Option<u64>, Vec<HeaderValue>) {
    let (mut combined, mut cookies) = (None::<u64>, Vec::new());
    let hash = |text: &str| xxh64(text.as_bytes(), 0);
    for HashPolicy { input, is_terminal } in policies {
        let yielded = match input {
            HashInput::SourceIp => Some(hash(&client.remote.ip().to_canonical().to_string())),
            HashInput::QueryParameter(name) => query_parameter(head, name).map(hash),
            HashInput::Header(name) => {
                let mut values: Vec<&[u8]> = Field::named(name).values(head).collect();
                values.sort_unstable();
                values.into_iter().fold(None, |seed, value| Some(xxh64(value, seed.unwrap_or(0))))
            }
            HashInput::Cookie { name, ttl, path } => cookie(head, name).map(hash).or_else(|| {
                let ttl = (*ttl)?;
                // Requests that share a connection get the same cookie.
                let value = format!("{:016x}", hash(&format!("{}{}", client.remote, client.local)));
                let age = if ttl.is_zero() { String::new() } else { format!("; Max-Age={}", ttl.as_secs()) };
                let path = if path.is_empty() { String::new() } else { format!("; Path={path}") };
                cookies.extend(HeaderValue::try_from(format!("{name}=\"{value}\"{age}{path}; HttpOnly")));
                Some(hash(&value))
            }),
        };
        if let Some(yielded) = yielded {
            // The rotation keeps equal inputs from cancelling out.
            combined = Some(combined.unwrap_or(0).rotate_left(1) ^ yielded);
        }
        if *is_terminal && combined.is_some() {
            break;
        }
    }
    (combined, cookies)
}

/// Identifies an endpoint in a session's token.
pub(super) fn of_address(address: &str) -> u64 {
    xxh64(address.as_bytes(), 0)
}

/// The value of a cookie, unless it is empty.
pub(super) fn cookie<'a>(head: &'a Head, name: &str) -> Option<&'a str> {
    let lines = head.headers.get_all(&COOKIE).filter_map(Value::to_str);
    let mut pairs = lines.flat_map(|line| line.split(';')).filter_map(|pair| pair.trim_start().split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    let value = value.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(value);
    Some(value).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{client, head};

    #[test]
    fn policies_combine_until_a_terminal_one_yields() {
        let policies = [
            HashPolicy { input: HashInput::Header("x-user".into()), is_terminal: true },
            HashPolicy { input: HashInput::QueryParameter("a".into()), is_terminal: false },
            HashPolicy { input: HashInput::QueryParameter("b".into()), is_terminal: false },
        ];
        let hash = |request| of_request(&policies, &head(request), &client()).0;
        assert_eq!(hash("GET /"), None);
        assert_eq!(hash("GET /?a=1\nx-user: ann"), Some(xxh64(b"ann", 0)));
        assert_eq!(hash("GET /?a=1&b=2"), Some(xxh64(b"1", 0).rotate_left(1) ^ xxh64(b"2", 0)));
    }

    #[test]
    fn generated_cookie_hashes_like_the_request_that_returns_it() {
        let cookie = |ttl| {
            [HashPolicy { input: HashInput::Cookie { name: "s".into(), ttl, path: "/".into() }, is_terminal: false }]
        };
        assert_eq!(of_request(&cookie(None), &head("GET /"), &client()), (None, Vec::new()));
        let policies = cookie(Some(Duration::from_secs(60)));
        let (first, set) = of_request(&policies, &head("GET /"), &client());
        let (pair, attributes) = set[0].to_str().unwrap().split_once(';').unwrap();
        assert_eq!(attributes, " Max-Age=60; Path=/; HttpOnly");
        assert_eq!(
            of_request(&policies, &head(&format!("GET /\ncookie: a=b; {pair}")), &client()),
            (first, Vec::new())
        );
    }
}
