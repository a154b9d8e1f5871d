//! Logs, at the caller, why a destination has rejected a call.
//!
//! A destination resets a TCP connection that it denies, and sends no reason. So the caller's proxy queries the servers
//! for the intention.
//!
//! Invariants
//! - A destination causes at most one line, and one lookup, per [`INTERVAL`].
//! - No call waits for a lookup.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::SpiffeId;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::intention_rule::check_audit_mode;
use lictor_types::query::IntentionQuery;
use lictor_types::{Answer, Query, QueryOptions};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::Dialer;

/// Minimum interval between two lines for one destination.
const INTERVAL: Duration = Duration::from_secs(30);
/// Maximum destinations that are logged per interval.
const DESTINATIONS_MAX: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the default policy allows a call.
pub(crate) type DefaultPolicy = Box<dyn Fn() -> bool + Send + Sync>;

/// The state of the log.
#[derive(Default)]
pub(crate) struct Rejections {
    /// `None` in a proxy without a session with the servers.
    servers: Option<(QueryWatcher, DefaultPolicy)>,
    /// When each destination was last logged.
    logged: Mutex<BTreeMap<String, Instant>>,
}

/// How a call was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// The connection was reset before its first byte of a response.
    Reset,
    /// The response is 403, or gRPC's `PERMISSION_DENIED`.
    Forbidden,
}

/// What the intentions decide for a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Allowed,
    /// An intention denies the call, or has L7 permissions or ports. The servers' response does not distinguish them.
    DeniedByIntention,
    DeniedByDefault,
    Unknown,
}

impl Rejections {
    pub(super) fn with_servers(queries: QueryWatcher, default_allow: DefaultPolicy) -> Self {
        Self { servers: Some((queries, default_allow)), logged: Mutex::default() }
    }

    /// Whether a line for `destination` is due. It then counts as written.
    fn admit(&self, destination: &str) -> bool {
        let mut logged = self.logged.lock();
        if logged.get(destination).is_some_and(|at| at.elapsed() < INTERVAL) {
            return false;
        }

        logged.retain(|_, at| at.elapsed() < INTERVAL);
        if logged.len() >= DESTINATIONS_MAX {
            return false;
        }

        logged.insert(destination.to_owned(), Instant::now());
        true
    }

    /// `None` if the servers cannot be queried.
    async fn look_up(&self, source: &str, destination: &str) -> Option<Decision> {
        let (queries, default_allow) = self.servers.as_ref()?;
        let token = queries.token();
        let check = async |source: &str| {
            let query =
                Query::IntentionCheck(IntentionQuery { source: source.into(), destination: destination.into() });
            match queries.datacenter.read(&token, query, QueryOptions::default()).await.ok()?.answer {
                Answer::IntentionCheck(is_allowed) => Some(is_allowed),
                _ => None,
            }
        };

        Some(match check(source).await? {
            Some(true) => Decision::Allowed,
            Some(false) => Decision::DeniedByIntention,
            None if default_allow() || check_audit_mode(async |source| check(source).await.ok_or(())).await.ok()? => {
                Decision::Allowed
            }
            None => Decision::DeniedByDefault,
        })
    }
}

impl Dialer {
    /// Logs that the mesh service `destination` has rejected a call. `is_local` is false for a peer's service.
    pub(super) fn log_rejection(&self, destination: &str, is_local: bool, symptom: Symptom) {
        if !self.rejections.admit(destination) {
            return;
        }
        let own = self.credentials.current();
        let Some(SpiffeId::Service { service, .. }) = own.as_ref().map(|credential| credential.id()) else { return };

        let source = service.to_string();
        let destination = destination.to_owned();
        let rejections = Arc::clone(&self.rejections);
        self.tasks.spawn(async move {
            let mut decision = None;
            // A peer decides by its own intentions.
            if is_local {
                decision = timeout(LOOKUP_TIMEOUT, rejections.look_up(&source, &destination)).await.ok().flatten();
            }

            if let Some(cause) = cause(symptom, decision.unwrap_or(Decision::Unknown)) {
                tracing::warn!(source, destination, cause, "the destination rejected a call");
            }
        });
    }
}

/// `None` for a response that is most likely the application's own.
fn cause(symptom: Symptom, decision: Decision) -> Option<&'static str> {
    match (symptom, decision) {
        (_, Decision::DeniedByDefault) => Some("no intention allows the call, and the default is to deny"),
        (Symptom::Reset, Decision::DeniedByIntention) => {
            Some("an intention denies the call, or has L7 permissions, which deny TCP, or has ports")
        }
        (Symptom::Forbidden, Decision::DeniedByIntention) => {
            Some("the response is 403, and an intention denies the call or has L7 permissions or ports")
        }
        (Symptom::Reset, Decision::Allowed) => Some(
            "the connection was reset, although intentions allow it: the destination has a rate limit or an authorizer, \
             or its application refused it",
        ),
        (Symptom::Reset, Decision::Unknown) => Some(
            "the connection was reset before any response, as when intentions deny it: see the log of the \
             destination's proxy",
        ),
        (Symptom::Forbidden, Decision::Allowed | Decision::Unknown) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_are_limited_per_destination_and_in_total() {
        let rejections = Rejections::default();
        assert_eq!(["api", "api", "db"].map(|name| rejections.admit(name)), [true, false, true]);

        let admitted = (0..1000).filter(|number| rejections.admit(&number.to_string())).count();
        assert_eq!(admitted, DESTINATIONS_MAX - 2);

        tokio::time::advance(INTERVAL).await;
        assert!(rejections.admit("api"));
    }
}
