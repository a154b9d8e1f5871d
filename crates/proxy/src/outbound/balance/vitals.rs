//! What the default balancer knows about one port of an endpoint, and its verdicts. Pure: the time is an argument.
//!
//! A result is *bad* if it is a failure or a hang. Each bad result adds to the endpoint's suspicion as much as it would
//! be surprising at the others, and each good one takes some off (CUSUM; Page, "Continuous Inspection Schemes"). So
//! errors that all endpoints have move no traffic.
//!
//! Slowness is never a verdict. Avoiding a slow endpoint adds load to the others, which then get slow in turn.

use std::time::Duration;

use tokio::time::Instant;

/// A call hangs after this many times the mean latency of the slowest endpoint, plus [`HANG_MARGIN`].
const HANG_FACTOR: f32 = 5.0;
/// The same for a call that its client has cancelled, because a longer wait would never be seen.
const CANCELLED_HANG_FACTOR: f32 = 2.0;
/// Covers scheduling, and the distance between zones.
pub(super) const HANG_MARGIN: Duration = Duration::from_millis(20);
/// An endpoint whose mean latency has grown by this factor has a queue.
const BACKLOG_FACTOR: f32 = 3.0;
/// The weight of a new sample in the mean latency, and in the shares of bad results and of rejections.
const LATENCY_GAIN: f32 = 1.0 / 8.0;
const SHARE_GAIN: f32 = 1.0 / 32.0;
/// Equal endpoints differ by about this much in their shares of rejections, or of bad results.
const SHARE_NOISE: f32 = 0.1;

/// The test decides between the others' share of bad results, which is at least the first of these, and the second.
const SOUND_SHARE: f32 = 0.01;
const SICK_SHARE: f32 = 0.5;
/// The others' share comes from few results, and may be too low by this factor.
const SHARE_MARGIN: f32 = 1.5;
/// The suspicion that a good result takes off: ln(1 / (1 - [`SICK_SHARE`])).
const RELIEF: f32 = std::f32::consts::LN_2;
/// The suspicion of a sick endpoint: three bad results in a row, beside endpoints that have none.
const SICK: f32 = 11.0;
const SUSPICION_MAX: f32 = 30.0;
/// So many bad results in a row, and no good one for at least this time, are sick whatever the suspicion.
const DOWN_RUN: u8 = 5;
const DOWN_TIME: Duration = Duration::from_secs(1);
/// How long the results of an endpoint without calls count, and its share of bad results.
const RESULT_LIFETIME: Duration = Duration::from_secs(10);
const BAD_SHARE_LIFETIME: Duration = Duration::from_secs(300);

/// While the others get no calls, as under a zone preference, this suspicion begins a comparison with them: five bad
/// results in a row.
const UNCOMPARED: f32 = 19.0;

/// The interval between the trials of an avoided endpoint grows with the age of its avoidance, within these limits. A busy
/// caller makes one after every [`TRIAL_CALLS`], if that is sooner.
const TRIAL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const TRIAL_INTERVAL_AFTER_FAILURES: Duration = Duration::from_secs(5);
const TRIAL_INTERVAL_MAX: Duration = Duration::from_secs(300);
const TRIAL_CALLS: u32 = 300;
/// A trial that stays open for this time after its response head has passed.
const LASTING_TRIAL: Duration = Duration::from_secs(2);
/// The good results in a row that end an avoidance for failures. One is enough while the others' share of bad results
/// is above [`COMMON_SHARE`].
const PROBATION: u8 = 5;
const COMMON_SHARE: f32 = 0.15;

/// What is wrong with a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    Failure,
    /// The call is overdue or has timed out, and the endpoint has responded to no other since it was sent.
    Hang,
}

impl Symptom {
    /// Describes the endpoint, in logs, summaries and metrics.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Failure => "failing",
            // The traffic API has released this name.
            Self::Hang => "slow",
        }
    }
}

/// The state of a call without a response head.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Open,
    Cancelled,
}

