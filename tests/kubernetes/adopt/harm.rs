//! The plan does not harm the running Consul.
//!
//! The phases share one installation.

use super::setup::{self, Addresses, shell};
use super::{ADOPT, write_keys};
use crate::{
    Fixture,
    harness::{Harness, Outcome, repository},
    plugin, seconds,
};

/// The default limit of HashiCorp's chart, in kB.
const MEMORY_LIMIT: u64 = 200 << 10;

/// 16,000 keys of 2 kB fit the chart's default memory limit, and still do during the plan.
pub(crate) fn consul_survives_within_its_memory_limit(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;
    write_keys(harness, &addresses.transactions(), 16_000, 2_000)?;

    let before = private_memory(harness)?;
    let plan = shell(harness, ADOPT)?;
    let after = private_memory(harness)?;
    harness.log(&format!("summary: Consul's largest server had {before} kB before the plan, and {after} kB after it"));

    if !plan.contains("16000 KVS") || after > MEMORY_LIMIT {
        return Err(format!("a server needs {after} kB after this plan:\n{plan}"));
    }
    addresses.call(harness, "DELETE /v1/kv/bulk?recurse", "").map(drop)
}

/// The `RssAnon` of the largest server, in kB. Go returns memory only slowly, so this still shows a recent peak.
fn private_memory(harness: &Harness) -> Outcome<u64> {
    let script = "for n in 0 1 2; do kubectl exec -n consul consul-server-$n -- /bin/cat /proc/1/status; done";
    let statuses = shell(harness, script)?;

    let sizes =
        statuses.lines().filter_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok());
    sizes.max().ok_or(statuses)
}

/// `extraConfig` sets the address of HTTP, in the directory that Consul reads last.
pub(crate) fn overridden_fence_restarts_nothing(Fixture { harness, .. }: &Fixture) -> Outcome {
    let file = harness.write("extra.json", r#"{"addresses": {"http": "0.0.0.0"}}"#)?;
    upgrade(harness, &format!("--set-file server.extraConfig={file}"))?;
    harness.eventually("the new file", seconds(120), || {
        // A change of a pod makes its kubelet refresh the volumes.
        let script = "kubectl annotate -n consul pod/consul-server-0 --overwrite refresh=$RANDOM
            kubectl exec -n consul consul-server-0 -- /bin/cat /consul/extra-config/extra-from-values.json | grep http";
        shell(harness, script)
    })?;

    let restarts =
        || harness.kubectl(&["get", "pods", "-n", "consul", "-l", "app=consul", "-o=jsonpath={..restartCount}"]);
    let before = restarts()?;
    let cause = "/consul/extra-config/extra-from-values.json sets addresses.http";
    plugin::check_within(harness, seconds(120), "adopt -n consul --yes --timeout 20s", 2, cause)?;

    if restarts()? != before {
        return Err("a container of Consul has restarted".to_owned());
    }
    Addresses::find(harness)?.call(harness, "PUT /v1/kv/served", "").map(drop)
}

fn upgrade(harness: &Harness, flags: &str) -> Outcome {
    let chart = repository().join("tests/kubernetes/adopt/chart");
    shell(harness, &format!("helm upgrade consul {} -n consul --reuse-values {flags}", chart.display())).map(drop)
}
