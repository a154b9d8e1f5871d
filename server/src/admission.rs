//! Admission control: enforces `limits.request_limits` and caps concurrent watches.
//!
//! Invariants
//! - Leader tasks and Raft traffic are never rate limited.
//! - A blocking query holds a [`WatchPermit`]. Excess queries fail immediately.
//! - Writes that keep the catalog accurate are shed last.

mod watches;

use lictor_config::{LimitMode, RequestLimits};
use lictor_rpc::limits::blocking_limit::ELSEWHERE;
use lictor_rpc::limits::token_bucket::TokenBucket;
use lictor_runtime::metrics::{Counter, Metrics};
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Command};
use parking_lot::Mutex;
pub(crate) use watches::{StreamGuard, WatchLimit, WatchPermit, on_behalf_of};

/// The burst size in seconds of the rate, as in Consul.
const BURST_SECONDS: f64 = 10.0;
/// One in this many slots of a write queue is reserved for urgent writes.
const RESERVED_ONE_IN: usize = 4;

const AT_THE_LEADER: &str =
    "rate limit exceeded for operation that can only be performed by the leader, try again later";

/// Returns whether a write updates the catalog or releases locks. While these are shed, clients discover dead
/// instances. Session renewals are not writes and are never limited here.
fn is_urgent(command: &Command) -> bool {
    matches!(command, Command::Register(_) | Command::Deregister(_) | Command::SessionDestroy(_))
        || crate::namespaces::is_catalog_transaction(command)
}

/// How many of a write queue's slots may be in use before this command is rejected.
pub(crate) fn permits_for(command: &Command, permits: usize) -> usize {
    if is_urgent(command) { permits } else { ordinary_permits(permits) }
}

/// Likewise, for a write that is not urgent.
pub(crate) fn ordinary_permits(permits: usize) -> usize {
    permits - permits / RESERVED_ONE_IN
}

/// The server's rate limiters.
pub(crate) struct Admission {
    mode: Mutex<LimitMode>,
    reads: TokenBucket,
    writes: TokenBucket,
    exceeded: Exceeded,
}

/// Counts of requests over each limit.
struct Exceeded {
    reads: Counter,
    writes: Counter,
}

impl Admission {
    pub(crate) fn new(limits: &RequestLimits, metrics: &Metrics) -> Self {
        let exceeded = |limit| metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", limit)]);
        let exceeded = Exceeded { reads: exceeded("global/read"), writes: exceeded("global/write") };
        let admission =
            Self { mode: Mutex::default(), reads: TokenBucket::default(), writes: TokenBucket::default(), exceeded };
        admission.set(limits);
        admission
    }

    /// Applies new limits.
    pub(crate) fn set(&self, limits: &RequestLimits) {
        let rate = |per_second: Option<f64>| per_second.filter(|_| limits.mode != LimitMode::Disabled);
        let burst = |per_second: Option<f64>| per_second.map_or(0.0, |rate| rate * BURST_SECONDS).ceil().max(1.0);
        *self.mode.lock() = limits.mode;
        self.reads.set(rate(limits.read_rate), burst(limits.read_rate) as u32);
        self.writes.set(rate(limits.write_rate), burst(limits.write_rate) as u32);
    }

    /// Admits a read.
    ///
    /// # Errors
    /// 429 with Consul's message.
    pub(crate) fn read(&self) -> Result<(), ApiError> {
        let Err(over) = self.reads.take() else { return Ok(()) };
        self.exceeded.reads.increment();
        self.over("read_rate", over.per_second, (ErrorKind::TooMany, ELSEWHERE))
    }

    /// Admits a write. Urgent writes may overdraw the bucket.
    ///
    /// # Errors
    /// 503 with Consul's message on the leader, where no other server can take the write; otherwise 429.
    pub(crate) fn write(&self, command: &Command, is_leader: bool) -> Result<(), ApiError> {
        self.take_write(is_urgent(command), is_leader)
    }

