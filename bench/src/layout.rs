//! Which functions agents run once they have started, as a script that has the linker lay them together (decision 0029).
//!
//! Three servers, a client agent and a sidecar run under callgrind, which misses no function however seldom it runs.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use crate::Common;
use crate::agents::{Cluster, Process, eventually, get};
use crate::connection::{Door, once};
use crate::idle::{start_client, start_sidecar};
use crate::kind::{AGENT_CHECKS, Kind};
use crate::load::fill;

/// All that an agent does by the clock it has done by then: the longest is its comparison with the catalog.
const REST: Duration = Duration::from_secs(125);
/// Requests of each kind.
const REQUESTS: u64 = 200;
const CONNECTIONS: usize = 8;
/// What every agent is asked; a read finds what was written before it.
const KINDS: [Kind; 7] = [
    Kind::Put,
    Kind::Get,
    Kind::GetConsistent,
    Kind::GetStale,
    Kind::Register,
    Kind::Instance { services: 1, prefix: "web" },
    Kind::Health { service: "web", instances: 1 },
];

/// Watches them and prints the script.
pub(crate) fn run(common: &Common) -> anyhow::Result<()> {
    let directory = common.directory()?;
    let lictor = under_callgrind(&common.lictor()?, directory.path())?;
    eprintln!("starting three servers, a client agent and a sidecar");
    let cluster = Cluster::start(&lictor, directory.path())?;
    let clients = [start_client(&lictor, &cluster)?, start_sidecar(&lictor, &cluster)?];
    give_checks(&clients[0], &cluster.servers[0])?;
    clients.iter().chain(&cluster.servers).try_for_each(|process| tell(process, "instrumentation on"))?;
    eprintln!("watching them rest for {REST:?}");
    std::thread::sleep(REST);
    let ran = |processes, dump| functions(processes, directory.path(), dump);
    let at_rest = [("Clients at rest", ran(&clients, 1)?), ("Servers at rest", ran(&cluster.servers, 1)?)];
    eprintln!("watching them work");
    cluster.servers.iter().chain(&clients[..1]).try_for_each(ask)?;
    let at_work = [("Clients at work", ran(&clients, 2)?), ("Servers at work", ran(&cluster.servers, 2)?)];
    println!("/* Written by `lictor-bench layout`: see docs/decisions/0029. */\nSECTIONS {{ .text : {{");
    let mut placed = BTreeSet::new();
    for (title, functions) in at_rest.into_iter().chain(at_work) {
        println!("/* {title} */\n*(");
        functions.difference(&placed).for_each(|function| println!(".text.{function}"));
        println!(")");
        placed.extend(functions);
    }
    println!("*(.text .text.*)\n}} }} INSERT BEFORE .fini;");
    Ok(())
}

/// A program that is `lictor` under callgrind, with the patience for that.
fn under_callgrind(lictor: &Path, directory: &Path) -> anyhow::Result<PathBuf> {
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = agent ] && set -- \"$@\" '-hcl=performance {{ raft_multiplier = 5 }}'\n\
         exec valgrind --tool=callgrind --instr-atstart=no --demangle=no --compress-strings=no --separate-recs=1 \
         '--callgrind-out-file={}/ran-%p' '{}' \"$@\"\n",
        directory.display(),
        lictor.display()
    );
    let path = directory.join("lictor");
    std::fs::write(&path, script)?;
    std::fs::set_permissions(&path, Permissions::from_mode(0o700))?;
    Ok(path)
}

/// Checks of the three kinds that most agents have.
fn give_checks(client: &Process, target: &Process) -> anyhow::Result<()> {
    fill(Door::Http, &client.http(), Kind::AgentInstance, AGENT_CHECKS, 1)?;
    let checks = [("TCP", target.http()), ("HTTP", format!("http://{}/v1/status/leader", target.http()))];
    let checks = checks.map(|(kind, target)| json!({ kind: target, "Interval": "10s" }));
    let service = json!({ "Name": "checked", "Checks": checks }).to_string();
    once(&client.http(), "PUT", "/v1/agent/service/register", service.into_bytes()).map(drop)
}

fn ask(agent: &Process) -> anyhow::Result<()> {
    for kind in KINDS.into_iter().chain([Kind::AgentInstance, Kind::AgentPass]) {
        eventually(kind.name(), || fill(Door::Http, &agent.http(), kind, REQUESTS, CONNECTIONS))?;
    }
    get(&agent.http(), &format!("/v1/kv/bench/0?stale&index={}&wait=100ms", u32::MAX)).map(drop)
}

/// Gives callgrind in this process an order.
fn tell(process: &Process, order: &str) -> anyhow::Result<()> {
    let told = Command::new("vgdb").arg(format!("--pid={}", process.id())).args(order.split(' ')).output();
    let told = told.context("running vgdb, which comes with valgrind")?;
    ensure!(told.status.success(), "{}: {}", process.name, String::from_utf8_lossy(&told.stderr));
    Ok(())
}

/// What these processes ran since their last dump; this one has the number `dump`.
fn functions(processes: &[Process], directory: &Path, dump: u32) -> anyhow::Result<BTreeSet<String>> {
    let mut all = BTreeSet::new();
    for process in processes {
        tell(process, "dump")?;
        let counts = std::fs::read_to_string(directory.join(format!("ran-{}.{dump}", process.id())))?;
        all.extend(counts.lines().filter_map(|line| pattern(line.strip_prefix("fn=")?)));
    }
    Ok(all)
}

/// What finds a function in any build: its symbol without the hash at the end. None for a place without a name.
fn pattern(symbol: &str) -> Option<String> {
    let symbol = symbol.split(".llvm.").next()?;
    if symbol.starts_with("0x") || !symbol.chars().all(|it| it.is_ascii_alphanumeric() || "_$.".contains(it)) {
        return None;
    }
    Some(match symbol.rsplit_once("17h").filter(|_| symbol.starts_with("_ZN")) {
        Some((name, _hash)) => format!("{name}17h*"),
        None => symbol.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_has_nothing_that_differs_from_build_to_build() {
        for (symbol, expected) in [
            ("_ZN4raft17handle_heartbeats17h0123456789abcdefE.llvm.42", Some("_ZN4raft17handle_heartbeats17h*")),
            ("_rjem_malloc", Some("_rjem_malloc")),
            ("(below main)", None),
            ("0x0000000000401000", None),
        ] {
            assert_eq!(pattern(symbol).as_deref(), expected);
        }
    }
}
