//! Retry conditions, backoff and the retry budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper::StatusCode;
use lictor_proxy_config::Retry;
use lictor_route_table::{RouteKind, Rule};
use lictor_runtime::Rng;

use crate::head::Headers;
use crate::http::message;

/// The longest backoff before the first retry. It doubles for each further one.
const BACKOFF_BASE: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// Retries in flight are limited to this share of requests, so that they cannot multiply an outage.
const BUDGET_PERCENT: usize = 20;
/// The retries in flight that a router is always allowed, as in Envoy.
const BUDGET_MIN: usize = 3;
/// The same for Gateway API, whose retries also count while they wait out a backoff of the user's choice.
const ROUTE_BUDGET_MIN: usize = 32;

/// When and how a rule's requests are sent again.
pub(super) struct RetryPolicy {
    /// Has at least one condition.
    pub(super) retry: Retry,
    /// Added to the jittered backoff.
    pub(super) backoff: Duration,
    /// The longest wait for one attempt's response head.
    pub(super) attempt_timeout: Option<Duration>,
    pub(super) budget_min: usize,
}

impl RetryPolicy {
    pub(super) fn of(rule: &Rule, kind: RouteKind) -> Option<Self> {
        Some(Self {
            retry: rule.retry.clone().filter(|retry| !retry.conditions.is_empty())?,
            backoff: rule.retry_backoff.unwrap_or_default(),
            attempt_timeout: rule.attempt_timeout.filter(|it| !it.is_zero()),
            budget_min: if kind == RouteKind::Router { BUDGET_MIN } else { ROUTE_BUDGET_MIN },
        })
    }
}

/// The result of one attempt.
#[derive(Clone, Copy)]
pub(super) enum AttemptResult<'a> {
    Response(StatusCode, &'a Headers),
    ConnectFailure,
    /// The server declared that it did not process the request.
    Refused,
    /// The connection or stream broke before a response.
    Reset,
}

/// The reason for which `policy` retries after `attempt`, if it does. It is also the label in metrics.
pub(super) fn reason(policy: &Retry, attempt: AttemptResult<'_>) -> Option<&'static str> {
    let is_met = |condition: &str| match attempt {
        AttemptResult::Response(status, headers) => match condition {
            "5xx" => status.is_server_error(),
            "gateway-error" => (502..=504).contains(&status.as_u16()),
            "retriable-4xx" => status == StatusCode::CONFLICT,
            "retriable-status-codes" => policy.status_codes.contains(&status.as_u16().into()),
            "envoy-ratelimited" => headers.contains_key("x-envoy-ratelimited"),
            "cancelled" => message::grpc_status(headers) == Some(1),
            "deadline-exceeded" => message::grpc_status(headers) == Some(4),
            "resource-exhausted" => message::grpc_status(headers) == Some(8),
            "internal" => message::grpc_status(headers) == Some(13),
            "unavailable" => message::grpc_status(headers) == Some(14),
            _ => false,
        },
        _ if matches!(condition, "5xx" | "gateway-error" | "reset") => true,
        AttemptResult::ConnectFailure => condition == "connect-failure",
        AttemptResult::Refused => condition == "refused-stream",
        AttemptResult::Reset => false,
    };
    policy.conditions.iter().any(|condition| is_met(condition)).then_some(match attempt {
        AttemptResult::Response(..) => "status",
        AttemptResult::ConnectFailure => "connect",
        AttemptResult::Refused | AttemptResult::Reset => "reset",
    })
}

/// The backoff after `retries` earlier retries, with full jitter.
pub(super) fn backoff(retries: u32, rng: &dyn Rng) -> Duration {
    let longest = BACKOFF_BASE.saturating_mul(1 << retries.min(8)).min(BACKOFF_MAX);
    Duration::from_micros(rng.below(longest.as_micros() as u64))
}

/// The requests and retries in flight to one upstream or backend. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct RetryBudget {
    requests: Arc<AtomicUsize>,
    retries: Arc<AtomicUsize>,
}

/// Counts as in flight until it is dropped.
pub(super) struct InFlight(Arc<AtomicUsize>);

impl RetryBudget {
    pub(super) fn request(&self) -> InFlight {
        self.requests.fetch_add(1, Ordering::Relaxed);
        InFlight(Arc::clone(&self.requests))
    }

    /// `None` if the budget is used up. It always has room for `minimum` retries.
    pub(super) fn retry(&self, minimum: usize) -> Option<InFlight> {
        let allowed = (self.requests.load(Ordering::Relaxed) * BUDGET_PERCENT / 100).max(minimum);
        let before = self.retries.fetch_add(1, Ordering::Relaxed);
        Some(InFlight(Arc::clone(&self.retries))).filter(|_| before < allowed)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;

    use super::*;
    use crate::testing::head;

    #[test]
    fn each_condition_covers_its_results_and_no_others() {
        let (none, unavailable) = (Headers::default(), head("GET /\ngrpc-status: 14").headers);
        let response = |code| AttemptResult::Response(StatusCode::from_u16(code).unwrap(), &none);
        let attempts = [
            ("409", response(409)),
            ("429", response(429)),
            ("500", response(500)),
            ("503", response(503)),
            ("grpc", AttemptResult::Response(StatusCode::OK, &unavailable)),
            ("connect", AttemptResult::ConnectFailure),
            ("refused", AttemptResult::Refused),
            ("reset", AttemptResult::Reset),
        ];
        for (condition, expected) in [
            ("", ""),
            ("5xx", "500 503 connect refused reset"),
            ("gateway-error", "503 connect refused reset"),
            ("reset", "connect refused reset"),
            ("connect-failure", "connect"),
            ("refused-stream", "refused"),
            ("retriable-4xx", "409"),
            ("retriable-status-codes", "429"),
            ("unavailable", "grpc"),
            ("internal", ""),
        ] {
            let policy = Retry { conditions: vec![condition.into()], count: Some(3), status_codes: vec![429] };
            let retried = attempts.iter().filter(|(_, attempt)| reason(&policy, *attempt).is_some());
            assert_eq!(retried.map(|(name, _)| *name).collect::<Vec<_>>().join(" "), expected, "{condition}");
        }
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let rng = SeededRng::new(1);
        for (retries, limit) in [(0, 25), (1, 50), (4, 250), (u32::MAX, 250)] {
            let longest = (0..200).map(|_| backoff(retries, &rng).as_millis()).max().unwrap();
            assert!((limit * 9 / 10..limit).contains(&longest), "{retries}: {longest}");
        }
    }

    #[test]
    fn budget_allows_three_retries_or_a_fifth_of_requests() {
        let budget = RetryBudget::default();
        let available = || std::iter::from_fn(|| budget.retry(BUDGET_MIN)).collect::<Vec<_>>().len();
        assert_eq!(available(), 3);
        let _requests: Vec<_> = (0..50).map(|_| budget.request()).collect();
        assert_eq!(available(), 10);
    }
}
