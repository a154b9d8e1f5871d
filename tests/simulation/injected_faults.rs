//! Injects known bugs to show that the simulation detects them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use lictor_runtime::Bug;
use parking_lot::Mutex;

use crate::faults::Bias;
use crate::run::{Plan, Report};
use crate::{checked, number};

/// A bug must be detected within this many seeds.
const SEEDS_MOST: u64 = 200;
/// A small run skips this many entries of `BUGS`, which need many seeds, and takes every `SMALL_STEP`th of the rest.
const SMALL_SKIP: usize = 4;
const SMALL_STEP: usize = 5;
/// Maximum printed length of a violation.
const FOUND_MAX: usize = 100;

/// Injected bugs that no seed detected, and why. They have been removed from the code and count as missed.
const ESCAPED: &[(&str, &str)] = &[
    // A truncation that is not written.
    ("TruncationNotPersisted", "in 200 seeds no server restarted after one; a test of the log alone shows it"),
    // A leader that trusts its lease before it has applied an entry of its own term.
    (
        "LeadWithoutNoOp",
        "the window after the quorum's response is too short for any seed; a test of raft alone shows it",
    ),
];

/// Each bug with its fault bias. Those that need many seeds come first, so that no core is left running them alone at
/// the end.
const BUGS: &[(Bug, Bias)] = &[
    (Bug::RenewalOfTheEnding, Bias::Leaders),
    (Bug::LeaseTooLong, Bias::Leaders),
    (Bug::AckBeforeFsync, Bias::Power),
    (Bug::VoteNotPersisted, Bias::Votes),
    (Bug::ReadWithoutQuorum, Bias::None),
    (Bug::FollowerServesDefault, Bias::None),
    (Bug::ReadIndexNotAwaited, Bias::None),
    (Bug::AppliedTwiceAfterRestart, Bias::None),
    (Bug::RetryAppliedTwice, Bias::None),
    (Bug::ReapedTooEarly, Bias::None),
    (Bug::CasIgnoresIndex, Bias::None),
    (Bug::BatchPartlyApplied, Bias::None),
    (Bug::ApplyNotDeterministic, Bias::None),
    (Bug::LostWakeup, Bias::None),
    (Bug::IndexGoesBack, Bias::None),
    (Bug::StaleSnapshot, Bias::Snapshots),
    (Bug::SnapshotDropsIndex, Bias::Snapshots),
    (Bug::SnapshotDropsKv, Bias::Snapshots),
    (Bug::SnapshotDropsOutcomes, Bias::Snapshots),
    (Bug::SnapshotDropsNodes, Bias::Snapshots),
    (Bug::SnapshotDropsChecks, Bias::Snapshots),
    (Bug::SnapshotDropsTombstones, Bias::Snapshots),
    (Bug::SnapshotDropsSessions, Bias::Snapshots),
    (Bug::SnapshotDropsLockDelays, Bias::Snapshots),
    (Bug::TransactionPartlyApplied, Bias::None),
    (Bug::LockDelaysLostOnFailover, Bias::Leaders),
    (Bug::TimersNotReset, Bias::Leaders),
    (Bug::TimersNotStarted, Bias::Leaders),
    (Bug::RenewalForgotten, Bias::None),
];

fn plan(seed: u64, bias: Bias) -> Plan {
    let mut plan = Plan::of(seed);
    plan.bias = bias;
    plan
}

/// Cached results of seeds without an injected bug. Runs are deterministic, and the same few seeds catch most bugs.
#[derive(Default)]
struct Baseline(Mutex<HashMap<(u64, Bias), Vec<String>>>);

impl Baseline {
    fn violations(&self, seed: u64, bias: Bias) -> Vec<String> {
        let cached = self.0.lock().get(&(seed, bias)).cloned();
        cached.unwrap_or_else(|| {
            let violations = checked(plan(seed, bias)).violations;
            self.0.lock().insert((seed, bias), violations.clone());
            violations
        })
    }
}

