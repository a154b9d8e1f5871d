//! The faults that a seed draws. Objects change during each.

use std::process::Command;
use std::time::{Duration, Instant};

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::tools;
use serde_json::json;

use super::proxy::{Mode, Proxy};
use super::{DATACENTERS, changes, published};
use crate::harness::{Harness, Outcome};
use crate::install::OPERATOR_SELECTOR;
use crate::manifests::{self, SYSTEM};
use crate::seconds;

/// How long the proxy rejects or rewrites requests.
const LENGTH: Duration = seconds(12);
/// Two replicas have about 90 watches, and each may try a few times in [`LENGTH`].
const REJECTED_MAX: usize = 400;
const HANDOVER_MAX: Duration = seconds(3);
/// The namespace of the datacenter that cannot be decoded.
const STRANGER: &str = "stranger";
/// The components that hold watches, and that Kubernetes' guide restarts after a restore.
const WATCHERS: [&str; 4] = ["kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    SilentConnections,
    ExpiredWatches,
    Throttling { retry_after: u64 },
    FailedPages,
    OlderEtcd,
    SkewedClock,
    DrainedLeader,
    UndecodableObject,
}

impl Fault {
    /// One or two faults. Consecutive seeds begin with different kinds.
    pub(super) fn draw(seed: u64, rng: &SeededRng) -> Vec<Self> {
        let kinds = [
            Self::SilentConnections,
            Self::OlderEtcd,
            Self::UndecodableObject,
            Self::Throttling { retry_after: 4 + rng.below(5) },
            Self::DrainedLeader,
            Self::FailedPages,
            Self::SkewedClock,
            Self::ExpiredWatches,
        ];

        let second = kinds.get(rng.below(2 * kinds.len() as u64) as usize);
        std::iter::once(&kinds[seed as usize % kinds.len()]).chain(second).copied().collect()
    }

    /// Returns when the fault has ended. Fails if the operator has broken an invariant during it.
    pub(super) fn inject(self, harness: &Harness, proxy: &Proxy, rng: &SeededRng) -> Outcome {
        match self {
            Self::SilentConnections => proxy.silence_connections(),
            Self::ExpiredWatches => proxy.expire_watches(),
            Self::Throttling { retry_after } => return reject(harness, proxy, rng, Mode::Throttling(retry_after)),
            Self::FailedPages => return reject(harness, proxy, rng, Mode::FailingPages),
            Self::OlderEtcd => restore_older_etcd(harness, rng)?,
            Self::SkewedClock => return skew_clock(harness, proxy, rng),
            Self::DrainedLeader => drain_leader(harness, proxy)?,
            Self::UndecodableObject => restart_beside_undecodable_object(harness)?,
        }

        changes::make(harness, rng)
    }
}

/// Runs the proxy in `mode`, while objects change and pods are admitted.
fn during(harness: &Harness, proxy: &Proxy, rng: &SeededRng, mode: Mode, check: impl Fn() -> Outcome) -> Outcome {
    let began = Instant::now();
    proxy.set(mode);
    if mode != Mode::SkewingClock {
        proxy.expire_watches();
    }

    let mut result = changes::make(harness, rng);
    while result.is_ok() && began.elapsed() < LENGTH {
        result = published::inject(harness).and_then(|_| check());
        std::thread::sleep(super::POLL_INTERVAL);
    }

    proxy.set(Mode::Healthy);
    result
}

fn reject(harness: &Harness, proxy: &Proxy, rng: &SeededRng, mode: Mode) -> Outcome {
    proxy.record().rejected = 0;
    let began = Instant::now();
    during(harness, proxy, rng, mode, || Ok(()))?;

    let rejected = proxy.record().rejected;
    let allowed = REJECTED_MAX as f64 * began.elapsed().as_secs_f64() / LENGTH.as_secs_f64();
    if rejected as f64 > allowed {
        return Err(format!("the operator has sent {rejected} requests that were rejected, in {:?}", began.elapsed()));
    }
    Ok(())
}

fn skew_clock(harness: &Harness, proxy: &Proxy, rng: &SeededRng) -> Outcome {
    let before = wait_for_leader(harness)?;

    during(harness, proxy, rng, Mode::SkewingClock, || match lease_holder(harness)? {
        holder if holder == before => Ok(()),
        holder => Err(format!("{holder} has taken the Lease from {before}, which renews it")),
    })
}

fn drain_leader(harness: &Harness, proxy: &Proxy) -> Outcome {
    harness.wait_for_rollouts(SYSTEM, &["deployment/lictor-operator"])?;
    let leader = wait_for_leader(harness)?;
    proxy.record().released_at = None;

    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": leader}});
    let file = harness.write("eviction.json", &eviction.to_string())?;
    let path = format!("/api/v1/namespaces/{SYSTEM}/pods/{leader}/eviction");
    harness.eventually("the eviction", seconds(30), || harness.kubectl(&["create", "--raw", &path, "-f", &file]))?;

    let handover = harness.eventually("another leader", seconds(60), || {
        published::inject(harness)?;
        let record = proxy.record();
        let (released_at, acquired_at) = record.released_at.zip(record.acquired_at).ok_or("there is none yet")?;
        Ok(acquired_at - released_at)
    })?;

    harness.log(&format!("a drained leader was replaced after {handover:?}"));
    if handover > HANDOVER_MAX { Err(format!("no replica led for {handover:?} after a drain")) } else { Ok(()) }
}

