//! The checks that the operator runs before it publishes a rule, so that an error reaches the resource's status.

use std::fmt::Display;
use std::net::IpAddr;

use http::uri::{Authority, PathAndQuery};
use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;
use lictor_proxy_config::{HeaderChanges, Match};

use crate::{
    BasicAuth, Cors, ExternalAuth, Filter, ForwardAuth, PathChange, RateLimit, RateLimitKey, Redirect, Route, Row,
    Rule, compile_regex,
};

/// The headers that frame a message or describe one connection. Changing them would desynchronize the connection.
#[doc(hidden)]
pub const FIXED_HEADERS: [&str; 9] = [
    "host",
    "content-length",
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "http2-settings",
];
/// The most of a request body that an authorization service receives.
const AUTH_BODY_MAX: u32 = 1024 * 1024;
/// The longest DNS name.
const HOSTNAME_MAX: usize = 253;

/// Why the proxy could not apply something as it is written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {cause}")]
#[non_exhaustive]
pub struct Invalid {
    /// The path to the field, such as `matches[0].path`.
    pub field: String,
    /// What is wrong with it.
    pub cause: String,
}

type Checked = Result<(), Invalid>;

impl Route {
    /// Checks every rule, the hostnames and the size of the row.
    ///
    /// # Errors
    /// The first field that is invalid.
    pub fn validate(&self) -> Result<(), Invalid> {
        each("rules", &self.rules, Rule::validate)?;
        for name in self.attachments.iter().flat_map(|it| &it.hostnames) {
            hostname("hostnames", name.strip_prefix("*.").or(name.strip_suffix(".*")).unwrap_or(name))?;
        }
        let bytes = Row::Route(self.clone()).encode().len();
        let cause = format_args!("the route takes {bytes} bytes, and the limit is {}; split it", Row::BYTES_MAX);
        require(bytes <= Row::BYTES_MAX, "rules", cause)
    }
}

impl Rule {
    /// Checks the matches, filters and policies.
    ///
    /// # Errors
    /// The first field that is invalid.
    pub fn validate(&self) -> Result<(), Invalid> {
        each("matches", &self.matches, conditions)?;
        let has_only_prefixes = self.matches.iter().all(|it| it.path_exact.is_empty() && it.path_regex.is_empty());
        let filter = |filter: &Filter| {
            let path = match filter {
                Filter::Redirect(it) => it.path.as_ref(),
                Filter::Rewrite(it) => it.path.as_ref(),
                _ => None,
            };
            let is_possible = has_only_prefixes || !matches!(path, Some(PathChange::Segments(_)));
            require(is_possible, "path", "ReplacePrefixMatch needs every match of the rule to be a PathPrefix")?;
            filter.validate()
        };
        each("filters", &self.filters, filter)?;
        each("backendRefs", &self.backends, |backend| each("filters", &backend.filters, filter))?;
        for code in self.retry.iter().flat_map(|it| &it.status_codes) {
            require((100..1000).contains(code), "retry.codes", format_args!("{code} is not an HTTP status"))?;
        }
        match &self.session_persistence {
            Some(session) if session.is_header => changed_header("sessionPersistence.sessionName", &session.name),
            // A cookie's name is a token too.
            Some(session) => header_name("sessionPersistence.sessionName", &session.name),
            None => Ok(()),
        }
    }
}

