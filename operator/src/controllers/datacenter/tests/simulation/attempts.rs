//! A rejected recovery, and then a right one at any moment, while every party lags behind the API server.
//!
//! The operator's watch, the user, the StatefulSet controller and the kubelets each act on old data or late, and a
//! finalizer holds deleted claims. Every attempt must end as `kubectl lictor recover` recognizes it.

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::super::cluster::{TestCluster, claim};
use super::super::recovery::{confirm, without_volumes};
use super::super::sized;
use super::events::Fault;

/// More steps than an attempt needs, if a third of them have no effect.
const STEPS_MAX: usize = 100;
/// An attempt fails if it answers a spent challenge, or if the operator cannot reach the survivor.
const ATTEMPTS_MAX: usize = 10;
/// The most steps by which a view is out of date.
const LAG_MAX: u64 = 3;

struct Run {
    seed: u64,
    cluster: TestCluster,
    random: SeededRng,
    /// The resource after each step.
    versions: Vec<Value>,
}

impl Run {
    fn stale_resource(&self) -> Value {
        let lag = self.random.below(LAG_MAX + 1) as usize;
        self.versions[(self.versions.len() - 1).saturating_sub(lag)].clone()
    }

    async fn step(&mut self) {
        if self.random.below(3) > 0 {
            self.cluster.tick();
        }
        for path in (0..3).map(claim) {
            let is_deleted = self.cluster.api.read(&path, |claim| claim["metadata"]["deletionTimestamp"].is_string());
            if is_deleted == Some(true) && self.random.below(3) == 0 {
                self.cluster.api.lose(&path);
            }
        }

        let fault = match self.random.below(8) {
            0 => Some(Fault::Kill { writes: 1 + self.random.below(3) as usize }),
            1 => Some(Fault::Calls { first: self.random.below(50) as usize, count: 1 }),
            _ => None,
        };
        if let Some(fault) = fault {
            fault.inject(&self.cluster.api);
        }

        let _may_fail = Box::pin(self.cluster.pass_with_cached(self.stale_resource())).await;
        self.cluster.api.fail_calls(0..0);
        if matches!(fault, Some(Fault::Kill { .. })) {
            self.cluster.restart_operator();
        }

        self.versions.push(self.cluster.resource());
    }

    /// Takes steps until a stale view has a challenge, which may be spent by then.
    async fn challenge(&mut self) -> Value {
        for _ in 0..STEPS_MAX {
            let challenge = self.stale_resource()["status"]["recovery"]["challenge"].take();
            if challenge.is_string() {
                return challenge;
            }
            self.step().await;
        }
        panic!("seed {}: no challenge is offered: {:#}", self.seed, self.cluster.status());
    }

    /// Requests a recovery from `member`, and follows it. Returns whether it has succeeded.
    async fn attempt(&mut self, member: &str) -> bool {
        let challenge = self.challenge().await;
        self.cluster.edit(json!({ "recovery": { "fromMember": member, "confirm": challenge } }));

        for _ in 0..STEPS_MAX {
            self.step().await;

            let resource = self.cluster.resource();
            let recovery = &resource["status"]["recovery"];
            let is_observed = resource["status"]["observedGeneration"] == resource["metadata"]["generation"];
            if !is_observed || recovery["challenge"] == challenge {
                continue;
            }
            if recovery["recoveredAt"].is_null() {
                assert!(recovery["lastFailure"].is_string(), "seed {}: no reason is given: {recovery}", self.seed);
                return false;
            }
            if self.cluster.condition("Ready")["status"] == "True" {
                return true;
            }
        }
        panic!("seed {}: the attempt does not end: {:#}", self.seed, self.cluster.status());
    }
}

#[tokio::test(start_paused = true)]
async fn attempt_after_a_rejected_one_ends() {
    for seed in 1..=sized(12, 300) {
        let random = SeededRng::new(seed);
        let survivor = random.below(3) as i64;
        let lost = [1, 2].map(|offset| (survivor + offset) % 3);
        let cluster = without_volumes(3, &lost).await;
        cluster.api.maintain_metadata();
        for ordinal in lost {
            cluster.patch(&claim(ordinal), json!({ "metadata": { "finalizers": ["kubernetes.io/pvc-protection"] } }));
        }
        let volume =
            |cluster: &TestCluster| cluster.api.read(&claim(survivor), |claim| claim["metadata"]["uid"].clone());
        let before = volume(&cluster);

        confirm(&cluster, &format!("dc1-server-{}", lost[0]));
        let mut run = Run { seed, versions: vec![cluster.resource()], cluster, random };
        for _ in 0..run.random.below(5) {
            run.step().await;
        }

        let mut attempts = 1;
        while !run.attempt(&format!("dc1-server-{survivor}")).await {
            attempts += 1;
            assert!(attempts <= ATTEMPTS_MAX, "seed {seed}: every attempt fails: {:#}", run.cluster.status());
        }
        assert_eq!(volume(&run.cluster), before, "seed {seed}");
    }
}
