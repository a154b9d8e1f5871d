//! Seeded faults across three peered clusters, under steady TCP and HTTP calls in both gateway modes.
//!
//! `west` calls services that fail over from `east` to `north`. Each seed injects one fault that leaves a healthy path.
//! Each cluster has one server and two mesh gateways.
//! `LICTOR_FIRST_SEED` is the first seed, and `LICTOR_SEEDS` their number.
//!
//! Invariants
//! - A call that starts [`GRACE`] after the fault succeeds.
//! - No such call reaches a cluster that no longer exports its service.

mod calls;
mod clusters;
mod faults;
mod link;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use lictor_tests::process::START_LIMIT;
use lictor_tests::size::setting;
use lictor_tests::{sized, skipped, tools};
use tokio::time::Instant;

use calls::{Call, Calls};
use clusters::Clusters;
use faults::Scenario;

const GRACE: Duration = Duration::from_secs(2);
/// How long after [`GRACE`] the calls that are checked may start.
const WINDOW: Duration = Duration::from_secs(1);

/// What the callers have seen of one kind of fault, at worst.
#[derive(Default)]
struct Impact {
    /// How long after the fault the last call started that failed, or had no response before the repair.
    last_failure: Option<Duration>,
    slowest_success: Duration,
}

impl Impact {
    fn add(&mut self, call: &Call, injected: Instant) {
        match &call.outcome {
            Some((Ok(_), took)) => self.slowest_success = self.slowest_success.max(*took),
            _ => self.last_failure = self.last_failure.max(Some(call.started - injected)),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_reaches_an_instance_while_any_can_serve() {
    if let Err(reason) = tools::captured(Command::new("unshare").args(["--mount", "true"]), START_LIMIT) {
        return skipped("a gateway's name with two addresses", &reason);
    }
    let mut clusters = Clusters::start().await;
    let calls = Calls::start(&clusters).await;

    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + setting("LICTOR_SEEDS").unwrap_or(sized(6, 100));
    let mut impacts = BTreeMap::<_, Impact>::new();
    let mut violations = Vec::new();
    let mut checked = 0;

    for seed in seeds.clone() {
        let scenario = Scenario::draw(seed);
        scenario.prepare(&clusters, &calls).await;
        let injected = scenario.inject(&mut clusters).await;
        let made = calls.between(injected, injected + GRACE..injected + GRACE + WINDOW).await;
        scenario.repair(&mut clusters).await;

        let impact = impacts.entry(scenario.kind).or_default();
        for call in &made {
            impact.add(call, injected);
        }

        let late = Vec::from_iter(made.iter().filter(|call| call.started >= injected + GRACE));
        let wrong =
            Vec::from_iter(late.iter().filter(|call| !call.cluster().is_some_and(|name| scenario.allows(name))));
        assert!(!late.is_empty(), "seed {seed} checked no call");
        checked += late.len();
        if let Some(call) = wrong.first() {
            violations.push(format!(
                "seed {seed}, {scenario:?}: {} of {} calls, first {call}",
                wrong.len(),
                late.len()
            ));
        }
    }

    for (kind, Impact { last_failure, slowest_success }) in impacts {
        println!("{kind:?}: last failure {last_failure:.1?}, slowest success {slowest_success:.1?}");
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    println!("summary: {checked} calls across clusters succeeded during the faults of the seeds {seeds:?}");
}
