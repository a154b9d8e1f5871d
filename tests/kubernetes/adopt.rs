//! `kubectl lictor adopt` moves Debian's real Consul, with three servers and node agents, while clients use it.

mod clients;
pub(crate) mod deregistration;
pub(crate) mod harm;
pub(crate) mod locks;
pub(crate) mod setup;
pub(crate) mod twin;
mod vault;

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{Harness, Outcome},
    seconds,
};
use clients::Clients;
use setup::{Addresses, Guide, shell};
use vault::Vault;

const ADOPT: &str = "kubectl-lictor adopt -n consul";
/// What the command prints as each step begins, which is after the one before.
const STEPS: [&str; 6] = [
    "rehearsing",
    "fencing Consul",
    "importing the snapshot",
    "for the old locks",
    "switching the Services",
    "registering the agents",
];
/// From this step on, Consul may be fenced.
const FIRST_FENCED: usize = 1;
/// From this step on, clients may write to Lictor.
const FIRST_SWITCHED: usize = 4;
const KEYS: usize = 100_000;
/// Consul 1.8 takes 64 operations in a transaction, and curl 100 kB in a line of its configuration.
const BATCH: usize = 32;

/// The guide, with ACLs and Vault, up to the removal of Consul.
pub(crate) fn guide_moves_vault_with_acls(Fixture { harness, .. }: &Fixture) -> Outcome {
    let guide = Guide::current(harness)?;
    let addresses = setup::install(harness, true)?;
    let vault = Vault::start(harness, &addresses)?;
    let clients = Clients::start(harness, &addresses, "acls", true)?;
    let volumes = || harness.kubectl(&["get", "pvc", "-n", "consul", "-l", "app=consul", "-o=name"]);
    let volumes_before = volumes()?;

    let plan = shell(harness, &guide.plan)?;
    harness.log(&plan);
    for expected in ["3 servers", "ACLs on", "default/acls", "Left out: ", "waits 31 s", "Add --yes"] {
        if !plan.contains(expected) {
            return Err(format!("the plan lacks {expected:?}"));
        }
    }
    stops_for_a_controller(harness)?;
    stops_for_a_network_policy(harness)?;

    let acquisitions = clients.acquisitions()?;
    harness.log(&shell(harness, &guide.adopt)?);
    is_served_by_lictor(harness, &addresses, &clients)?;
    clients.never_shared_the_lock(acquisitions)?;
    vault.serves_its_secrets()?;
    if setup::call(harness, &addresses.ui, "", "PUT /v1/kv/anonymous", "").is_ok() {
        return Err("a request without a token may write".to_owned());
    }

    shell(harness, &guide.remove)?;
    is_served_by_lictor(harness, &addresses, &clients)?;
    vault.serves_its_secrets()?;
    match volumes()? {
        left if left == volumes_before && left.lines().count() == 3 => Ok(()),
        left => Err(format!("Consul's volumes were {volumes_before}, and are {left}")),
    }
}

/// Without ACLs. The command is killed after each step, and each time undone.
pub(crate) fn undo_follows_every_step(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;
    stops_for_an_intention(harness)?;

    for (number, step) in STEPS.iter().enumerate() {
        let run = format!("undo-{number}");
        let clients = Clients::start(harness, &addresses, &run, true)?;
        let before = clients.acknowledged()?;
        kill_at(harness, &format!("{ADOPT} --yes --replace"), step)?;

        let output = shell(harness, &format!("{ADOPT} --undo --yes"))?;
        harness.log(&output);
        clients.are_served()?;
        if is_lictor(harness, &addresses)? {
            return Err("Lictor still serves".to_owned());
        }

        if number < FIRST_SWITCHED {
            clients.have_lost_no_write()?;
        } else if !clients.missing(&before)?.is_empty() || !output.contains("Going back loses") {
            return Err(format!("it has lost {:?}, or listed nothing", clients.missing(&before)?));
        }
        clients.never_shared_the_lock(0)?;
        // Consul's restart ends a session only at times, so the check above does not show the wait.
        if number >= FIRST_FENCED && !output.contains("for the old locks") {
            return Err("it has not waited for the locks".to_owned());
        }

        drop(clients);
        reset(harness, &addresses)?;
    }
    Ok(())
}

