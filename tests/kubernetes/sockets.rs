//! The twin of sockets: both ends of a call observe the same with and without sidecars.
//!
//! ```text
//! seed ─> NetworkPolicies, Services, calls ─┬> meshed pods ─┬> what clients and servers observe ─> differences
//!                                           └> plain pods ──┘
//! ```

mod calls;
mod differences;
pub(crate) mod enforcer;
mod policies;
pub(crate) mod price;
pub(crate) mod released;
mod side;

use std::{collections::BTreeSet, fmt, ops::Range, thread};

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::size::sized;
use serde_json::{Value, json};

use self::{
    calls::{Call, Observation},
    differences::Difference,
    side::{DATACENTER, MEMBER_LABEL, Side},
};
use crate::{
    Fixture,
    applications::create_datacenter,
    harness::{Harness, Outcome},
    manifests,
    reports::seeds,
    seconds,
};

const DEFAULT_SEEDS: u64 = 2;
const FULL_SEEDS: u64 = 50;
/// Deleting a pod takes longer than all other steps of a seed.
const SEEDS_PER_SHUTDOWN: u64 = 10;
/// The kubelet counts a grace period in seconds.
const GRACE_UNIT_MILLISECONDS: u64 = 1000;

/// A difference that the list does not explain.
struct Fault {
    kind: &'static str,
    evidence: String,
}

pub(crate) fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    start_with(harness, json!({"sourceAddress": "Caller"}), "InitContainer")
}

/// Starts a datacenter with `spec`, and the pods of both sides, which all seeds share.
fn start_with(harness: &Harness, mut spec: Value, redirect: &str) -> Outcome {
    spec["profile"] = "Kubernetes".into();
    spec["inject"] = json!({"namespaceSelector": {"matchLabels": {MEMBER_LABEL: "meshed"}}, "redirect": redirect});
    harness.apply(&manifests::namespace(DATACENTER))?;
    create_datacenter(harness, DATACENTER, DATACENTER, spec)?;

    // The kernel would drop most of the ICMP errors with which kube-proxy and an enforcer refuse.
    harness.run(seconds(10), &["sysctl", "-qw", "net.ipv4.icmp_ratelimit=0"])?;
    on_both(harness, Side::start).map(drop)
}

pub(crate) fn both_ends_observe_the_same(Fixture { harness, .. }: &Fixture) -> Outcome {
    differences::require_in_manual()?;

    let seeds = seeds(sized(DEFAULT_SEEDS, FULL_SEEDS))?;
    let faults = run_all(harness, seeds.clone(), |_| false)?;
    if !faults.is_empty() {
        return Err(Vec::from_iter(faults.iter().map(Fault::to_string)).join("\n"));
    }

    harness.log(&format!("summary: both ends observe the same in the seeds {seeds:?}"));
    Ok(())
}

/// Runs seeds until `has_found_enough`.
fn run_all(harness: &Harness, seeds: Range<u64>, has_found_enough: fn(&[Fault]) -> bool) -> Outcome<Vec<Fault>> {
    let mut faults = Vec::new();
    let mut explained = BTreeSet::new();

    for seed in seeds {
        if seed % SEEDS_PER_SHUTDOWN == 0 {
            faults.extend(compare_shutdown(harness, seed)?);
        }
        faults.extend(compare_calls(harness, seed, &mut explained)?);

        if has_found_enough(&faults) {
            break;
        }
    }

    harness.log(&format!("summary: differences that the manual lists: {explained:?}"));
    on_both(harness, |side| side.enforce(Vec::new()))?;
    Ok(faults)
}

fn compare_calls(harness: &Harness, seed: u64, explained: &mut BTreeSet<Difference>) -> Outcome<Vec<Fault>> {
    let calls = Call::generate(seed);
    let [meshed, plain] = on_both(harness, |side| {
        side.enforce(policies::generate(seed, side.name, &side.addresses()?))?;
        side.create_vacant_service(seed)?;
        side.observe(&calls)
    })?;
    let policies = policies::generate(seed, "meshed", &Side::meshed(harness).addresses()?);

    let mut faults = Vec::new();
    for ((call, meshed), plain) in calls.iter().zip(&meshed).zip(&plain) {
        match differences::explain(call, &policies, meshed, plain) {
            Ok(differences) => explained.extend(differences),
            Err(kind) => faults.push(Fault::of_call(kind, seed, call, [meshed, plain])),
        }
    }

    let served = plain.iter().filter(|observation| observation.is_served()).count();
    let counts = format!("{} policies, {served} of {} calls served", policies.len(), calls.len());
    harness.log(&format!("seed {seed}: {counts}, {} faults", faults.len()));
    if !faults.is_empty() {
        harness.log(&format!("seed {seed}: {}", manifests::list(policies)));
    }
    Ok(faults)
}

/// Deletes a pod that has an open connection and ignores SIGTERM.
fn compare_shutdown(harness: &Harness, seed: u64) -> Outcome<Option<Fault>> {
    let grace_seconds = pick(&SeededRng::new(seed), &[6, 10, 15]);
    let [meshed, plain] = on_both(harness, |side| {
        side.enforce(Vec::new())?;
        side.milliseconds_until_killed(seed, grace_seconds)
    })?;

    let evidence = format!("seed {seed}: SIGKILL follows SIGTERM by {meshed} ms, and by {plain} ms without the mesh");
    harness.log(&evidence);
    if meshed + GRACE_UNIT_MILLISECONDS < plain {
        return Ok(Some(Fault { kind: "grace", evidence }));
    }
    Ok(None)
}

/// Returns the results of the meshed and of the plain side.
fn on_both<'a, T: Send>(harness: &'a Harness, step: impl Fn(&Side<'a>) -> Outcome<T> + Sync) -> Outcome<[T; 2]> {
    let sides = [Side::meshed(harness), Side::plain(harness)];
    let [meshed, plain] = thread::scope(|scope| {
        let running = sides.each_ref().map(|side| scope.spawn(|| step(side)));
        running.map(|thread| thread.join().expect("a step does not panic"))
    });

    Ok([meshed?, plain?])
}

fn pick<T: Clone>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize].clone()
}

impl Fault {
    fn of_call(kind: &'static str, seed: u64, call: &Call, [meshed, plain]: [&Observation; 2]) -> Self {
        Self { kind, evidence: format!("seed {seed}: {call:?}\n  meshed: {meshed:?}\n  plain:  {plain:?}") }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "FAULT ({}) {}", self.kind, self.evidence)
    }
}
