//! Compiled routes, of a discovery chain or of Gateway API.

use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::{HashPolicy, Match};
use lictor_route_table::{self as model, Attachment, RouteKind, SessionPersistence};
use lictor_runtime::Rng;

use super::filter::{Chain, FilterState, Filters, NO_FILTERS};
use super::retry::RetryPolicy;
use crate::head::Head;
use crate::http::exchange::Timeouts;
use crate::http::matcher::Matcher;

/// One route.
pub(super) struct Route {
    pub(super) id: Box<str>,
    /// `NAMESPACE/NAME`, for metrics.
    pub(super) label: Arc<str>,
    pub(super) kind: RouteKind,
    pub(super) created: i64,
    pub(super) attachments: Box<[Attachment]>,
    rules: Box<[Rule]>,
}

/// One rule of a route.
pub(super) struct Rule {
    /// Alternatives. Never empty.
    matchers: Box<[Matcher]>,
    /// Whether the rule did not compile. It still takes the requests that it might match, and responds with 500.
    pub(super) is_invalid: bool,
    filters: Filters,
    pub(super) splits: Box<[Split]>,
    request_timeout: Option<Duration>,
    idle_timeout: Option<Duration>,
    pub(super) retry: Option<Box<RetryPolicy>>,
    pub(super) hash_policies: Box<[HashPolicy]>,
    pub(super) session: Option<Box<SessionPersistence>>,
}

/// A backend with its share of a rule's requests.
pub(super) struct Split {
    /// `None` for an invalid reference.
    pub(super) backend: Option<Box<str>>,
    weight: u32,
    filters: Filters,
}

/// One match of one rule: what an index ranks and finds.
#[derive(Clone)]
pub(super) struct Candidate {
    pub(super) route: Arc<Route>,
    /// The offsets of the rule and of its match.
    pub(super) position: (u32, u32),
}

impl Route {
    /// Compiles `route`, which replaces `before`. Only a router needs no `state`.
    pub(super) fn compile(route: &model::Route, before: Option<&Self>, state: Option<&FilterState>) -> Arc<Self> {
        let rule = |rule| Rule::compile(rule, route, state);
        let rules = if is_stream(route.kind) {
            // Nothing in a connection could choose among the rules.
            let mut merged = model::Rule::default();
            merged.filters = route.rules.iter().flat_map(|it| it.filters.clone()).collect();
            merged.backends = route.rules.iter().flat_map(|it| it.backends.clone()).collect();
            Box::from([Rule::compile(&merged, route, state)])
        } else {
            route.rules.iter().map(rule).collect()
        };
        let name = route.id.split_once('/').map_or(route.id.as_str(), |(_kind, name)| name);
        Arc::new(Self {
            id: route.id.as_str().into(),
            // A route's series last as long as its label is in use.
            label: before.map_or_else(|| name.into(), |it| Arc::clone(&it.label)),
            kind: route.kind,
            created: route.created,
            attachments: route.attachments.as_slice().into(),
            rules,
        })
    }

    /// Every match of every rule.
    pub(super) fn candidates(self: &Arc<Self>) -> impl Iterator<Item = Candidate> {
        (0..).zip(&self.rules).flat_map(move |(at, rule)| {
            (0..rule.matchers.len() as u32)
                .map(move |matcher| Candidate { route: Arc::clone(self), position: (at, matcher) })
        })
    }
}

/// Whether routes of `kind` carry bytes instead of requests.
pub(super) fn is_stream(kind: RouteKind) -> bool {
    matches!(kind, RouteKind::Tls | RouteKind::Tcp)
}

impl Rule {
    fn compile(rule: &model::Rule, route: &model::Route, state: Option<&FilterState>) -> Self {
        let (id, kind) = (route.id.as_str(), route.kind);
        let mut is_invalid = !is_stream(kind) && !matches!(kind, RouteKind::Http | RouteKind::Grpc | RouteKind::Router);
        if is_invalid {
            tracing::error!(
                route = id,
                "route is of an unknown kind; its requests get 500 until this proxy is upgraded"
            );
        }
        let any = [Match::default()];
        let matcher = |conditions: &Match| {
            let matcher = Matcher::of_route(conditions).unwrap_or_else(|error| {
                tracing::error!(route = id, %error, "rule does not compile; its requests get 500");
                is_invalid = true;
                Matcher::of_valid_part(conditions)
            });
            if kind == RouteKind::Router { matcher } else { matcher.by_segment() }
        };
        let matchers = if rule.matches.is_empty() { &any[..] } else { &rule.matches[..] }.iter().map(matcher).collect();
        let split = |it: &model::BackendRef| Split {
            backend: it.backend.as_deref().map(Box::from),
            weight: it.weight,
            filters: Filters::compile(&it.filters, kind, id, state),
        };
        let retry = RetryPolicy::of(rule, kind).map(Box::new);
        // A single attempt is the request, whose timeout also covers the response body.
        let of_attempt = rule.attempt_timeout.filter(|limit| {
            !limit.is_zero() && retry.is_none() && rule.request_timeout.is_none_or(|it| it.is_zero() || *limit < it)
        });
        Self {
            matchers,
            is_invalid,
            filters: Filters::compile(&rule.filters, kind, id, state),
            splits: rule.backends.iter().map(split).collect(),
            request_timeout: of_attempt.or(rule.request_timeout),
            idle_timeout: rule.idle_timeout,
            retry,
            hash_policies: rule.hash_policies.as_slice().into(),
            session: rule.session_persistence.clone().map(Box::new),
        }
    }

