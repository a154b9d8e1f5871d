//! Announces the expiry of reusable join tokens. Machine images and standalone sidecars need one at every start.

use std::collections::BTreeMap;

use lictor_runtime::metrics::Gauge;
use lictor_state::Store;
use lictor_types::Timestamp;
use lictor_types::token::JoinToken;

use super::{DAY, MARKS_DAYS};

/// The tokens that a person has to replace. A single-use token is meant to expire.
fn expiring(store: &Store, now: Timestamp) -> impl Iterator<Item = &JoinToken> {
    let expires = move |token: &JoinToken| token.expiration_time > now && token.expiration_time != Timestamp::NEVER;

    store.join_tokens().filter(move |token| token.reusable && expires(token))
}

/// Seconds until the first reusable token expires.
pub(super) fn gauge(store: &Store, now: Timestamp) -> Option<Gauge> {
    let first = expiring(store, now).map(|token| token.expiration_time).min()?;

    Some(Gauge { name: "join_token.expiry", value: first.since(now).as_secs_f64() })
}

/// For each token's ID, how many thresholds were logged.
#[derive(Default)]
pub(super) struct Warnings(BTreeMap<String, usize>);

impl Warnings {
    /// Logs the tokens that have crossed a threshold since the last call.
    pub(super) fn log(&mut self, store: &Store, now: Timestamp) {
        let logged = std::mem::take(&mut self.0);

        for token in expiring(store, now) {
            let id = token.id();
            let left = token.expiration_time.since(now);
            let crossed = MARKS_DAYS.iter().filter(|days| left <= DAY * **days).count();

            if crossed > logged.get(&id).copied().unwrap_or_default() {
                tracing::warn!(
                    id,
                    "a reusable join token expires in {} days and {} hours, and no machine or sidecar can start with \
                     it then: give them another from `lictor join-token create -reusable`, and delete this one",
                    left.as_secs() / DAY.as_secs(),
                    left.as_secs() % DAY.as_secs() / 3600,
                );
            }
            self.0.insert(id, crossed);
        }
    }
}
