//! Every client of a release of Consul's chart gets the same results after its adoption as before.
//!
//! ```text
//! seed ─> values ─> Consul ─> probes ─> the guide, with a kill, replaced pods, an upgrade or an undo ─> the same probes
//! ```

mod chart;
mod population;
mod probes;
mod scenario;

use std::collections::BTreeSet;

use lictor_tests::released::V0_5_0;
use serde_json::Value;

use self::chart::Chart;
pub(crate) use self::chart::VARIABLE;
use self::population::{MANAGEMENT, WRITER};
use self::probes::{Clients, Results};
use self::scenario::{Acls, DONE, Event, Feature, Scenario, Tls};
use super::setup::{self, Guide, shell};
use crate::harness::{CONTROL_PLANE_NODE, Harness, Outcome};
use crate::images::LictorImage;
use crate::reports::seeds;
use crate::{Fixture, seconds};

const SEEDS: u64 = 20;
/// With the chart 0.26.0, each finds one fault of release 0.5.0. The control tries them first.
const FINDING_SEEDS: [u64; 3] = [9, 39, 449];
/// The longest interruption of writes, in seconds, that docs/reference/adopt.md sets as the goal.
const GOAL: f64 = 15.0;
/// Declares that `LICTOR_BINARY` is a release build, which the binary itself does not report.
const RELEASE_BUILD: &str = "LICTOR_RELEASE_BUILD";
/// The differences that a failure shows.
const SHOWN: usize = 40;

/// One seed, from the plan on.
struct Run<'a> {
    clients: Clients<'a>,
    guide: &'a Guide,
    /// What Consul gave.
    expected: Results,
    /// What each `adopt` needs beyond the guide's command.
    flags: String,
}

pub(crate) fn load_images(Fixture { harness, .. }: &Fixture) -> Outcome {
    Chart::from_env()?.load_images(harness)
}

pub(crate) fn no_client_notices(Fixture { harness, .. }: &Fixture) -> Outcome {
    let chart = Chart::from_env()?;
    let guide = Guide::current(harness)?;
    let seeds = seeds(SEEDS)?;

    for seed in seeds.clone() {
        harness.log(&format!("seed {seed}: begins"));
        run(harness, &chart, &guide, &Scenario::generate(seed, &chart))
            .map_err(|error| format!("seed {seed}: {error}"))?;
        harness.log(&format!("seed {seed}: no client has noticed"));
    }

    harness.log(&format!("summary: seeds {seeds:?} of chart {} move", chart.version));
    Ok(())
}

/// Reports the interruption. A release build must meet the goal.
pub(crate) fn hundred_thousand_keys_move(Fixture { harness, .. }: &Fixture) -> Outcome {
    let gap = run(harness, &Chart::from_env()?, &Guide::current(harness)?, &Scenario::plain(100_000))?;

    harness.log(&format!("summary: with 100,000 keys at one server, writes stopped for {gap:.1} s at a ClusterIP"));

    let is_release_build = LictorImage::from_env()?.is_packaged() || std::env::var_os(RELEASE_BUILD).is_some();
    if !is_release_build {
        // Unoptimised code takes much longer to import and compare the keys.
        harness.log(&format!("summary: the goal of {GOAL} s is not checked without a release build"));
    } else if gap > GOAL {
        return Err(format!("writes stopped for {gap:.1} s, but the goal is at most {GOAL} s"));
    }
    Ok(())
}

/// For a run that has none of HashiCorp's charts.
pub(crate) fn stand_in_moves(Fixture { harness, .. }: &Fixture) -> Outcome {
    run(harness, &Chart::stand_in()?, &Guide::current(harness)?, &Scenario::plain(64)).map(drop)
}

/// The control: the same seeds find three faults of release 0.5.0.
pub(crate) fn finds_the_faults_of_the_release(Fixture { harness, .. }: &Fixture) -> Outcome {
    let chart = Chart::from_env()?;
    let guide = Guide::of_release(harness, V0_5_0)?;
    let undo_fault = ("an undo without a leader", "before its servers have a leader");
    let mut missing = BTreeSet::from([
        ("a list that Consul denied", "?recurse at the UI with reader: 403"),
        ("a service without its node's address", "DNS orders.service: orders.service.consul."),
        undo_fault,
    ]);

    let mut seeds = Vec::from_iter(seeds(25 * SEEDS)?);
    seeds.sort_by_key(|seed| !FINDING_SEEDS.contains(seed));

    for seed in seeds {
        let scenario = Scenario::generate(seed, &chart);
        // That release refuses these, or lacks the step.
        let is_refused =
            [Feature::Injector, Feature::Alias, Feature::Sync].iter().any(|feature| scenario.has(*feature))
                || (scenario.has(Feature::NodeAgents) && scenario.has(Feature::Definitions));
        if is_refused || scenario.tls != Tls::Off || scenario.step.is_none_or(|step| step.starts_with("giving")) {
            continue;
        }
        // Each seed takes minutes.
        if missing.iter().eq([&undo_fault]) && !scenario.events.contains(&Event::Undo) {
            continue;
        }

        let Err(error) = run(harness, &chart, &guide, &scenario) else { continue };
        harness.log(&format!("seed {seed}: {error}"));
        for fault in missing.clone().into_iter().filter(|(_, symptom)| error.contains(symptom)) {
            harness.log(&format!("summary: seed {seed} finds {} in 0.5.0", fault.0));
            missing.remove(&fault);
        }
        if missing.is_empty() {
            return Ok(());
        }
    }

    Err(format!("no seed has found {missing:?}"))
}

