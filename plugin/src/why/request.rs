//! The HTTP request of a call, and what a route makes of it.

use clap::Args;
use http::header::{HOST, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Request};
use lictor_proxy::inbound::dry_run;
use lictor_proxy_config::{HeaderChanges, Match};
use lictor_route_table::{Filter, PathChange, Rule};
use lictor_types::policy::ServiceRoute;

use super::target::Url;
use crate::{Error, Result};

#[derive(Args)]
pub(super) struct RequestFlags {
    /// The request's method, for routes and L7 permissions. Defaults to GET.
    #[arg(short = 'X', long, value_name = "METHOD", value_parser = method)]
    method: Option<Method>,
    /// A request header, as 'NAME: VALUE'.
    #[arg(short = 'H', long, value_name = "HEADER", value_parser = header)]
    header: Vec<(HeaderName, HeaderValue)>,
}

/// What the sidecars can see of a call.
#[derive(Clone, Debug, Default)]
pub(super) enum Payload {
    /// The user named only a host.
    #[default]
    Unknown,
    /// The application's own TLS.
    Tls,
    Http(Box<Parts>),
}

impl Payload {
    pub(super) fn new(url: &Url, flags: &RequestFlags) -> Result<Self> {
        if url.scheme == "https" {
            return Ok(Self::Tls);
        }
        let has_flags = flags.method.is_some() || !flags.header.is_empty();
        let is_http =
            url.scheme == "http" || ["", "h2c", "grpc", "ws"].contains(&url.scheme.as_str()) && url.has_path();
        if !is_http && !has_flags {
            return Ok(Self::Unknown);
        }
        Self::http(url, flags)
    }

    /// The request for `url`, whatever its scheme.
    pub(super) fn http(url: &Url, flags: &RequestFlags) -> Result<Self> {
        let path = if url.path.starts_with('/') { url.path.clone() } else { format!("/{}", url.path) };
        let mut request = Request::builder().method(flags.method.clone().unwrap_or_default()).uri(path);
        if flags.header.iter().all(|(name, _)| name != HOST) {
            request = request.header(HOST, &url.authority);
        }
        let request = flags.header.iter().fold(request, |request, (name, value)| request.header(name, value));
        Ok(Self::Http(Box::new(request.body(()).map_err(Error::during("parse the URL"))?.into_parts().0)))
    }

    /// The payload after the route with this definition has rewritten its path, or `None` if the route does not match.
    pub(super) fn through_route(&self, definition: &ServiceRoute) -> Option<Self> {
        let Self::Http(head) = self else { return Some(self.clone()) };
        let conditions = Match::from_view(&definition.r#match.http);
        let rest = head.uri.path().get(dry_run::match_route(&conditions, head)?..).unwrap_or_default();
        let path = match definition.destination.prefix_rewrite.as_str() {
            "" => return Some(self.clone()),
            "/" if !conditions.path_prefix.is_empty() => format!("/{}", rest.strip_prefix('/').unwrap_or(rest)),
            prefix => format!("{prefix}{rest}"),
        };
        let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut head = head.clone();
        head.uri = format!("{path}{query}").parse().ok()?;
        Some(Self::Http(head))
    }

    /// Applies the changes that the filters of a Gateway API rule make to the request.
    pub(super) fn through_rule(&mut self, rule: &Rule) {
        for filter in &rule.filters {
            match (filter, &mut *self) {
                (Filter::RequestHeaders(changes), _) => self.edit_headers(changes.clone()),
                (Filter::Rewrite(rewrite), Self::Http(head)) => {
                    head.headers
                        .extend(rewrite.hostname.as_ref().and_then(|it| Some((HOST, it.parse::<HeaderValue>().ok()?))));
                    let path = match (&rewrite.path, &rule.matches[..]) {
                        (Some(PathChange::Full(path)), _) => path.clone(),
                        // The standard allows it only in a rule with one prefix.
                        (Some(PathChange::Segments(prefix)), matches) => {
                            let matched = matches.first().map_or("", |it| it.path_prefix.trim_end_matches('/'));
                            let rest = head.uri.path().strip_prefix(matched).unwrap_or_default();
                            format!("/{}", format!("{}{rest}", prefix.trim_end_matches('/')).trim_start_matches('/'))
                        }
                        _ => continue,
                    };
                    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
                    head.uri = format!("{path}{query}").parse().unwrap_or_else(|_| head.uri.clone());
                }
                _ => {}
            }
        }
    }

    /// Applies the `RequestHeaders` of a route or a split.
    pub(super) fn edit_headers(&mut self, HeaderChanges { add, set, remove }: HeaderChanges) {
        let Self::Http(head) = self else { return };

        let parsed = |(name, value): (String, String)| name.parse::<HeaderName>().ok().zip(value.parse().ok());
        for name in remove {
            head.headers.remove(name);
        }
        for (name, value) in add.into_iter().filter_map(parsed) {
            head.headers.append(name, value);
        }
        for (name, value) in set.into_iter().filter_map(parsed) {
            head.headers.insert(name, value);
        }
    }
}

fn method(string: &str) -> Result<Method, String> {
    string.to_ascii_uppercase().parse().map_err(|_| "expected an HTTP method, such as POST".to_owned())
}

fn header(string: &str) -> Result<(HeaderName, HeaderValue), String> {
    let parsed = string.split_once(':').and_then(|(name, value)| name.parse().ok().zip(value.trim().parse().ok()));
    parsed.ok_or_else(|| "expected 'NAME: VALUE'".to_owned())
}
