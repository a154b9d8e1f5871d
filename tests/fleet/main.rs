//! `lictor-bench fleet` at small sizes: a sidecar pays for what it calls, not for the cluster.
//!
//! The assertions are about bytes and counts, never times. Each run has a network of its own, so runs can overlap.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lictor_tests::released::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use lictor_tests::{sized, skipped, tools};
use serde_json::Value;

const RUN_LIMIT: Duration = Duration::from_secs(20 * 60);
/// The phases that fit a default run. `comparison` includes the four that make a change.
const QUICK_PHASES: &str = "--phases=comparison,stop";
/// The phases of a run with an earlier release.
const MIXED_PHASES: &str = "--phases=churn,instance,roll,config,full-restart,stop";
/// Every sidecar loads its addresses on demand, as in a large cluster.
const ON_DEMAND: &str = "--complete-rows=0";

/// The results that may grow only by their limit with the number of pods.
const FLAT: [(&str, &str); 9] = [
    ("start", "bytes"),
    ("start", "writes"),
    ("start", "rpcs"),
    ("idle", "median_bytes"),
    ("idle", "connections"),
    ("idle", "watches"),
    ("instance", "bytes"),
    ("config", "deny_bytes"),
    ("stop", "writes"),
];
/// The results that meet their target at any size.
const WITHIN_TARGET: [(&str, &str); 16] = [
    ("start", "lone_dials"),
    ("start", "first_dials"),
    ("start", "first_rpcs"),
    ("start", "bytes"),
    ("start", "real_bytes"),
    ("start", "real_rpcs"),
    ("instance", "bytes"),
    ("instance", "other_bytes"),
    ("config", "write_bytes"),
    ("config", "write_reads"),
    ("config", "delete_bytes"),
    ("config", "delete_reads"),
    ("comparison", "bytes"),
    ("comparison", "real_rpcs"),
    ("stop", "failed_calls"),
    ("stop", "passed_calls"),
];
/// Those of the further phases of a full run.
const WITHIN_TARGET_FULL: [(&str, &str); 11] = [
    ("churn", "bystander"),
    ("traffic", "lost_edges"),
    ("leader", "share"),
    ("leader", "failed_nodes"),
    ("leader", "failed_calls"),
    ("rolling-restart", "share"),
    ("rolling-restart", "failed_nodes"),
    ("rolling-restart", "failed_calls"),
    ("full-restart", "share"),
    ("full-restart", "failed_nodes"),
    ("full-restart", "failed_calls"),
];

/// The results of one run.
struct Run {
    rows: Vec<Value>,
    output: String,
}

impl Run {
    /// Runs the benchmark with `servers`. Fails if a phase fails, or if a change does not reach every pod.
    fn of(pods: u32, servers: &Path, arguments: &[impl AsRef<OsStr>]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let json = directory.path().join("fleet.jsonl");
        let mut command = Command::new(binary("LICTOR_BENCH_BINARY"));
        // Paced starts cause no timeouts on a slow machine, whose retries would add bytes.
        command
            .args(["fleet", &format!("--pods={pods}"), "--real=3", "--seconds=5", "--concurrency=8"])
            .args(arguments);
        command.arg("--lictor").arg(servers).arg("--json").arg(&json);
        let output = tools::captured(&mut command, RUN_LIMIT).unwrap_or_else(|error| panic!("{error}"));
        let lines = std::fs::read_to_string(json).expect("the benchmark writes its results");
        let rows: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect();
        let incomplete: Vec<_> = rows.iter().filter(|row| row["missing"].as_u64() > Some(0)).collect();
        assert!(incomplete.is_empty(), "some pods did not get there: {incomplete:?}\n{output}");
        Self { rows, output }
    }

    fn row(&self, (phase, key): (&str, &str)) -> &Value {
        let row = self.rows.iter().find(|row| row["phase"] == phase && row["key"] == key);
        row.unwrap_or_else(|| panic!("the phase {phase} has no result {key}:\n{}", self.output))
    }

    fn number(&self, result: (&str, &str), field: &str) -> f64 {
        self.row(result)[field].as_f64().unwrap_or_else(|| panic!("{result:?} has no {field}:\n{}", self.output))
    }

    fn assert_within_target(&self, results: &[(&str, &str)]) {
        let missed: Vec<_> = results.iter().filter(|result| self.row(**result)["met"] != true).collect();
        assert!(missed.is_empty(), "these results miss their target: {missed:?}\n{}", self.output);
    }
}

fn binary(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("set {variable}, or run `cargo xtask test fleet`")).into()
}

/// Whether this machine lets the benchmark create its network. Otherwise the test is reported as not run.
fn has_namespaces() -> bool {
    let probe = tools::captured(Command::new("unshare").args(["--net", "nft", "list", "ruleset"]), RUN_LIMIT);
    probe.map_err(|reason| skipped("network namespaces", &reason)).is_ok()
}