/// Returns the longest time without an acknowledged write, in seconds.
fn run(harness: &Harness, chart: &Chart, guide: &Guide, scenario: &Scenario) -> Outcome<f64> {
    harness.log(&format!("{scenario:?}"));
    setup::remove_everything(harness)?;
    chart.install(harness, scenario)?;

    let clients = Clients::new(harness, scenario)?;
    wait_for_consul(&clients)?;
    population::create(&clients)?;
    let lasting = population::lasting_objects(&clients)?;
    harness.log("Consul has its data");

    shell(harness, &guide.install)?;
    let mut run = Run::new(clients, guide)?;
    run.follow_plan()?;
    harness.log("the plan passes");

    let gap = run.adopt()?;
    run.remove_consul()?;
    run.compare("without Consul")?;

    let left = population::lasting_objects(&run.clients)?;
    if let Some(deleted) = lasting.iter().find(|object| !left.contains(object)) {
        return Err(format!("{deleted} was deleted"));
    }
    if scenario.has(Feature::Sync) {
        population::sync_goes_on(&run.clients)?;
    }

    harness
        .eventually("doctor to find no failure", seconds(60), || shell(harness, "kubectl lictor doctor -n consul"))?;
    Ok(gap)
}

impl<'a> Run<'a> {
    fn new(clients: Clients<'a>, guide: &'a Guide) -> Outcome<Self> {
        let Clients { harness, scenario, .. } = clients;
        let mut flags = " --timeout=150s".to_owned();
        if scenario.acls == Acls::InExtraConfig {
            flags += &format!(" --consul-token-file={}", harness.write("token", MANAGEMENT)?);
        }

        // An agent caches what it knows of a token.
        let expected = harness.eventually("Consul's settled results", seconds(120), || settled(&clients))?;
        Ok(Self { clients, guide, expected, flags })
    }

    fn shell(&self, commands: &str) -> Outcome<String> {
        shell(self.clients.harness, commands)
    }

    /// Does what the plan requires, until it passes.
    fn follow_plan(&self) -> Outcome {
        let plan = self.clients.harness.eventually("a plan that passes", seconds(180), || {
            let plan = self.shell(&format!("{}{} || true", self.guide.plan.trim(), self.flags))?;
            if let Some(agent) = self.clients.node_agent().filter(|_| plan.contains("the token of leased")) {
                population::register(&self.clients, agent, "leased", WRITER)?;
            }

            let is_final = plan.contains("Add --yes")
                || !["is not ready", "the token of leased"].iter().any(|line| plan.contains(line));
            if is_final { Ok(plan) } else { Err(plan) }
        })?;

        self.clients.harness.write("plan", &plan)?;
        if plan.contains("Add --yes") { Ok(()) } else { Err(plan) }
    }

    fn adopt(&mut self) -> Outcome<f64> {
        let Clients { harness, scenario, .. } = self.clients;
        let mut run = "first";
        let mut writer = self.clients.start_writer(run)?;
        chart::set_injector_works(harness, scenario, false)?;

        match scenario.step {
            Some(DONE) => harness.log(&self.shell(&self.command())?),
            Some(step) => super::kill_at(harness, &self.command(), step)?,
            None => {}
        }

        for event in &scenario.events {
            match event {
                Event::ReplacedServers => replace_servers(harness)?,
                Event::Upgrade => self.upgrade()?,
                Event::Undo => {
                    self.undo(run)?;
                    drop(writer);
                    run = "second";
                    writer = self.clients.start_writer(run)?;
                }
            }
        }

        harness.log(&self.shell(&self.command())?);
        self.compare("after the adoption")?;
        self.require_writes(run)
    }

    fn command(&self) -> String {
        format!("{}{}", self.guide.adopt.trim(), self.flags)
    }

    fn upgrade(&self) -> Outcome {
        chart::upgrade(self.clients.harness)?;

        let reports = self.shell(&format!(
            "kubectl lictor doctor -n consul || {}{} || true",
            self.guide.plan.trim(),
            self.flags
        ))?;
        if reports.contains("no longer lead to") && reports.contains("does not lead to Lictor") {
            return Ok(());
        }
        Err(format!("the reverted Services are not reported: {reports}"))
    }

