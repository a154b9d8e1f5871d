//! Prefetching. With local state, a blocking query watches each service whose name is in use, and the response is
//! rebuilt when its instances change.
//!
//! ```text
//! query ─> in use ─> wait for the service to change ─> lock ─> build and cache, as a query would ─> throttle ─┐
//!                      ^──────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants
//! - Prefetching never affects results. A query that arrives first builds the response itself and does not wait.
//! - A write that changes no service in use costs nothing, and all work stops within twice [`IN_USE`] of the last
//!   query.
//! - At most [`NAMES_MAX`] questions are watched, and none for a name without healthy instances or with more than
//!   [`LARGE`].
//! - One response is built at a time, followed by a delay proportional to its row count.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_types::{Answer, Block, Consistency, Index, QueryOptions};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::handler::DnsHandler;
use crate::sample::LARGE;

/// Maximum watched questions. Responses to others are built on demand.
const NAMES_MAX: usize = 1024;
/// Interval between usage checks. A question with no hit in one interval is no longer watched.
const IN_USE: Duration = Duration::from_secs(60);
/// Delay per row after a rebuild. It caps prefetching at 10,000 rows/s, at a few microseconds of work each.
const DELAY_PER_INSTANCE: Duration = Duration::from_micros(100);
/// Minimum delay, which caps prefetching at 100 responses/s.
const REST_MIN: Duration = Duration::from_millis(10);
/// How long one read waits for a change.
const WAIT: Duration = Duration::from_secs(300);

/// The set of watched questions.
#[derive(Default)]
pub(crate) struct Prefetcher {
    /// Whether each question had a hit since the last usage check.
    followed: Mutex<HashMap<Box<[u8]>, bool>>,
    /// Held during a rebuild and the delay after it.
    rebuild_lock: tokio::sync::Mutex<()>,
}

impl DnsHandler {
    /// Marks `key` as in use, and starts watching it unless the limit is reached.
    pub(crate) fn follow(self: &Arc<Self>, key: &[u8]) {
        let mut followed = self.prefetcher.followed.lock();
        if let Some(was_hit) = followed.get_mut(key) {
            *was_hit = true;
        } else if followed.len() < NAMES_MAX {
            followed.insert(key.into(), true);
            let (handler, key) = (Arc::clone(self), Box::<[u8]>::from(key));
            self.agent.tasks.spawn(async move {
                tokio::select! {
                    biased;
                    () = handler.out_of_use(&key) => {}
                    _ = handler.prepare_changes(&key) => {}
                }
                handler.prefetcher.followed.lock().remove(&key);
            });
        }
    }

    /// Returns once `key` has had no hit for [`IN_USE`].
    async fn out_of_use(&self, key: &[u8]) {
        loop {
            sleep(IN_USE).await;
            if !self.prefetcher.followed.lock().get_mut(key).is_some_and(std::mem::take) {
                return;
            }
            self.cache.forget_use(key);
        }
    }

