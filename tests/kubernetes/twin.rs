//! The suite `twin`: a meshed workload does as well as the same workload without a sidecar.
//!
//! ```text
//! seed ─> workload, neighbours, events ─┬> a meshed namespace ─┬> what starts and serves; failed calls; denied calls
//!                                       └> a plain namespace ──┘
//! ```

mod events;
pub(crate) mod last_pod;
pub(crate) mod neighbours;
mod scenario;
mod side;
mod sidecar;

use std::{
    collections::BTreeSet,
    fmt,
    ops::{ControlFlow, Range},
    thread,
    time::Duration,
};

use lictor_tests::{released::V0_5_0, size::sized};
use parking_lot::{Mutex, RwLock};
use serde_json::json;

use self::{
    events::{Event, Timing},
    scenario::Scenario,
    side::Side,
};
use crate::{
    Fixture,
    applications::create_datacenter,
    calls::Tally,
    fleet::IDLE,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome},
    images::LictorImage,
    install,
    manifests::{self, API, Workload},
    reports::seeds,
    seconds, upgrade,
};

/// The namespace of the meshed callers.
const INSIDE: &str = "inside";
/// The namespace of the plain caller, and of the service that init containers call.
const OUTSIDE: &str = "outside";
/// Each has the namespace of its name. Workloads start in the first, and some are restored beside the second.
const DATACENTERS: [&str; 2] = ["first", "second"];
/// The label with the datacenter of a namespace.
const MEMBER_LABEL: &str = "twin.test/datacenter";
const CALLER: &str = "web";
const DENIED_CALLER: &str = "intruder";
const CALLS_PER_SECOND: u32 = 10;
/// Kubernetes rounds the time of a condition down to this unit.
const CONDITION_UNIT: Duration = seconds(1);
/// How long CoreDNS caches the addresses of a headless Service, as `node/conf/Corefile.in` sets it.
const DNS_CACHE: Duration = seconds(2);
const FULL_SEEDS: u64 = 50;
/// A seed mostly waits for pods.
const CONCURRENT_SEEDS: usize = 3;

/// Something that works only without the mesh.
struct Fault {
    /// `None` for the workload's start.
    event: Option<Event>,
    evidence: String,
}

pub(crate) fn chart(fixture: &Fixture) -> Outcome {
    install::chart_with(fixture, &["--set", "replicas=1"])
}

pub(crate) fn released_chart(Fixture { harness, .. }: &Fixture) -> Outcome {
    let values = format!("replicas=1,cni.enabled=true,cni.namespace={}", install::CNI_NAMESPACE);
    upgrade::install_chart(harness, V0_5_0, &["--set", &values])
}

/// Starts the datacenters and the callers, which all seeds share.
pub(crate) fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    for (name, redirect) in DATACENTERS.into_iter().zip(["CNI", "InitContainer"]) {
        let inject = json!({"namespaceSelector": {"matchLabels": {MEMBER_LABEL: name}}, "redirect": redirect});
        harness.apply(&manifests::namespace(name))?;
        create_datacenter(harness, name, name, json!({"profile": "Kubernetes", "inject": inject}))?;
    }

    let mut objects = vec![side::namespace(INSIDE, Some(DATACENTERS[0])), side::namespace(OUTSIDE, None)];
    for (namespace, name) in [(INSIDE, CALLER), (INSIDE, DENIED_CALLER), (OUTSIDE, CALLER)] {
        let caller = Workload { namespace, ..Workload::transparent(name, IDLE).pure_client() };
        objects.extend([caller.account(), caller.deployment(1)]);
    }
    let vault = Workload { namespace: OUTSIDE, ..Workload::transparent("vault", API) };
    objects.extend([vault.account(), vault.service(), vault.deployment(1)]);
    harness.apply(&manifests::list(objects))?;

    neighbours::install(harness)?;
    [INSIDE, OUTSIDE].iter().try_for_each(|namespace| harness.wait_for_rollouts(namespace, &["deployment"]))
}