    /// Draws a split by weight, and returns its offset.
    pub(super) fn draw(&self, rng: &dyn Rng) -> Option<usize> {
        if let [only] = &self.splits[..] {
            return (only.weight > 0).then_some(0);
        }
        let mut position = rng.below(self.splits.iter().map(|it| u64::from(it.weight)).sum());
        self.splits.iter().position(|it| position.checked_sub(it.weight.into()).map(|rest| position = rest).is_none())
    }

    /// The rule's timeouts, unless the rule of an `earlier` stage sets them.
    pub(super) fn timeouts(&self, earlier: Option<&Self>) -> Timeouts {
        let request = earlier.and_then(|it| it.request_timeout).or(self.request_timeout);
        let idle = earlier.and_then(|it| it.idle_timeout).or(self.idle_timeout);
        Timeouts::new((request, "RequestTimeout"), (idle, "IdleTimeout"))
    }
}

impl Candidate {
    pub(super) fn rule(&self) -> &Rule {
        &self.route.rules[self.position.0 as usize]
    }

    pub(super) fn matcher(&self) -> &Matcher {
        &self.rule().matchers[self.position.1 as usize]
    }

    /// The filters of `listener`, the rule and `split`, if there are any. A connection has no `head`.
    pub(super) fn filters<'a>(
        &'a self,
        listener: &'a Filters,
        split: Option<&'a Split>,
        head: Option<&Head>,
        port: u16,
    ) -> Option<Chain<'a>> {
        let filters = [listener, &self.rule().filters, split.map_or(&NO_FILTERS, |it| &it.filters)];
        let chain = Chain { filters, route: &self.route.id, matched_length: 0, port };
        let matched_length = || head.map_or(0, |head| self.matcher().matched_length(head.uri.path()));
        (!chain.is_empty()).then(|| Chain { matched_length: matched_length(), ..chain })
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;
    use serde_json::{Value, json};

    use super::*;

    fn compiled(rule: Value) -> Candidate {
        let route = serde_json::from_value(json!({"id": "HTTPRoute/shop/web", "rules": [rule]})).unwrap();
        let route = Route::compile(&route, None, None);
        route.candidates().next().unwrap()
    }

    #[test]
    fn splits_are_drawn_by_weight() {
        let of = |weights: &[u32]| {
            compiled(json!({"backends": weights.iter().map(|it| json!({"weight": it})).collect::<Value>()}))
        };
        let (three, rng) = (of(&[0, 1000, 9000]), SeededRng::new(1));
        let drawn: Vec<_> = (0..10_000).map(|_| three.rule().draw(&rng).unwrap()).collect();
        assert!((900..1100).contains(&drawn.iter().filter(|it| **it == 1).count()));
        assert!(!drawn.contains(&0));
        assert_eq!([&[][..], &[0], &[0, 0]].map(|weights| of(weights).rule().draw(&rng)), [None; 3]);
    }

    #[test]
    fn first_stage_that_sets_a_timeout_wins_even_with_zero() {
        let seconds = |it: u64| json!({"secs": it, "nanos": 0});
        let router = compiled(json!({"request_timeout": seconds(9), "idle_timeout": seconds(8)}));
        for (route, expected) in [
            (json!({}), Some(9)),
            (json!({"request_timeout": seconds(0)}), None),
            (json!({"request_timeout": seconds(5)}), Some(5)),
            (json!({"request_timeout": seconds(5), "attempt_timeout": seconds(2)}), Some(2)),
        ] {
            let timeouts = router.rule().timeouts(Some(compiled(route).rule()));
            assert_eq!([timeouts.request, timeouts.idle].map(|it| it.map(|it| it.as_secs())), [expected, Some(8)]);
        }
    }
}
