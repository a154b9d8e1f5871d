//! A sidecar hangs, is starved, or crashes while the servers are down.

use std::{thread, time::Instant};

use super::{
    CLIENT, DENIED, PROBED, SHOP, all_pods, applications, client, container::SidecarContainer,
    require_same_applications,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome, Pod},
    install::{OPERATOR_SELECTOR, RELEASE, SERVER_SELECTOR},
    manifests::{self, DATACENTER, SYSTEM},
    seconds,
};

/// Three times as long as the sidecar's liveness probe tolerates.
const OBSERVED_SECONDS: u64 = 60;

pub(crate) fn hung_sidecar_restarts_before_its_application(Fixture { harness, .. }: &Fixture) -> Outcome {
    let sidecar = SidecarContainer::read(harness, SHOP, &harness.pods(SHOP, PROBED)?[1].name)?;
    let began = Instant::now();
    sidecar.signal(harness, "SIGSTOP")?;

    sidecar.wait_for_successor(harness)?;
    harness.log(&format!("summary: a hung sidecar was replaced and ready after {} s", began.elapsed().as_secs()));
    harness.wait_for_response(&client(harness)?, &url_of(&sidecar.pod), &sidecar.pod.name)
}

/// Busy loops run in one application's cgroup, and in the node's own.
pub(crate) fn starved_node_restarts_nothing(Fixture { harness, .. }: &Fixture) -> Outcome {
    let victim = harness.process(&harness.pods(SHOP, "web")?[0])?;
    let script = format!(
        "spin() {{ for _ in 1 2 3 4 5 6 7 8; do timeout {OBSERVED_SECONDS} sh -c 'while :; do :; done' & done; }}
        spin
        for tasks in $(awk -F: '$2 ~ /(^|,)cpu(,|$)/ || $2 == \"\" {{ print \"/sys/fs/cgroup/\" $2 $3 }}' /proc/{}/cgroup); do
            [ ! -e \"$tasks/cgroup.procs\" ] || echo $$ >\"$tasks/cgroup.procs\"
        done
        spin
        wait",
        victim.pid
    );

    restarts_nothing(harness, || {
        harness.run_on(&victim.node, seconds(2 * OBSERVED_SECONDS), &["sh", "-c", &script]).map(drop)
    })
}

pub(crate) fn crash_without_servers_changes_no_verdict(Fixture { harness, .. }: &Fixture) -> Outcome {
    let server = SidecarContainer::read(harness, SHOP, &harness.pods(SHOP, PROBED)?[1].name)?;
    let caller = SidecarContainer::read(harness, SHOP, &harness.pods(SHOP, CLIENT)?[0].name)?;
    let (allowed, denied) = (harness.process(&caller.pod)?, harness.process_of(SHOP, DENIED)?);
    let url = url_of(&server.pod);

    // The deny is the last thing that the sidecar learns.
    harness.apply(&manifests::allow(SHOP, PROBED, &[CLIENT, DENIED]))?;
    harness.wait_for_response(&denied, &url, &server.pod.name)?;
    harness.wait_for_response(&allowed, "http://api", "api on api-")?;
    harness.apply(&manifests::allow(SHOP, PROBED, &[CLIENT]))?;
    harness.wait_for_failure(&denied, &url, "")?;

    set_control_plane(harness, 0)?;
    restarts_nothing(harness, || {
        thread::sleep(seconds(OBSERVED_SECONDS));
        Ok(())
    })?;
    for sidecar in [&server, &caller] {
        sidecar.signal(harness, "SIGKILL")?;
        sidecar.wait_for_successor(harness)?;
    }

    harness.wait_for_response(&allowed, &url, &server.pod.name)?;
    harness.wait_for_response(&allowed, "http://api", "api on api-")?;
    if let Ok(response) = harness.get(&denied, &url, &[]) {
        return Err(format!("the denied caller got {response}"));
    }
    require_sealed_state(harness, &server.pod)?;

    set_control_plane(harness, 1)?;
    harness.eventually("the resumed sidecar to follow a change", seconds(180), || {
        harness.apply(&manifests::allow(SHOP, PROBED, &[CLIENT, DENIED]))?;
        harness.get(&denied, &url, &[]).map(drop)
    })
}

pub(crate) fn node_drain_needs_no_further_flag(Fixture { harness, .. }: &Fixture) -> Outcome {
    let node = harness.pod(SHOP, DENIED)?.node;
    harness.kubectl(&["drain", &node, "--pod-selector=app=intruder", "--dry-run=server"]).map(drop)
}

fn url_of(pod: &Pod) -> String {
    format!("http://{}:8080/", pod.host())
}

fn restarts_nothing(harness: &Harness, condition: impl FnOnce() -> Outcome) -> Outcome {
    let sidecars = || -> Outcome<Vec<_>> {
        all_pods(harness)?.iter().map(|pod| Ok(SidecarContainer::of(pod)?.id().to_owned())).collect()
    };
    let (before, containers) = (sidecars()?, applications(harness)?);

    condition()?;

    if sidecars()? != before {
        return Err("a sidecar has restarted".into());
    }
    require_same_applications(harness, &containers)
}

/// Scales the operator and the server. The operator would bring the server back.
fn set_control_plane(harness: &Harness, replicas: u32) -> Outcome {
    let scale = |workload: &str| harness.kubectl(&["scale", "-n", SYSTEM, workload, &format!("--replicas={replicas}")]);
    let wait_for_none = |selector: &str| {
        harness.eventually(&format!("no pod with {selector}"), seconds(90), || {
            let pods = harness.kubectl(&["get", "pods", "-n", SYSTEM, "-l", selector, "-o=name"])?;
            if replicas > 0 || pods.trim().is_empty() { Ok(()) } else { Err(pods) }
        })
    };

    scale(&format!("deployment/{RELEASE}-operator"))?;
    wait_for_none(OPERATOR_SELECTOR)?;
    scale(&format!("statefulset/{DATACENTER}-server"))?;
    wait_for_none(SERVER_SELECTOR)
}

/// Even root in the application's container finds the state only in memory, with neither a key nor a name in it.
fn require_sealed_state(harness: &Harness, pod: &Pod) -> Outcome {
    let application = harness.process(pod)?;
    let script = format!(
        "cd /proc/{}/root && stat -f -c %T dev/shm && test -s dev/shm/.lictor-sidecar/login && test ! -e var/run/lictor \
         && ! grep -rl -e 'PRIVATE KEY' -e CERTIFICATE -e {CLIENT} dev/shm",
        application.pid
    );

    match harness.run_on(&pod.node, seconds(20), &["sh", "-c", &script])?.trim() {
        "tmpfs" => Ok(()),
        other => Err(format!("the state is in {other}")),
    }
}