/// The recent results at one port of an endpoint.
#[derive(Clone, Copy, Default)]
pub(super) struct Vitals {
    /// The requests that await a response head.
    pub(super) waiting: usize,
    /// The mean time until a response head, in seconds.
    latency: Option<f32>,
    bad_share: f32,
    /// Approaches 1 with the number of results. Before that, `bad_share` is too low by this factor.
    maturity: f32,
    /// The share of responses that redirect or blame the client, as a broken endpoint's may all do.
    rejected_share: f32,
    /// Whether a gRPC call has failed after a sound response head.
    fails_late: bool,
    suspicion: f32,
    /// Its bad results in a row.
    bad_run: u8,
    last_response: Option<Instant>,
    last_good: Option<Instant>,
    last_result: Option<Instant>,
    /// While this is set, each bad result sends its next call to another endpoint, to show whether that does better.
    compared_since: Option<Instant>,
    passes_next_call: bool,
    avoidance: Option<Avoidance>,
}

#[derive(Clone, Copy)]
struct Avoidance {
    symptom: Symptom,
    /// How long the call that caused it had waited.
    waited: Duration,
    since: Instant,
    last_trial: Instant,
    /// The calls since then.
    passed_over: u32,
    /// Its good results in a row. After the first, it gets its calls on probation.
    good_trials: u8,
    /// When a trial got a response head that no bad result has followed.
    open_trial: Option<Instant>,
}

/// What follows from a bad result.
pub(super) enum Verdict {
    Inconclusive,
    /// The endpoint does worse than the others.
    Sick,
    /// All endpoints that get calls do badly, so avoiding the rest only concentrates the load.
    AllSick,
}

impl Avoidance {
    /// Whether a good result of a call that was `sent` then counts towards its end. One from before it does: an endpoint
    /// that still works off its queue was only overloaded. One from a probation that has failed since does not.
    fn counts(&self, sent: Instant) -> bool {
        sent < self.since || sent >= self.last_trial || self.good_trials > 0
    }

    /// Whether a trial has stayed open for longer than the bad calls took. It may be a stream that lasts for hours.
    fn has_lasting_trial(&self, now: Instant) -> bool {
        self.open_trial.is_some_and(|head| now > head + LASTING_TRIAL.max(2 * self.waited))
    }

    fn trial_interval(&self) -> Duration {
        if self.passed_over > TRIAL_CALLS {
            return TRIAL_INTERVAL_MIN;
        }

        let age = self.last_trial.duration_since(self.since);
        match self.symptom {
            // A hang is often a short pause.
            Symptom::Hang => age.clamp(TRIAL_INTERVAL_MIN, TRIAL_INTERVAL_MAX),
            Symptom::Failure => (2 * age).clamp(TRIAL_INTERVAL_AFTER_FAILURES, TRIAL_INTERVAL_MAX),
        }
    }
}

impl Vitals {
    /// Whether a call that has waited `since` then hangs. `others` are all other endpoints.
    pub(super) fn is_hanging(&self, since: Instant, wait: Wait, others: &[Self], now: Instant) -> bool {
        if self.last_response.is_some_and(|response| response > since) {
            return false;
        }

        // Watches and long polls wait at every endpoint.
        if wait == Wait::Open && others.iter().all(|other| 2 * other.waiting >= self.waiting.max(1)) {
            return false;
        }

        // The slowest, so that a fast broken endpoint cannot make a sound one look bad.
        let usual = others.iter().chain([self]).filter_map(|vitals| vitals.latency).fold(0.0, f32::max);
        let factor = if wait == Wait::Open { HANG_FACTOR } else { CANCELLED_HANG_FACTOR };
        now.duration_since(since).saturating_sub(HANG_MARGIN).as_secs_f32() > factor * usual
    }

    /// Counts a response head that is no failure. Returns whether it ends an avoidance.
    pub(super) fn add_response(&mut self, latency: Duration, is_rejection: bool, now: Instant) -> bool {
        let sample = latency.as_secs_f32();
        let mean = self.latency.unwrap_or(sample);

        self.latency = Some(mean + (sample - mean) * LATENCY_GAIN);
        self.rejected_share += (f32::from(is_rejection) - self.rejected_share) * SHARE_GAIN;
        self.last_response = Some(now);

        if let Some(avoidance) = &mut self.avoidance {
            avoidance.open_trial.get_or_insert(now);
        }

        let has_recovered = self.symptom() == Some(Symptom::Hang) && !self.fails_late;
        if has_recovered {
            self.recover();
        }
        has_recovered
    }

    pub(super) fn has_succeeded_since(&self, time: Instant) -> bool {
        self.last_good.is_some_and(|good| good > time)
    }