    /// Rebuilds the response to `key` whenever its instances change. Returns on failure without retrying: the query
    /// that builds the next response restarts the watch.
    async fn prepare_changes(&self, key: &[u8]) -> Option<()> {
        let (question, domain, target) = self.decode_local_lookup(key)?;
        let (_, query) = target.instances()?;
        let mut seen: Option<Index> = None;
        loop {
            let block = seen.map(|after| Block { after, wait_millis: WAIT.as_millis() as u64 });
            let (token, freshness) = (self.agent.tokens.dns(), QueryOptions { consistency: Consistency::Stale, block });
            // These rows only signal a change. They cannot be cached, because their state version is unknown.
            let (index, rows) = {
                let read = self.agent.datacenter.read(&token, query.clone(), freshness).await.ok()?;
                let Answer::CheckServiceNodes(rows) = read.answer else { return None };
                (read.index, rows.len())
            };
            if rows > LARGE {
                return None;
            }
            let _guard = self.prefetcher.rebuild_lock.lock().await;
            if seen.replace(index) != Some(index) {
                self.prepare(key, &question, &domain).await?;
            }
            sleep(REST_MIN.max(DELAY_PER_INSTANCE * rows as u32)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hickory_proto::op::Message;
    use lictor_agent_core::testing::agent;
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_rpc::{Datacenter, StateVersion};
    use lictor_runtime::transport::Boxed;
    use lictor_types::rpc::{Operation, Report};
    use lictor_types::{ApiError, CheckServiceNode, CheckStatus, Command, Credential, Outcome, Query, Read, Rows};
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::super::resolve::{Transport, reply};
    use super::super::tests::row;
    use super::*;
    use crate::cache::tests::question;

    const WEB: &str = "web.service.consul.";
    const MOMENT: Duration = Duration::from_secs(1);

    /// A fake state that supports blocking queries. All services have the same instances.
    #[derive(Default)]
    struct State {
        service: watch::Sender<(u64, Rows<CheckServiceNode>)>,
        /// `None` simulates remote state.
        version: Mutex<Option<u64>>,
        refuses_to_wait: Mutex<bool>,
        reads: AtomicUsize,
        instances_read: AtomicUsize,
    }

    impl Datacenter for State {
        fn write<'a>(&'a self, _: &'a Credential, _: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
            unreachable!("DNS writes nothing")
        }

        fn read<'a>(
            &'a self,
            _: &'a Credential,
            query: Query,
            freshness: QueryOptions,
        ) -> Boxed<'a, Result<Read, ApiError>> {
            self.reads.fetch_add(1, Ordering::SeqCst);
            Box::pin(async move {
                if let Some(block) = freshness.block {
                    if *self.refuses_to_wait.lock() {
                        return Err(ApiError::no_leader());
                    }
                    let mut service = self.service.subscribe();
                    drop(timeout(block.wait(), service.wait_for(|(index, _)| *index > block.after.0)).await);
                }
                let (index, rows) = self.service.borrow().clone();
                let rows = match query {
                    Query::HealthSample(sample) if sample.unless_at.0 == index => Vec::new().into(),
                    Query::HealthSample(sample) => rows[..rows.len().min(sample.size as usize)].to_vec().into(),
                    _ => rows,
                };
                self.instances_read.fetch_add(rows.len(), Ordering::SeqCst);
                at(index, Answer::CheckServiceNodes(rows))
            })
        }

        fn operate<'a>(&'a self, _: &'a Credential, _: Operation) -> Boxed<'a, Result<Report, ApiError>> {
            unreachable!("DNS only reads")
        }

        fn standing(&self, _: &Credential) -> Option<StateVersion> {
            self.version.lock().map(|version| StateVersion { version, last_contact: Duration::ZERO })
        }
    }

    struct Setting {
        state: Arc<State>,
        handler: Arc<DnsHandler>,
    }

    impl Setting {
        fn new(instances: usize) -> Self {
            let state = Arc::new(State { version: Mutex::new(Some(0)), ..State::default() });
            let mut agent = agent(&FakeDatacenter::answering(Err(ApiError::no_leader())), "");
            Arc::get_mut(&mut agent).unwrap().datacenter = state.clone();
            let setting = Self { state, handler: DnsHandler::of(&agent, "") };
            setting.has(instances);
            setting
        }

        fn something_is_written(&self) {
            self.state.version.lock().iter_mut().for_each(|version| *version += 2);
        }

        fn has(&self, instances: usize) {
            let instance = |at| row("n", &format!("10.0.{}.{}", at / 256, at % 256), "", CheckStatus::Passing);
            let rows: Vec<_> = (0..instances).map(instance).collect();
            self.something_is_written();
            self.state.service.send_modify(|service| *service = (service.0 + 1, rows.into()));
        }

        /// Returns the number of answers and the number of reads that the query caused.
        async fn lookup(&self, name: &str) -> (usize, usize) {
            let before = self.reads();
            let bytes = reply(&self.handler, &question(name), Transport::Tcp, None).await.unwrap();
            (Message::from_vec(&bytes).unwrap().answers.len(), self.reads() - before)
        }

        /// Like `lookup`, for the first query shortly after a change.
        async fn after_a_change_to(&self, instances: usize) -> (usize, usize) {
            sleep(MOMENT).await;
            self.has(instances);
            sleep(MOMENT).await;
            self.lookup(WEB).await
        }

        fn reads(&self) -> usize {
            self.state.reads.load(Ordering::SeqCst)
        }

