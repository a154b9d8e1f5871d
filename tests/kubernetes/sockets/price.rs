//! Measures what mTLS at the application's port and the caller's address cost. It asserts no limit.
//!
//! Each value is the CPU time of the calling and the called pod. Short turns alternate, so that all variants share the machine's noise.

use serde_json::{Value, json};

use super::side::{DATACENTER, NEAR, Side};
use crate::{
    Fixture,
    calls::Tally,
    harness::{Harness, Outcome, Pod, Process},
    manifests, seconds,
};

const TURNS: u32 = 24;
/// The connections of one turn.
const CONNECTIONS: u32 = 200;
/// The calls of a turn's transfer, and the bytes that each sends and receives.
const TRANSFER: (u32, u32) = (2, 4_000_000);
/// The unit of the times in `/proc/PID/stat`.
const TICK_MICROSECONDS: f64 = 10_000.0;

/// The called pod of one variant.
struct Callee {
    name: &'static str,
    cluster_ip: String,
    /// The files `/proc/PID/stat` of its containers, and of the caller's.
    stat_files: Vec<String>,
}

pub(crate) fn measure(Fixture { harness, .. }: &Fixture) -> Outcome {
    let source = "lictor.dev/source-address";
    // mTLS for an excluded port goes to the inbound port.
    let excluded = json!({source: "pod", "lictor.dev/transparent-proxy-exclude-inbound-ports": "7000,8080"});
    let callees = [
        Callee::deploy(harness, "inbound-port", excluded)?,
        Callee::deploy(harness, "own-port", json!({source: "pod"}))?,
        Callee::deploy(harness, "callers-address", json!({source: "caller"}))?,
    ];
    let caller = harness.process_of(&Side::meshed(harness).namespace(NEAR), NEAR)?;

    for is_reused in [false, true] {
        let spec = json!({"config": {"disable_connection_reuse": !is_reused}});
        harness.apply_config([manifests::config("ProxyDefaults", DATACENTER, "global", spec)])?;

        let unit = format!("µs per new connection, reuse {is_reused}");
        compare(harness, &callees, (&unit, f64::from(CONNECTIONS)), |callee| callee.connect(harness, &caller))?;
    }

    let megabytes = f64::from(2 * TRANSFER.0 * TRANSFER.1) / 1e6;
    compare(harness, &callees, ("ms per GB", megabytes), |callee| callee.transfer(harness, &caller))
}

/// Logs the mean time of `turn` for each callee, divided by the `amount` of its work.
fn compare(
    harness: &Harness,
    callees: &[Callee],
    (unit, amount): (&str, f64),
    turn: impl Fn(&Callee) -> Outcome,
) -> Outcome {
    callees.iter().try_for_each(&turn)?;

    let mut totals = vec![0.0; callees.len()];
    for _ in 0..TURNS {
        for (callee, total) in callees.iter().zip(&mut totals) {
            let before = callee.microseconds(harness)?;
            turn(callee)?;
            *total += callee.microseconds(harness)? - before;
        }
    }

    for (callee, total) in callees.iter().zip(totals) {
        harness.log(&format!("summary: {unit}: {}: {:.0}", callee.name, total / f64::from(TURNS) / amount));
    }
    Ok(())
}

impl Callee {
    fn deploy(harness: &Harness, name: &'static str, annotations: Value) -> Outcome<Self> {
        let side = Side::meshed(harness);
        let home = &side.namespace(NEAR);
        let mut witness = side.witness(name, 5);
        witness["spec"]["template"]["metadata"]["annotations"] = annotations;

        // Neither port declares HTTP, so each connection of the caller is one to the application.
        let ports = json!([{"name": "requests", "port": 8080}, {"name": "stream", "port": 7000}]);
        let service =
            manifests::object("v1", "Service", home, name, json!({"selector": {"app": name}, "ports": ports}));
        let others = [manifests::service_account(home, name), manifests::allow(home, name, &["*"])];
        harness.apply(&manifests::list([service, witness].into_iter().chain(others)))?;

        harness.wait_for_rollouts(home, &[&format!("deployment/{name}")])?;
        harness.wait_for_response(&harness.process_of(home, NEAR)?, &format!("http://{name}:8080"), "witness_total")?;

        let cluster_ip = harness.kubectl(&["get", "service", "-n", home, name, "-o=jsonpath={.spec.clusterIP}"])?;
        let stat_files = [stat_files(harness, home, NEAR)?, stat_files(harness, home, name)?].concat();
        Ok(Self { name, cluster_ip, stat_files })
    }

    /// The caller's sidecar also relays DNS, so this dials the ClusterIP.
    fn connect(&self, harness: &Harness, caller: &Process) -> Outcome {
        let url = format!("http://{}:8080", self.cluster_ip);
        let output =
            harness.sample(caller, &["load", &url, "--rate", "100000", "--count", &CONNECTIONS.to_string()])?;

        if Tally::parse(&output)?.failed() == 0 { Ok(()) } else { Err(output) }
    }

    fn transfer(&self, harness: &Harness, caller: &Process) -> Outcome {
        let call = format!("bulk {}:7000 stream server {}", self.cluster_ip, TRANSFER.1);
        let mut arguments = ["--call", call.as_str()].repeat(TRANSFER.0 as usize);
        arguments[0] = "observe";

        let output = harness.sample(caller, &arguments)?;
        if output.matches("intact=true").count() == TRANSFER.0 as usize { Ok(()) } else { Err(output) }
    }

    /// The CPU time of both pods so far.
    fn microseconds(&self, harness: &Harness) -> Outcome<f64> {
        let files = self.stat_files.iter().map(String::as_str);
        let stats = harness.run(seconds(10), &Vec::from_iter(["cat"].into_iter().chain(files)))?;

        // The fields `utime` and `stime`.
        let ticks = stats.lines().flat_map(|line| line.split(' ').skip(13).take(2));
        ticks.map(|count| Ok(count.parse::<f64>().map_err(|_| stats.clone())? * TICK_MICROSECONDS)).sum()
    }
}

/// The files of an app's container and of its sidecar.
fn stat_files(harness: &Harness, namespace: &str, app: &str) -> Outcome<[String; 2]> {
    let pod = harness.pod(namespace, app)?;
    let path = "-o=jsonpath={.status.initContainerStatuses[?(@.name=='lictor-sidecar')].containerID}";
    let id = harness.kubectl(&["get", "pod", "-n", namespace, &pod.name, path])?;

    let application = harness.process(&pod)?;
    let sidecar = harness.process(&Pod { container: id.trim_start_matches("containerd://").to_owned(), ..pod })?;
    Ok([application, sidecar].map(|process| format!("/proc/{}/stat", process.pid)))
}
