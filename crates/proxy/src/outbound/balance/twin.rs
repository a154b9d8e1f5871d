//! The default balancer's twin is round robin: both get the same seeded calls, at instances of finite capacity.
//!
//! Each episode of a run begins with a disturbance. The default balancer must do no worse than round robin in the
//! episode, in its first minute, and in its second half. By then each instance must also have its share again.
//!
//! `LICTOR_SEEDS` sets the number of seeds, `LICTOR_FIRST_SEED` the first one.

mod attempt;
mod cases;
mod instance;
mod run;
mod scenario;

use std::ops::Range;

use run::{Balancer, Outcome, run};
use scenario::Scenario;

/// A quantile of the latency may be this many times that of round robin.
const LATENCY_TOLERANCE: f64 = 1.25;
/// Each quantile, and the one of round robin with which it is compared. Cheap and dear calls leave a gap in the
/// distribution, and a few calls would move a quantile across it.
const QUANTILES: [(&str, f64, f64); 2] = [("median", 0.5, 0.55), ("p99", 0.99, 0.995)];
/// The further share of all calls that may fail.
const FAILURE_TOLERANCE: f64 = 0.005;
/// An instance gets at least this part of its calls under round robin, if those are at least [`SHARE_CALLS_MIN`].
const SHARE_TOLERANCE: f64 = 0.5;
const SHARE_CALLS_MIN: usize = 50;
/// The queues of a busy service differ widely by chance, also between two runs of round robin. So a violation counts only
/// if it holds for the calls of each of these numbers of runs together.
const RUNS: [u64; 3] = [1, 16, 128];

/// The calls of one period, without those that fail at every instance.
struct Sample {
    /// Sorted.
    latencies: Vec<f64>,
    by_instance: Vec<usize>,
}

impl Sample {
    fn new(outcomes: &[Outcome], period: &Range<f64>) -> Self {
        let instances = outcomes.iter().map(|outcome| outcome.instance + 1).max().unwrap();
        let mut sample = Self { latencies: Vec::new(), by_instance: vec![0; instances] };

        for outcome in outcomes.iter().filter(|outcome| period.contains(&outcome.call.time) && !outcome.call.is_broken)
        {
            sample.latencies.push(outcome.latency);
            sample.by_instance[outcome.instance] += 1;
        }
        sample.latencies.sort_by(f64::total_cmp);
        sample
    }

    fn quantile(&self, quantile: f64) -> f64 {
        self.latencies[(self.latencies.len() as f64 * quantile) as usize]
    }

    fn failure_share(&self) -> f64 {
        self.latencies.iter().filter(|latency| latency.is_infinite()).count() as f64 / self.latencies.len() as f64
    }

    fn calls_of(&self, instance: usize) -> usize {
        self.by_instance.get(instance).copied().unwrap_or(0)
    }

    /// Where its failures or its latency are worse than those of `control`.
    fn harm(&self, control: &Self) -> Vec<String> {
        let mut harm = Vec::new();

        let (failed, usual) = (self.failure_share(), control.failure_share());
        if failed > usual + FAILURE_TOLERANCE {
            harm.push(format!("{:.1} % fail, against {:.1} %", 100.0 * failed, 100.0 * usual));
        }

        for (name, own, compared) in QUANTILES {
            let latency = self.quantile(own);
            if latency > LATENCY_TOLERANCE * control.quantile(compared) {
                harm.push(format!("the {name} is {latency:.4} s, against {:.4} s", control.quantile(own)));
            }
        }
        harm
    }

    /// The instances that get far fewer calls than in `control`.
    fn starved(&self, control: &Self) -> Vec<String> {
        let mut starved = Vec::new();

        for (instance, usual) in control.by_instance.iter().enumerate() {
            let calls = self.calls_of(instance);
            if *usual >= SHARE_CALLS_MIN && (calls as f64) < SHARE_TOLERANCE * *usual as f64 {
                starved.push(format!("instance {instance} gets {calls} calls, against {usual}"));
            }
        }
        starved
    }
}

/// Where the default balancer does worse than round robin, over this many `runs`.
fn violations(scenario: &Scenario, runs: u64) -> Vec<String> {
    let outcomes = |balancer| Vec::from_iter((0..runs).flat_map(|sample| run(scenario, sample, balancer)));
    let [ours, control] = [Balancer::Default, Balancer::RoundRobin].map(outcomes);
    let samples = |period: Range<f64>| [&ours, &control].map(|outcomes| Sample::new(outcomes, &period));
    let mut violations = Vec::new();

    for (episode, disturbance) in scenario.disturbances.iter().enumerate() {
        let start = scenario.start_of(episode);
        let end = scenario.start_of(episode + 1);

        let [ours, control] = samples(start..start + 60.0);
        violations
            .extend(ours.harm(&control).iter().map(|harm| format!("in the first minute of {disturbance:.1?}, {harm}")));

        let [ours, control] = samples(start..end);
        violations.extend(ours.harm(&control).iter().map(|harm| format!("with {disturbance:.1?}, {harm}")));

        let [ours, control] = samples(start.midpoint(end)..end);
        let lasting = [ours.harm(&control), ours.starved(&control)].concat();
        violations.extend(lasting.iter().map(|harm| format!("after {disturbance:.1?}, {harm}")));
    }
    violations
}

fn confirmed_violations(scenario: &Scenario) -> Vec<String> {
    let mut confirmed = Vec::new();

    for runs in RUNS {
        confirmed = violations(scenario, runs);
        if confirmed.is_empty() {
            break;
        }
    }
    confirmed
}

/// The seeds of a test: `few`, or `many` under `--full`.
fn seeds(few: u64, many: u64) -> Range<u64> {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let first = number("LICTOR_FIRST_SEED").unwrap_or(0);
    let count = number("LICTOR_SEEDS").unwrap_or(if number("LICTOR_FULL") == Some(1) { many } else { few });

    first..first + count
}

#[test]
fn default_balancer_does_no_worse_than_round_robin() {
    let mut failures = Vec::new();

    for scenario in seeds(20, 2000).map(Scenario::draw) {
        let violations = confirmed_violations(&scenario).join("; ");
        if !violations.is_empty() {
            failures.push(format!("{scenario:?}, calls of {:.3} s: {violations}", scenario.service_time()));
        }
    }
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}
