//! What the operator costs while nothing changes.

use std::fs;

use serde_json::{Value, json};

use super::{Datacenter, NAME, expect};
use crate::{
    Fixture,
    harness::{Harness, Outcome, Pod, parse},
    install::OPERATOR_SELECTOR,
    manifests::SYSTEM,
    seconds,
};

/// Limit of a replica's private memory.
const MEMORY_MAX_BYTES: u64 = 30_000_000;

/// By the audit log, reconciles of a settled datacenter write nothing in its namespace.
pub(crate) fn writes_nothing_and_stays_small(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    Datacenter(harness).settle()?;
    // The reconcile that settled it may still be publishing Events.
    reconciles(harness, 1)?;
    let requests = reconciles(harness, 3)?;
    let is_write = |entry: &&Value| {
        let is_read = ["get", "list", "watch"].iter().any(|verb| entry["verb"] == *verb);
        !is_read && !entry["requestURI"].as_str().unwrap_or_default().contains("dryRun")
    };
    let writes: Value = requests.iter().filter(is_write).map(|it| json!([it["verb"], it["requestURI"]])).collect();
    expect("the list of writes", &writes, json!([]))?;

    let replicas = harness.kubectl_json(&["get", "pods", "-n", SYSTEM, "-l", OPERATOR_SELECTOR])?;
    let replicas = replicas["items"].as_array().filter(|items| !items.is_empty()).ok_or("no operator runs")?;
    for replica in replicas {
        let pod = Pod::read(replica)?;
        let process = harness.process(&pod)?;
        let status = harness.run_on(&process.node, seconds(10), &["cat", &format!("/proc/{}/status", process.pid)])?;
        let (private, resident) = (kibibytes(&status, "RssAnon:")?, kibibytes(&status, "VmRSS:")?);
        harness.log(&format!("summary: idle {}: RssAnon {private} KiB, RSS {resident} KiB", pod.name));
        if private * 1024 > MEMORY_MAX_BYTES {
            return Err(format!("{} has {private} KiB of private memory; the limit is 30 MB", pod.name));
        }
    }
    Ok(())
}

/// Waits until `count` further reconciles have begun, and returns the operator's requests in the namespace meanwhile.
fn reconciles(harness: &Harness, count: usize) -> Outcome<Vec<Value>> {
    let path = harness.scratch("../log/audit.log")?;
    let read = || fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()));
    let before = read()?.len();
    harness.eventually(&format!("{count} reconciles"), seconds(120), || {
        // They are 15 s apart, and the log is large.
        std::thread::sleep(seconds(1));
        let log = read()?;
        let entries = log.get(before..).unwrap_or_default().lines().filter_map(|line| parse(line).ok());
        let entries: Vec<Value> = entries.filter(|entry| entry["objectRef"]["namespace"] == NAME).collect();
        let begins = |entry: &&Value| entry["verb"] == "get" && entry["objectRef"]["resource"] == "statefulsets";
        let begun = entries.iter().filter(begins).count();
        if begun >= count { Ok(entries) } else { Err(format!("{begun} have begun")) }
    })
}

fn kibibytes(status: &str, field: &str) -> Outcome<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB")?.parse().ok());
    value.ok_or_else(|| format!("no {field} in {status}"))
}
