//! Two clusters with the same pod range peer through their mesh gateways. Both have the services `web` and `api`.

mod guide;
pub(crate) mod neighbours;

use std::cell::OnceCell;

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{Harness, Outcome},
    images,
    install::{self, OPERATOR_SELECTOR, SERVER_SELECTOR},
    link::Link,
    manifests::{self, API, DATACENTER, SYSTEM, TRANSPARENT, Workload, config},
    plugin, seconds,
};

pub(crate) const GATEWAY: &str = "dc1-mesh-gateway";
/// The upstream of `web` to the peer's `api`.
pub(crate) const REMOTE: &str = "http://127.0.0.1:9001/";
const ACCEPTOR: &str = "peeringacceptor/west";
const DIALER: &str = "peeringdialer/east";

pub(crate) fn two_clusters(east: &Fixture) -> Outcome {
    with_twin(east, scenario)
}

/// Starts a second cluster, installs the operator in both, and runs `scenario`.
pub(crate) fn with_twin(east: &Fixture, scenario: fn(&Harness, &Harness) -> Outcome) -> Outcome {
    let mut west = Fixture { harness: east.harness.twin(), token: OnceCell::new() };
    west.harness.script(seconds(30), &["stop"])?;
    west.harness.clear_scratch()?;
    images::build(&west)?;
    install::node(&west)?;
    [east, &west].into_iter().try_for_each(install_operator)?;
    scenario(&east.harness, &west.harness).inspect_err(|_| west.harness.report_failure())
}

fn scenario(east: &Harness, west: &Harness) -> Outcome {
    // The guide adds the mesh gateway.
    let mut datacenter = datacenter();
    datacenter["spec"]["gateways"] = json!({});
    datacenter["spec"]["inject"]["namespaces"] = json!([TRANSPARENT, guide::SHOP]);
    for cluster in [east, west] {
        cluster.apply(&datacenter)?;
    }

    let link = Link::new([east, west])?;
    for (cluster, peer) in [(east, "west"), (west, "east")] {
        deploy(cluster, &format!("api.svc.{peer}.peer:9001"))?;
    }
    require_shared_address(east, west)?;

    guide::commands_print_the_documented_output(east, west, &link)?;
    east.log("followed the guide");

    east.apply(&acceptor())?;
    for (cluster, peer) in [(east, "west"), (west, "east")] {
        let exported = json!({"services": [{"name": "api", "namespace": TRANSPARENT, "consumers": [{"peer": peer}]}]});
        cluster.apply_config([config("ExportedServices", SYSTEM, "default", exported)])?;
    }
    let peer = |kubeconfig: &str| {
        let line = format!("peer east west --kubeconfig {kubeconfig} --timeout 90s");
        plugin::check(east, &line, 1, "confirm with --yes")?;
        plugin::check_within(east, seconds(200), &format!("{line} --yes"), 0, "are peers").map(drop)
    };
    link.with_contexts(["east", "west"], peer)?;
    east.log("peered");
    intentions_name_the_peer(east, west)?;
    reaches(west, &format!("http://api.virtual.{TRANSPARENT}.ns.east.peer.consul/"), east)?;
    reaches(east, &format!("http://{TRANSPARENT}_api.virtual.west.consul/"), west)?;
    east.log("intentions apply");
    resolver_fails_over_and_back(east, west)?;
    east.log("failed over and back");

    // From here on, the calls of `west` pass its own gateway too.
    west.apply_config([config("ProxyDefaults", SYSTEM, "global", json!({"meshGateway": {"mode": "local"}}))])?;
    for cluster in [east, west] {
        cluster.kubectl(&["rollout", "restart", "-n", SYSTEM, &format!("deployment/{GATEWAY}")])?;
    }
    let load = west.start_load("peer", &west.process_of(TRANSPARENT, "web")?, REMOTE, 20, 1)?;
    [east, west].into_iter().try_for_each(|it| it.wait_for_rollouts(SYSTEM, &[&format!("deployment/{GATEWAY}")]))?;
    load.wait_for(west, 300)?;
    load.stop_without_loss(west)?;
    east.log("replaced the gateways under load");

    link.set_cut(true)?;
    fails(west, REMOTE)?;
    has_condition(west, DIALER, "Active", "False")?;
    reaches(west, &local(west), west)?;
    // The peering needs neither its Secrets nor the same operator and servers.
    for cluster in [east, west] {
        cluster.kubectl(&[
            "delete",
            "-n",
            SYSTEM,
            "--ignore-not-found",
            "secret",
            "peering-token",
            "peering-token-east",
        ])?;
    }
    east.kubectl(&["delete", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR, "--wait=false"])?;
    // This waits, because the peer would otherwise reconnect to a server that is about to stop.
    east.delete_stateful_pods(SYSTEM, &["-l", SERVER_SELECTOR], &[])?;
    link.set_cut(false)?;
    has_condition(west, DIALER, "Active", "True")?;
    has_condition(west, DIALER, "Synced", "SecretError")?;
    reaches(west, REMOTE, east)?;
    east.log("recovered from a cut link");

    let why = format!("why -n {TRANSPARENT} deployment/web {REMOTE}");
    plugin::check(west, &why, 0, "which exports it")?;
    east.kubectl(&["delete", "-n", SYSTEM, "exportedservices/default"])?;
    fails(west, REMOTE)?;
    west.eventually("the cause", seconds(20), || plugin::check(west, &why, 1, "exports no such service"))?;
    reaches(east, REMOTE, west)?;
    east.kubectl(&["delete", "-n", SYSTEM, ACCEPTOR])?;
    has_condition(west, DIALER, "Active", "the peer has deleted the peering")?;
    plugin::check(west, "doctor", 1, "PeeringDialer")?;
    fails(east, REMOTE)?;
    link.with_contexts(["east", "west"], peer)?;
    reaches(east, REMOTE, west)
}