    /// Goes back, and prepares the next attempt.
    fn undo(&mut self, run: &str) -> Outcome {
        let Clients { harness, scenario, .. } = self.clients;
        let output = self.shell(&format!("{} --undo", self.command()))?;
        harness.log(&output);

        if scenario.has(Feature::Injector) && self.shell("kubectl run new --image=none --dry-run=server").is_ok() {
            return Err("the injector's webhook is still off".to_owned());
        }
        chart::set_injector_works(harness, scenario, true)?;

        self.compare("after the undo")?;
        if !output.contains("Going back loses") {
            self.require_writes(run)?;
        }

        self.shell(r#"kubectl patch -n consul consuldatacenter dc1 --type merge -p '{"spec": {"hibernate": false}}'"#)?;
        self.flags += " --replace";
        self.follow_plan()
    }

    fn remove_consul(&self) -> Outcome {
        let mut commands = self.guide.remove.clone();
        // As the guide says for a dependency.
        if self.clients.scenario.has(Feature::Alias) {
            commands = commands.replace("./empty -n consul && helm uninstall consul", "./chart");
            commands.insert_str(0, "rm -r chart/charts && sed -i /dependencies/d chart/Chart.yaml\n");
        }

        self.shell(&commands).map(drop)
    }

    /// Waits, because a Service and a DNS cache follow a change only after some seconds.
    fn compare(&self, when: &str) -> Outcome {
        self.clients.harness.eventually(&format!("the same results {when}"), seconds(60), || {
            let results = self.clients.probe()?;
            let changed = self.expected.iter().filter(|(probe, expected)| results[*probe] != **expected);
            let lines = Vec::from_iter(
                changed.map(|(probe, expected)| format!("{probe}: {expected} became {}", results[probe])),
            );

            if lines.is_empty() {
                Ok(())
            } else {
                Err(format!("{} differ:\n{}", lines.len(), lines[..lines.len().min(SHOWN)].join("\n")))
            }
        })
    }

    /// Returns the longest time between two acknowledged writes.
    fn require_writes(&self, run: &str) -> Outcome<f64> {
        let earlier = self.clients.acknowledged(run)?.len();
        let writes = self.clients.harness.eventually("another write", seconds(60), || {
            Some(self.clients.acknowledged(run)?).filter(|writes| writes.len() > earlier).ok_or_else(String::new)
        })?;

        let stored = self.clients.manage(&format!("GET /v1/kv/{run}/?keys"), &Value::Null)?;
        let stored = BTreeSet::from_iter(stored.as_array().into_iter().flatten().filter_map(Value::as_str));
        if let Some((_, lost)) = writes.iter().find(|(_, key)| !stored.contains(key.as_str())) {
            return Err(format!("the acknowledged key {lost} is lost"));
        }

        Ok(writes.windows(2).map(|pair| pair[1].0 - pair[0].0).fold(0.0, f64::max))
    }
}

/// Consul's results, once no agent has an outdated token or error.
fn settled(clients: &Clients<'_>) -> Outcome<Results> {
    let results = clients.probe()?;

    for (probe, result) in &results {
        let uses_deleted_token =
            clients.scenario.acls != Acls::Off && probe.ends_with("leftover") && result.starts_with("200");
        let lacks_token = probe.starts_with("GET /v1/agent/self at the node")
            && probe.ends_with("writer")
            && result.starts_with("403");
        if uses_deleted_token || lacks_token || result.starts_with('5') {
            return Err(format!("{probe}: {result}"));
        }
    }
    Ok(results)
}

fn wait_for_consul(clients: &Clients<'_>) -> Outcome {
    clients.harness.eventually("Consul's servers", seconds(240), || {
        let voters = clients.call(&clients.ui, "", "GET /v1/status/peers", &Value::Null)?;
        voters.get(clients.scenario.servers - 1).map(drop).ok_or_else(|| voters.to_string())
    })
}

/// As after the loss of their nodes: servers that all leave gracefully lose their quorum, with or without Lictor.
fn replace_servers(harness: &Harness) -> Outcome {
    const SERVERS: &str = "-l=release=consul,component=server";
    let ids = harness.kubectl(&[
        "get",
        "pods",
        "-n",
        "consul",
        SERVERS,
        "-o=jsonpath={..containerStatuses[*].containerID}",
    ])?;

    // Only the main process gets SIGTERM. Stopping an exec probe as it starts would block the container's runtime.
    for id in ids.split_whitespace().map(|id| id.trim_start_matches("containerd://")) {
        // The fence may have just ended it.
        let _either = harness.containerd(CONTROL_PLANE_NODE, &["tasks", "kill", "--signal=SIGSTOP", id]);
    }
    harness.delete_stateful_pods("consul", &[SERVERS], &["--grace-period=1"])
}