    pub(super) fn add_late_failure(&mut self) {
        self.fails_late = true;
    }

    /// Counts a good result of a call that was `sent` then. Returns whether it ends an avoidance.
    pub(super) fn add_good(&mut self, sent: Instant, now: Instant) -> bool {
        self.add_result(false, now);
        self.suspicion = (self.suspicion - RELIEF).max(0.0);
        self.compared_since = self.compared_since.filter(|_| self.suspicion > 0.0);
        self.last_good = Some(now);

        let Some(avoidance) = self.avoidance.as_mut().filter(|avoidance| avoidance.counts(sent)) else { return false };
        avoidance.good_trials += 1;

        let has_recovered = avoidance.good_trials == PROBATION;
        if has_recovered {
            self.recover();
        }
        has_recovered
    }

    /// Counts a bad result of a call that was `sent` then. `others` are the other endpoints that may get calls.
    pub(super) fn add_bad(&mut self, sent: Instant, others: &[Self], now: Instant) -> Verdict {
        // The last endpoint can only be compared with its own past.
        let baseline = if others.is_empty() { std::slice::from_ref(self) } else { others };
        let usual_share = (SHARE_MARGIN * pooled_bad_share(baseline, now)).clamp(SOUND_SHARE, SICK_SHARE);
        self.add_result(true, now);

        if self.avoidance.is_some() {
            self.fail_trial(usual_share);
            return Verdict::Inconclusive;
        }

        self.passes_next_call = self.compared_since.is_some();
        // No other endpoint could have got this call.
        if self.compared_since.is_some_and(|since| sent < since) {
            return Verdict::Inconclusive;
        }

        self.suspicion = (self.suspicion + (SICK_SHARE / usual_share).ln()).min(SUSPICION_MAX);
        if self.is_sick(now) && others.iter().all(|other| other.is_sick(now)) {
            return Verdict::AllSick;
        }
        if others.iter().any(|other| other.does_better_than(self, now)) {
            return Verdict::Sick;
        }

        let has_calls =
            |other: &Self| other.has_result_within(RESULT_LIFETIME, now) && other.has_served_since(self.last_good);
        if self.suspicion >= UNCOMPARED && self.compared_since.is_none() && !others.iter().any(has_calls) {
            // The results so far could not be compared, so a verdict takes two further bad ones.
            self.suspicion = SICK / 3.0;
            self.compared_since = Some(now);
            self.passes_next_call = true;
        }
        Verdict::Inconclusive
    }

    pub(super) fn avoid(&mut self, symptom: Symptom, waited: Duration, now: Instant) {
        self.compared_since = None;
        self.passes_next_call = false;
        self.avoidance = Some(Avoidance {
            symptom,
            waited,
            since: now,
            last_trial: now,
            passed_over: 0,
            good_trials: 0,
            open_trial: None,
        });
    }

    pub(super) fn end_avoidance(&mut self) {
        self.avoidance = None;
    }

    /// How long the call had waited for whose hang it is avoided.
    pub(super) fn hang(&self) -> Option<Duration> {
        self.avoidance.filter(|avoidance| avoidance.symptom == Symptom::Hang).map(|avoidance| avoidance.waited)
    }

    /// Whether it cannot take over the work of an endpoint that is `hanging`: its calls have become far slower than that
    /// one's were, and take nearly as long as the `hang`.
    pub(super) fn is_backlogged(&self, hanging: &Self, hang: Duration) -> bool {
        let (Some(mean), Some(usual)) = (self.latency, hanging.latency) else { return false };

        mean > BACKLOG_FACTOR * usual && mean > hang.as_secs_f32() / 2.0
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.symptom().is_some()
    }

    /// What it is avoided for.
    fn symptom(&self) -> Option<Symptom> {
        self.avoidance.filter(|avoidance| avoidance.good_trials == 0).map(|avoidance| avoidance.symptom)
    }

    /// The same for reports. They leave it out once its trial is overdue for lack of calls, because it may have recovered.
    pub(super) fn current_symptom(&self, now: Instant) -> Option<Symptom> {
        let avoidance = self.avoidance?;
        let is_current = now < avoidance.last_trial + avoidance.trial_interval() + RESULT_LIFETIME;

        self.symptom().filter(|_| is_current)
    }

