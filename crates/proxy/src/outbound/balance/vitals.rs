//! What the default balancer knows about one endpoint, and its verdicts. Pure: the time is an argument.
//!
//! A result is *bad* if it is a failure, an overload, or far slower than the other endpoints are. Each bad result adds
//! to the endpoint's suspicion as much as it would be surprising at the others, and each good one takes some off (CUSUM;
//! Page, "Continuous Inspection Schemes"). So errors and slow calls that all endpoints have move no traffic.

use std::time::Duration;

use tokio::time::Instant;

/// A call is slow if it takes this many times the mean latency of most other endpoints, plus [`SLOW_MARGIN`].
const SLOW_FACTOR: f32 = 5.0;
/// Covers scheduling, and the distance between zones.
pub(super) const SLOW_MARGIN: Duration = Duration::from_millis(20);
/// The others' mean latency in seconds while none has been called, as under a zone preference.
const ASSUMED_LATENCY: f32 = 0.05;
/// The weight of a new sample in the mean latency, and in the share of bad results.
const LATENCY_GAIN: f32 = 1.0 / 8.0;
const BAD_SHARE_GAIN: f32 = 1.0 / 32.0;
/// Equal endpoints differ by about this much in their shares of rejections.
const REJECTED_MARGIN: f32 = 0.1;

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
/// How long the suspicion of an endpoint without calls counts, and its share of bad results.
const SUSPICION_LIFETIME: Duration = Duration::from_secs(10);
const BAD_SHARE_LIFETIME: Duration = Duration::from_secs(300);

/// An avoided endpoint gets one trial call after this many others, but within these times.
const TRIAL_CALLS: u32 = 300;
const TRIAL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const TRIAL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// For this time from its first call, an endpoint gets one more concurrent request per [`WARM_UP_STEP`] good results.
const WARM_UP_TIME: Duration = Duration::from_secs(30);
const WARM_UP_STEP: usize = 4;

/// What is wrong with a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    Failure,
    Overload,
    Slowness,
}

impl Symptom {
    /// Describes the endpoint, in logs and summaries.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Failure => "failing",
            Self::Overload => "overloaded",
            Self::Slowness => "slow",
        }
    }
}

/// One endpoint's recent results.
#[derive(Clone, Copy, Default)]
pub(super) struct Vitals {
    /// The mean time until a response head, in seconds.
    latency: Option<f32>,
    bad_share: f32,
    /// The share of responses that blame the client, as a broken endpoint's may all do.
    rejected_share: f32,
    /// Whether a gRPC call has failed after a sound response head.
    fails_late: bool,
    /// Whether its latest call could not have gone to every endpoint, as under a zone preference.
    is_preferred: bool,
    suspicion: f32,
    good_results: usize,
    first_call: Option<Instant>,
    last_result: Option<Instant>,
    avoidance: Option<Avoidance>,
}

#[derive(Clone, Copy)]
struct Avoidance {
    symptom: Symptom,
    since: Instant,
    last_trial: Instant,
    /// The calls since then.
    passed_over: u32,
}

/// What follows from a bad result.
pub(super) enum Verdict {
    Inconclusive,
    /// The endpoint does worse than the others.
    Sick,
    /// All endpoints that get calls do badly, so avoiding the rest only concentrates the load.
    AllSick,
}

impl Vitals {
    /// Whether a call that takes `latency` is slow beside the `others`.
    pub(super) fn is_slow(&self, latency: Duration, others: impl Iterator<Item = Self>) -> bool {
        let bound = latency.saturating_sub(SLOW_MARGIN).as_secs_f32() / SLOW_FACTOR;
        let mut measured = 0;
        let mut faster = 0;
        let mut has_untried = false;

        for other in others {
            has_untried |= other.first_call.is_none();
            if let Some(mean) = other.latency {
                measured += 1;
                faster += usize::from(mean < bound);
            }
        }

        if measured == 0 {
            // Without a preference the others get the next calls, which then show their real latency.
            return self.is_preferred && has_untried && ASSUMED_LATENCY < bound;
        }

        // A majority, so that one fast endpoint does not get all calls.
        2 * faster > measured
    }

    pub(super) fn add_latency(&mut self, latency: Duration) {
        let sample = latency.as_secs_f32();
        // The mean of an avoided endpoint would take many trials to follow its recovery.
        let mean = self.latency.filter(|_| !self.is_avoided()).unwrap_or(sample);

        self.latency = Some(mean + (sample - mean) * LATENCY_GAIN);
        self.rejected_share *= 1.0 - BAD_SHARE_GAIN;
    }

    /// Takes the place of [`Self::add_latency`] for a response that blames the client.
    pub(super) fn add_rejection(&mut self) {
        self.rejected_share += (1.0 - self.rejected_share) * BAD_SHARE_GAIN;
    }

