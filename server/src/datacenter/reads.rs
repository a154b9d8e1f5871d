//! The read path: consistency barriers, blocking queries and ACL filtering.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_rpc::limits::{fair_queue, offload};
use lictor_runtime::Bug;
use lictor_types::error::ErrorKind;
use lictor_types::{Answer, ApiError, Block, Consistency, Credential, Index, Query, QueryOptions, Read};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::ServerDatacenter;
use super::unchanged::Baseline;
use crate::raft::ReadError;

/// The minimum duration of a blocking query. It coalesces updates for clients that watch rapidly changing data.
pub(super) const WATCH_DELAY: Duration = Duration::from_millis(10);
/// How long a stale read waits for writes that were already acknowledged to its caller.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(1);
/// The watchers of a service with at most this many instances wake without fair queuing, which would cost more than
/// their responses.
const UNQUEUED_INSTANCES_MAX: usize = 16;

impl ServerDatacenter {
    /// Waits until this server has applied `at_least`, or everything that the leader has committed.
    ///
    /// # Errors
    /// The server did not catch up in time. Another server may be able to serve the read.
    pub(super) async fn catch_up(&self, at_least: Index) -> Result<(), ApiError> {
        if self.published.look(|store| store.index()) >= at_least {
            return Ok(());
        }
        // The leader's commit index is enough: an index beyond it comes from a previous incarnation of the cluster.
        match timeout(CATCH_UP_LIMIT, Box::pin(self.barrier(Consistency::Default))).await {
            Ok(caught_up) => caught_up,
            Err(_) => Err(ApiError::no_leader()),
        }
    }

    /// Waits until the local snapshot is fresh enough for `consistency`.
    pub(crate) async fn barrier(&self, consistency: Consistency) -> Result<(), ApiError> {
        let deadline = Instant::now() + self.settings.hold;
        loop {
            let error = match consistency {
                Consistency::Stale => return Ok(()),
                Consistency::Default if Bug::FollowerServesDefault.is_injected() => return Ok(()),
                Consistency::Default if self.consensus.is_leader() => self.consensus.lease_read().await,
                Consistency::Default | Consistency::Consistent => {
                    match timeout_at(deadline, self.consensus.read_barrier()).await {
                        Ok(result) => result,
                        Err(_) => return Err(ApiError::no_leader()),
                    }
                }
            };
            match error {
                Ok(()) => return Ok(()),
                Err(error) => self.back_off(deadline, refuse_read(error)).await?,
            }
        }
    }

