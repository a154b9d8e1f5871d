//! End-to-end tests on real Kubernetes clusters. Each test is a suite with a cluster of its own.
//!
//! They need root, the output of `node/kube build` and two binaries, so they are ignored by default:
//!
//! ```text
//! cargo xtask test kubernetes mesh
//! ```
//!
//! The phases of a suite depend on earlier ones and run in order. `README.md` lists the variables that select phases
//! and keep the cluster. `xtask/src/kubernetes.rs` says which suites the default run includes.

mod adopt;
mod api_server;
mod applications;
mod calls;
mod capture;
mod catalog_sync;
mod classic_gateways;
mod conformance;
mod containers;
mod defaults;
mod egress;
mod faults;
mod federation;
mod fleet;
mod forced_upgrade;
mod gateway;
mod gitops;
mod go_program;
mod guide;
mod harness;
mod helm;
mod host_gateway;
mod images;
mod install;
mod lifecycle;
mod link;
mod login;
mod manifests;
mod mesh;
mod migration;
mod network_policy;
mod observation;
mod old_sidecar;
mod operations;
mod peering;
mod platforms;
mod plugin;
mod pod_stops;
mod ports;
mod pruning;
mod reports;
mod routing;
mod shop;
mod sidecars;
mod soak;
mod sockets;
mod suite;
mod teams;
mod transparent;
mod tutorial;
mod twin;
mod upgrade;
mod volume_backup;
mod workloads;
mod writes;

use std::{cell::OnceCell, time::Duration};