    /// Like [`Self::write`]. No extended write is urgent.
    pub(crate) fn extended_write(&self, is_leader: bool) -> Result<(), ApiError> {
        self.take_write(false, is_leader)
    }

    fn take_write(&self, is_urgent: bool, is_leader: bool) -> Result<(), ApiError> {
        let taken = if is_urgent { self.writes.take_on_credit() } else { self.writes.take() };
        let Err(over) = taken else { return Ok(()) };
        self.exceeded.writes.increment();
        let reason = if is_leader { (ErrorKind::Overloaded, AT_THE_LEADER) } else { (ErrorKind::TooMany, ELSEWHERE) };
        self.over("write_rate", over.per_second, reason)
    }

    fn over(&self, limit: &str, per_second: f64, (kind, text): (ErrorKind, &str)) -> Result<(), ApiError> {
        match *self.mode.lock() {
            LimitMode::Enforcing => {
                let key = format!("limits.request_limits.{limit}");
                Err(ApiError::new(kind, format!("{text} ({key} is {per_second} a second)")))
            }
            LimitMode::Permissive | LimitMode::Disabled => {
                tracing::warn!(
                    limit,
                    per_second,
                    "RPC exceeded allowed rate limit; mode is permissive, so it is served"
                );
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::session::SessionDestroy;

    use super::*;

    fn any_write() -> Command {
        Command::TokenDelete("accessor".to_owned())
    }

    fn limits(mode: LimitMode) -> RequestLimits {
        RequestLimits { mode, read_rate: Some(0.1), write_rate: Some(0.2) }
    }

    fn admitted(admission: &Admission) -> (usize, usize) {
        let reads = (0..10).filter(|_| admission.read().is_ok()).count();
        (reads, (0..10).filter(|_| admission.write(&any_write(), true).is_ok()).count())
    }

    #[tokio::test(start_paused = true)]
    async fn ten_second_burst_is_admitted_and_excess_is_rejected() {
        let metrics = Metrics::default();
        let admission = Admission::new(&limits(LimitMode::Enforcing), &metrics);
        assert_eq!(admitted(&admission), (1, 2));
        let error = admission.read().unwrap_err();
        assert_eq!(error.status(), 429);
        assert_eq!(error.text, format!("{ELSEWHERE} (limits.request_limits.read_rate is 0.1 a second)"));
        let error = admission.write(&any_write(), true).unwrap_err();
        assert_eq!(error.status(), 503);
        assert_eq!(error.text, format!("{AT_THE_LEADER} (limits.request_limits.write_rate is 0.2 a second)"));
        // An immediate retry would defeat the limit.
        assert!(!error.may_retry());
        assert_eq!(admission.write(&any_write(), false).unwrap_err().status(), 429);
        assert_eq!(metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", "global/read")]).total(), 10);
        tokio::time::advance(std::time::Duration::from_secs(10)).await;
        assert_eq!(admitted(&admission), (1, 2));
        admission.set(&limits(LimitMode::Permissive));
        assert_eq!(admitted(&admission), (10, 10));
        admission.set(&limits(LimitMode::Disabled));
        assert_eq!(admitted(&admission), (10, 10));
        assert_eq!(metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", "global/write")]).total(), 28);
    }

    #[tokio::test(start_paused = true)]
    async fn catalog_writes_are_shed_last() {
        let urgent = Command::SessionDestroy(SessionDestroy { id: "session".to_owned(), authorized_node: None });
        let admission = Admission::new(&limits(LimitMode::Enforcing), &Metrics::default());
        let admitted = |command: &Command| (0..10).filter(|_| admission.write(command, true).is_ok()).count();
        assert_eq!((admitted(&any_write()), admitted(&urgent)), (2, 2), "there is a limit for both");
        assert_eq!((permits_for(&any_write(), 8), permits_for(&urgent, 8)), (6, 8));
        assert_eq!(permits_for(&any_write(), 1), 1, "a queue has room for everybody");
    }
}
