//! Lifeguard: dynamic suspicion timeouts and local health awareness.

use std::time::Duration;

use crate::config::Timing;

/// Direct warnings to a suspect before it is declared dead: two at half the minimum timeout, two at the end.
const WARNINGS: u32 = 4;

/// A suspicion timer, which shortens as other members confirm it.
///
/// The local member may simply have missed the refutation, because broadcasts get lost when they exceed packet
/// capacity. It therefore warns the suspect directly, and the suspect responds. The suspect is not declared dead until
/// every warning has had time for a response, however late confirmations arrive or timers fire.
#[derive(Clone, Debug)]
pub(crate) struct Suspicion {
    start: Duration,
    shortest: Duration,
    longest: Duration,
    /// Number of confirmations that reduce the timeout to the minimum.
    expected: u32,
    confirmed: u32,
    /// Members that suspect it, including the original accuser.
    accusers: Vec<Box<str>>,
    /// How long to wait for the response to a warning.
    warning_timeout: Duration,
    warnings: u32,
    warned_at: Duration,
}

impl Suspicion {
    pub(crate) fn new(
        now: Duration,
        from: &str,
        expected: u32,
        shortest: Duration,
        longest: Duration,
        warning_timeout: Duration,
    ) -> Self {
        let accusers = vec![from.into()];
        Self {
            start: now,
            shortest,
            longest,
            expected,
            confirmed: 0,
            accusers,
            warning_timeout,
            warnings: 0,
            warned_at: now,
        }
    }

    /// When the next warning is due or, after the last one, when the suspect is declared dead.
    pub(crate) fn due(&self) -> Duration {
        let planned = if self.warnings < WARNINGS / 2 {
            self.start + self.shortest / 2
        } else {
            self.deadline().saturating_sub((WARNINGS - self.warnings) * self.warning_timeout)
        };
        planned.max(self.warned_at + self.warning_timeout)
    }

    /// Counts a warning; false when all were given.
    pub(crate) fn warn(&mut self, now: Duration) -> bool {
        if self.warnings == WARNINGS {
            return false;
        }
        (self.warnings, self.warned_at) = (self.warnings + 1, now);
        true
    }

    /// The earliest time to declare the suspect dead, by Lifeguard's formula.
    fn deadline(&self) -> Duration {
        if self.expected == 0 {
            return self.start + self.shortest;
        }
        let share = f64::from(self.confirmed + 1).ln() / f64::from(self.expected + 1).ln();
        let seconds = self.longest.as_secs_f64() - share * (self.longest.as_secs_f64() - self.shortest.as_secs_f64());
        self.start + Duration::from_millis((seconds * 1000.0) as u64).max(self.shortest)
    }

    /// Records a confirmation. Returns whether it counted and should be rebroadcast.
    pub(crate) fn confirm(&mut self, from: &str) -> bool {
        if self.confirmed >= self.expected || self.accusers.iter().any(|it| **it == *from) {
            return false;
        }
        self.accusers.push(from.into());
        self.confirmed += 1;
        true
    }
}

/// The minimum suspicion timeout for a pool of this size.
pub fn suspicion_timeout(multiplier: u32, members: usize, interval: Duration) -> Duration {
    let scale = (members.max(1) as f64).log10().max(1.0);
    let scaled = (scale * 1000.0) as u32;
    multiplier * scaled * interval / 1000
}

/// The retransmit limit for a pool of this size: memberlist's formula with the minimum doubled. memberlist sends four
/// times in pools of up to nine, and all four may hit members that already know. That loses the message when a single
/// member bridges two merging pools.
pub fn retransmit_limit(multiplier: u32, members: usize) -> u32 {
    multiplier * (((members + 1) as f64).log10().ceil() as u32).max(2)
}

/// The push/pull interval, scaled for a pool of this size.
pub fn push_pull_interval(interval: Duration, members: usize) -> Duration {
    /// The interval is not scaled up to this pool size.
    const UNSCALED: f64 = 32.0;
    if members as f64 <= UNSCALED {
        return interval;
    }
    interval * (((members as f64).log2() - UNSCALED.log2()).ceil() as u32 + 1)
}

/// The local health score and observed ack latency, which together scale the probe timeouts.
///
/// Lifeguard's score alone drops with every ack. If all members are slow, as on a shared overloaded host, every second
/// probe would then fail, and the suspicions and refutations would sustain the overload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Awareness {
    score: u32,
    limit: u32,
    probe_interval: Duration,
    probe_timeout: Duration,
    /// Decaying maximum of recent ack latencies.
    slowest: Duration,
}

impl Awareness {
    pub(crate) fn new(timing: &Timing) -> Self {
        let Timing { awareness: limit, probe_interval, probe_timeout, .. } = *timing;
        Self { score: 0, limit, probe_interval, probe_timeout, slowest: Duration::ZERO }
    }