    /// Counts a call that it could get. Returns whether another endpoint should get it.
    pub(super) fn passes(&mut self, now: Instant) -> bool {
        if self.avoidance.is_some_and(|avoidance| avoidance.has_lasting_trial(now)) {
            self.recover();
        }
        let Some(avoidance) = &mut self.avoidance else { return std::mem::take(&mut self.passes_next_call) };

        avoidance.passed_over = avoidance.passed_over.saturating_add(1);
        avoidance.good_trials == 0 && now < avoidance.last_trial + avoidance.trial_interval()
    }

    /// Counts a call that it gets.
    pub(super) fn add_call(&mut self, now: Instant) {
        if let Some(avoidance) = &mut self.avoidance {
            avoidance.last_trial = now;
            avoidance.passed_over = 0;
        }
    }

    /// Whether its results are no worse than those of `other`. One that fails fast has little load, too.
    pub(super) fn is_as_sound_as(&self, other: &Self) -> bool {
        self.bad_share <= other.bad_share + SHARE_NOISE && !self.rejects_more_than(other)
    }

    /// Whether its results show that those of `suspect` are that endpoint's own fault.
    fn does_better_than(&self, suspect: &Self, now: Instant) -> bool {
        // An endpoint that has had no calls meanwhile might have failed them too.
        if self.bad_run > 0 || !self.has_served_since(suspect.last_good) {
            return false;
        }

        // An endpoint that redirects or rejects every call has no failures, and is no better.
        let fails_less = suspect.suspicion >= self.suspicion + SICK && !self.rejects_more_than(suspect);
        // Beside frequent shared failures the test needs many results, which take a quiet caller long.
        fails_less || suspect.is_down(now)
    }

    /// Whether it has had a result since `time`, or the response head of a stream that is still open.
    fn has_served_since(&self, time: Option<Instant>) -> bool {
        self.last_result.max(self.last_response) > time
    }

    fn rejects_more_than(&self, other: &Self) -> bool {
        self.rejected_share > other.rejected_share + SHARE_NOISE
    }

    /// Counts a bad result during its avoidance, beside others with this share of them.
    fn fail_trial(&mut self, usual_share: f32) {
        let Some(avoidance) = &mut self.avoidance else { return };

        if avoidance.good_trials > 0 && usual_share > COMMON_SHARE {
            // A sound endpoint would often fail its probation too.
            self.recover();
        } else {
            // Its backoff goes on, so that an endpoint that fails only some calls stays out too.
            avoidance.good_trials = 0;
            avoidance.open_trial = None;
        }
    }

    fn add_result(&mut self, is_bad: bool, now: Instant) {
        self.bad_share += (f32::from(is_bad) - self.bad_share) * SHARE_GAIN;
        self.bad_run = if is_bad { self.bad_run.saturating_add(1) } else { 0 };
        self.maturity += (1.0 - self.maturity) * SHARE_GAIN;
        self.last_result = Some(now);
    }

    fn recover(&mut self) {
        self.avoidance = None;
        self.fails_late = false;
        self.suspicion = 0.0;
    }

    /// Whether it has only had bad results for longer than its queue explains.
    fn is_down(&self, now: Instant) -> bool {
        let limit = DOWN_TIME.max(Duration::from_secs_f32(HANG_FACTOR * self.latency.unwrap_or(0.0)));

        self.bad_run >= DOWN_RUN && self.last_good.is_none_or(|good| now > good + limit)
    }

    fn is_sick(&self, now: Instant) -> bool {
        self.has_result_within(RESULT_LIFETIME, now) && self.suspicion >= SICK
            || self.has_result_within(BAD_SHARE_LIFETIME, now) && self.bad_share >= SICK_SHARE
    }

    fn has_result_within(&self, lifetime: Duration, now: Instant) -> bool {
        self.last_result.is_some_and(|last| now < last + lifetime)
    }
}

/// The share of bad results of all `endpoints` together. A new one, or one without calls, does not lower it.
fn pooled_bad_share(endpoints: &[Vitals], now: Instant) -> f32 {
    let called = endpoints.iter().filter(|vitals| vitals.has_result_within(BAD_SHARE_LIFETIME, now));
    let shares: f32 = called.clone().map(|vitals| vitals.bad_share).sum();
    let maturity: f32 = called.map(|vitals| vitals.maturity).sum();

    // A few results prove little, so they count for less.
    shares / maturity.max(0.5)
}
