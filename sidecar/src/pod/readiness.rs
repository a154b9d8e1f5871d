//! Follows the pod's readiness by running its startup and readiness probes, and reports it as catalog checks.
//!
//! The sidecar cannot read the pod's `Ready` condition. The operator can, and adds a critical check of its own while
//! that is false. These checks are what lets a new pod become healthy without the operator.

use std::time::Duration;

use futures_util::future::join_all;
use lictor_pod::{ContainerProbes, Probe, Readiness};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::probe::Prober;
use super::ttl_checks::TtlChecks;

/// Interval of a failing probe. It must not notice a recovery later than the kubelet, whatever the probe's period.
const FAILING_INTERVAL: Duration = Duration::from_secs(1);
/// How long a pod whose readiness only Kubernetes knows stays critical, until the operator has added its check.
const OPERATOR_DELAY: Duration = Duration::from_secs(3);

/// Why each input is not ready: one entry per container, then one for the operator.
type Problems = Vec<Option<String>>;

/// Whether there is nothing to wait for, so the checks can start as passing.
pub(crate) fn is_ready_at_once(readiness: &Readiness) -> bool {
    readiness.containers.is_empty() && !readiness.needs_operator
}

/// Runs the probes and updates `checks` until cancelled.
pub(crate) async fn run(readiness: Readiness, prober: Prober, checks: TtlChecks) {
    // After a restart of the sidecar alone, the containers are past their start.
    let was_ready = checks.are_passing();
    let starting =
        |container: &ContainerProbes| (!was_ready).then(|| format!("container {} is starting", container.name));
    let of_operator =
        (readiness.needs_operator && !was_ready).then(|| "waiting for Kubernetes to report readiness".to_owned());
    let problems = watch::Sender::new(readiness.containers.iter().map(starting).chain([of_operator]).collect());
    let set = |position: usize, problem: Option<String>| {
        problems
            .send_if_modified(|all: &mut Problems| std::mem::replace(&mut all[position], problem.clone()) != problem);
    };
    let (set, prober) = (&set, &prober);
    let probing = readiness.containers.iter().enumerate().map(|(position, container)| async move {
        follow(prober, container, was_ready, |problem| set(position, problem)).await;
    });
    let probing: Vec<_> = probing.collect();
    let waiting = async {
        sleep(OPERATOR_DELAY).await;
        set(readiness.containers.len(), None);
    };

    // These checks are registered as passing, without output. Any other output would cost each a write minutes later.
    let passing = if is_ready_at_once(&readiness) { "" } else { "the pod's probes pass" };
    let evaluate = |all: &Problems| all.iter().flatten().next().cloned().map_or(Ok(passing.to_owned()), Err);
    tokio::join!(join_all(probing), waiting, checks.report(problems.subscribe(), evaluate));
}

/// Reports why the container is not ready, or `None` while it is.
async fn follow(prober: &Prober, container: &ContainerProbes, was_ready: bool, report: impl Fn(Option<String>)) {
    let began = Instant::now();
    let delay_of =
        |probe: &Probe| if was_ready { began } else { began + Duration::from_secs(probe.initial_delay_seconds.into()) };
    if let Some(probe) = container.startup.as_ref().filter(|_| !was_ready) {
        sleep_until(delay_of(probe)).await;
        while let Err(error) = prober.run(probe).await {
            report(Some(format!("startup probe of container {} failed: {error}", container.name)));
            sleep(FAILING_INTERVAL).await;
        }
    }
    let Some(probe) = &container.readiness else { return report(None) };
    sleep_until(delay_of(probe)).await;
    let mut streak = Streak { is_ready: was_ready, contrary: 0 };
    loop {
        let result = prober.run(probe).await;
        let interval = streak.observe(probe, result.is_ok());
        match result {
            _ if streak.is_ready => report(None),
            Err(error) => report(Some(format!("readiness probe of container {} failed: {error}", container.name))),
            Ok(()) => {}
        }
        sleep(interval).await;
    }
}

/// A probe's state, and the consecutive results that contradict it.
#[derive(Debug, Default)]
struct Streak {
    is_ready: bool,
    contrary: u32,
}

impl Streak {
    /// Counts a result against the probe's thresholds, and returns the interval before the next run.
    fn observe(&mut self, probe: &Probe, has_passed: bool) -> Duration {
        self.contrary = if has_passed == self.is_ready { 0 } else { self.contrary + 1 };
        if self.contrary >= if has_passed { probe.success_threshold } else { probe.failure_threshold } {
            (self.is_ready, self.contrary) = (has_passed, 0);
        }
        if self.is_ready || has_passed { Duration::from_secs(probe.period_seconds.into()) } else { FAILING_INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_consecutive_results_at_the_probes_period() {
        let probe = Probe {
            port: 1,
            action: lictor_pod::Action::Tcp,
            timeout_seconds: 1,
            initial_delay_seconds: 0,
            period_seconds: 10,
            success_threshold: 2,
            failure_threshold: 3,
        };
        let mut streak = Streak::default();
        let step = |result: char| {
            let interval = streak.observe(&probe, result == '+').as_secs();
            format!("{}{interval}", if streak.is_ready { "ready" } else { "not" })
        };
        let states: Vec<String> = "+-++--+---".chars().map(step).collect();
        assert_eq!(states.join(" "), "not10 not1 not10 ready10 ready10 ready10 ready10 ready10 ready10 not1");
    }
}