fn acceptor() -> Value {
    let spec = json!({"peer": {"secret": {"name": "peering-token", "key": "data", "backend": "kubernetes"}}});
    config("PeeringAcceptor", SYSTEM, "west", spec)
}

fn install_operator(fixture: &Fixture) -> Outcome {
    install::custom_resources(fixture)?;
    install::chart_with(fixture, &["--set", "gateways.enabled=true"])?;
    fixture.harness.apply(&manifests::namespace(TRANSPARENT))
}

pub(crate) fn datacenter() -> Value {
    let mut datacenter = manifests::datacenter();
    datacenter["spec"]["profile"] = "Kubernetes".into();
    datacenter["spec"]["acl"] = json!({"defaultIntention": "deny"});
    datacenter["spec"]["gateways"] = json!({"mesh": {}});
    datacenter
}

pub(crate) fn deploy(cluster: &Harness, upstream: &str) -> Outcome {
    has_condition(cluster, &format!("consuldatacenter/{DATACENTER}"), "Ready", "True")?;
    let annotations = &[("consul.hashicorp.com/connect-service-upstreams", upstream)];
    let workloads = [Workload { annotations, ..Workload::transparent("web", API) }, Workload::transparent("api", API)];
    cluster
        .apply(&manifests::list(workloads.into_iter().flat_map(|it| [it.account(), it.service(), it.deployment(1)])))?;
    cluster.wait_for_rollouts(TRANSPARENT, &["deployment/web", "deployment/api"])
}

pub(crate) fn require_shared_address(east: &Harness, west: &Harness) -> Outcome {
    let ours = east.pod(TRANSPARENT, "api")?.address;
    let theirs = west.kubectl(&["get", "pods", "-A", "-o=jsonpath={.items[*].status.podIP}"])?;
    if theirs.split(' ').any(|address| address == ours) { Ok(()) } else { Err(format!("{ours} is none of {theirs}")) }
}

/// The `api` of `east` is TCP, and that of `west` HTTP.
fn intentions_name_the_peer(east: &Harness, west: &Harness) -> Outcome {
    east.apply_config([config("ServiceDefaults", TRANSPARENT, "api", json!({"protocol": "tcp"}))])?;
    west.apply_config([config("ServiceDefaults", TRANSPARENT, "api", json!({"protocol": "http"}))])?;
    for (server, caller, peer) in [(east, west, "west"), (west, east, "east")] {
        allow(server, &[("web", peer)])?;
        reaches(caller, REMOTE, server)?;
        fails(server, &local(server))?;
        allow(server, &[("web", "")])?;
        reaches(server, &local(server), server)?;
        fails(caller, REMOTE)?;
        allow(server, &[("web", ""), ("*", peer)])?;
        reaches(caller, REMOTE, server)?;
    }
    Ok(())
}

fn resolver_fails_over_and_back(east: &Harness, west: &Harness) -> Outcome {
    let failover = json!({"failover": {"*": {"targets": [{"peer": "east"}]}}});
    west.apply_config([config("ServiceResolver", TRANSPARENT, "api", failover)])?;
    for (replicas, server) in [("--replicas=0", east), ("--replicas=1", west)] {
        west.kubectl(&["scale", "-n", TRANSPARENT, "deployment/api", replicas])?;
        reaches(west, &local(west), server)?;
    }
    west.apply(&manifests::service(TRANSPARENT, "remote", "none", 80, 8080))?;
    let redirect = json!({"redirect": {"service": "api", "peer": "east"}});
    west.apply_config([config("ServiceResolver", TRANSPARENT, "remote", redirect)])?;
    reaches(west, &local(west).replace("api", "remote"), east)
}

pub(crate) fn allow(cluster: &Harness, sources: &[(&str, &str)]) -> Outcome {
    let sources: Value =
        sources.iter().map(|(name, peer)| json!({"name": name, "peer": peer, "action": "allow"})).collect();
    let spec = json!({"destination": {"name": "api"}, "sources": sources});
    cluster.apply_config([config("ServiceIntentions", TRANSPARENT, "api", spec)])
}

pub(crate) fn local(cluster: &Harness) -> String {
    format!("http://api.{TRANSPARENT}.svc.{}/", cluster.domain)
}

pub(crate) fn reaches(caller: &Harness, url: &str, server: &Harness) -> Outcome {
    let web = caller.process_of(TRANSPARENT, "web")?;
    caller.eventually(&format!("a response from {url}"), seconds(60), || {
        let body = caller.get(&web, url, &[])?;
        if body.ends_with(&server.pod(TRANSPARENT, "api")?.name) { Ok(()) } else { Err(body) }
    })
}

pub(crate) fn fails(caller: &Harness, url: &str) -> Outcome {
    let web = caller.process_of(TRANSPARENT, "web")?;
    caller.eventually(&format!("{url} to fail"), seconds(60), || caller.get(&web, url, &[]).map_or(Ok(()), Err))
}

pub(crate) fn has_condition(cluster: &Harness, resource: &str, name: &str, text: &str) -> Outcome {
    let path = format!("-o=jsonpath={{.status.conditions[?(@.type=='{name}')]}}");
    cluster.eventually(&format!("{text:?} in {name} of {resource}"), seconds(150), || {
        let condition = cluster.kubectl(&["get", "-n", SYSTEM, resource, &path])?;
        if condition.contains(text) { Ok(()) } else { Err(condition) }
    })
}
