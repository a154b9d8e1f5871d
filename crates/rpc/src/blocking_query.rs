//! Watches a query result with blocking queries.
//!
//! Invariants
//! - While no server responds, the observer is not called and keeps its last result.
//! - Every request has a timeout, and every failure is followed by a capped exponential backoff, which a reconnection
//!   ends.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_runtime::{Backoff, Rng};
use lictor_types::{ApiError, Block, Consistency, Credential, Index, Query, QueryOptions, Read};

use crate::datacenter::SharedDatacenter;
use crate::extension::{ExtendedAnswer, ExtendedQuery};

/// Wait time of each blocking query; Consul's default.
const WAIT: Duration = Duration::from_secs(300);
/// Timeout margin on top of the wait time: servers add up to 1/16 as jitter, and the rest covers network latency.
const OVERDUE: Duration = Duration::from_secs(60);
/// Timeout of a non-blocking query.
const FIRST_LIMIT: Duration = Duration::from_secs(15);
/// Backoff between attempts.
const RETRY: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(10) };
/// Delay after an early response with an unchanged index, so that spurious wake-ups cannot cause a busy loop.
const SPURIOUS_WAKE_DELAY: Duration = Duration::from_millis(100);

/// Returns the backoff before attempt `failures + 1`.
pub fn retry_pause(failures: u32, rng: &dyn Rng) -> Duration {
    RETRY.after(failures, rng)
}

/// Runs queries against a datacenter with a replaceable ACL token. Clones share the token.
#[derive(Clone)]
pub struct QueryWatcher {
    /// The datacenter to query.
    pub datacenter: SharedDatacenter,
    /// The current ACL token.
    pub token: Arc<ArcSwap<Credential>>,
    /// Source of backoff jitter.
    pub rng: Arc<dyn Rng>,
}

impl QueryWatcher {
    /// Returns a watcher for `datacenter`, reached through the local servers, or for the local datacenter if `None`.
    ///
    /// # Errors
    /// As [`crate::Datacenter::elsewhere`].
    pub fn of(&self, datacenter: Option<&str>) -> Result<Self, ApiError> {
        let of_this = Arc::clone(&self.datacenter);
        let datacenter = match datacenter {
            Some(name) => of_this.elsewhere(name)?,
            None => of_this,
        };
        Ok(Self { datacenter, ..self.clone() })
    }

    /// Returns the current ACL token.
    pub fn token(&self) -> Credential {
        Credential::clone(&self.token.load())
    }

    /// Waits out the backoff before attempt `failures + 1`, or until the client has reconnected or logged in again.
    pub async fn pause_before_retry(&self, failures: u32) {
        let _either =
            tokio::time::timeout(retry_pause(failures, &*self.rng), self.datacenter.next_reconnection()).await;
    }

    /// Passes every possibly changed result of `query` to `observe`. Runs until dropped. It uses the update stream if
    /// there is one, and then only the index of the CA roots is meaningful.
    pub async fn follow(&self, what: &str, query: Query, consistency: Consistency, mut observe: impl FnMut(Read)) {
        if consistency == Consistency::Default {
            self.follow_on_stream(what, &query, &mut observe).await;
        }
        // Boxed, so that a watch on the stream holds no memory for it.
        Box::pin(self.follow_blocking(what, query, consistency, observe)).await;
    }

    /// Like [`Self::follow`], always with blocking queries.
    pub(crate) async fn follow_blocking(
        &self,
        what: &str,
        query: Query,
        consistency: Consistency,
        mut observe: impl FnMut(Read),
    ) {
        let mut seen = Index(0);
        let mut was_filtered = false;
        let mut failures = 0;
        loop {
            let block = (seen > Index(0)).then_some(Block { after: seen, wait_millis: WAIT.as_millis() as u64 });
            let started = tokio::time::Instant::now();
            match self.read_with_timeout(query.clone(), QueryOptions { consistency, block }).await {
                Ok(read) => {
                    if failures > 0 {
                        tracing::info!(what, failures, "watch recovered");
                    }
                    failures = 0;
                    let index = read.index;
                    let unchanged = index == seen;
                    // A result that was filtered by ACLs can change at the same index when the token gains permissions.
                    let may_be_new = !unchanged || was_filtered;
                    // Accept an index that went backwards; the next query blocks on it.
                    seen = index;
                    was_filtered = read.filtered_by_acls;
                    if may_be_new {
                        observe(read);
                    }
                    if unchanged && started.elapsed() < SPURIOUS_WAKE_DELAY {
                        tokio::time::sleep(SPURIOUS_WAKE_DELAY).await;
                    }
                }
                Err(error) => {
                    // The next response may come from a restored cluster, whose indexes are unrelated to this one.
                    seen = Index(0);
                    self.back_off(what, &error, &mut failures).await;
                }
            }
        }
    }

