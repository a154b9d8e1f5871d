//! Measures what mTLS at the application's port and the caller's address cost. It asserts no limit.
//!
//! Each value is the CPU time of the called pod and of the caller's sidecar, as the median of alternating rounds.

use std::collections::BTreeMap;

use serde_json::json;

use super::side::{DATACENTER, NEAR, Side};
use crate::{
    Fixture,
    calls::Tally,
    harness::{Harness, Outcome, Pod, Process},
    manifests, seconds,
};

const ROUNDS: usize = 7;
const CONNECTIONS: u32 = 2000;
/// The calls of a transfer, and the bytes that each sends and receives.
const TRANSFER: (u32, u32) = (25, 4_000_000);
/// The unit of the times in `/proc/PID/stat`.
const TICK_MICROSECONDS: f64 = 10_000.0;
/// Each is the name of a witness, and its `lictor.dev/source-address`.
const SOURCES: [&str; 2] = ["pod", "caller"];

pub(crate) fn measure(Fixture { harness, .. }: &Fixture) -> Outcome {
    let home = Side::meshed(harness).namespace(NEAR);
    deploy(harness, &home)?;
    let caller = harness.process_of(&home, NEAR)?;
    let mut samples: BTreeMap<String, Vec<f64>> = BTreeMap::new();

    for _ in 0..ROUNDS {
        for is_reused in [true, false] {
            for (source, is_inbound_only) in [("pod", true), ("pod", false), ("caller", false)] {
                let config = json!({"inbound_port_only": is_inbound_only, "disable_connection_reuse": !is_reused});
                let defaults = manifests::config("ProxyDefaults", DATACENTER, "global", json!({"config": config}));
                harness.apply_config([defaults])?;

                connect(harness, &caller, source, CONNECTIONS / 10)?;
                let time = microseconds(harness, &home, source, || connect(harness, &caller, source, CONNECTIONS))?;
                let name = format!("µs per new connection, address {source}, {config}");
                samples.entry(name).or_default().push(time / f64::from(CONNECTIONS));
            }
        }

        for source in SOURCES {
            let time = microseconds(harness, &home, source, || transfer(harness, &caller, source))?;
            let gigabytes = f64::from(2 * TRANSFER.0 * TRANSFER.1) / 1e9;
            samples.entry(format!("ms per GB, address {source}")).or_default().push(time / 1000.0 / gigabytes);
        }
    }

    for (name, mut values) in samples {
        values.sort_by(f64::total_cmp);
        let [least, median, most] = [0, ROUNDS / 2, ROUNDS - 1].map(|at| values[at]);
        harness.log(&format!("summary: {name}: {median:.0} ({least:.0} to {most:.0})"));
    }
    Ok(())
}

fn deploy(harness: &Harness, home: &str) -> Outcome {
    for source in SOURCES {
        let mut witness = Side::meshed(harness).witness(source, 5);
        witness["spec"]["template"]["metadata"]["annotations"] = json!({"lictor.dev/source-address": source});

        // Neither port declares HTTP, so each connection of the caller is one to the application.
        let ports = json!([{"name": "requests", "port": 8080}, {"name": "stream", "port": 7000}]);
        let service =
            manifests::object("v1", "Service", home, source, json!({"selector": {"app": source}, "ports": ports}));
        let others = [manifests::service_account(home, source), manifests::allow(home, source, &["*"])];
        harness.apply(&manifests::list([service, witness].into_iter().chain(others)))?;

        harness.wait_for_rollouts(home, &[&format!("deployment/{source}")])?;
        harness.wait_for_response(
            &harness.process_of(home, NEAR)?,
            &format!("http://{source}:8080"),
            "witness_total",
        )?;
    }
    Ok(())
}

/// The caller's sidecar also relays DNS, so this dials the ClusterIP.
fn connect(harness: &Harness, caller: &Process, service: &str, count: u32) -> Outcome {
    let home = Side::meshed(harness).namespace(NEAR);
    let address = harness.kubectl(&["get", "service", "-n", &home, service, "-o=jsonpath={.spec.clusterIP}"])?;

    let url = format!("http://{address}:8080");
    let output = harness.sample(caller, &["load", &url, "--rate", "100000", "--count", &count.to_string()])?;
    Tally::parse(&output).and_then(|calls| if calls.failed() == 0 { Ok(()) } else { Err(output) })
}

fn transfer(harness: &Harness, caller: &Process, service: &str) -> Outcome {
    let call = format!("bulk {service}:7000 stream server {}", TRANSFER.1);
    let mut arguments = ["--call", call.as_str()].repeat(TRANSFER.0 as usize);
    arguments[0] = "observe";

    let output = harness.sample(caller, &arguments)?;
    if output.matches("intact=true").count() == TRANSFER.0 as usize { Ok(()) } else { Err(output) }
}

/// The CPU time that the pods of the caller and of `callee` use during `work`.
fn microseconds(harness: &Harness, home: &str, callee: &str, work: impl FnOnce() -> Outcome) -> Outcome<f64> {
    let mut files = Vec::new();
    for app in [NEAR, callee] {
        let pod = harness.pod(home, app)?;
        let path = "-o=jsonpath={.status.initContainerStatuses[?(@.name=='lictor-sidecar')].containerID}";
        let id = harness.kubectl(&["get", "pod", "-n", home, &pod.name, path])?;

        files.push(format!("/proc/{}/stat", harness.process(&pod)?.pid));
        let sidecar = Pod { container: id.trim_start_matches("containerd://").to_owned(), ..pod };
        files.push(format!("/proc/{}/stat", harness.process(&sidecar)?.pid));
    }

    let ticks = || {
        let stats =
            harness.run(seconds(10), &Vec::from_iter(["cat"].into_iter().chain(files.iter().map(String::as_str))))?;
        // The fields `utime` and `stime`.
        let times = stats.lines().flat_map(|line| line.split(' ').skip(13).take(2));
        times.map(|time| time.parse::<f64>().map_err(|_| stats.clone())).sum::<Outcome<f64>>()
    };

    let before = ticks()?;
    work()?;
    Ok((ticks()? - before) * TICK_MICROSECONDS)
}