/// Copies etcd's files, changes objects, and puts the copy back without raising its revision.
fn restore_older_etcd(harness: &Harness, rng: &SeededRng) -> Outcome {
    let kube = |arguments: &[&str]| harness.script(seconds(30), arguments).map(drop);
    let shell = |script: &str| {
        tools::captured(Command::new("sh").current_dir(harness.state("")).args(["-c", script]), seconds(30))
    };

    kube(&["kill", "etcd", "STOP"])?;
    let copied = shell("rm -rf etcd-backup && cp -a --sparse=always etcd etcd-backup");
    kube(&["kill", "etcd", "CONT"])?;
    copied?;

    // The operator publishes what the restore then takes back, and its watches reach revisions that etcd will reuse.
    let (began, before) = (Instant::now(), lease_field(harness, "renewTime")?);
    harness.apply(&manifests::list((0..200).map(|number| filler(rng.next_u64(), number))))?;
    changes::make(harness, rng)?;
    harness.eventually("a renewal of the Lease", seconds(60), || match lease_field(harness, "renewTime")? {
        renewed if renewed == before || began.elapsed() < seconds(6) => Err(renewed),
        _ => Ok(()),
    })?;

    ["kube-apiserver", "etcd"].iter().chain(&WATCHERS).try_for_each(|component| kube(&["kill", component]))?;
    shell("rm -rf etcd && mv etcd-backup etcd")?;
    ["etcd", "kube-apiserver"].iter().try_for_each(|component| kube(&["up", component]))?;
    harness.eventually("the API server", seconds(90), || harness.kubectl(&["get", "--raw", "/readyz"]))?;
    WATCHERS.iter().try_for_each(|component| kube(&["up", component]))?;

    harness.eventually("the webhook after the restore", seconds(60), || published::inject(harness)).map(drop)
}

fn filler(unique: u64, number: u32) -> serde_json::Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("filler-{unique}-{number}"), "namespace": "default"}})
}

/// The suite's CRD admits the object, as that of an earlier release does.
fn restart_beside_undecodable_object(harness: &Harness) -> Outcome {
    let spec = json!({"datacenter": "other", "hibernate": true, "gossip": {"rotation": 202_701_042_130_u64}});
    let stranger = manifests::object("lictor.dev/v1alpha1", "ConsulDatacenter", STRANGER, "other", spec);
    harness.apply(&manifests::list([manifests::namespace(STRANGER), stranger]))?;

    let restarted = restart_operator(harness).and_then(|()| published::inject(harness));
    let reported = restarted.and_then(|_| {
        harness.eventually("a condition that names the field", seconds(60), || {
            let status = harness.kubectl(&[
                "get",
                DATACENTERS,
                "other",
                "-n",
                STRANGER,
                "-o",
                "jsonpath={.status.conditions}",
            ])?;
            if status.contains("spec.gossip.rotation") { Ok(()) } else { Err(status) }
        })
    });

    harness.kubectl(&["delete", DATACENTERS, "other", "-n", STRANGER])?;
    reported
}

/// Replaces both replicas, and waits until only new ones exist and are ready.
pub(super) fn restart_operator(harness: &Harness) -> Outcome {
    let pods = || harness.kubectl(&["get", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR, "-o", "name"]);
    let before = pods()?;
    harness.kubectl(&["delete", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR, "--wait=false"])?;

    harness.eventually("two new replicas that serve the webhook", seconds(60), || {
        let now = pods()?;
        let ready = harness.kubectl(&[
            "get",
            "deployment/lictor-operator",
            "-n",
            SYSTEM,
            "-o",
            "jsonpath={.status.readyReplicas}",
        ])?;
        if ready == "2" && !before.lines().any(|pod| now.contains(pod)) { Ok(()) } else { Err(now) }
    })?;
    harness.eventually("the API server to call them", seconds(20), || published::inject(harness)).map(drop)
}

fn lease_field(harness: &Harness, field: &str) -> Outcome<String> {
    harness.kubectl(&["get", "lease/lictor-operator", "-n", SYSTEM, "-o", &format!("jsonpath={{.spec.{field}}}")])
}

fn lease_holder(harness: &Harness) -> Outcome<String> {
    lease_field(harness, "holderIdentity")
}

/// The pod that holds the Lease, once it has renewed it.
fn wait_for_leader(harness: &Harness) -> Outcome<String> {
    let before = lease_field(harness, "renewTime")?;

    harness.eventually("a leader", seconds(60), || match lease_holder(harness)? {
        holder if holder.is_empty() || lease_field(harness, "renewTime")? == before => Err(holder),
        holder => Ok(holder),
    })
}