    /// Serves a read of this server's own agent. A stale read first waits for the writes acknowledged to that agent,
    /// unless no leader has been reachable for the hold time.
    pub(super) async fn read_own_writes(
        &self,
        credential: &Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Result<Read, ApiError> {
        if freshness.consistency == Consistency::Stale
            && !self.wan_relay.is_lost_for(self.settings.hold)
            && let Err(error) = self.catch_up(Index(self.acknowledged.load(Ordering::Acquire))).await
        {
            tracing::debug!(%error, "serving a stale read that may lack acknowledged writes");
        }
        self.read_here(credential, query, freshness).await
    }

    pub(super) async fn read_here(
        &self,
        credential: &Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Result<Read, ApiError> {
        self.admission.read()?;
        self.options.admit_query(&query)?;
        if freshness.consistency == Consistency::Stale {
            self.refuse_outdated(&query)?;
        }
        // Boxed, like everything that completes before the query blocks, to keep the waiting future small.
        Box::pin(self.barrier(freshness.consistency)).await?;
        self.wait_for_setup().await;
        if let Some(block) = freshness.block.filter(|block| block.after.0 > 0) {
            return self.read_blocking(credential, &query, freshness.consistency, block).await;
        }
        if grows_with_the_state(&query) {
            fair_queue::take().await?;
        }
        match query {
            Query::PreparedQueryExecute(execute) => Box::pin(self.execute(credential, execute)).await,
            query => self.answer_offloaded(credential, query).await,
        }
    }

    async fn read_blocking(
        &self,
        credential: &Credential,
        query: &Query,
        consistency: Consistency,
        block: Block,
    ) -> Result<Read, ApiError> {
        // Without a permit, the query is still served if it need not wait.
        let permit = self.admit_blocking_query(credential);
        if grows_with_the_state(query) {
            // Thousands of watchers return together after a change. Their permits bound the queue.
            if permit.is_ok() { fair_queue::resume().await? } else { fair_queue::take().await? }
        }
        let begun = Instant::now();
        let deadline = begun + block.wait();
        let rested = deadline.min(begun + WATCH_DELAY);
        // Register, then read, then wait: a change between the two wakes us.
        let mut watch = self.published.watch(query);
        let mut baseline = Baseline::default();
        loop {
            // Authorize again on every wakeup: the token may have lost permissions.
            let read = self.answer_offloaded(credential, query.clone()).await?;
            let restored_at = || self.published.load().restored_at();
            let has_changed =
                !baseline.is_unchanged(query, &read, block.after, restored_at) && read.index > block.after;
            // An index beyond the latest state comes from a previous incarnation of the cluster. Return the lower index
            // so that the client resets. A stale read keeps waiting, because this server may only be lagging.
            let is_of_another_life = consistency != Consistency::Stale
                && read.index < block.after
                && block.after > self.published.load().index();
            let now = Instant::now();
            let is_due = has_changed || is_of_another_life || now >= deadline;
            if is_due && now >= rested {
                return Ok(read);
            }
            let is_small = matches!(
                (query, &read.answer),
                (Query::HealthService(_), Answer::CheckServiceNodes(rows)) if rows.len() <= UNQUEUED_INSTANCES_MAX
            );
            // While blocked, hold neither the response, which may be large, nor a fair-queue permit.
            drop(read);
            fair_queue::give_back();
            let is_over = if is_due {
                sleep_until(rested).await;
                true
            } else {
                permit.as_ref().map_err(|excess| self.reject_watch(excess))?;
                timeout_at(deadline, watch.changed()).await.is_err()
            };
            if grows_with_the_state(query) && !is_small {
                fair_queue::resume().await?;
            }
            if is_over {
                return self.answer_offloaded(credential, query.clone()).await;
            }
            self.published.refresh_watch(&mut watch, query);
        }
    }

    /// Like `answer`, but evaluates regular expressions off the worker threads.
    async fn answer_offloaded(&self, credential: &Credential, query: Query) -> Result<Read, ApiError> {
        if !matches!(&query, Query::Selected(selection) if lictor_filter::may_be_slow(&selection.filter)) {
            return self.answer(credential, query);
        }
        Box::pin(offload::run(true, move || self.answer(credential, query))).await?
    }

    pub(crate) fn answer(&self, credential: &Credential, query: Query) -> Result<Read, ApiError> {
        self.server_metrics.queries.increment();
        let store = self.published.load();
        let rules = self.rules(credential)?;
        let rules = self.authorizer.rules_of_question(&store, rules, &query, self.now())?;
        let query = self.authorizer.authorize_query(&rules, query)?;
        let mut result = self.published.answer(&store, &query);
        self.unseal(&mut result.answer)?;
        let mut index = result.index;
        if Bug::IndexGoesBack.is_injected() && index.0.is_multiple_of(7) {
            index.0 -= 5;
        }
        Ok(Read {
            index,
            answer: result.answer,
            filtered_by_acls: result.filtered,
            last_contact_millis: self.consensus.last_contact().as_millis() as u64,
            known_leader: self.is_led(),
        })
    }
}

/// Returns whether the response size is unbounded. Other queries take less time than fair queuing would.
fn grows_with_the_state(query: &Query) -> bool {
    !matches!(
        query,
        Query::KvGet(_)
            | Query::Node(_)
            | Query::CoordinatesOf(_)
            | Query::Session(_)
            | Query::CaRoots
            | Query::AuthoritySettings
            | Query::Autopilot
            | Query::IntentionExact(_)
            | Query::ConfigEntry(_)
            | Query::VirtualAddress(_)
            | Query::AddressTable(_)
            | Query::PodAt(_)
            | Query::PreparedQuery(_)
    )
}

/// Maps a failed read barrier to the error that the client sees. The read is safe to retry.
pub(crate) fn refuse_read(error: ReadError) -> ApiError {
    match &error {
        ReadError::NotLeader(_) => ApiError::no_leader(),
        ReadError::Unavailable(_) | ReadError::Overloaded { .. } | ReadError::Fatal(_) => {
            ApiError::new(ErrorKind::Unavailable, error.to_string())
        }
    }
}

#[cfg(test)]
mod tests;