impl Filter {
    /// Checks the filter's own settings. [`Filter::Invalid`] passes: its 500 is intended.
    ///
    /// # Errors
    /// The first field that is invalid.
    pub fn validate(&self) -> Result<(), Invalid> {
        match self {
            Self::RequestHeaders(changes) | Self::ResponseHeaders(changes) => header_changes(changes),
            Self::Redirect(it) => redirect(it),
            Self::Rewrite(it) => host_and_path(it.hostname.as_deref().map(without_port), it.path.as_ref()),
            Self::Mirror(it) => {
                let is_share = it.denominator > 0 && it.numerator <= it.denominator;
                require(is_share, "fraction", "the denominator must be positive, and at least the numerator")
            }
            Self::Cors(it) => cors(it),
            Self::AddressList(it) => cidrs("allowedCIDRs", &it.allowed).and(cidrs("deniedCIDRs", &it.denied)),
            Self::RateLimit(it) => rate_limit(it),
            Self::Jwt(it) => require(!it.providers.is_empty(), "jwt.providers", "name at least one provider"),
            Self::ExternalAuth(it) => external_auth(it),
            Self::BasicAuth(it) => basic_auth(it),
            Self::ForwardAuth(it) => forward_auth(it),
            Self::MaxRequestBody { .. } | Self::Invalid { .. } => Ok(()),
            Self::Unknown => require(false, "type", "unknown type of filter"),
        }
    }
}

fn require(holds: bool, field: &str, cause: impl Display) -> Checked {
    if holds { Ok(()) } else { Err(Invalid { field: field.into(), cause: cause.to_string() }) }
}

fn each<T>(list: &str, items: &[T], check: impl Fn(&T) -> Checked) -> Checked {
    items.iter().enumerate().try_for_each(|(at, item)| {
        check(item).map_err(|Invalid { field, cause }| Invalid { field: format!("{list}[{at}].{field}"), cause })
    })
}

fn conditions(conditions: &Match) -> Checked {
    let Match { path_exact, path_prefix, path_regex, case_insensitive: _, header, query_param, methods } = conditions;
    for path in [path_exact, path_prefix] {
        require(path.is_empty() || path.starts_with('/'), "path", format_args!("{path:?} must begin with a slash"))?;
    }
    regex("path", path_regex)?;
    each("headers", header, |it| header_name("name", &it.name).and_then(|()| regex("value", &it.regex)))?;
    each("queryParams", query_param, |it| regex("value", &it.regex))?;
    methods.iter().try_for_each(|it| method("method", it))
}

fn regex(field: &str, pattern: &str) -> Checked {
    let Some(error) = (!pattern.is_empty()).then(|| compile_regex(pattern).err()).flatten() else { return Ok(()) };
    // The compiler's error is a diagram whose last line is the message.
    let error = error.to_string();
    let cause = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
    require(false, field, format_args!("{pattern:?} is not a supported RE2 expression: {cause}"))
}

fn method(field: &str, name: &str) -> Checked {
    require(name.parse::<Method>().is_ok(), field, format_args!("{name:?} is not an HTTP method"))
}

fn header_name(field: &str, name: &str) -> Checked {
    require(name.parse::<HeaderName>().is_ok(), field, format_args!("{name:?} is not a valid header name"))
}

fn changed_header(field: &str, name: &str) -> Checked {
    let is_free = !FIXED_HEADERS.iter().any(|fixed| name.eq_ignore_ascii_case(fixed));
    let fix = if name.eq_ignore_ascii_case("host") { "; use the hostname of a URLRewrite filter" } else { "" };
    require(is_free, field, format_args!("a route cannot change the header {name}{fix}"))?;
    header_name(field, name)
}

fn header_changes(HeaderChanges { add, set, remove }: &HeaderChanges) -> Checked {
    for (field, headers) in [("add", add), ("set", set)] {
        for (name, value) in headers {
            changed_header(field, name)?;
            // Without the value, which may be a secret.
            let is_valid = HeaderValue::from_bytes(value.as_bytes()).is_ok();
            require(is_valid, field, format_args!("the value of {name} has a control character"))?;
        }
    }
    remove.iter().try_for_each(|name| changed_header("remove", name))
}

fn redirect(Redirect { scheme, hostname, port, path, status }: &Redirect) -> Checked {
    require(matches!(status, 0 | 301..=303 | 307 | 308), "statusCode", "use 301, 302, 303, 307 or 308")?;
    require(matches!(scheme.as_deref(), None | Some("http" | "https")), "scheme", "use http or https")?;
    require(*port != Some(0), "port", "use a port from 1 to 65535")?;
    host_and_path(hostname.as_deref(), path.as_ref())
}