use harness::{CLUSTER, Cluster, Harness};
use lictor_tests::released::{V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use suite::{Phase, phase};

/// State shared by the phases of a suite.
struct Fixture {
    harness: Harness,
    /// The bootstrap token, set once it and the datacenter's CA have been fetched.
    token: OnceCell<String>,
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const IMAGES: Phase = phase("images", 120, images::build);
const NODE: Phase = phase("node", 120, install::node);
const CRDS: Phase = phase("crds", 30, install::custom_resources);
const CHART: Phase = phase("chart", 120, install::chart);
const UNINSTALL: Phase = phase("uninstall", 150, install::uninstall);
const UPGRADE: Phase = phase("upgrade", 700, upgrade::follow_the_guide);
const OLD_BACKUP: Phase = phase("old-backup", 300, volume_backup::restore);
const OPS_START: Phase = phase("ops-start", 300, operations::start);
const OPS_STOP: Phase = phase("ops-stop", 150, operations::stop);

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn mesh() {
    let phases = [
        IMAGES,
        NODE,
        phase("sample", 60, install::sample).full_only(),
        CRDS,
        phase("chart", 120, |it| install::chart_with(it, &["--set", "gateways.enabled=true"])),
        phase("datacenter", 120, install::datacenter),
        phase("spread", 30, install::servers_spread_across_nodes),
        phase("rules", 30, operations::cel_rules_hold),
        phase("authors", 90, teams::authors::datacenter_has_only_its_authors_rights),
        phase("helm-test", 90, operations::helm_test_passes),
        phase("workloads", 90, workloads::become_ready),
        phase("catalog", 60, workloads::appear_in_the_catalog),
        phase("network-policy", 90, network_policy::forbidden_connection_is_dropped),
        phase("force-replace", 120, forced_upgrade::rejects_no_pod_for_more_than_a_second),
        phase("sync", 120, catalog_sync::works_in_both_directions).full_only(),
        phase("call", 60, mesh::a_call_needs_an_intention),
        phase("identity", 60, mesh::certificates_carry_the_right_identities),
        phase("rejection", 90, mesh::unauthorized_peers_are_rejected),
        phase("deny", 90, mesh::a_deny_stops_calls_within_a_second),
        phase("capture", 60, mesh::traffic_is_encrypted),
        phase("synonyms", 60, workloads::consul_annotations_work).full_only(),
        phase("admission", 60, workloads::invalid_pods_are_rejected),
        phase("restart", 90, install::no_pod_is_refused_while_the_operator_restarts).full_only(),
        phase("update", 150, install::servers_are_replaced_one_by_one).full_only(),
        phase("login", 90, login::only_valid_tokens_log_in),
        phase("auth-method", 60, login::auth_method_accepts_service_accounts).full_only(),
        phase("leader", 150, faults::no_acknowledged_write_is_lost_with_the_leader),
        phase("deletion", 150, faults::deleted_pod_is_deregistered).full_only(),
        phase("fleet", 240, fleet::deploy),
        phase("addresses", 120, transparent::every_kind_of_address_reaches_the_mesh),
        phase("permissive", 90, transparent::plain_access_needs_permissive_mode),
        phase("readiness", 90, lifecycle::unready_pod_gets_no_traffic),
        phase("jobs", 120, lifecycle::jobs_and_quotas_work).full_only(),
        phase("rolling", 240, lifecycle::rolling_updates_lose_no_request),
        phase("last-pod", 240, lifecycle::failover_from_the_last_pod_loses_no_request),
        phase("short-grace", 240, lifecycle::short_grace_period_loses_no_request).full_only(),
        phase("routing", 120, routing::resources_split_retry_and_authorize),
        phase("classic-gateways", 420, classic_gateways::consul_manifests_run_unchanged).full_only(),
        phase("cni", 150, transparent::pod_without_rules_does_not_start),
        phase("sidecar-0.1.0", 150, |it| old_sidecar::talks_with_new_ones(it, V0_1_0)).needs(V0_1_0),
        phase("sidecar-0.2.0", 150, |it| old_sidecar::talks_with_new_ones(it, V0_2_0)).needs(V0_2_0),
        phase("sidecar-0.3.0", 150, |it| old_sidecar::talks_with_new_ones(it, V0_3_0)).needs(V0_3_0),
        phase("sidecar-0.4.0", 150, |fixture| old_sidecar::talks_with_new_ones(fixture, V0_4_0)).needs(V0_4_0),
        phase("sidecar-0.5.0", 150, |fixture| old_sidecar::talks_with_new_ones(fixture, V0_5_0)).needs(V0_5_0),
        phase("sidecar-0.6.0", 150, |fixture| old_sidecar::talks_with_new_ones(fixture, V0_6_0)).needs(V0_6_0),
        phase("node-loss", 240, faults::datacenter_survives_node_loss).needs_three_nodes(),
        phase("outage", 420, faults::traffic_outlives_the_control_plane).full_only(),
        UNINSTALL,
    ];
    suite::run("mesh", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn tutorial() {
    let phases = [
        IMAGES,
        NODE,
        phase("benchmark", 400, shop::benchmark).only_when_named(),
        phase("pod-stops", 600, pod_stops::benchmark).only_when_named(),
        phase("tutorial", 480, tutorial::commands_print_the_documented_output),
        phase("traffic", 60, observation::stat_and_ui_count_the_calls),
        phase("values", 90, tutorial::upgrade_without_create_is_rejected),
        phase("gateway", 360, gateway::changes_fail_no_request).full_only(),
        phase("host-gateway", 300, host_gateway::reports_what_keeps_it_from_serving),
        phase("shop", 90, shop::is_encrypted_and_follows_intentions),
        phase("tenant", 120, observation::tenant_sees_and_taps_only_its_namespace).full_only(),
        phase("audit", 360, observation::suggested_intentions_end_audit_mode_without_a_failed_call).full_only(),
        phase("applications", 150, applications::selection),
        // The default run meets each of these features once. Their own suites run under `--full`.
        phase("team", 120, teams::member::opens_only_its_own_service),
        phase("node-agents", 300, migration::node_agents::register_a_service),
        phase("peer", 480, peering::neighbours::call_crosses_the_mesh_gateway),
        phase("issuer", 480, platforms::mesh_issuers::signed_request_reaches_the_sidecars),
        phase("backup", 300, volume_backup::undoes_a_later_write),
        phase("conformance", 1200, conformance::selection_passes).full_only(),
    ];
    suite::run("tutorial", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn defaults() {
    let phases = [
        IMAGES,
        NODE,
        phase("released", 600, defaults::released::stored_datacenters_survive_every_operation),
        phase("revision", 900, defaults::released::servers_keep_their_revision),
        CRDS,
        phase("kubectl", 300, defaults::install_with_kubectl),
        phase("label", 240, defaults::label_gives_mtls_and_default_deny),
        phase("join", 480, defaults::join::shop_reaches_default_deny_without_a_failed_call),
    ];
    suite::run("defaults", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn reports() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        phase("chart", 120, reports::chart),
        phase("start", 300, reports::start),
        phase("plain-text", 60, reports::datacenter_without_a_profile_reports_plain_text),
        phase("seeds", 5400, reports::agree_with_real_calls),
        phase("released", 5400, reports::agree_beside_released_sidecars).needs(V0_5_0),
    ];
    suite::run("reports", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn ports() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        phase("chart", 120, twin::chart),
        phase("application-image", 800, sidecars::load_application_image),
        phase("start", 600, ports::start),
        phase("grpc", 120, ports::grpc_calls_spread),
        phase("suggestion", 300, ports::observed_ports_become_intentions),
        phase("intentions", 400, ports::each_caller_reaches_only_its_ports),
        phase("outdated-crd", 120, ports::outdated_crd_gains_ports),
        phase("restored-crd", 120, ports::outdated_crd_is_reported),
    ];
    suite::run("ports", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn egress() {
    suite::run("egress", Cluster { nodes: 1, ..CLUSTER }, &egress::PHASES);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn conformance() {
    let phases = [
        IMAGES,
        NODE,
        phase("build", 1800, conformance::build),
        CRDS,
        phase("start", 300, conformance::start),
        phase("reload", 300, conformance::reload).only_when_named(),
        phase("profiles", 2400, conformance::all_profiles_pass),
        phase("injected", 2400, conformance::gateway_profiles_pass_with_injected_backends).full_only(),
    ];
    suite::run("conformance", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn applications() {
    use applications::{clusters, databases, dns, external, nginx, ports, services, tenants, why};
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        phase("start", 240, applications::start),
        phase("postgresql", 300, databases::postgresql_rejects_a_wrong_password),
        phase("mariadb", 300, databases::mariadb_logs_no_aborted_connection),
        phase("etcd", 300, clusters::etcd_gets_a_quorum),
        phase("redis", 300, clusters::redis_cluster_forms),
        phase("ingress", 300, nginx::ingress_loses_no_request_in_a_rollout),
        phase("source-address", 120, nginx::mesh_callers_are_not_local),
        phase("listeners", 120, ports::every_listener_is_reached),
        phase("reserved-ports", 120, ports::sidecar_yields_its_ports_or_the_pod_is_rejected),
        phase("low-port", 120, ports::upstream_listens_below_1024),
        phase("blue-green", 120, services::blue_green_switch_loses_no_request),
        phase("affinity", 180, services::session_affinity_holds),
        phase("node-port", 180, external::strict_node_port_is_reported),
        phase("scrape", 120, external::annotated_metrics_stay_reachable),
        phase("plain-drain", 150, external::permissive_pod_serves_until_the_application_stops),
        phase("name-server", 60, dns::addressed_name_server_answers),
        phase("dns-policy", 120, dns::pod_without_cluster_dns_starts),
        phase("why", 240, why::names_the_true_cause),
        phase("token", 60, tenants::pod_token_writes_no_config_entry),
        phase("no-profile", 300, tenants::datacenter_without_profile_reports_its_limits),
    ];
    suite::run("applications", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn operations() {
    suite::run("operations", CLUSTER, &operations::PHASES);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn backup() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        OPS_START,
        phase("ops-backup", 700, operations::back_up),
        phase("ops-restore", 700, operations::survive_loss_of_namespace),
        OPS_STOP,
    ];
    suite::run("backup", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn disasters() {
    use operations::disasters;
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        OPS_START,
        phase("lost-volumes", 800, disasters::lose_all_volumes),
        phase("server-injection", 300, disasters::servers_get_no_sidecar),
        phase("drill", 600, disasters::drill_disturbs_nothing),
        phase("default-deny", 500, disasters::default_deny_closes_the_mesh),
    ];
    suite::run("disasters", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn teams() {
    let phases = [
        IMAGES,
        NODE,
        phase("start", 400, teams::start),
        phase("roles", 60, teams::roles_cover_only_the_kinds_of_a_member),
        phase("history", 120, teams::history::changes_name_the_user),
        phase("grant", 180, teams::router_leads_to_another_team_only_with_its_grant),
        phase("kv", 180, teams::deleting_the_root_of_kv_fails_no_request),
        phase("machine", 120, teams::machine_is_not_of_the_namespace_that_it_is_named_like),
        phase("views", 240, teams::views::team_sees_only_its_namespace),
        phase("budgets", 590, teams::budgets::proxies_stay_within_their_memory_limits),
        phase("object-history", 300, teams::history::changes_of_other_objects_name_the_user),
    ];
    suite::run("teams", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn silence() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        OPS_START,
        phase("blocked-pod", 900, operations::silence::only_instance_is_blocked),
        phase("blocked-all", 900, operations::silence::all_pods_are_blocked),
    ];
    suite::run("silence", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn federation() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        phase("fed-start", 400, federation::start),
        phase("fed-calls", 240, federation::calls_cross_datacenters),
        phase("fed-failover", 240, federation::resolver_fails_over),
        phase("fed-machine", 300, federation::machine_joins),
        phase("fed-outage", 500, federation::secondary_outlives_the_primary),
        phase("fed-rotate", 700, federation::keys_rotate_everywhere),
        phase("fed-restore", 1200, federation::primary_is_restored),
        phase("fed-balancer", 500, federation::servers_advertise_load_balancers),
        phase("fed-stop", 300, federation::stop),
    ];
    suite::run("federation", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn issuers() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        phase("datacenter", 120, install::datacenter),
        phase("authors", 90, teams::authors::datacenter_has_only_its_authors_rights),
        phase("workloads", 90, workloads::become_ready),
        phase("catalog", 60, workloads::appear_in_the_catalog),
        phase("call", 60, mesh::a_call_needs_an_intention),
        phase("cert-manager", 1500, platforms::mesh_issuers::cert_manager_signs),
        phase("approval", 1000, platforms::mesh_issuers::cert_manager_waits_for_approval),
        phase("vault", 800, platforms::mesh_issuers::vault_signs_after_a_kubernetes_login),
    ];
    suite::run("issuers", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn ipv6() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        CHART,
        phase("cert-manager", 1200, platforms::cert_manager::issues_the_server_certificate),
        phase("addresses", 300, platforms::families::every_address_is_in_the_mesh),
        phase("rollout", 200, platforms::families::rollout_loses_no_call),
    ];
    suite::run("ipv6", Cluster { families: "6", ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn dual_stack() {
    let phases = [
        IMAGES,
        NODE,
        phase("multus", 1000, platforms::multus::install),
        CRDS,
        phase("chart", 120, |it| install::chart_with(it, &["--set", "cni.multus=true"])),
        phase("datacenter", 120, install::datacenter),
        phase("addresses", 300, platforms::families::every_address_is_in_the_mesh),
        phase("unchained", 30, platforms::multus::plugin_is_not_chained),
        phase("rollout", 200, platforms::families::rollout_loses_no_call),
    ];
    suite::run("dual_stack", Cluster { families: "4 6", ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn peering() {
    suite::run("peering", Cluster { nodes: 1, ..CLUSTER }, &[IMAGES, NODE, phase("peer", 1500, peering::two_clusters)]);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn wan_gateways() {
    let phases = [IMAGES, NODE, phase("federate", 1500, federation::through_gateways)];
    suite::run("wan_gateways", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn migration() {
    let phases = [
        IMAGES,
        NODE,
        phase("move", 700, migration::guide::shop_moves),
        phase("verdicts", 900, migration::verdicts::hold_in_the_cluster),
        phase("zones", 300, migration::calls_stay_in_their_zone).needs_three_nodes(),
        phase("agents", 700, migration::node_agents::serve_their_nodes),
    ];
    suite::run("migration", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn adopt() {
    let phases = [
        IMAGES,
        NODE,
        phase("consul-image", 300, adopt::setup::build_image),
        phase("memory", 900, adopt::harm::consul_survives_within_its_memory_limit),
        phase("override", 600, adopt::harm::overridden_fence_restarts_nothing),
        phase("guide", 1200, adopt::guide_moves_vault_with_acls),
        phase("late-locks", 1200, adopt::locks::late_locks_are_waited_for),
        phase("undo-lock", 900, adopt::locks::undo_waits_for_a_late_lock),
        phase("deregistration", 900, adopt::deregistration::deregistered_services_stay_away),
        phase("undo", 2400, adopt::undo_follows_every_step),
        phase("continue", 900, adopt::command_continues_after_every_step),
        phase("size", 900, adopt::hundred_thousand_keys_move),
    ];
    suite::run("adopt", CLUSTER, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn short_adoption() {
    let phases = [
        IMAGES,
        NODE,
        phase("consul-image", 300, adopt::setup::build_image),
        phase("guide", 900, adopt::twin::stand_in_moves),
    ];
    suite::run("short_adoption", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root, a cluster and HashiCorp's chart: see tests/kubernetes/README.md"]
fn chart_twin() {
    let phases = [
        phase("seeds", 14_400, adopt::twin::no_client_notices),
        phase("size", 900, adopt::twin::hundred_thousand_keys_move),
    ];
    run_with_consul_chart("chart_twin", &phases);
}

#[test]
#[ignore = "needs root, a cluster, HashiCorp's chart and the binary of release 0.5.0: see tests/kubernetes/README.md"]
fn released_chart_twin() {
    run_with_consul_chart(
        "released_chart_twin",
        &[phase("seeds", 14_400, adopt::twin::finds_the_faults_of_the_release)],
    );
}

fn run_with_consul_chart(name: &str, phases: &[suite::Phase]) {
    if std::env::var_os(adopt::twin::VARIABLE).is_none() {
        return lictor_tests::skip::test_not_run(&format!("{} names no chart of Consul", adopt::twin::VARIABLE));
    }

    let start = [IMAGES, NODE, phase("consul-images", 400, adopt::twin::load_images)];
    suite::run(name, Cluster { nodes: 1, ..CLUSTER }, &[&start, phases].concat());
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.1.0: see tests/kubernetes/README.md"]
fn upgrade_0_1_0() {
    let phases = [
        IMAGES,
        NODE,
        phase("release", 400, upgrade::install_0_1_0),
        phase("upgrade", 700, upgrade::from_0_1_0),
        UNINSTALL,
    ];
    // Release 0.1.0 works with no other DNS domain.
    suite::run("upgrade_0_1_0", Cluster { domain: "cluster.local", ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.6.0: see tests/kubernetes/README.md"]
fn upgrade_0_6_0() {
    let install = phase("release", 500, |fixture| upgrade::install(fixture, V0_6_0));
    suite::run("upgrade_0_6_0", CLUSTER, &[IMAGES, NODE, install, UPGRADE, OLD_BACKUP, UNINSTALL]);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.5.0: see tests/kubernetes/README.md"]
fn pruning() {
    let phases = [
        IMAGES,
        NODE,
        phase("argo", 2400, pruning::argo::install),
        phase("health", 600, gitops::argo_shows_every_condition),
        phase("control", 600, pruning::release_loses_its_keys_and_volume),
        phase("upgraded", 600, pruning::upgrade_protects_an_existing_datacenter),
        phase("label", 600, |fixture| pruning::new_datacenter_survives(fixture, "label")),
        phase("annotation", 600, |fixture| pruning::new_datacenter_survives(fixture, "annotation")),
        phase("definitions", 600, pruning::definitions_and_the_charts_datacenter_stay),
    ];
    suite::run("pruning", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn twin() {
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        phase("chart", 120, twin::chart),
        phase("start", 400, twin::start),
        phase("helm-wait", 300, gitops::helm_waits_for_a_datacenter_that_says_why_it_cannot_start).full_only(),
        phase("last-pod", 150, twin::last_pod::gets_calls_until_it_exits),
        phase("seeds", 10_800, twin::mesh_does_as_well),
        phase("sockets-start", 300, sockets::start),
        phase("sockets", 3600, sockets::both_ends_observe_the_same),
    ];
    suite::run("twin", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn network() {
    use applications::{network, notices};
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        phase("chart", 120, twin::chart),
        phase("enforcer", 2100, sockets::enforcer::start_kube_router),
        phase("sockets-start", 300, sockets::start),
        phase("sockets", 3600, sockets::both_ends_observe_the_same),
        phase("price", 900, sockets::price::measure).only_when_named(),
        phase("start", 240, network::start),
        phase("policies", 400, network::databases_serve_behind_their_policies),
        phase("sentinel", 400, network::sentinel_fails_over),
        phase("job", 240, network::job_waits_for_its_database),
        phase("notices", 400, notices::each_has_its_fix),
        phase("names", 200, network::names_resolve_during_an_upgrade),
    ];
    suite::run("network", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.6.0: see tests/kubernetes/README.md"]
fn released_network() {
    let phases = [
        IMAGES,
        NODE,
        phase("enforcer", 2100, sockets::enforcer::start_kube_router),
        phase("start", 600, sockets::released::start),
        phase("seeds", 3600, sockets::released::twin_finds_its_faults),
        phase("upgrade", 1200, sockets::released::works_beside_new_sidecars),
    ];
    suite::run("released_network", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn sidecars() {
    use sidecars::{faults, upgrade};
    let phases = [
        IMAGES,
        NODE,
        CRDS,
        phase("chart", 120, twin::chart),
        phase("next-image", 800, sidecars::load_images),
        phase("start", 600, sidecars::start),
        phase("upgrade", 1200, upgrade::twenty_pods_lose_nothing),
        phase("bad-images", 900, upgrade::bad_image_stops_at_the_first_pod),
        phase("single", 300, upgrade::only_replica_needs_consent),
        phase("hang", 180, faults::hung_sidecar_restarts_before_its_application),
        phase("starved", 180, faults::starved_node_restarts_nothing),
        phase("outage", 700, faults::crash_without_servers_changes_no_verdict),
        phase("drain", 60, faults::node_drain_needs_no_further_flag),
    ];
    suite::run("sidecars", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.5.0: see tests/kubernetes/README.md"]
fn released_twin() {
    let phases = [
        IMAGES,
        NODE,
        phase("chart", 300, twin::released_chart),
        phase("start", 400, twin::start),
        phase("seeds", 10_800, twin::finds_the_faults_of_the_release),
    ];
    suite::run("released_twin", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn flagger() {
    use operations::flagger;
    let phases = [
        IMAGES,
        NODE,
        phase("build", 2400, flagger::install),
        phase("start", 400, flagger::start),
        phase("guide", 600, flagger::promotes_a_good_version_and_rolls_back_a_bad_one),
    ];
    suite::run("flagger", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn containers() {
    let phases = [IMAGES, NODE, phase("page", 900, containers::page_and_usual_commands_work)];
    suite::run("containers", Cluster { nodes: 1, ..CLUSTER }, &phases);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn soak() {
    suite::run("soak", Cluster { nodes: 1, ..CLUSTER }, &soak::PHASES);
}

#[test]
#[ignore = "needs root and a cluster: see tests/kubernetes/README.md"]
fn api_server() {
    suite::run("api_server", Cluster { nodes: 1, ..CLUSTER }, &api_server::PHASES);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.6.0: see tests/kubernetes/README.md"]
fn released_api_server() {
    suite::run("released_api_server", Cluster { nodes: 1, ..CLUSTER }, &api_server::RELEASED_PHASES);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.6.0: see tests/kubernetes/README.md"]
fn helm_3() {
    suite::run("helm_3", Cluster { nodes: 1, ..CLUSTER }, &helm::PHASES_3);
}

#[test]
#[ignore = "needs root, a cluster and the binary of release 0.6.0: see tests/kubernetes/README.md"]
fn helm_4() {
    suite::run("helm_4", Cluster { nodes: 1, ..CLUSTER }, &helm::PHASES_4);
}