    pub(crate) fn apply(&mut self, delta: i32) {
        self.score = self.score.saturating_add_signed(delta).min(self.limit.saturating_sub(1));
    }

    /// Records the latency of a direct ack. A slow ack decays over a few dozen fast ones.
    pub(crate) fn record_response(&mut self, after: Duration) {
        self.slowest = after.max(self.slowest * 7 / 8);
    }

    pub(crate) fn score(self) -> u32 {
        self.score
    }

    /// Twice the slowest ack, capped at half the maximum probe time.
    fn expected(self) -> Duration {
        (2 * self.slowest).min(self.probe_interval * self.limit / 2)
    }

    /// How long to wait for a direct ack before probing indirectly.
    pub(crate) fn response_time(self) -> Duration {
        self.probe_timeout.max(self.expected())
    }

    /// The unit of suspicion timeouts: the probe interval, or longer if acks are slow.
    pub(crate) fn pace(self) -> Duration {
        self.probe_interval.max(self.expected())
    }

    /// How long a probe may take altogether.
    pub(crate) fn probe_time(self) -> Duration {
        (self.probe_interval * (self.score + 1)).max(2 * self.expected())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn timeouts_follow_memberlists_formulas() {
        assert_eq!(suspicion_timeout(4, 5, SECOND), 4 * SECOND);
        assert_eq!(suspicion_timeout(4, 1_000, SECOND), Duration::from_secs(12));
        assert_eq!(suspicion_timeout(4, 10_000, SECOND), Duration::from_secs(16));
        assert_eq!((retransmit_limit(4, 1), retransmit_limit(4, 99), retransmit_limit(4, 10_000)), (8, 8, 20));
        assert_eq!(push_pull_interval(30 * SECOND, 32), 30 * SECOND);
        assert_eq!(push_pull_interval(30 * SECOND, 33), 60 * SECOND);
        assert_eq!(push_pull_interval(30 * SECOND, 65), 90 * SECOND);
    }

    #[test]
    fn confirmations_shorten_a_suspicion_and_count_once() {
        let mut suspicion = Suspicion::new(SECOND, "a", 3, 2 * SECOND, 30 * SECOND, SECOND);
        assert_eq!(suspicion.deadline(), 31 * SECOND);
        assert!(!suspicion.confirm("a"));
        assert!(suspicion.confirm("b"));
        assert_eq!(suspicion.deadline(), SECOND + 16 * SECOND);
        assert!(!suspicion.confirm("b"));
        assert!(suspicion.confirm("c") && suspicion.confirm("d"));
        assert_eq!(suspicion.deadline(), 3 * SECOND);
        assert!(!suspicion.confirm("e"), "extra confirmations are ignored");
    }

    #[test]
    fn no_expected_confirmations_gives_minimum_timeout() {
        assert_eq!(Suspicion::new(SECOND, "a", 0, 2 * SECOND, 30 * SECOND, SECOND).deadline(), 3 * SECOND);
    }

    #[test]
    fn health_score_is_clamped() {
        let mut awareness = Awareness::new(&Timing::lan());
        awareness.apply(-1);
        assert_eq!((awareness.response_time(), awareness.probe_time()), (SECOND / 2, SECOND));
        awareness.apply(100);
        assert_eq!((awareness.score(), awareness.probe_time()), (7, 8 * SECOND));
    }

    #[test]
    fn slow_acks_extend_timeouts_until_acks_are_fast() {
        let mut awareness = Awareness::new(&Timing::lan());
        awareness.record_response(SECOND);
        assert_eq!((awareness.response_time(), awareness.probe_time()), (2 * SECOND, 4 * SECOND));
        awareness.record_response(60 * SECOND);
        assert_eq!((awareness.response_time(), awareness.probe_time()), (4 * SECOND, 8 * SECOND));
        (0..50).for_each(|_| awareness.record_response(SECOND / 1000));
        assert_eq!((awareness.response_time(), awareness.probe_time()), (SECOND / 2, SECOND));
    }

    #[test]
    fn suspect_gets_four_spaced_warnings_despite_late_confirmations() {
        for (confirmed_at, expected) in [(1, [8.0, 8.5, 15.0, 15.5, 16.0]), (30, [8.0, 8.5, 30.0, 30.5, 31.0])] {
            let mut suspicion = Suspicion::new(Duration::ZERO, "a", 1, 16 * SECOND, 96 * SECOND, SECOND / 2);
            let (mut now, mut steps) = (Duration::ZERO, Vec::new());
            loop {
                if suspicion.due() > confirmed_at * SECOND && suspicion.confirm("b") {
                    now = confirmed_at * SECOND;
                }
                now = now.max(suspicion.due());
                steps.push(now.as_secs_f64());
                if !suspicion.warn(now) {
                    break;
                }
            }
            assert_eq!(steps, expected);
        }
    }
}