fn host_and_path(host: Option<&str>, change: Option<&PathChange>) -> Checked {
    host.map_or(Ok(()), |it| hostname("hostname", it))?;
    match change {
        Some(PathChange::Full(it) | PathChange::Segments(it) | PathChange::Characters(it)) => path("path", it),
        None => Ok(()),
    }
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name)
}

fn hostname(field: &str, name: &str) -> Checked {
    let is_valid = name.len() <= HOSTNAME_MAX && !name.contains(['@', '*', ':']) && name.parse::<Authority>().is_ok();
    require(is_valid, field, format_args!("{name:?} is not a hostname"))
}

fn path(field: &str, path: &str) -> Checked {
    let is_path = path.starts_with('/') && !path.contains(['?', '#']) && path.parse::<PathAndQuery>().is_ok();
    let cause = format_args!("{path:?} must begin with a slash; percent-encode spaces, ?, # and control characters");
    require(path.is_empty() || is_path, field, cause)
}

fn cors(cors: &Cors) -> Checked {
    for origin in &cors.allow_origins {
        let is_origin = origin == "*" || origin.contains("://") && origin.bytes().all(|it| it.is_ascii_graphic());
        require(is_origin, "allowOrigins", format_args!("{origin:?} is not of the form SCHEME://HOST[:PORT]"))?;
    }
    // `*` is a token too.
    cors.allow_methods.iter().try_for_each(|it| method("allowMethods", it))?;
    cors.allow_headers.iter().try_for_each(|it| header_name("allowHeaders", it))?;
    cors.expose_headers.iter().try_for_each(|it| header_name("exposeHeaders", it))
}

fn cidrs(field: &str, ranges: &[String]) -> Checked {
    ranges.iter().try_for_each(|range| {
        let fix = match range.parse() {
            Ok(IpAddr::V4(_)) => "; append /32",
            Ok(IpAddr::V6(_)) => "; append /128",
            Err(_) => ", such as 10.0.0.0/8",
        };
        // Not `IpNet::from_str`: it accepts octets with leading zeros, which the proxy rejects.
        let parsed = range.split_once('/').and_then(|(ip, bits)| IpNet::new(ip.parse().ok()?, bits.parse().ok()?).ok());
        require(parsed.is_some(), field, format_args!("{range:?} is not a CIDR{fix}"))
    })
}

fn rate_limit(limit: &RateLimit) -> Checked {
    require(limit.requests > 0, "rateLimit.requests", "must be at least 1")?;
    require(!limit.per.is_zero(), "rateLimit.per", "must be longer than 0s")?;
    if let RateLimitKey::Header(name) = &limit.by { header_name("rateLimit.header", name) } else { Ok(()) }
}

fn basic_auth(auth: &BasicAuth) -> Checked {
    let is_quotable =
        auth.realm.len() <= 256 && !auth.realm.contains(|it: char| it.is_control() || matches!(it, '"' | '\\'));
    require(is_quotable, "basicAuth.realm", "use at most 256 bytes, without quotes and backslashes")?;
    BasicAuth::parse(&auth.users).map(drop).or_else(|cause| require(false, "basicAuth.secretRef", cause))
}

fn forward_auth(auth: &ForwardAuth) -> Checked {
    // nginx's variables would pass as literal text.
    let is_literal = |url: &str| !url.contains(['$', '#']) && url.parse::<http::Uri>().is_ok();
    let is_path = auth.path.starts_with('/') && is_literal(&auth.path);
    require(is_path, "forwardAuth.path", "use a path without variables, such as /oauth2/auth")?;
    let is_url = |url: &str| ["/", "http://", "https://"].iter().any(|it| url.starts_with(it)) && is_literal(url);
    let fix = "use a URL or a path without variables, such as /oauth2/start; the gateway adds the parameter rd";
    require(auth.sign_in_url.as_deref().is_none_or(is_url), "forwardAuth.signInURL", fix)?;
    auth.response_headers.iter().try_for_each(|it| header_name("forwardAuth.allowedResponseHeaders", it))
}

