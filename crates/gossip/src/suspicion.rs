//! How long a suspect has to refute, and how healthy this member holds itself: the two parts of Lifeguard.

use std::time::Duration;

use crate::config::Timing;

/// How often a suspect is warned before it is held for dead: twice after half of the shortest time, twice at the end.
const WARNINGS: u32 = 4;

/// A suspicion: the more members confirm it, the sooner it becomes a death.
///
/// The suspect may have refuted long ago, and only this member has not heard: where there is more to tell than packets hold, some
/// miss a word. So it is warned directly, and answers that. No death comes before all warnings had the time for an answer, however
/// late a confirmation comes or this member looks.
#[derive(Clone, Debug)]
pub(crate) struct Suspicion {
    start: Duration,
    shortest: Duration,
    longest: Duration,
    /// How many confirmations bring it down to the shortest.
    wanted: u32,
    confirmed: u32,
    /// Who has said so already, this member or the first accuser included.
    accusers: Vec<Box<str>>,
    /// How long the answer to a warning may take.
    patience: Duration,
    warnings: u32,
    warned_at: Duration,
}

impl Suspicion {
    pub(crate) fn new(
        now: Duration,
        from: &str,
        wanted: u32,
        shortest: Duration,
        longest: Duration,
        patience: Duration,
    ) -> Self {
        let accusers = vec![from.into()];
        Self { start: now, shortest, longest, wanted, confirmed: 0, accusers, patience, warnings: 0, warned_at: now }
    }

    /// When the suspect is warned next; after the last warning, when it is held for dead.
    pub(crate) fn due(&self) -> Duration {
        let planned = if self.warnings < WARNINGS / 2 {
            self.start + self.shortest / 2
        } else {
            self.deadline().saturating_sub((WARNINGS - self.warnings) * self.patience)
        };
        planned.max(self.warned_at + self.patience)
    }

    /// Counts a warning; false when all were given.
    pub(crate) fn warn(&mut self, now: Duration) -> bool {
        if self.warnings == WARNINGS {
            return false;
        }
        (self.warnings, self.warned_at) = (self.warnings + 1, now);
        true
    }

    /// When it becomes a death at the earliest, by Lifeguard's formula.
    fn deadline(&self) -> Duration {
        if self.wanted == 0 {
            return self.start + self.shortest;
        }
        let share = f64::from(self.confirmed + 1).ln() / f64::from(self.wanted + 1).ln();
        let seconds = self.longest.as_secs_f64() - share * (self.longest.as_secs_f64() - self.shortest.as_secs_f64());
        self.start + Duration::from_millis((seconds * 1000.0) as u64).max(self.shortest)
    }

    /// Another one says so. Answers whether that is news worth passing on.
    pub(crate) fn confirm(&mut self, from: &str) -> bool {
        if self.confirmed >= self.wanted || self.accusers.iter().any(|it| **it == *from) {
            return false;
        }
        self.accusers.push(from.into());
        self.confirmed += 1;
        true
    }
}

/// The shortest time a suspect has, among so many members.
pub fn suspicion_timeout(multiplier: u32, members: usize, interval: Duration) -> Duration {
    let scale = (members.max(1) as f64).log10().max(1.0);
    let scaled = (scale * 1000.0) as u32;
    multiplier * scaled * interval / 1000
}

/// How often a message is sent, among so many members: memberlist's formula, and twice its least. That one is four in pools of
/// up to nine, of which those who know already may get all: one member, through whom two pools met, has nobody to help it.
pub fn retransmit_limit(multiplier: u32, members: usize) -> u32 {
    multiplier * (((members + 1) as f64).log10().ceil() as u32).max(2)
}

/// How long to wait between two push/pulls, among so many members.
pub fn push_pull_interval(interval: Duration, members: usize) -> Duration {
    /// Up to so many members the interval is as it is.
    const UNSCALED: f64 = 32.0;
    if members as f64 <= UNSCALED {
        return interval;
    }
    interval * (((members as f64).log2() - UNSCALED.log2()).ceil() as u32 + 1)
}

/// How much this member doubts itself, and how fast the others are: both say how long it waits before it accuses one.
///
/// Lifeguard's score alone falls with every answer. Where all are slow, as on a machine that they overload together, every second
/// probe would then fail, and the accusations and refutations would keep the machine overloaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Awareness {
    score: u32,
    limit: u32,
    probe_interval: Duration,
    probe_timeout: Duration,
    /// What the slowest of the latest answers took.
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

    /// A member has itself answered a probe, after so long. A slow answer is remembered for some dozen fast ones.
    pub(crate) fn answered(&mut self, after: Duration) {
        self.slowest = after.max(self.slowest * 7 / 8);
    }

    pub(crate) fn score(self) -> u32 {
        self.score
    }

    /// Twice the slowest answer, and no more than half of the longest probe.
    fn expected(self) -> Duration {
        (2 * self.slowest).min(self.probe_interval * self.limit / 2)
    }

    /// How long a member has to answer before others are asked to probe it.
    pub(crate) fn answer_time(self) -> Duration {
        self.probe_timeout.max(self.expected())
    }

    /// An interval of probes, or longer where answers take longer: what a suspect's time to refute is counted in.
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
        assert!(!suspicion.confirm("e"), "enough is enough");
    }

    #[test]
    fn nobody_to_confirm_means_the_shortest_time() {
        assert_eq!(Suspicion::new(SECOND, "a", 0, 2 * SECOND, 30 * SECOND, SECOND).deadline(), 3 * SECOND);
    }

    #[test]
    fn doubt_stays_within_its_limits() {
        let mut awareness = Awareness::new(&Timing::lan());
        awareness.apply(-1);
        assert_eq!((awareness.answer_time(), awareness.probe_time()), (SECOND / 2, SECOND));
        awareness.apply(100);
        assert_eq!((awareness.score(), awareness.probe_time()), (7, 8 * SECOND));
    }

    #[test]
    fn who_hears_slow_answers_waits_for_them_until_they_are_fast_again() {
        let mut awareness = Awareness::new(&Timing::lan());
        awareness.answered(SECOND);
        assert_eq!((awareness.answer_time(), awareness.probe_time()), (2 * SECOND, 4 * SECOND));
        awareness.answered(60 * SECOND);
        assert_eq!((awareness.answer_time(), awareness.probe_time()), (4 * SECOND, 8 * SECOND));
        (0..50).for_each(|_| awareness.answered(SECOND / 1000));
        assert_eq!((awareness.answer_time(), awareness.probe_time()), (SECOND / 2, SECOND));
    }

    #[test]
    fn a_suspect_is_warned_four_times_with_time_for_an_answer_however_late_confirmations_come() {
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