/// Without ACLs, on the installation of the phase before. The command is killed after each step, and continues.
pub(crate) fn command_continues_after_every_step(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = Addresses::find(harness)?;
    let vault = Vault::start(harness, &addresses)?;
    let clients = Clients::start(harness, &addresses, "continue", true)?;
    let acquisitions = clients.acquisitions()?;

    for step in STEPS {
        kill_at(harness, &format!("{ADOPT} --yes --replace"), step)?;
    }
    harness.log(&shell(harness, &format!("{ADOPT} --yes"))?);
    is_served_by_lictor(harness, &addresses, &clients)?;
    clients.never_shared_the_lock(acquisitions)?;
    vault.serves_its_secrets()?;

    addresses.call(harness, "PUT /v1/kv/a-later-key", "")?;
    let listed = shell(harness, &format!("{ADOPT} --undo"))?;
    if !listed.contains("key a-later-key was created") || !is_lictor(harness, &addresses)? {
        return Err(format!("--undo without --yes should only list the lost writes: {listed}"));
    }
    Ok(())
}

/// Reports the interruption, and sets no limit on it: that depends on the build and the machine.
pub(crate) fn hundred_thousand_keys_move(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;

    write_keys(harness, &addresses.transactions(), KEYS, 102)?;

    let clients = Clients::start(harness, &addresses, "size", false)?;
    let output = shell(harness, &format!("{ADOPT} --yes"))?;
    harness.log(&output);
    is_served_by_lictor(harness, &addresses, &clients)?;

    let stored = addresses.call(harness, "GET /v1/kv/bulk/?keys", "")?.matches("\"bulk/").count();
    if stored != KEYS {
        return Err(format!("Lictor has {stored} of {KEYS} keys"));
    }

    let [service, agent, name] = clients.interruptions()?;
    harness.log(&format!(
        "summary: with {KEYS} keys, writes stopped for {service:.1} s at a ClusterIP, {agent:.1} s at a node's agent \
         and {name:.1} s at the headless name"
    ));
    Ok(())
}

/// Writes `count` keys under `bulk/`. `bytes` is rounded down to a multiple of three.
/// `target` is curl's configuration for `/v1/txn`.
fn write_keys(harness: &Harness, target: &str, count: usize, bytes: usize) -> Outcome {
    if count == 0 {
        return Ok(());
    }

    let value = "eHh4".repeat(bytes / 3);
    let request = |batch: usize| {
        let set = |number| json!({"KV": {"Verb": "set", "Key": format!("bulk/{batch}/{number}"), "Value": value}});
        let body = Value::from_iter((0..BATCH).map(set)).to_string();
        format!("{target}request = PUT\nfail\noutput = /dev/null\ndata = {body}\n")
    };

    let requests = harness.write("bulk.curl", &Vec::from_iter((0..count / BATCH).map(request)).join("next\n"))?;
    harness.run(seconds(300), &["curl", "-sS", "--fail-early", "-K", &requests]).map(drop)
}

pub(crate) fn kill_at(harness: &Harness, command: &str, step: &str) -> Outcome {
    let script = format!(
        ": >adopt.log; {command} >>adopt.log 2>&1 &
         until grep -q '{step}' adopt.log; do kill -0 $! || {{ cat adopt.log; exit 1; }}; sleep 0.1; done
         kill -9 $!; cat adopt.log"
    );
    shell(harness, &script).map(|output| harness.log(&format!("killed after:\n{output}")))
}

fn is_lictor(harness: &Harness, addresses: &Addresses) -> Outcome<bool> {
    Ok(addresses.call(harness, "GET /v1/catalog/service/consul", "")?.contains("dc1-server-"))
}