        fn waiting(&self) -> usize {
            self.state.service.receiver_count()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn query_after_change_hits_prefetch_or_builds_response() {
        let setting = Setting::new(5);
        assert_eq!(setting.lookup(WEB).await, (5, 1));
        for instances in [4, 0, 6] {
            assert_eq!(setting.after_a_change_to(instances).await, (instances, 0));
        }
        setting.has(3);
        assert_eq!(setting.lookup(WEB).await, (3, 1), "who is quicker gets nothing old");
        sleep(MOMENT).await;
        assert_eq!(setting.handler.agent.figures.dns_prepared.total(), 3, "what a question has made is not made again");
    }

    #[tokio::test(start_paused = true)]
    async fn large_service_is_sampled_after_a_change_until_rebuilding_pays() {
        let setting = Setting::new(700);
        let lookup = async || {
            let before = setting.state.instances_read.load(Ordering::SeqCst);
            let bytes = reply(&setting.handler, &question(WEB), Transport::UDP, None).await.unwrap();
            sleep(MOMENT).await;
            (
                Message::from_vec(&bytes).unwrap().answers.len(),
                setting.state.instances_read.load(Ordering::SeqCst) - before,
            )
        };
        assert_eq!(lookup().await, (3, 700));
        setting.has(700);
        for _ in 0..700 / 14 {
            assert_eq!(lookup().await, (3, 14));
        }
        assert_eq!((lookup().await, lookup().await), ((3, 700), (3, 0)));
        setting.has(600);
        assert_eq!(setting.lookup(WEB).await, (600, 1), "TCP gets every instance");
        setting.has(2);
        assert_eq!(lookup().await.0, 2, "a service that shrank is answered in full");
    }

    #[tokio::test(start_paused = true)]
    async fn unrelated_writes_are_free_and_unused_names_expire() {
        let setting = Setting::new(5);
        setting.lookup(WEB).await;
        sleep(MOMENT).await;
        let before = setting.reads();
        for _ in 0..100 {
            setting.something_is_written();
            sleep(MOMENT / 10).await;
        }
        assert_eq!(setting.reads(), before);
        for look in 0..10 {
            setting.lookup(WEB).await;
            sleep(IN_USE - MOMENT).await;
            assert_eq!(setting.waiting(), 1, "look {look}");
        }
        sleep(IN_USE + MOMENT * 2).await;
        assert_eq!(setting.waiting(), 0);
        assert_eq!(setting.lookup(WEB).await, (5, 0), "the state is still the same");
        assert_eq!(setting.after_a_change_to(4).await, (4, 0), "it is in use again");
    }

    #[tokio::test(start_paused = true)]
    async fn watches_are_limited_and_skip_missing_names() {
        let setting = Setting::new(0);
        setting.lookup(WEB).await;
        sleep(MOMENT).await;
        assert_eq!(setting.waiting(), 0);
        setting.has(1);
        for number in 0..NAMES_MAX + 10 {
            setting.lookup(&format!("web-{number}.service.consul.")).await;
        }
        sleep(IN_USE).await;
        assert_eq!(setting.waiting(), NAMES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn prefetch_rate_is_limited_across_services() {
        for (instances, in_a_second) in [(1, 100), (500, 20)] {
            let setting = Setting::new(instances);
            for name in [WEB, "db.service.consul.", "web.connect.consul."] {
                setting.lookup(name).await;
            }
            for _ in 0..200 {
                setting.has(instances);
                sleep(MOMENT / 200).await;
            }
            let prepared = setting.handler.agent.figures.dns_prepared.total();
            assert!((in_a_second / 2..=in_a_second + 1).contains(&prepared), "{prepared} of {instances} instances");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_watch_is_not_retried_until_next_change() {
        let setting = Setting::new(5);
        *setting.state.refuses_to_wait.lock() = true;
        for _ in 0..10 {
            setting.lookup(WEB).await;
            sleep(MOMENT).await;
        }
        assert_eq!(setting.reads(), 3, "for the question, for the index, and the one that was to wait");
        *setting.state.refuses_to_wait.lock() = false;
        assert_eq!(setting.after_a_change_to(4).await, (4, 1));
        assert_eq!(setting.after_a_change_to(3).await, (3, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn client_agent_does_not_prefetch() {
        let setting = Setting::new(5);
        *setting.state.version.lock() = None;
        setting.lookup(WEB).await;
        assert_eq!(setting.after_a_change_to(4).await, (4, 1));
        assert_eq!((setting.reads(), setting.waiting()), (2, 0));
    }
}
