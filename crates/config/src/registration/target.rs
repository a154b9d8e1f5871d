//! Parses and validates the network targets of checks.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// The default host of a target.
const HERE: &str = "localhost";

/// Characters that users leave unencoded in a path or query, but that a request line cannot carry.
const UNENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// The target of an HTTP check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpTarget {
    /// Whether the scheme is `https`.
    pub tls: bool,
    /// A name or an address, without brackets.
    pub host: String,
    /// A port.
    pub port: u16,
    /// The `Host` header.
    pub authority: String,
    /// Path and query.
    pub path: String,
    /// The `Authorization` header, where the URL names a user.
    pub authorization: Option<HeaderValue>,
}

/// Splits a URL into the URL without userinfo, and the userinfo.
fn without_user(url: &str) -> (String, Option<&str>) {
    let begin = url.find("://").map_or(0, |at| at + 3);
    let end = url[begin..].find(['/', '?', '#']).map_or(url.len(), |at| begin + at);
    let (user, host) = match url[begin..end].rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, &url[begin..end]),
    };
    let here = if begin > 0 && host.starts_with(':') { HERE } else { "" };
    (format!("{}{here}{host}{}", &url[..begin], &url[end..]), user)
}

/// Builds a basic auth header from a URL's percent-encoded `user:password`.
fn basic_authorization(user: &str) -> Option<HeaderValue> {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let plain = [name, password].map(|text| percent_decode_str(text).collect::<Vec<u8>>()).join(&b':');
    let mut value = HeaderValue::from_str(&format!("Basic {}", STANDARD.encode(plain))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

impl HttpTarget {
    /// Parses a URL. Only `http` and `https` are allowed.
    pub fn parse(url: &str) -> Result<Self, String> {
        let (url, user) = without_user(url);
        let wrong = |reason: &str| format!("HTTP {url:?} {reason}: use http://host:port/path or https://...");
        let uri: Uri =
            utf8_percent_encode(url.trim(), UNENCODED).to_string().parse().map_err(|_| wrong("is not a URL"))?;
        let tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(wrong("has an unsupported scheme")),
        };
        let authority = uri.authority().ok_or_else(|| wrong("has no host"))?;
        if authority.host().contains('%') && !authority.host().starts_with('[') {
            return Err(wrong("has an invalid host"));
        }
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let port = match authority.as_str().trim_start_matches(authority.host()).trim_start_matches(':') {
            "" if tls => 443,
            "" => 80,
            port => port.parse().map_err(|_| wrong("has an invalid port"))?,
        };
        let path = uri.path_and_query().map_or_else(|| "/".to_owned(), |path| path.as_str().to_owned());
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        let authorization = user.and_then(basic_authorization);
        Ok(Self { tls, host, port, authority: authority.as_str().to_owned(), path, authorization })
    }

    /// Returns the URL without credentials, for display.
    pub fn shown(url: &str) -> String {
        without_user(url).0
    }
}

/// Splits `address` into host and port. `kind` names the check type in errors.
pub fn split_host_port(kind: &str, address: &str) -> Result<(String, u16), String> {
    let wrong = || format!("{kind} {address:?} must be host:port, for example \"127.0.0.1:5432\"");
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    let port = port.parse().map_err(|_| wrong())?;
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if bare.contains(':') && !host.starts_with('[') {
        return Err(wrong());
    }
    Ok((if bare.is_empty() { HERE } else { bare }.to_owned(), port))
}

impl HttpTarget {
    /// Resolves a `Location` header relative to this target.
    pub fn redirected(&self, location: &str) -> Result<Self, String> {
        let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphabetic());
        if location.split_once("://").is_some_and(|(scheme, _)| is_scheme(scheme)) {
            return Self::parse(location);
        }
        let scheme = if self.tls { "https" } else { "http" };
        if let Some(rest) = location.strip_prefix("//") {
            return Self::parse(&format!("{scheme}://{rest}"));
        }
        let own = self.path.split('?').next().unwrap_or_default();
        let path = match location.chars().next() {
            Some('/') => location.to_owned(),
            Some('?') | None => format!("{own}{location}"),
            Some(_) => {
                let (mut directory, mut rest) = (parent(own), location.trim_start_matches("./"));
                while let Some(below) = rest.strip_prefix("../") {
                    (directory, rest) = (parent(directory), below);
                }
                format!("{directory}/{rest}")
            }
        };
        let target = Self::parse(&format!("{scheme}://{}{path}", self.authority))?;
        Ok(Self { authorization: self.authorization.clone(), ..target })
    }
}

/// Returns `path` without its last segment.
fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Returns why checks must not connect to `address`, if so. Cloud metadata services use link-local addresses.
pub fn forbidden(address: IpAddr) -> Option<String> {
    let link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => {
            address.is_unicast_link_local() || address.to_ipv4_mapped().is_some_and(|mapped| mapped.is_link_local())
        }
    };
    link_local.then(|| {
        format!(
            "{address} is link-local; checks may not connect to such addresses because cloud metadata services use them"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_urls_with_host_are_targets() {
        let target = HttpTarget::parse("https://[::1]/x?y=1").unwrap();
        assert_eq!((target.tls, target.host.as_str(), target.port, target.path.as_str()), (true, "::1", 443, "/x?y=1"));
        assert_eq!(HttpTarget::parse("http://web:8080").unwrap().path, "/");
        for url in [
            "file:///etc/passwd",
            "web:80",
            "/health",
            "http://",
            "",
            "http://web:80800/",
            "http://web:http/",
            "http://a b/",
        ] {
            assert!(HttpTarget::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn userinfo_becomes_header_and_host_defaults_to_localhost() {
        let target = HttpTarget::parse("https://me:a%40b@web:81/x@y").unwrap();
        assert_eq!((target.authority.as_str(), target.path.as_str()), ("web:81", "/x@y"));
        assert_eq!(target.authorization.as_ref().unwrap(), "Basic bWU6YUBi");
        assert!(!format!("{target:?}").contains("bWU6"));
        assert_eq!(target.redirected("/z").unwrap().authorization, target.authorization);
        assert_eq!(target.redirected("https://other/").unwrap().authorization, None);
        assert_eq!(HttpTarget::shown("http://me:secret@web/"), "http://web/");
        assert_eq!(HttpTarget::parse("http://:8080/health").unwrap().host, HERE);
        assert_eq!(split_host_port("TCP", ":5432"), Ok((HERE.into(), 5432)));
    }

    #[test]
    fn redirect_is_resolved_relative_to_target() {
        let target = HttpTarget::parse("http://web:8080/a/b?c=1").unwrap();
        for (location, found) in [
            ("/x?y", "web:8080 /x?y"),
            ("x", "web:8080 /a/x"),
            ("./../x", "web:8080 /x"),
            ("?d=2", "web:8080 /a/b?d=2"),
            ("/ü x?q=\"<a>\" {b}|%41", "web:8080 /%C3%BC%20x?q=%22%3Ca%3E%22%20{b}|%41"),
            ("HTTP://other/", "other /"),
            ("//other/x", "other /x"),
            ("https://other:1/", "other:1 /"),
        ] {
            let target = target.redirected(location).unwrap();
            assert_eq!(format!("{} {}", target.authority, target.path), found, "{location}");
        }
    }

    #[test]
    fn link_local_addresses_are_forbidden() {
        for address in ["169.254.0.9", "fe80::1", "::ffff:169.254.0.9"] {
            assert!(forbidden(address.parse().unwrap()).is_some(), "{address}");
        }
        assert_eq!(forbidden("10.0.0.1".parse().unwrap()), None);
    }
}
