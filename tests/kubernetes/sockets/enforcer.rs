//! The program that enforces NetworkPolicies: the cluster's own, which ignores egress, or kube-router.

use std::sync::atomic::{AtomicU16, Ordering};

use serde_json::json;

use super::policies::policy;
use crate::{
    Fixture,
    go_program::GoProgram,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome},
    seconds,
};

/// kube-network-policies would need the kernel's `nft_queue`.
const KUBE_ROUTER: GoProgram = GoProgram {
    name: "kube-router",
    module: "github.com/cloudnativelabs/kube-router/v2",
    version: "v2.12.1",
    package: "./cmd/kube-router",
};
/// The release of Go that its module requires.
const GO_TOOLCHAIN: &str = "go1.27.3";

/// A port on which nothing listens, and which no earlier rule has named.
static NEXT_MARKER: AtomicU16 = AtomicU16::new(31_000);

/// Replaces the cluster's own enforcer with kube-router's firewall, which ends with the node.
pub(crate) fn start_kube_router(Fixture { harness, .. }: &Fixture) -> Outcome {
    KUBE_ROUTER.build_with(&[("GOTOOLCHAIN", GO_TOOLCHAIN)])?;
    harness.script(seconds(20), &["kill", "network-policy"])?;

    let flags = format!(
        "--run-firewall --run-router=false --run-service-proxy=false --enable-cni=false --health-port=0 \
         --hostname-override={CONTROL_PLANE_NODE} --service-cluster-ip-range=10.96.0.0/16 --kubeconfig=$KUBECONFIG"
    );
    let log = harness.write("kube-router.log", "")?;
    harness.run(seconds(10), &["sh", "-c", &format!("setsid {} {flags} >{log} 2>&1 &", KUBE_ROUTER.binary())])?;

    wait_for_rule(harness, "KUBE-ROUTER-FORWARD")
}

/// Waits until the enforcer has applied every earlier change. It isolates the pod `app` for that.
pub(crate) fn wait_until_current(harness: &Harness, namespace: &str, app: &str) -> Outcome {
    let port = NEXT_MARKER.fetch_add(1, Ordering::Relaxed);
    let spec = json!({"podSelector": {"matchLabels": {"app": app}}, "ingress": [{"ports": [{"port": port}]}]});
    let file = harness.write(&format!("{namespace}-marker.json"), &policy(namespace, "marker", spec).to_string())?;
    harness.kubectl(&["apply", "-f", &file])?;

    wait_for_rule(harness, &format!("dport {port}"))
}

fn wait_for_rule(harness: &Harness, text: &str) -> Outcome {
    harness.eventually(&format!("a rule with {text:?}"), seconds(60), || {
        let list = "nft list table inet network_policy 2>&1; iptables-save -t filter";
        let rules = harness.run(seconds(10), &["sh", "-c", list])?;
        if rules.contains(text) { Ok(()) } else { Err("there is none".to_owned()) }
    })
}