/// Returns the first seed that detects the bug, and its violation. That seed must pass without the bug.
fn caught(
    name: &str,
    run_with: impl Fn(Plan) -> Report,
    bias: Bias,
    baseline: &Baseline,
) -> Result<(u64, String), String> {
    for seed in 1..=SEEDS_MOST {
        let Some(violation) = run_with(plan(seed, bias)).violations.into_iter().next() else { continue };
        let without = baseline.violations(seed, bias);
        if !without.is_empty() {
            return Err(format!("{name}: seed {seed} fails without it too: {}", without.join("; ")));
        }
        return Ok((seed, violation.lines().next().unwrap_or_default().chars().take(FOUND_MAX).collect()));
    }
    Err(format!("{name}: not caught by {SEEDS_MOST} seeds"))
}

#[test]
fn every_injected_bug_is_caught() {
    if number("LICTOR_SEED").is_some() {
        return lictor_tests::skip::test_not_run("LICTOR_SEED selects one seed to replay");
    }
    type Outcome = (usize, String, Result<(u64, String), String>);
    let (next, outcomes, baseline) = (AtomicUsize::new(0), Mutex::new(Vec::<Outcome>::new()), Baseline::default());
    // `LICTOR_BUG` selects bugs by substring.
    let filter = std::env::var("LICTOR_BUG").unwrap_or_default();
    let is_sample = filter.is_empty() && lictor_tests::sized(true, false);
    let (skip, step) = if is_sample { (SMALL_SKIP, SMALL_STEP) } else { (0, 1) };
    let bugs: Vec<_> =
        BUGS.iter().skip(skip).step_by(step).filter(|(bug, _)| format!("{bug:?}").contains(&filter)).collect();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let (name, outcome) = match bugs.get(at) {
                        Some((bug, bias)) => {
                            let name = format!("{bug:?}");
                            let run_with = |plan| {
                                let _injected = bug.inject();
                                checked(plan)
                            };
                            let outcome = caught(&name, run_with, *bias, &baseline);
                            (name, outcome)
                        }
                        // An operator error rather than a code bug: a voter that lost its disk rejoins with its old ID.
                        None if at == bugs.len() && !is_sample && "NodeIdReused".contains(&filter) => {
                            let name = "NodeIdReused".to_owned();
                            let run_with = |mut plan: Plan| {
                                plan.shape.id_reused = true;
                                checked(plan)
                            };
                            let outcome = caught(&name, run_with, Bias::Power, &baseline);
                            (name, outcome)
                        }
                        None => return,
                    };
                    outcomes.lock().push((at, name, outcome));
                }
            });
        }
    });
    let mut outcomes = outcomes.into_inner();
    outcomes.sort_by_key(|(at, _, _)| *at);
    println!("{:<26} {:>6}  what was seen", "injected bug", "seed");
    for (_, name, outcome) in &outcomes {
        match outcome {
            Ok((seed, seen)) => println!("{name:<26} {seed:>6}  {seen}"),
            Err(why) => println!("{name:<26} {:>6}  {why}", "MISSED"),
        }
    }
    let escaped: Vec<_> = ESCAPED.iter().filter(|(name, _)| name.contains(&filter)).collect();
    for (name, why) in &escaped {
        println!("{name:<26} {:>6}  {why}", "MISSED");
    }
    let missed = outcomes.iter().filter(|(_, _, outcome)| outcome.is_err()).count();
    let last = outcomes.iter().filter_map(|(_, _, outcome)| outcome.as_ref().ok()).map(|(seed, _)| *seed).max();
    println!(
        "summary: {} of {} injected bugs caught, each within {} seeds; {} are known to escape",
        outcomes.len() - missed,
        outcomes.len() + escaped.len(),
        last.unwrap_or_default(),
        escaped.len()
    );
    assert_eq!(missed, 0, "injected bugs were not caught; see above");
}
