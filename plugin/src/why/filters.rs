//! Describes the filters of a route. Pure. No header's value is shown, because it may be a credential.

use lictor_proxy_config::HeaderChanges;
use lictor_route_table::{Filter, PathChange};
use lictor_types::policy::{Header, View};

use super::rules::title;
use crate::output::some_of;

/// Whether the filter makes every request get 500.
pub(super) fn is_invalid(filter: &Filter) -> bool {
    matches!(filter, Filter::Invalid { .. })
}

/// Whether the filter can reject a request for a reason that the trace cannot know.
pub(super) fn may_reject(filter: &Filter) -> bool {
    use Filter::{AddressList, ExternalAuth, Jwt, MaxRequestBody, RateLimit, Unknown};
    matches!(filter, AddressList(_) | RateLimit(_) | MaxRequestBody { .. } | Jwt(_) | ExternalAuth(_) | Unknown)
}

pub(super) fn describe(filter: &Filter) -> String {
    match filter {
        Filter::RequestHeaders(changes) => format!("changes the request headers {}", names(changes)),
        Filter::ResponseHeaders(changes) => format!("changes the response headers {}", names(changes)),
        Filter::Redirect(to) => {
            let (scheme, port) = (labelled("scheme", to.scheme.as_ref()), labelled("port", to.port));
            let parts = [scheme, labelled("host", to.hostname.as_ref()), port, path(to.path.as_ref())];
            format!("redirects with {} to {}", to.status, joined(parts))
        }
        Filter::Rewrite(to) => {
            format!("rewrites to {}", joined([labelled("host", to.hostname.as_ref()), path(to.path.as_ref())]))
        }
        Filter::Mirror(it) => {
            format!("mirrors {} of {} requests to {}", it.numerator, it.denominator, title(&it.backend))
        }
        Filter::Cors(it) => format!("allows the origins [{}]", some_of(&it.allow_origins)),
        Filter::AddressList(it) => {
            let allowed = if it.allowed.is_empty() { "all".to_owned() } else { some_of(&it.allowed) };
            format!("allows the client addresses [{allowed}] but not [{}]; others get 403", some_of(&it.denied))
        }
        Filter::RateLimit(it) => format!("allows {} requests in {:?} at each pod; more get 429", it.requests, it.per),
        Filter::MaxRequestBody { bytes } => format!("allows a body of {bytes} bytes; a larger one gets 413"),
        Filter::Jwt(it) => {
            let providers = it.providers.iter().flat_map(Header::from_json).map(|provider| provider.name);
            format!("requires a JWT of [{}]; else 401, or 403 for its claims", some_of(providers))
        }
        Filter::ExternalAuth(it) => format!("lets {} decide", title(&it.backend)),
        Filter::ForwardAuth(it) => format!("requires a login at {}", title(&it.backend)),
        Filter::BasicAuth(_) => "requires a name and a password; else 401".to_owned(),
        Filter::Invalid { reason } => format!("responds with 500: {reason}"),
        _ => "a filter that is newer than this plugin".to_owned(),
    }
}

fn names(HeaderChanges { add, set, remove }: &HeaderChanges) -> String {
    some_of(set.keys().chain(add.keys()).chain(remove))
}

fn path(change: Option<&PathChange>) -> Option<String> {
    match change? {
        PathChange::Full(path) => labelled("path", Some(path)),
        PathChange::Segments(prefix) | PathChange::Characters(prefix) => labelled("prefix", Some(prefix)),
        _ => None,
    }
}

fn labelled(label: &str, value: Option<impl std::fmt::Display>) -> Option<String> {
    value.map(|value| format!("{label} {value}"))
}

fn joined(parts: impl IntoIterator<Item = Option<String>>) -> String {
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() { "the same URL".to_owned() } else { parts.join(", ") }
}