pub(crate) fn mesh_does_as_well(Fixture { harness, .. }: &Fixture) -> Outcome {
    let _webhook = neighbours::start_webhook(harness)?;
    let seeds = seeds(sized(1, FULL_SEEDS))?;
    let tag = ["images", "tag", "--force", &LictorImage::from_env()?.name, sidecar::NEXT_IMAGE];
    harness.containerd(CONTROL_PLANE_NODE, &tag)?;

    let mut failed = Vec::new();
    run_all(harness, seeds.clone(), Scenario::generate, |seed, result| {
        failed.push(format!("seed {seed}: {}", result.map_or_else(|error| error, |fault| fault.to_string())));
        ControlFlow::Continue(())
    });
    if !failed.is_empty() {
        return Err(failed.join("\n\n"));
    }

    harness.log(&format!("summary: the twins of seeds {seeds:?} agree"));
    Ok(())
}

/// The control: the same seeds find faults of four kinds in release 0.5.0.
pub(crate) fn finds_the_faults_of_the_release(Fixture { harness, .. }: &Fixture) -> Outcome {
    let _webhook = neighbours::start_webhook(harness)?;
    let mut missing = BTreeSet::from(["identity", "shutdown", "reinjection", "resources"]);

    // That release cannot restart a sidecar alone, which would hide the faults of the later events.
    let generate = |seed| {
        let mut scenario = Scenario::generate(seed);
        scenario.events.retain(|event| !matches!(event, Event::Sidecar(..)));
        scenario
    };

    run_all(harness, seeds(FULL_SEEDS)?, generate, |seed, result| {
        if let Some(kind) = result.ok().and_then(|fault| fault.kind())
            && missing.remove(kind)
        {
            harness.log(&format!("summary: seed {seed} finds a fault of {kind} in 0.5.0"));
        }
        if missing.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    if missing.is_empty() { Ok(()) } else { Err(format!("no seed has found a fault of {missing:?}")) }
}

/// Passes each seed that does not succeed to `report`, until that breaks.
fn run_all(
    harness: &Harness,
    seeds: Range<u64>,
    generate: fn(u64) -> Scenario,
    report: impl FnMut(u64, Outcome<Fault>) -> ControlFlow<()> + Send,
) {
    let remaining = Mutex::new(seeds);
    let report = Mutex::new(report);
    let next = || remaining.lock().next();
    let node = RwLock::new(());

    let work = || {
        while let Some(seed) = next() {
            let scenario = generate(seed);
            let outcome = if scenario.requests_much_cpu() {
                // Beside other seeds, the scheduler would find no CPU for it on a node with two cores.
                let _exclusive = node.write();
                run(harness, seed, &scenario)
            } else {
                let _shared = node.read();
                run(harness, seed, &scenario)
            };

            if let Some(result) = outcome.transpose()
                && report.lock()(seed, result).is_break()
            {
                *remaining.lock() = Range::default();
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..CONCURRENT_SEEDS {
            scope.spawn(work);
        }
    });
}

/// Returns the first fault of a seed. An error means that the test or the plain twin has failed.
fn run(harness: &Harness, seed: u64, scenario: &Scenario) -> Outcome<Option<Fault>> {
    harness.log(&format!("seed {seed}: {scenario:?}"));
    let twins = [
        Side::new(harness, scenario, format!("meshed-{seed}"), Some(DATACENTERS[0]))?,
        Side::new(harness, scenario, format!("plain-{seed}"), None)?,
    ];

    let result = first_fault(&twins, scenario);
    match &result {
        Ok(None) => harness.log(&format!("seed {seed}: the twins agree")),
        Ok(Some(fault)) => harness.log(&format!("seed {seed}: {fault}")),
        Err(error) => harness.log(&format!("seed {seed}: ERROR: {error}")),
    }

    twins.iter().try_for_each(Side::delete)?;
    result
}

fn first_fault(twins: &[Side<'_>; 2], scenario: &Scenario) -> Outcome<Option<Fault>> {
    let [meshed, plain] = on_both(twins, Side::start);
    plain?;
    if let Err(evidence) = meshed {
        return Ok(Some(Fault { event: None, evidence }));
    }

    for event in &scenario.events {
        if let Some(evidence) = compare(twins, *event)? {
            return Ok(Some(Fault { event: Some(*event), evidence }));
        }
    }
    Ok(None)
}

/// Applies `event` to both twins under steady calls. Returns how the meshed one does worse, if it does.
fn compare(twins: &[Side<'_>; 2], event: Event) -> Outcome<Option<String>> {
    let [meshed, plain] = twins;
    let harness = meshed.harness;
    let intruder = harness.process_of(INSIDE, DENIED_CALLER)?;

    let mut loads = Vec::new();
    for (name, caller, side) in
        [("meshed", &meshed.caller, meshed), ("plain", &plain.caller, plain), ("denied", &intruder, meshed)]
    {
        let load =
            harness.start_load(&format!("{}-{name}", side.namespace), caller, &side.url(), CALLS_PER_SECOND, 1)?;
        load.wait_for(harness, 1)?;
        loads.push(load);
    }

    let [in_mesh, in_plain] = on_both(twins, |side| {
        let timing = event.apply(side)?;
        side.wait_until_it_serves().map(|()| timing)
    });
    let tallies = loads.into_iter().map(|load| Tally::parse(&load.stop(harness)?)).collect::<Outcome<Vec<_>>>()?;
    let plain_timing = in_plain.map_err(|error| format!("{event:?} fails without the mesh: {error}"))?;

    let (meshed_calls, plain_calls, denied_calls) = (&tallies[0], &tallies[1], &tallies[2]);
    harness.log(&format!("{event:?}: {}: {meshed_calls}; plain: {plain_calls}", meshed.namespace));
    if denied_calls.count("") > 0 {
        return Ok(Some(format!("the denied caller was served: {:?}", denied_calls.responses)));
    }

    let meshed_timing = match in_mesh {
        Ok(timing) => timing,
        Err(evidence) => return Ok(Some(evidence)),
    };

    let outage = allowed_outage(meshed.scenario, event, [meshed_timing, plain_timing], plain_calls);
    let allowed = plain_calls.failed() + (outage * CALLS_PER_SECOND).as_secs() as usize;
    if allowed > 0 {
        harness.log(&format!("{event:?}: {}: {allowed} calls may fail", meshed.namespace));
    }
    if meshed_calls.failed() > allowed {
        return Ok(Some(format!("more than {allowed} calls failed in the mesh: {meshed_calls}")));
    }
    Ok(None)
}

/// How much longer calls may fail in the mesh than without it.
fn allowed_outage(scenario: &Scenario, event: Event, [meshed, plain]: [Timing; 2], plain_calls: &Tally) -> Duration {
    if let Event::Sidecar(mishap, circumstance) = event {
        return meshed.denied + mishap.allowed_outage(scenario, circumstance);
    }

    let is_headless = scenario.service_type == "headless";
    // A plain client tries the next address of a headless Service, but its sidecar has accepted the first.
    let dials_a_closed_port = event == Event::Resize && is_headless;
    if plain_calls.failed() == 0 && !dials_a_closed_port {
        return Duration::ZERO;
    }

    // An outage of both twins lasts until a new pod is ready, and a meshed pod first starts its sidecar.
    let lag = (meshed.until_ready + CONDITION_UNIT).saturating_sub(plain.until_ready);
    // The two names expire from the cache at different times.
    if is_headless { lag + DNS_CACHE } else { lag }
}

fn on_both<'a, T: Send>(twins: &[Side<'a>; 2], step: impl Fn(&Side<'a>) -> Outcome<T> + Sync) -> [Outcome<T>; 2] {
    thread::scope(|scope| {
        let running = twins.each_ref().map(|side| scope.spawn(|| step(side)));
        running.map(|thread| thread.join().expect("a step does not panic"))
    })
}

impl Fault {
    /// Which of the release's known kinds of fault it is.
    fn kind(&self) -> Option<&'static str> {
        let shows = |symptom: &str| self.evidence.contains(symptom);

        Some(match self.event {
            Some(Event::Canary | Event::BlueGreen) if shows("denied caller") || shows("the new pods to serve") => {
                "identity"
            }
            Some(Event::Rollout | Event::Eviction | Event::Resize) if shows("requests failed") => "shutdown",
            Some(Event::DebugCopy | Event::Restore { .. }) if shows("the copy got") || shows("Init:") => "reinjection",
            None if shows("per Container") => "resources",
            _ => return None,
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.event {
            Some(event) => write!(out, "FAULT in {event:?}: {}", self.evidence),
            None => write!(out, "FAULT at the start: {}", self.evidence),
        }
    }
}