    pub(super) fn add_late_failure(&mut self) {
        self.fails_late = true;
    }

    /// Whether a sound response head is the result of a trial, which may be a stream that stays open for hours.
    pub(super) fn recovers_by_head(&self) -> bool {
        self.is_avoided() && !self.fails_late
    }

    /// Counts a good result of a call that was `sent` then. Returns whether it ends an avoidance.
    pub(super) fn add_good(&mut self, sent: Instant, now: Instant) -> bool {
        self.bad_share *= 1.0 - BAD_SHARE_GAIN;
        self.suspicion = (self.suspicion - RELIEF).max(0.0);
        self.good_results = self.good_results.saturating_add(1);
        self.last_result = Some(now);

        let has_recovered = self.avoidance.is_some_and(|avoidance| avoidance.since < sent);
        if has_recovered {
            // It warms up again, and two early bad results take it out.
            *self = Self { latency: self.latency, suspicion: SICK / 2.0, last_result: Some(now), ..Self::default() };
        }
        has_recovered
    }

    /// Counts a bad result. `others` are the other endpoints that get calls.
    pub(super) fn add_bad(&mut self, others: &[Self], now: Instant) -> Verdict {
        let shares: f32 = others.iter().map(|other| other.bad_share(now)).sum();
        let usual_share = (SHARE_MARGIN * shares / others.len().max(1) as f32).clamp(SOUND_SHARE, SICK_SHARE);

        self.bad_share += (1.0 - self.bad_share) * BAD_SHARE_GAIN;
        self.suspicion = (self.suspicion + (SICK_SHARE / usual_share).ln()).min(SUSPICION_MAX);
        self.last_result = Some(now);

        if self.is_avoided() {
            Verdict::Inconclusive
        } else if self.is_sick(now) && others.iter().all(|other| other.is_sick(now)) {
            Verdict::AllSick
        } else if others.iter().any(|other| self.suspicion >= other.suspicion(now) + SICK) {
            Verdict::Sick
        } else {
            Verdict::Inconclusive
        }
    }

    pub(super) fn avoid(&mut self, symptom: Symptom, now: Instant) {
        self.avoidance = Some(Avoidance { symptom, since: now, last_trial: now, passed_over: 0 });
    }

    pub(super) fn end_avoidance(&mut self) {
        self.avoidance = None;
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.avoidance.is_some()
    }

    /// What it is avoided for.
    pub(super) fn symptom(&self) -> Option<Symptom> {
        self.avoidance.map(|avoidance| avoidance.symptom)
    }

    /// Counts a call that it could get, while `waiting` requests await its response. Returns whether others should.
    pub(super) fn passes(&mut self, waiting: usize, now: Instant) -> bool {
        let Some(avoidance) = &mut self.avoidance else { return false };
        avoidance.passed_over = avoidance.passed_over.saturating_add(1);

        let interval = if avoidance.passed_over > TRIAL_CALLS { TRIAL_INTERVAL_MIN } else { TRIAL_INTERVAL_MAX };
        // A trial would hang like the requests before it.
        waiting > 0 || now < avoidance.last_trial + interval
    }

    /// Counts a call that it gets.
    pub(super) fn add_call(&mut self, is_preferred: bool, now: Instant) {
        self.is_preferred = is_preferred;
        self.first_call.get_or_insert(now);

        if let Some(avoidance) = &mut self.avoidance {
            avoidance.last_trial = now;
            avoidance.passed_over = 0;
        }
    }

    /// Whether it is too new for another request beside those that are `waiting`.
    pub(super) fn is_cold(&self, waiting: usize, now: Instant) -> bool {
        waiting > self.good_results / WARM_UP_STEP && self.first_call.is_none_or(|first| now < first + WARM_UP_TIME)
    }

    /// Whether its results are no worse than those of `other`. One that fails fast has little load, too.
    pub(super) fn is_as_sound_as(&self, other: &Self) -> bool {
        self.suspicion <= other.suspicion
            && self.bad_share <= other.bad_share + SOUND_SHARE
            && self.rejected_share <= other.rejected_share + REJECTED_MARGIN
    }

    fn is_sick(&self, now: Instant) -> bool {
        self.suspicion(now) >= SICK || self.bad_share(now) >= SICK_SHARE
    }

    fn suspicion(&self, now: Instant) -> f32 {
        if self.last_result.is_some_and(|last| now < last + SUSPICION_LIFETIME) { self.suspicion } else { 0.0 }
    }

    fn bad_share(&self, now: Instant) -> f32 {
        if self.last_result.is_some_and(|last| now < last + BAD_SHARE_LIFETIME) { self.bad_share } else { 0.0 }
    }
}
