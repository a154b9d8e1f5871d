//! The read path: consistency barriers, blocking queries and ACL filtering.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_rpc::limits::{fair_queue, offload};
use lictor_runtime::Bug;
use lictor_state::access::Authorized;
use lictor_state::{Answered, Store};
use lictor_types::error::ErrorKind;
use lictor_types::{Answer, ApiError, Block, Consistency, Credential, Index, Query, QueryOptions, Read};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::ServerDatacenter;
use super::unchanged::Baseline;
use crate::kv_listings::{UNPAGED_BYTES_MAX, is_listing};
use crate::policy_hold;

/// The minimum duration of a blocking query. It coalesces updates for clients that watch rapidly changing data.
pub(super) const WATCH_DELAY: Duration = Duration::from_millis(10);
/// The watchers of a service with at most this many instances wake without fair queuing, which would cost more than
/// their responses.
const UNQUEUED_INSTANCES_MAX: usize = 16;

impl ServerDatacenter {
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
            && let Err(error) = self.cluster.catch_up(Index(self.acknowledged.load(Ordering::Acquire))).await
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
        Box::pin(self.cluster.barrier(freshness.consistency)).await?;
        self.cluster.wait_for_setup().await;

        let hold = &self.options.policy_hold;
        let admitted = if policy_hold::covers(&query) {
            hold.admit_read(&self.published, &self.permissions, credential)?
        } else {
            None
        };

        let read = if let Some(block) = freshness.block.filter(|block| block.after.0 > 0) {
            self.read_blocking(credential, &query, freshness.consistency, block).await?
        } else {
            if grows_with_the_state(&query) {
                fair_queue::take().await?;
            }
            match query {
                Query::PreparedQueryExecute(execute) => Box::pin(self.execute(credential, execute)).await?,
                query => self.answer_offloaded(credential, query).await?,
            }
        };

        if let Some(admitted) = admitted {
            hold.confirm(&self.published, admitted)?;
        }
        Ok(read)
    }

    async fn read_blocking(
        &self,
        credential: &Credential,
        query: &Query,
        consistency: Consistency,
        block: Block,
    ) -> Result<Read, ApiError> {
        // Without a permit, the query is still served if it need not wait.
        let permit = self.watches.admit_blocking_query(credential);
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
            let read = if is_listing(query) {
                // Its index decides, so no entry is copied until the response is due.
                self.answer_with(credential, query.clone(), |store, query| Ok(store.answer_page(query, "", 0).0))?
            } else {
                self.answer_offloaded(credential, query.clone()).await?
            };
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
                return if is_listing(query) { self.answer(credential, query.clone()) } else { Ok(read) };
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
                permit.as_ref().map_err(|excess| self.watches.reject(excess))?;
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
        self.answer_with(credential, query, |store, query| {
            if !is_listing(query.get()) || !lictor_rpc::origin::current().reads_pages {
                return Ok(self.published.answer(store, query));
            }

            match store.answer_page(query, "", UNPAGED_BYTES_MAX) {
                (complete, None) => Ok(complete),
                (_, Some(_)) => Err(ApiError::new(ErrorKind::TooLarge, "the listing must be read in pages")),
            }
        })
    }

    /// Authorizes `query`, and passes it to `run` with the current state.
    fn answer_with(
        &self,
        credential: &Credential,
        query: Query,
        run: impl FnOnce(&Store, &Authorized<Query>) -> Result<Answered, ApiError>,
    ) -> Result<Read, ApiError> {
        self.server_metrics.queries.increment();
        let store = self.published.load();
        let rules = self.permissions.rules(credential)?;
        let rules = self.authorizer.rules_of_question(&store, rules, &query, self.now())?;
        let query = self.authorizer.authorize_query(&rules, query)?;
        let mut result = run(&store, &query)?;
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
            known_leader: self.cluster.is_led(),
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

#[cfg(test)]
mod tests;