/// The 2,000 simulated sidecars saturate the cores, so that each needs seconds to write its goodbye.
#[test]
fn mass_stop_leaves_no_node() {
    if has_namespaces() {
        let run = Run::of(sized(70, 2_000), &binary("LICTOR_BINARY"), &["--phases=stop"]);
        run.assert_within_target(&[("stop", "nodes_left")]);
    }
}

#[test]
fn mass_stop_while_the_servers_are_frozen_leaves_no_node() {
    if has_namespaces() {
        let run = Run::of(sized(70, 2_000), &binary("LICTOR_BINARY"), &["--phases=stop", "--freeze-at-stop"]);
        run.assert_within_target(&[("stop", "nodes_left")]);
    }
}

#[test]
fn cost_per_sidecar_does_not_grow_with_the_fleet() {
    if !has_namespaces() {
        return;
    }
    let (lictor, arguments) = (binary("LICTOR_BINARY"), [ON_DEMAND, "--repeatable", sized(QUICK_PHASES, "--traffic")]);
    let [small, large] = std::thread::scope(|scope| {
        let run = |pods| Run::of(pods, &lictor, &arguments);
        let runs = sized([50, 250], [200, 2000]).map(|pods| scope.spawn(move || run(pods)));
        runs.map(|run| run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    for run in [&small, &large] {
        run.assert_within_target(&WITHIN_TARGET);
        run.assert_within_target(sized(&[][..], &WITHIN_TARGET_FULL));
    }
    let grows = |result: &&(&str, &str)| {
        large.number(**result, "value") > small.number(**result, "value") * small.number(**result, "growth_limit")
    };
    let growing: Vec<_> = FLAT.iter().filter(grows).collect();
    assert!(growing.is_empty(), "these costs grow with the fleet: {growing:?}\n{}\n{}", small.output, large.output);
}

/// Runs one binary as the servers and another as the sidecar processes. The simulated sidecars are always current.
fn check_mix(release: Release, servers: &Path, sidecars: &Path) {
    if !has_namespaces() {
        return;
    }
    let mut arguments = vec![MIXED_PHASES.into(), ON_DEMAND.into(), format!("--sidecar={}", sidecars.display())];
    arguments.extend((release == V0_1_0).then(|| "--declared-upstreams".into()));
    Run::of(50, servers, &arguments).assert_within_target(&[("stop", "failed_calls"), ("stop", "passed_calls")]);
}

#[test]
#[ignore = "needs the binary of 0.1.0"]
fn sidecars_follow_servers_of_0_1_0() {
    check_mix(V0_1_0, &V0_1_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.2.0"]
fn sidecars_follow_servers_of_0_2_0() {
    check_mix(V0_2_0, &V0_2_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.3.0"]
fn sidecars_follow_servers_of_0_3_0() {
    check_mix(V0_3_0, &V0_3_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.4.0"]
fn sidecars_follow_servers_of_0_4_0() {
    check_mix(V0_4_0, &V0_4_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.5.0"]
fn sidecars_follow_servers_of_0_5_0() {
    check_mix(V0_5_0, &V0_5_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.6.0"]
fn sidecars_follow_servers_of_0_6_0() {
    check_mix(V0_6_0, &V0_6_0.binary(), &binary("LICTOR_BINARY"));
}

#[test]
#[ignore = "needs the binary of 0.1.0"]
fn sidecars_of_0_1_0_follow_current_servers() {
    check_mix(V0_1_0, &binary("LICTOR_BINARY"), &V0_1_0.binary());
}

#[test]
#[ignore = "needs the binary of 0.2.0"]
fn sidecars_of_0_2_0_follow_current_servers() {
    check_mix(V0_2_0, &binary("LICTOR_BINARY"), &V0_2_0.binary());
}

#[test]
#[ignore = "needs the binary of 0.3.0"]
fn sidecars_of_0_3_0_follow_current_servers() {
    check_mix(V0_3_0, &binary("LICTOR_BINARY"), &V0_3_0.binary());
}

#[test]
#[ignore = "needs the binary of 0.4.0"]
fn sidecars_of_0_4_0_follow_current_servers() {
    check_mix(V0_4_0, &binary("LICTOR_BINARY"), &V0_4_0.binary());
}

#[test]
#[ignore = "needs the binary of 0.5.0"]
fn sidecars_of_0_5_0_follow_current_servers() {
    check_mix(V0_5_0, &binary("LICTOR_BINARY"), &V0_5_0.binary());
}

#[test]
#[ignore = "needs the binary of 0.6.0"]
fn sidecars_of_0_6_0_follow_current_servers() {
    check_mix(V0_6_0, &binary("LICTOR_BINARY"), &V0_6_0.binary());
}
