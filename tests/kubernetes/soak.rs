//! Servers, operator and sidecars run for two hours under churn and calls, and use no more in the end than halfway.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use lictor_tests::size::setting;
use serde_json::{Value, json};

use crate::calls::Tally;
use crate::fleet::IDLE;
use crate::harness::{Harness, Outcome, Pod, Process};
use crate::install::{self, OPERATOR_SELECTOR, SERVER_SELECTOR};
use crate::manifests::{self, API, SYSTEM, TRANSPARENT, Workload};
use crate::suite::{Phase, phase};
use crate::{CHART, CRDS, Fixture, IMAGES, NODE};

pub(crate) const PHASES: [Phase; 6] =
    [IMAGES, NODE, CRDS, CHART, phase("start", 400, start), phase("soak", 7800, usage_is_level_in_the_second_half)];

/// Requests a second to each of the two services.
const RATE: u32 = 10;
/// The first requests of a cycle, which make it last half a minute.
const REQUESTS_PER_CYCLE: usize = 300;
/// Services, keys and tokens that come and go in each cycle.
const NAMES_PER_CYCLE: usize = 5;
/// The samples at the start and at the end of the second half, as a share of the run.
const WINDOW_SHARE: u32 = 12;

/// What one process uses.
#[derive(Clone, Copy)]
struct Usage {
    private_kib: usize,
    descriptors: usize,
    series: usize,
}

/// The usage of each process, at some time after the start.
type Sample = (Duration, BTreeMap<String, Usage>);

fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    install::datacenter(fixture)?;

    let caller = Workload::transparent("caller", IDLE).pure_client();
    let mut objects = vec![manifests::namespace(TRANSPARENT), caller.account(), caller.deployment(1)];
    for name in ["steady", "rolling"] {
        let server = Workload { grace_seconds: 30, ..Workload::transparent(name, API) };
        let mut deployment = server.deployment(1);
        // Other tests may keep the machine busy, and a failed probe is not what this one measures.
        deployment["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["failureThreshold"] = 30.into();

        objects.extend([server.account(), server.service(), deployment]);
        objects.push(manifests::allow(TRANSPARENT, name, &["caller"]));
    }
    harness.apply(&manifests::list(objects))?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/caller", "deployment/steady", "deployment/rolling"])?;

    let caller = harness.process_of(TRANSPARENT, "caller")?;
    ["http://steady", "http://rolling"].iter().try_for_each(|url| harness.wait_for_response(&caller, url, "api on"))
}

/// `LICTOR_SOAK_SECONDS` shortens the run.
fn usage_is_level_in_the_second_half(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let length = Duration::from_secs(setting("LICTOR_SOAK_SECONDS").unwrap_or(7200));
    let began = Instant::now();

    // A fault does not end the run, because its measurements take hours to repeat.
    let mut faults = Vec::new();
    let mut samples = Vec::new();
    let (mut cycles, mut calls) = (0, 0);
    while began.elapsed() < length {
        cycles += 1;
        let faults_before = faults.len();

        match cycle(fixture, cycles) {
            Ok(tallies) => {
                calls += tallies.iter().map(|tally| tally.count("") + tally.failed()).sum::<usize>();
                faults.extend(tallies.iter().filter_map(|tally| tally.require_no_failure().err()));
            }
            Err(error) => faults.push(format!("cycle {cycles}: {error}")),
        }
        match sample(fixture) {
            Ok(usages) => {
                let line = Vec::from_iter(usages.iter().map(|(name, usage)| format!("{name}: {usage}")));
                harness.log(&format!("cycle {cycles}, {} faults; {}", faults.len(), line.join("; ")));
                samples.push((began.elapsed(), usages));
            }
            Err(error) => faults.push(format!("sample {cycles}: {error}")),
        }

        // At once, while the pods' logs and the events still show the cause.
        for fault in &faults[faults_before..] {
            harness.log(&format!("fault: {fault}"));
        }
    }
    harness.log(&format!("summary: soak: {cycles} cycles and {calls} calls in {} s", length.as_secs()));

    let (half, window) = (length / 2, length / WINDOW_SHARE);
    let last = medians(&samples, length - window, Duration::MAX);
    for (name, before) in medians(&samples, half, half + window) {
        let Some(after) = last.get(&name) else {
            faults.push(format!("{name} has restarted"));
            continue;
        };
        harness.log(&format!("summary: soak: {name}: {before} halfway, {after} in the end"));
        if !after.is_level_with(before) {
            faults.push(format!("{name} has grown from {before} to {after}"));
        }
    }

    if last.is_empty() {
        faults.push("there is no sample of the end".to_owned());
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("\n")) }
}

/// Replaces a pod under calls, and creates and deletes objects whose names never return.
fn cycle(fixture: &Fixture, number: usize) -> Outcome<Vec<Tally>> {
    let harness = &fixture.harness;
    let caller = harness.process_of(TRANSPARENT, "caller")?;
    let steady = harness.start_load("steady", &caller, "http://steady", RATE, 1)?;
    let rolling = harness.start_load("rolling", &caller, "http://rolling", RATE, 1)?;

    let churned = churn(fixture, number).and_then(|()| steady.wait_for(harness, REQUESTS_PER_CYCLE));
    let outputs = [steady.stop(harness), rolling.stop(harness)];

    churned?;
    outputs.into_iter().map(|output| Tally::parse(&output?)).collect()
}

