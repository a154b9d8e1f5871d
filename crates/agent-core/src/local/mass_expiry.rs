//! Guard against mass expiry. When many checks of one service expire together, the observer or the network is a
//! likelier cause than the instances. An agent guards the TTL checks of its services. A leader guards its members, both
//! as one group and by shared service. Does no I/O; time is a parameter.
//!
//! A service's first expiries become critical immediately. Once they exceed a share of its checks within a window, each
//! further expiry is deferred once, by half its TTL and at most `GRACE_MAX`.
//!
//! If many agents each hold a few checks, only the leader can see a mass expiry, so agents query it too. The agent
//! defers the expiry, not the leader, so the catalog still mirrors the agents and a leader change hides no failure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Share of a service's checks that may expire per window before deferral starts. Eureka's self-preservation uses the
/// same 15%.
const PERCENT: usize = 15;
/// Smaller groups are not guarded, because a single expiry would exceed the share.
const CHECKS_MIN: usize = 10;
/// Maximum deferral of an expiry.
const GRACE_MAX: Duration = Duration::from_secs(30);

/// What to do with an expired check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Mark it critical.
    Expired,
    /// Defer the expiry.
    Held {
        /// The length of the deferral.
        grace: Duration,
        /// Whether this is the service's first deferral in the window, which is logged.
        first: bool,
    },
}

/// Recent expiries, by service.
#[derive(Debug, Default)]
pub struct Expiries {
    services: BTreeMap<String, Recent>,
    held_back: u64,
}

/// A group of checks: its name and size.
pub type Group = (String, usize);

#[derive(Debug, Default)]
struct Recent {
    expired: VecDeque<Instant>,
    reported: Option<Instant>,
}

impl Expiries {
    /// The window within which expiries count as correlated.
    pub const WINDOW: Duration = Duration::from_secs(10);

    /// Whether `expired` of `all` checks within [`Expiries::WINDOW`] are a mass expiry.
    pub fn is_mass(expired: usize, all: usize) -> bool {
        all >= CHECKS_MIN && expired * 100 > all * PERCENT
    }

    /// Returns the deferral for a check with this `ttl`.
    pub(super) fn grace(ttl: Duration) -> Duration {
        (ttl / 2).min(GRACE_MAX)
    }

    /// Returns the total number of deferrals.
    pub fn held_back(&self) -> u64 {
        self.held_back
    }

    /// Decides on an expired check that belongs to each of `groups`. `held` means that it was already deferred once.
    pub fn judge(&mut self, groups: &[Group], ttl: Duration, held: bool, now: Instant) -> Verdict {
        let over = |at: &Instant| now.duration_since(*at) > Self::WINDOW;
        self.services.retain(|_, recent| {
            while recent.expired.front().is_some_and(over) {
                recent.expired.pop_front();
            }
            !recent.expired.is_empty()
        });
        let is_over_share = |(service, checks): &&Group| {
            let expired = self.services.get(service).map_or(0, |recent| recent.expired.len());
            Self::is_mass(expired + 1, *checks)
        };
        let Some((service, _)) = groups.iter().find(is_over_share).filter(|_| !held) else {
            for (service, _) in groups {
                self.services.entry(service.clone()).or_default().expired.push_back(now);
            }
            return Verdict::Expired;
        };
        self.held_back += 1;
        let recent = self.services.entry(service.clone()).or_default();
        let first = recent.reported.as_ref().is_none_or(over);
        recent.reported = Some(now);
        Verdict::Held { grace: Self::grace(ttl), first }
    }

    /// Retracts the expiry recorded for `service` `at` that time, because the leader deferred it. It is counted when it
    /// does expire.
    pub(super) fn take_back(&mut self, service: &str, at: Instant) {
        if let Some(recent) = self.services.get_mut(service)
            && let Some(index) = recent.expired.iter().rposition(|expired| *expired == at)
        {
            recent.expired.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(20);

    fn one_of(service: &str, checks: usize) -> Group {
        (service.to_owned(), checks)
    }

    #[tokio::test(start_paused = true)]
    async fn first_checks_expire_and_rest_are_deferred_once() {
        let mut expiries = Expiries::default();
        let (now, web) = (Instant::now(), [one_of("web", 100)]);
        let verdicts: Vec<Verdict> = (0..100).map(|_| expiries.judge(&web, TTL, false, now)).collect();
        assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Expired).count(), 15);
        assert_eq!(expiries.held_back(), 85);
        let held = |first| Verdict::Held { grace: Duration::from_secs(10), first };
        assert_eq!((verdicts[15], verdicts[16]), (held(true), held(false)));
        assert_eq!(expiries.judge(&web, TTL, true, now), Verdict::Expired, "it was already deferred once");
        let other = expiries.judge(&[one_of("other", 100)], TTL, false, now);
        assert_eq!(other, Verdict::Expired, "services are counted separately");
        assert_eq!(expiries.judge(&web, TTL, false, now + Expiries::WINDOW * 2), Verdict::Expired);
    }

    #[tokio::test(start_paused = true)]
    async fn small_share_of_all_can_be_mass_expiry_of_one_service() {
        let mut expiries = Expiries::default();
        let (now, groups) = (Instant::now(), [one_of("", 1_000), one_of("web", 20)]);
        let verdicts = (0..20).map(|_| expiries.judge(&groups, TTL, false, now));
        assert_eq!(verdicts.filter(|verdict| *verdict == Verdict::Expired).count(), 3);
        assert_eq!(expiries.judge(&[one_of("", 1_000)], TTL, false, now), Verdict::Expired, "one without the service");
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_with_few_checks_is_not_guarded() {
        let mut expiries = Expiries::default();
        let now = Instant::now();
        assert!((0..9).all(|_| expiries.judge(&[one_of("web", 9)], TTL, false, now) == Verdict::Expired));
    }
}
