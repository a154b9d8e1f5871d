//! Pods that reach no server for ten minutes: no call fails, they stay listed, and an alert fires.

use std::time::{Duration, Instant};

use serde_json::json;

use super::install::{set_intention, wait_for_call};
use super::{Datacenter, WORKLOADS, expect, monitoring, prometheus::Prometheus, traffic::start_calls};
use crate::{
    Fixture,
    harness::{Outcome, Pod},
    manifests, seconds,
};

/// Longer than it takes to fail a pod and then to reap it.
const BLOCKED_FOR: Duration = seconds(630);
const BLOCK: &str = "table inet silence { chain out { type filter hook output priority 0; tcp dport 8300 drop; }; }";

pub(crate) fn only_instance_is_blocked(fixture: &Fixture) -> Outcome {
    block(Datacenter(&fixture.harness), &[fixture.harness.pod(WORKLOADS, "api")?], "LictorPodsSilent")
}

pub(crate) fn all_pods_are_blocked(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    // A mass silence takes three pods.
    harness.kubectl(&["scale", "-n", WORKLOADS, "deployment/api", "--replicas=2"])?;
    harness.kubectl(&["rollout", "status", "-n", WORKLOADS, "deployment/api", "--timeout=25s"])?;
    let mut pods = harness.pods(WORKLOADS, "api")?;
    pods.push(harness.pod(WORKLOADS, "web")?);
    block(Datacenter(harness), &pods, "LictorMassSilence")
}

fn block(datacenter: Datacenter<'_>, pods: &[Pod], alert: &str) -> Outcome {
    let harness = datacenter.0;
    harness.apply(&manifests::list(monitoring::definitions()))?;
    datacenter.edit(json!({"monitoring": {"enabled": true}}))?;
    datacenter.wait(&[("MonitoringReady", "Applied")])?;
    let prometheus = Prometheus::start(datacenter)?;
    prometheus.wait_for("max(consul_members_silent) == 0")?;
    let nft = |command: &str| {
        pods.iter()
            .try_for_each(|pod| harness.run_in_pod(&harness.process(pod)?, seconds(10), &["nft", command]).map(drop))
    };
    let instances = harness.pods(WORKLOADS, "api")?.len();
    let all_are_listed = || {
        let passing = datacenter.request("GET", "/v1/health/connect/api?passing", "")?;
        expect("the count of passing instances", &json!(passing.as_array().map(Vec::len)), json!(instances))
    };
    harness.eventually("all instances to pass", seconds(30), all_are_listed)?;
    let calls = start_calls(datacenter)?;

    nft(BLOCK)?;
    let blocked_at = Instant::now();
    while blocked_at.elapsed() < BLOCKED_FOR {
        std::thread::sleep(seconds(15));
        all_are_listed()?;
    }
    prometheus.wait_for(&format!(r#"ALERTS{{alertname="{alert}", alertstate="firing"}}"#))?;
    nft("delete table inet silence")?;
    prometheus.wait_for("max(consul_members_silent) == 0")?;
    let results = calls.wait_for_more()?.without_failures()?;
    harness.log(&format!("summary: {} pods blocked for {BLOCKED_FOR:?}: {alert} fired; calls: {results}", pods.len()));

    // Only sidecars that have reconnected learn of this.
    for (action, is_allowed) in [("deny", false), ("allow", true)] {
        set_intention(datacenter, action)?;
        wait_for_call(harness, is_allowed)?;
    }
    Ok(())
}