fn churn(fixture: &Fixture, cycle: usize) -> Outcome {
    let harness = &fixture.harness;
    let names = Vec::from_iter((0..NAMES_PER_CYCLE).map(|number| format!("brief-{cycle}-{number}")));
    let resources = names.iter().flat_map(|name| {
        [manifests::service(TRANSPARENT, name, "steady", 80, 8080), manifests::allow(TRANSPARENT, name, &["caller"])]
    });
    let file = harness.write("churn.json", &manifests::list(resources).to_string())?;
    harness.kubectl(&["apply", "-f", &file])?;

    let send = |method: &str, path: &str, body: Value| match fixture.consul(method, path, Some(&body.to_string()))? {
        response if response.status == 200 => Ok(()),
        response => Err(format!("{method} {path}: status {}: {}", response.status, response.body)),
    };
    for name in &names {
        let node = json!({"Node": name, "Address": "192.0.2.1", "Service": {"Service": format!("vm-{name}")}});
        send("PUT", "/v1/catalog/register", node)?;
        fixture.get_json(&format!("/v1/health/service/vm-{name}"))?;
        send("PUT", "/v1/catalog/deregister", json!({"Node": name}))?;
    }
    send("PUT", &format!("/v1/kv/soak/{cycle}"), json!(names))?;
    send("DELETE", "/v1/kv/soak?recurse", Value::Null)?;
    send("PUT", "/v1/acl/token", json!({"ExpirationTTL": "1m"}))?;

    harness.kubectl(&["rollout", "restart", "-n", TRANSPARENT, "deployment/rolling"])?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/rolling"])?;
    harness.kubectl(&["delete", "-f", &file, "--wait=false"]).map(drop)
}

/// The usage of each process that runs throughout. A restarted one has another name.
fn sample(fixture: &Fixture) -> Outcome<BTreeMap<String, Usage>> {
    let harness = &fixture.harness;
    let mut usages = BTreeMap::new();
    let mut add = |pod: &Pod, process: &Process, metrics: String| {
        usages.insert(format!("{} ({})", pod.name, process.pid), Usage::read(harness, process, &metrics)?);
        Ok::<_, String>(())
    };
    let pods = |namespace: &str, selector: &str| -> Outcome<Vec<Value>> {
        let list = harness.kubectl_json(&["get", "pods", "-n", namespace, "-l", selector])?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    };

    for item in pods(SYSTEM, SERVER_SELECTOR)? {
        let pod = Pod::read(&item)?;
        let metrics = fixture.consul_at(&pod, "GET", "/v1/agent/metrics?format=prometheus", None)?;
        add(&pod, &harness.process(&pod)?, metrics.body)?;
    }
    for item in pods(SYSTEM, OPERATOR_SELECTOR)? {
        let pod = Pod::read(&item)?;
        let process = harness.process(&pod)?;
        add(&pod, &process, harness.curl_in_pod(&process, &["http://127.0.0.1:8080/metrics"])?.body)?;
    }
    for item in pods(TRANSPARENT, "app in (caller, steady)")? {
        let states = item["status"]["initContainerStatuses"].as_array().into_iter().flatten();
        let running = states.filter(|state| state["state"]["running"].is_object());
        let id = running.filter_map(|state| state["containerID"].as_str()?.strip_prefix("containerd://")).next();

        let pod = Pod { container: id.ok_or("a pod has no running sidecar")?.to_owned(), ..Pod::read(&item)? };
        let process = harness.process(&pod)?;
        add(&pod, &process, harness.curl_in_pod(&process, &["http://127.0.0.1:20001/metrics"])?.body)?;
    }

    Ok(usages)
}

/// For each process, the median of each value between two times.
fn medians(samples: &[Sample], from: Duration, to: Duration) -> BTreeMap<String, Usage> {
    let mut by_process = BTreeMap::<&String, Vec<Usage>>::new();
    for (_, usages) in samples.iter().filter(|(at, _)| (from..to).contains(at)) {
        for (name, usage) in usages {
            by_process.entry(name).or_default().push(*usage);
        }
    }

    let median_of = |usages: &[Usage]| {
        let median = |value: fn(&Usage) -> usize| {
            let mut values: Vec<_> = usages.iter().map(value).collect();
            values.sort_unstable();
            values[values.len() / 2]
        };
        Usage {
            private_kib: median(|usage| usage.private_kib),
            descriptors: median(|usage| usage.descriptors),
            series: median(|usage| usage.series),
        }
    };
    by_process.into_iter().map(|(name, usages)| (name.clone(), median_of(&usages))).collect()
}

impl Usage {
    fn read(harness: &Harness, process: &Process, metrics: &str) -> Outcome<Self> {
        let script = format!("awk '/RssAnon/ {{print $2}}' /proc/{0}/status; ls /proc/{0}/fd | wc -l", process.pid);
        let output = harness.run_on(&process.node, Duration::from_secs(20), &["sh", "-c", &script])?;
        let numbers: Vec<usize> = output.split_whitespace().filter_map(|number| number.parse().ok()).collect();

        let series = metrics.lines().filter(|line| line.starts_with("lictor_") || line.starts_with("consul_")).count();
        match numbers[..] {
            [private_kib, descriptors] if series > 0 => Ok(Self { private_kib, descriptors, series }),
            _ => Err(format!("process {} reports {output:?} and {series} series", process.pid)),
        }
    }

    /// Allows what an allocator and a few open connections vary by: a tenth or 1 MiB, five descriptors, a hundredth.
    fn is_level_with(self, before: Self) -> bool {
        self.private_kib <= before.private_kib + (before.private_kib / 10).max(1024)
            && self.descriptors <= before.descriptors + 5
            && self.series <= before.series + before.series / 100
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} KiB, {} descriptors, {} series", self.private_kib, self.descriptors, self.series)
    }
}