    /// Like [`Self::follow`], for an extended query. It passes only changed results, at most ten a second, because a
    /// peer decides how often they change.
    #[doc(hidden)]
    pub async fn follow_extended(
        &self,
        what: &str,
        query: ExtendedQuery,
        observe: &mut (dyn FnMut(ExtendedAnswer) + Send),
    ) {
        let mut block = None;
        let mut last = None;
        let mut failures = 0;
        loop {
            let next = tokio::time::Instant::now() + SPURIOUS_WAKE_DELAY;
            let options = QueryOptions { consistency: Consistency::Default, block };
            let token = self.token();
            match with_timeout(options, self.datacenter.inquire(&token, query.clone(), options)).await {
                Ok(read) => {
                    failures = 0;
                    block = Some(Block { after: read.index, wait_millis: WAIT.as_millis() as u64 });
                    if last.as_ref() != Some(&read.answer) {
                        observe(last.insert(read.answer).clone());
                    }
                    tokio::time::sleep_until(next).await;
                }
                Err(error) => {
                    block = None;
                    self.back_off(what, &error, &mut failures).await;
                }
            }
        }
    }

    /// Polls `query` every `interval` and passes every result to `observe`, for queries that cannot block. Runs until
    /// dropped.
    pub async fn repeat(&self, what: &str, query: Query, interval: Duration, mut observe: impl FnMut(Read)) {
        let mut failures = 0;
        loop {
            match self
                .read_with_timeout(query.clone(), QueryOptions { consistency: Consistency::Default, block: None })
                .await
            {
                Ok(read) => {
                    failures = 0;
                    observe(read);
                    tokio::time::sleep(interval).await;
                }
                Err(error) => self.back_off(what, &error, &mut failures).await,
            }
        }
    }

    /// Logs a failure and backs off.
    async fn back_off(&self, what: &str, error: &ApiError, failures: &mut u32) {
        if *failures == 0 {
            tracing::warn!(what, %error, "watch failed; keeping the last result and retrying");
        } else {
            tracing::debug!(what, %error, failures, "watch is still failing");
        }
        self.pause_before_retry(*failures).await;
        *failures = failures.saturating_add(1);
    }

    async fn read_with_timeout(&self, query: Query, freshness: QueryOptions) -> Result<Read, ApiError> {
        let token = self.token();
        with_timeout(freshness, self.datacenter.read(&token, query, freshness)).await
    }
}

async fn with_timeout<T>(
    options: QueryOptions,
    read: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let limit = options.block.map_or(FIRST_LIMIT, |block| block.wait() + OVERDUE);
    let response = tokio::time::timeout(limit, crate::forward::in_background(read)).await;
    response.unwrap_or_else(|_| Err(ApiError::failed(format!("query timed out after {} s", limit.as_secs()))))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::{FakeDatacenter, at};

    #[tokio::test(start_paused = true)]
    async fn result_after_an_outage_is_delivered_at_the_same_index() {
        let datacenter = FakeDatacenter::answering(at(7, Answer::Intentions(Vec::new())));
        datacenter.reads.lock().extend([Err(ApiError::no_leader()), at(7, Answer::CaRoots(None))]);
        let token = Arc::new(ArcSwap::from_pointee(Credential::anonymous()));
        let watcher = QueryWatcher { datacenter, token, rng: Arc::new(SeededRng::new(1)) };
        let mut results = Vec::new();
        let observe = |read: Read| results.push(read.answer);
        let following = watcher.follow("intentions", Query::Intentions, Consistency::Default, observe);
        assert!(tokio::time::timeout(WAIT * 4, following).await.is_err(), "the watch never returns");
        assert_eq!(results, [Answer::Intentions(Vec::new()), Answer::CaRoots(None)]);
    }

    #[tokio::test(start_paused = true)]
    async fn acl_filtered_result_is_delivered_again_at_same_index() {
        let all = at(7, Answer::Intentions(Vec::new()));
        let some = all.clone().map(|read| Read { filtered_by_acls: true, ..read });
        let datacenter = FakeDatacenter::answering(some);
        datacenter.reads.lock().push(all);
        let token = Arc::new(ArcSwap::from_pointee(Credential::anonymous()));
        let watcher = QueryWatcher { datacenter, token, rng: Arc::new(SeededRng::new(1)) };
        let mut indexes = Vec::new();
        let observe = |read: Read| indexes.push(read.filtered_by_acls);
        let following = watcher.follow("intentions", Query::Intentions, Consistency::Default, observe);
        assert!(tokio::time::timeout(WAIT * 4, following).await.is_err(), "the watch never returns");
        assert_eq!(indexes, [true, false], "each once");
    }
}
