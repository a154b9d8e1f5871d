//! Selects the phases of a suite, runs them on the suite's own cluster, and reports those that did not run.

use std::{
    cell::OnceCell,
    env,
    time::{Duration, Instant},
};

use lictor_tests::{
    released::Release,
    size::is_full_run,
    skip::{not_run, test_not_run},
};
use parking_lot::Mutex;

use crate::{
    Fixture,
    harness::{Cluster, Harness, Outcome},
    seconds,
};

/// The suites of one process run one at a time, whatever `--test-threads` says: `KUBE_RUN` can give them the same directory.
static RUNNING: Mutex<()> = Mutex::new(());

/// One step of a suite.
#[derive(Clone, Copy)]
pub(crate) struct Phase {
    name: &'static str,
    timeout: Duration,
    when: When,
    run: fn(&Fixture) -> Outcome,
}

/// The runs that include a phase.
#[derive(Clone, Copy, PartialEq)]
enum When {
    Always,
    /// With `LICTOR_FULL=1`, or if `LICTOR_E2E_ONLY` names it.
    Full,
    /// Like `Full`, and also whenever the release's binary is available.
    Released(Release),
    /// On a cluster that can lose a node.
    ThreeNodes,
    /// Only if `LICTOR_E2E_ONLY` names it. Such a phase is a tool, not a test.
    Named,
}

pub(crate) const fn phase(name: &'static str, timeout_seconds: u64, run: fn(&Fixture) -> Outcome) -> Phase {
    Phase { name, timeout: seconds(timeout_seconds), when: When::Always, run }
}

impl Phase {
    pub(crate) const fn full_only(self) -> Self {
        Self { when: When::Full, ..self }
    }

    pub(crate) const fn needs(self, release: Release) -> Self {
        Self { when: When::Released(release), ..self }
    }

    pub(crate) const fn needs_three_nodes(self) -> Self {
        Self { when: When::ThreeNodes, ..self }
    }

    pub(crate) const fn only_when_named(self) -> Self {
        Self { when: When::Named, ..self }
    }

    /// Returns why this run leaves the phase out, if it does.
    fn exclusion(&self, includes_full: bool, nodes: usize) -> Option<&'static str> {
        match self.when {
            When::Full if !includes_full => Some("left to --full"),
            When::Released(release) if !includes_full && !release.is_available() => Some("left to --full"),
            When::ThreeNodes if nodes < 3 => Some("needs LICTOR_KUBE_NODES=3"),
            When::Always | When::Full | When::Released(_) | When::ThreeNodes | When::Named => None,
        }
    }
}

/// Runs a suite. Panics if a phase fails.
pub(crate) fn run(suite: &str, cluster: Cluster, phases: &[Phase]) {
    let (only, until) = (env::var("LICTOR_E2E_ONLY").ok(), env::var("LICTOR_E2E_UNTIL").ok());
    let selected = match select(phases, only.as_deref(), until.as_deref()) {
        Ok(selected) => selected,
        // The variables apply to every suite of the run, and may mean another one.
        Err(reason) => return test_not_run(&reason),
    };
    if only.is_some() || until.is_some() {
        not_run(&format!("{suite}/other phases"), "left out by LICTOR_E2E_ONLY or LICTOR_E2E_UNTIL");
    }
    let _alone = RUNNING.lock();
    let keep = only.is_some() || env::var_os("LICTOR_E2E_KEEP").is_some_and(|value| value == "1");
    let mut fixture = Fixture { harness: Harness::new(suite, cluster, keep), token: OnceCell::new() };
    if selected.iter().any(|phase| phase.name == "node") {
        // A killed or kept run leaves its cluster behind.
        fixture.harness.allow(seconds(30));
        let cleared = fixture.harness.script(seconds(30), &["stop"]).and_then(|_| fixture.harness.clear_scratch());
        cleared.unwrap_or_else(|error| panic!("failed to remove the cluster of an earlier run: {error}"));
    }
    let (mut passed, mut failure) = (0, None);
    for phase in selected {
        let name = format!("{suite}/{}", phase.name);
        if let Some(reason) = phase.exclusion(is_full_run() || only.is_some(), fixture.harness.nodes()) {
            not_run(&name, reason);
        } else if let Some((failed, _)) = &failure {
            not_run(&name, &format!("{failed} failed"));
        } else if let Err(error) = run_phase(&mut fixture, phase) {
            failure = Some((name, error));
        } else {
            passed += 1;
        }
    }
    if let Some((name, error)) = failure {
        panic!("phase {name}: {error}");
    }
    println!("summary: {suite}: {passed} phases on a real cluster of {} node(s)", fixture.harness.nodes());
}

/// Returns the phases that `only` lists, in its order, or else those up to `until`. Fails on an unknown name.
fn select<'a>(phases: &'a [Phase], only: Option<&str>, until: Option<&str>) -> Outcome<Vec<&'a Phase>> {
    let position = |name: &str| {
        phases.iter().position(|phase| phase.name == name).ok_or_else(|| {
            let names: Vec<&str> = phases.iter().map(|phase| phase.name).collect();
            format!("the suite has no phase {name:?}; its phases are {}", names.join(", "))
        })
    };
    if let Some(names) = only {
        return names.split(',').map(|name| Ok(&phases[position(name)?])).collect();
    }
    let last = until.map_or(Ok(phases.len() - 1), position)?;
    Ok(phases[..=last].iter().filter(|phase| phase.when != When::Named).collect())
}

fn run_phase(fixture: &mut Fixture, Phase { name, timeout, run, .. }: &Phase) -> Outcome {
    let start = Instant::now();
    fixture.harness.log(&format!("{name}: begins"));
    fixture.harness.allow(*timeout);
    let result = run(fixture);
    let elapsed = start.elapsed().as_secs_f32();
    match &result {
        Ok(()) => fixture.harness.log(&format!("{name}: ok ({elapsed:.1} s)")),
        Err(error) => {
            fixture.harness.log(&format!("{name}: FAILED after {elapsed:.1} s\n{error}"));
            fixture.harness.report_failure();
        }
    }
    result
}
