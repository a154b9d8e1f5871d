//! End-to-end test on a real Kubernetes cluster: chart, datacenter, injection, mTLS, faults and uninstall.
//!
//! It needs root, the output of `node/kube build` and two binaries, so it is ignored by default:
//!
//! ```text
//! LICTOR_BINARY=…/lictor SAMPLE_BINARY=…/sample \
//!   cargo test -p lictor-tests --test kubernetes -- --ignored --nocapture
//! ```
//!
//! Phases depend on earlier ones and run in the order of [`PHASES`]. `README.md` lists the variables that select
//! phases and keep the cluster.

mod calls;
mod capture;
mod catalog_sync;
mod faults;
mod federation;
mod fleet;
mod harness;
mod images;
mod install;
mod lifecycle;
mod login;
mod manifests;
mod mesh;
mod old_sidecar;
mod operations;
mod routing;
mod shop;
mod transparent;
mod tutorial;
mod upgrade;
mod workloads;
mod writes;

use std::{
    cell::OnceCell,
    env,
    time::{Duration, Instant},
};

use harness::{Harness, Outcome};
use lictor_tests::size::is_full_run;

/// A phase's name, timeout, runs and function.
struct Phase(&'static str, Duration, When, fn(&Fixture) -> Outcome);

/// The runs that include a phase, unless `LICTOR_E2E_ONLY` selects the phases.
#[derive(Clone, Copy)]
enum When {
    Always,
    /// With `LICTOR_FULL=1`.
    Full,
    Never,
}

/// State shared by the phases.
struct Fixture {
    harness: Harness,
    /// The bootstrap token, set once it and the datacenter's CA have been fetched.
    token: OnceCell<String>,
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const PHASES: &[Phase] = &[
    Phase("images", seconds(120), When::Always, images::build),
    Phase("node", seconds(120), When::Always, install::node),
    Phase("benchmark", seconds(400), When::Never, shop::benchmark),
    Phase("sample", seconds(60), When::Full, install::sample),
    Phase("crds", seconds(30), When::Always, install::custom_resources),
    Phase("chart", seconds(120), When::Always, install::chart),
    Phase("datacenter", seconds(120), When::Always, install::datacenter),
    Phase("spread", seconds(30), When::Always, install::servers_spread_across_nodes),
    Phase("rules", seconds(30), When::Always, operations::cel_rules_hold),
    Phase("helm-test", seconds(90), When::Always, operations::helm_test_passes),
    Phase("workloads", seconds(90), When::Always, workloads::become_ready),
    Phase("catalog", seconds(60), When::Always, workloads::appear_in_the_catalog),
    Phase("sync", seconds(120), When::Always, catalog_sync::works_in_both_directions),
    Phase("call", seconds(60), When::Always, mesh::a_call_needs_an_intention),
    Phase("identity", seconds(60), When::Always, mesh::certificates_carry_the_right_identities),
    Phase("refusal", seconds(90), When::Always, mesh::unauthorized_peers_are_rejected),
    Phase("deny", seconds(90), When::Always, mesh::a_deny_stops_calls_within_a_second),
    Phase("capture", seconds(60), When::Always, mesh::traffic_is_encrypted),
    Phase("synonyms", seconds(60), When::Full, workloads::consul_annotations_work),
    Phase("admission", seconds(60), When::Always, workloads::invalid_pods_are_rejected),
    Phase("restart", seconds(90), When::Full, install::no_pod_is_refused_while_the_operator_restarts),
    Phase("update", seconds(150), When::Always, install::servers_are_replaced_one_by_one),
    Phase("login", seconds(90), When::Always, login::only_valid_tokens_log_in),
    Phase("auth-method", seconds(60), When::Always, login::auth_method_accepts_service_accounts),
    Phase("leader", seconds(150), When::Always, faults::no_acknowledged_write_is_lost_with_the_leader),
    Phase("deletion", seconds(150), When::Full, faults::deleted_pod_is_deregistered),
    Phase("fleet", seconds(240), When::Always, fleet::deploy),
    Phase("addresses", seconds(120), When::Always, transparent::every_kind_of_address_reaches_the_mesh),
    Phase("permissive", seconds(90), When::Always, transparent::plain_access_needs_permissive_mode),
    Phase("readiness", seconds(90), When::Always, lifecycle::unready_pod_gets_no_traffic),
    Phase("jobs", seconds(120), When::Always, lifecycle::jobs_and_quotas_work),
    Phase("rolling", seconds(240), When::Always, lifecycle::rolling_updates_lose_no_request),
    Phase("routing", seconds(120), When::Always, routing::resources_split_retry_and_authorize),
    Phase("cni", seconds(150), When::Always, transparent::pod_without_rules_does_not_start),
    Phase("old-sidecar", seconds(150), When::Always, old_sidecar::talks_with_new_ones),
    Phase("node-loss", seconds(240), When::Always, faults::datacenter_survives_node_loss),
    Phase("outage", seconds(360), When::Full, faults::traffic_outlives_the_control_plane),
    Phase("ops-start", seconds(300), When::Full, operations::start),
    Phase("ops-scale", seconds(400), When::Full, operations::scale),
    Phase("ops-image", seconds(400), When::Full, operations::new_image),
    Phase("ops-update", seconds(400), When::Full, operations::update),
    Phase("ops-rotate", seconds(500), When::Full, operations::rotate),
    Phase("ops-drain", seconds(400), When::Full, operations::drain),
    Phase("ops-partition", seconds(400), When::Full, operations::partition),
    Phase("ops-power-cut", seconds(400), When::Full, operations::power_cut),
    Phase("ops-hibernate", seconds(200), When::Full, operations::hibernate),
    Phase("ops-heal", seconds(500), When::Full, operations::heal),
    Phase("ops-recover", seconds(500), When::Full, operations::recover),
    Phase("ops-backup", seconds(700), When::Full, operations::back_up),
    Phase("ops-idle", seconds(200), When::Full, operations::writes_nothing_and_stays_small),
    Phase("ops-monitor", seconds(500), When::Full, operations::monitor),
    Phase("ops-plugin", seconds(500), When::Full, operations::plugin_inspects),
    Phase("ops-plugin-write", seconds(900), When::Full, operations::plugin_operates),
    Phase("ops-rbac", seconds(90), When::Full, operations::rbac_is_minimal),
    // After the audit, because the operator loses its permissions with the namespace.
    Phase("ops-restore", seconds(700), When::Full, operations::survive_loss_of_namespace),
    Phase("ops-stop", seconds(150), When::Full, operations::stop),
    Phase("fed-start", seconds(400), When::Full, federation::start),
    Phase("fed-calls", seconds(240), When::Full, federation::calls_cross_datacenters),
    Phase("fed-failover", seconds(240), When::Full, federation::resolver_fails_over),
    Phase("fed-machine", seconds(300), When::Full, federation::machine_joins),
    Phase("fed-outage", seconds(500), When::Full, federation::secondary_outlives_the_primary),
    Phase("fed-rotate", seconds(700), When::Full, federation::keys_rotate_everywhere),
    Phase("fed-balancer", seconds(500), When::Full, federation::servers_advertise_load_balancers),
    Phase("fed-stop", seconds(300), When::Full, federation::stop),
    Phase("uninstall", seconds(150), When::Always, install::uninstall),
    Phase("tutorial", seconds(240), When::Always, tutorial::commands_print_the_documented_output),
    Phase("shop", seconds(60), When::Always, shop::is_encrypted_and_follows_intentions),
    Phase("upgrade", seconds(800), When::Full, upgrade::release_keeps_its_data),
];

#[test]
#[ignore = "needs root and a Kubernetes node built by tests/kubernetes/node/kube: see tests/kubernetes/README.md"]
fn lictor_on_a_real_node() {
    let only = env::var("LICTOR_E2E_ONLY").ok();
    let phases = select(only.as_deref(), env::var("LICTOR_E2E_UNTIL").ok().as_deref());
    let keep = only.is_some() || env::var_os("LICTOR_E2E_KEEP").is_some_and(|value| value == "1");
    let mut fixture = Fixture { harness: Harness::new(keep), token: OnceCell::new() };
    if phases.iter().any(|phase| phase.0 == "node") {
        // A killed or kept run leaves its cluster behind.
        fixture.harness.allow(seconds(30));
        fixture.harness.script(seconds(30), &["stop"]).and_then(|_| fixture.harness.clear_scratch()).unwrap();
    }
    for Phase(name, limit, _, run) in &phases {
        let begun = Instant::now();
        fixture.harness.log(&format!("{name}: begins"));
        fixture.harness.allow(*limit);
        if let Err(error) = run(&mut fixture) {
            fixture.harness.log(&format!("{name}: FAILED after {:.1} s", begun.elapsed().as_secs_f32()));
            println!("{error}");
            fixture.harness.report_failure();
            panic!("phase {name}: {error}");
        }
        fixture.harness.log(&format!("{name}: ok ({:.1} s)", begun.elapsed().as_secs_f32()));
    }
    println!("summary: {} phases on a real cluster of {} node(s)", phases.len(), fixture.harness.nodes());
}

/// The phases that `only` lists, in its order, or else those of this run up to `until`.
fn select(only: Option<&str>, until: Option<&str>) -> Vec<&'static Phase> {
    let position = |name: &str| {
        PHASES.iter().position(|phase| phase.0 == name).unwrap_or_else(|| {
            let known: Vec<&str> = PHASES.iter().map(|phase| phase.0).collect();
            panic!("there is no phase {name:?}; the phases are {}", known.join(", "))
        })
    };
    if let Some(names) = only {
        return names.split(',').map(|name| &PHASES[position(name)]).collect();
    }
    let is_included = |phase: &&Phase| match phase.2 {
        When::Always => true,
        When::Full => is_full_run(),
        When::Never => false,
    };
    PHASES[..=until.map_or(PHASES.len() - 1, position)].iter().filter(is_included).collect()
}
