//! Compiled routes: conditions, splits, path rewrites and header changes.

use hyper::header::{CONTENT_LENGTH, HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use lictor_proxy_config::{self as plan, Destination, HashPolicy, HeaderChanges, Retry, Rewrite};
use lictor_runtime::Rng;

use crate::http::exchange::{Exchange, Timeouts};
use crate::http::failure::Failure;
use crate::http::matcher::Matcher;
use crate::http::message;
use crate::telemetry::access_log::template::Template;

/// One route of an upstream.
pub(crate) struct Route {
    pub(super) matcher: Matcher,
    pub(super) hash_policies: Vec<HashPolicy>,
    pub(super) timeouts: Timeouts,
    /// Has at least one condition.
    pub(super) retry: Option<Retry>,
    rewrite: Option<Rewrite>,
    splits: Vec<Split>,
}

/// A backend with its share of a route's requests.
pub(crate) struct Split {
    pub(crate) backend: String,
    weight: u32,
    /// The split's changes, then the route's.
    request_headers: Vec<HeaderEdit>,
    response_headers: Vec<HeaderEdit>,
}

enum HeaderEdit {
    Remove(HeaderName),
    Add(HeaderName, Template),
    Set(HeaderName, Template),
}

impl Route {
    /// Compiles a route of `upstream`. Logs the reason and returns `None` if its conditions cannot be evaluated.
    pub(crate) fn of(route: &plan::Route, upstream: &str) -> Option<Self> {
        let matcher = Matcher::of_route(&route.matches);
        let matcher = matcher.inspect_err(|error| tracing::error!(upstream, %error, "skipping route")).ok()?;
        let split = |backend: &String, weight, own: Option<&plan::Split>| Split {
            backend: backend.clone(),
            weight,
            request_headers: edits(own.map(|it| &it.request_headers), &route.request_headers, upstream),
            response_headers: edits(own.map(|it| &it.response_headers), &route.response_headers, upstream),
        };
        Some(Self {
            matcher,
            hash_policies: route.hash_policies.clone(),
            timeouts: Timeouts::new((route.request_timeout, "RequestTimeout"), (route.idle_timeout, "IdleTimeout")),
            retry: route.retry.clone().filter(|retry| !retry.conditions.is_empty()),
            rewrite: route.rewrite.clone(),
            splits: match &route.destination {
                Destination::Backend(backend) => vec![split(backend, 1, None)],
                Destination::Splits(splits) => {
                    splits.iter().map(|it| split(&it.backend, it.weight, Some(it))).collect()
                }
            },
        })
    }

    /// Draws a split by weight.
    pub(crate) fn draw(&self, rng: &dyn Rng) -> Option<&Split> {
        if let [only] = &self.splits[..] {
            return Some(only);
        }
        let mut position = rng.below(self.splits.iter().map(|it| u64::from(it.weight)).sum());
        self.splits.iter().find(|it| position.checked_sub(it.weight.into()).map(|rest| position = rest).is_none())
    }

    /// Whether a request to `split` gets another path or other headers.
    pub(super) fn changes_requests(&self, split: &Split) -> bool {
        self.rewrite.is_some() || !split.request_headers.is_empty()
    }

    /// Rewrites the path of a request that matches.
    pub(super) fn rewrite(&self, head: &mut Parts) -> Result<(), Failure> {
        let Some(rewrite) = &self.rewrite else { return Ok(()) };
        let path = head.uri.path();
        let rest = path.get(self.matcher.matched_length(path)..).unwrap_or_default();
        let path = match rewrite {
            Rewrite::Prefix(prefix) => format!("{prefix}{rest}"),
            Rewrite::StripPrefix => format!("/{}", rest.strip_prefix('/').unwrap_or(rest)),
        };
        head.uri = message::with_path(&head.uri, path)?;
        Ok(())
    }
}

impl Split {
    pub(super) fn edit_request(&self, headers: &mut HeaderMap, exchange: &Exchange) {
        apply(&self.request_headers, headers, exchange);
    }

    pub(super) fn edit_response(&self, headers: &mut HeaderMap, exchange: &Exchange) {
        apply(&self.response_headers, headers, exchange);
    }
}

fn edits(of_split: Option<&HeaderChanges>, of_route: &HeaderChanges, upstream: &str) -> Vec<HeaderEdit> {
    let name = |name: &String| {
        // Changing how a message is framed would desynchronize the connection.
        let is_free = |name: &HeaderName| name != HOST && name != CONTENT_LENGTH && !message::is_hop_by_hop(name);
        let parsed = name.parse().ok().filter(is_free);
        if parsed.is_none() {
            tracing::warn!(upstream, header = name, "ignoring a change to a header that routes cannot modify");
        }
        parsed
    };
    let mut edits = Vec::new();
    for HeaderChanges { add, set, remove } in of_split.into_iter().chain([of_route]) {
        edits.extend(remove.iter().filter_map(name).map(HeaderEdit::Remove));
        edits.extend(add.iter().filter_map(|(key, value)| Some(HeaderEdit::Add(name(key)?, Template::parse(value)))));
        edits.extend(set.iter().filter_map(|(key, value)| Some(HeaderEdit::Set(name(key)?, Template::parse(value)))));
    }
    edits
}

fn apply(edits: &[HeaderEdit], headers: &mut HeaderMap, exchange: &Exchange) {
    // As in Envoy, an empty value changes nothing.
    let value = |template: &Template| {
        let text = exchange.record(|record| template.render(record, ""));
        HeaderValue::try_from(text).ok().filter(|value| !value.is_empty())
    };
    for edit in edits {
        match edit {
            HeaderEdit::Remove(name) => drop(headers.remove(name)),
            HeaderEdit::Add(name, template) => drop(value(template).map(|value| headers.append(name, value))),
            HeaderEdit::Set(name, template) => drop(value(template).map(|value| headers.insert(name, value))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_runtime::SeededRng;
    use serde_json::{Value, json};

    use super::*;
    use crate::http::exchange::RequestPolicy;
    use crate::testing::{client, head};

    fn split(backend: &str, weight: u32, request_headers: Value) -> plan::Split {
        let request_headers = serde_json::from_value(request_headers).unwrap();
        plan::Split { backend: backend.into(), weight, request_headers, response_headers: HeaderChanges::default() }
    }

    #[test]
    fn rewrite_replaces_what_matched_and_keeps_the_query() {
        let prefix = |text: &str| Rewrite::Prefix(text.into());
        for (conditions, rewrite, path, expected) in [
            (json!({"PathPrefix": "/api"}), prefix("/v2"), "/apiary/x?q", "/v2ary/x?q"),
            (json!({"PathPrefix": "/api", "CaseInsensitive": true}), Rewrite::StripPrefix, "/API/x?q", "/x?q"),
            (json!({"PathPrefix": "/api"}), Rewrite::StripPrefix, "/api", "/"),
            (json!({"PathExact": "/old"}), prefix("/new"), "/old?q=/old", "/new?q=/old"),
        ] {
            let matches = serde_json::from_value(conditions).unwrap();
            let route =
                plan::Route { matches, rewrite: Some(rewrite), ..plan::Route::to(Destination::Backend("a".into())) };
            let mut head = head(&format!("GET {path}"));
            Route::of(&route, "api").unwrap().rewrite(&mut head).unwrap();
            assert_eq!(head.uri, expected);
        }
    }

    #[test]
    fn splits_are_drawn_by_weight() {
        let splits =
            [("none", 0), ("canary", 1000), ("stable", 9000)].map(|(name, weight)| split(name, weight, json!({})));
        let route = Route::of(&plan::Route::to(Destination::Splits(splits.into())), "api").unwrap();
        let rng = SeededRng::new(1);
        let drawn: Vec<_> = (0..10_000).map(|_| route.draw(&rng).unwrap().backend.as_str()).collect();
        assert!((900..1100).contains(&drawn.iter().filter(|it| **it == "canary").count()));
        assert!(!drawn.contains(&"none"));
    }

    #[test]
    fn split_changes_headers_before_route_and_neither_changes_framing() {
        let of_split = json!({"Remove": ["a"], "Add": {"a": "added", "b": "%REQ(:METHOD)%"}, "Set": {"c": "split"}});
        let of_route = json!({"Set": {"c": "route", "content-length": "9", "d": "%REQ(missing)%"}, "Remove": ["host"]});
        let route = plan::Route {
            request_headers: serde_json::from_value(of_route).unwrap(),
            ..plan::Route::to(Destination::Splits(vec![split("a", 1, of_split)]))
        };
        let head = head("GET /\nhost: x\na: old\nb: old\nc: old");
        let mut headers = head.headers.clone();
        let exchange = Exchange::begin(head, Arc::new(client()), RequestPolicy::default());
        Route::of(&route, "api").unwrap().splits[0].edit_request(&mut headers, &exchange);
        assert_eq!(headers, crate::testing::head("GET /\nhost: x\na: added\nb: old\nb: GET\nc: route").headers);
    }
}