fn external_auth(auth: &ExternalAuth) -> Checked {
    path("externalAuth.http.path", &auth.path_prefix)?;
    auth.request_headers.iter().try_for_each(|it| header_name("externalAuth.allowedHeaders", it))?;
    auth.response_headers.iter().try_for_each(|it| header_name("externalAuth.http.allowedResponseHeaders", it))?;
    let cause = format_args!("the limit is {AUTH_BODY_MAX} bytes");
    require(auth.body_bytes <= AUTH_BODY_MAX, "externalAuth.forwardBody.maxSize", cause)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(rule: Value) -> String {
        let route: Route = serde_json::from_value(json!({"rules": [{}, rule]})).unwrap();
        route.validate().err().map(|it| it.to_string()).unwrap_or_default()
    }

    #[test]
    fn error_names_the_field_and_the_cause() {
        let filter = |filter: Value| json!({"filters": [filter]});
        let replace_prefix = json!({"type": "Rewrite", "path": {"Segments": "/v2"}});
        for (rule, expected) in [
            (
                json!({"matches": [{"PathRegex": "/("}]}),
                r#"matches[0].path: "/(" is not a supported RE2 expression: unc"#,
            ),
            (json!({"matches": [{"PathPrefix": "api"}]}), r#"matches[0].path: "api" must begin"#),
            (json!({"matches": [{}, {"Header": [{"Name": "a b"}]}]}), "matches[1].headers[0].name: "),
            (json!({"matches": [{"QueryParam": [{"Regex": "["}]}]}), "matches[0].queryParams[0].value: "),
            (json!({"matches": [{"PathExact": "/a"}], "filters": [replace_prefix]}), "filters[0].path: ReplacePrefix"),
            (filter(json!({"type": "RequestHeaders", "Set": {"Host": "x"}})), "filters[0].set: a route cannot change"),
            (filter(json!({"type": "ResponseHeaders", "Add": {"a": "1\r\nb: 2"}})), "filters[0].add: the value of a "),
            (filter(json!({"type": "Redirect", "status": 200})), "filters[0].statusCode: "),
            (filter(json!({"type": "Redirect", "path": {"Full": "/a b"}})), "filters[0].path: "),
            (filter(json!({"type": "Rewrite", "hostname": "a/b"})), "filters[0].hostname: "),
            (filter(json!({"type": "Cors", "allow_origins": ["example.com"]})), "filters[0].allowOrigins: "),
            (filter(json!({"type": "AddressList", "denied": ["10.0.0.0/33"]})), "filters[0].deniedCIDRs: "),
            (filter(json!({"type": "RateLimit"})), "filters[0].rateLimit.requests: "),
            (filter(json!({"type": "Later"})), "filters[0].type: "),
            (json!({"backends": [filter(json!({"type": "Mirror"}))]}), "backendRefs[0].filters[0].fraction: "),
            (json!({"session_persistence": {"name": "a=b"}}), "sessionPersistence.sessionName: "),
        ] {
            let error = check(rule);
            assert!(error.starts_with(&format!("rules[1].{expected}")), "{error:?} is not {expected:?}");
        }
        assert!(check(json!({"name": "a".repeat(Row::BYTES_MAX)})).ends_with("split it"));
    }

    #[test]
    fn everyday_rule_is_valid() {
        let filters = json!([
            {"type": "Rewrite", "hostname": "api.internal", "path": {"Segments": ""}},
            {"type": "Cors", "allow_origins": ["https://*.example.com"], "allow_methods": ["*"], "allow_headers": ["*"]},
            {"type": "RequestHeaders", "Set": {"X-Name": "Zoë 100%"}},
            {"type": "Invalid", "reason": "no such policy"},
        ]);
        let matches =
            json!([{"PathPrefix": "/api", "Header": [{"Name": "X-Id", "Regex": r"\d{3}"}], "Methods": ["GET"]}]);
        assert_eq!(check(json!({"matches": matches, "filters": filters})), "");
    }
}