fn is_served_by_lictor(harness: &Harness, addresses: &Addresses, clients: &Clients<'_>) -> Outcome {
    clients.are_served()?;
    if !is_lictor(harness, addresses)? {
        return Err("Consul still serves".to_owned());
    }

    // Only a check that runs again would fail without its port.
    let checks = setup::call(harness, setup::NODE_AGENT, addresses.token, "GET /v1/agent/checks", "")?;
    if !checks.contains("TCP connect 10.240.0.1:53") {
        return Err(format!("the node's agent does not run the check: {checks}"));
    }
    clients.have_lost_no_write()
}

/// Replaces Consul's pods, so that the kubelet does not delay their next restart, and wakes the datacenter.
fn reset(harness: &Harness, addresses: &Addresses) -> Outcome {
    shell(harness, r#"kubectl patch -n consul consuldatacenter dc1 --type merge -p '{"spec": {"hibernate": false}}'"#)?;

    let restarts =
        harness.kubectl(&["get", "pods", "-n", "consul", "-l", "app=consul", "-o=jsonpath={..restartCount}"])?;
    if restarts.split_whitespace().any(|count| count != "0") {
        setup::replace_pods(harness, addresses)?;
    }
    shell(harness, "kubectl wait -n consul --for=condition=Ready consuldatacenter/dc1 --timeout=3m")?;

    setup::wait_for_consul(harness, addresses)?;
    // An agent is a member before its readiness probe has passed, and the plan stops for a pod that is not ready.
    harness.eventually("Consul's pods to be ready", seconds(120), || {
        let pods = harness.kubectl(&["get", "pods", "-n", "consul", "-l", "app=consul", "-o=jsonpath={..ready}"])?;
        if pods.split_whitespace().eq(vec!["true"; 3 + harness.nodes()]) { Ok(()) } else { Err(pods) }
    })?;

    // The contenders of the run before have left their session.
    addresses.call(harness, "DELETE /v1/kv/leader", "").map(drop)
}

fn stops_for_an_intention(harness: &Harness) -> Outcome {
    shell(harness, "kubectl-lictor run -n consul -- intention create -deny web db")?;
    crate::plugin::check(harness, "adopt -n consul --yes", 2, "service-intentions for db")?;
    shell(harness, "kubectl-lictor run -n consul -- intention delete web db").map(drop)
}

fn stops_for_a_network_policy(harness: &Harness) -> Outcome {
    harness.apply(&json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "store", "namespace": "consul"},
        "spec": {"podSelector": {"matchLabels": {"app": "consul"}}, "ingress": [{}]},
    }))?;

    crate::plugin::check(harness, "adopt -n consul --yes", 2, "select Consul's pods and not Lictor's (consul/store)")?;
    harness.kubectl(&["delete", "-n", "consul", "networkpolicy/store"]).map(drop)
}

/// An object of Flux and one of Argo CD that own the release, without their controllers.
fn stops_for_a_controller(harness: &Harness) -> Outcome {
    let flux = (
        "helm.toolkit.fluxcd.io",
        "HelmRelease",
        json!({"suspend": true}),
        "flux suspend helmrelease -n consul consul",
    );
    let argo = ("argoproj.io", "Application", json!({"syncPolicy": null}), "argocd app set consul");
    let labels = ["helm.toolkit.fluxcd.io/name=consul", "helm.toolkit.fluxcd.io/namespace=consul"];
    harness.kubectl(&[&["label", "-n", "consul", "statefulset/consul-server"][..], &labels].concat())?;

    for (group, kind, suspended, advice) in [flux, argo] {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = format!("{plural}.{group}");
        harness.apply(&json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": definition},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
        }))?;
        harness.wait_for_definition(&definition)?;
        harness.apply(&json!({
            "apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": "consul", "namespace": "consul"},
            "spec": {"syncPolicy": {"automated": {}}},
            "status": {"resources": [{"kind": "StatefulSet", "name": "consul-server", "namespace": "consul"}]},
        }))?;

        crate::plugin::check(harness, "adopt -n consul --yes", 2, advice)?;
        let patch = json!({"spec": suspended}).to_string();
        harness.kubectl(&["patch", "-n", "consul", &definition, "consul", "--type=merge", "-p", &patch])?;
    }

    crate::plugin::check(harness, "adopt -n consul", 0, "Remove Consul from the Application consul/consul").map(drop)
}
