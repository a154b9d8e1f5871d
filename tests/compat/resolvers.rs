//! DNS lookups through unmodified resolvers: glibc, Go and Node.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lictor_tests::process::{Agent, next_address};
use lictor_tests::tools;
use rustix::process::geteuid;

use crate::clients::{GoSuite, NodeSuite, sources};
use crate::dns::{put, wait_until_ready};

/// Timeout for one resolver's tests.
const LIMIT: Duration = Duration::from_secs(120);
/// The only port that glibc queries.
const DOMAIN_PORT: u16 = 53;
/// An unprivileged port.
const USUAL_PORT: u16 = 8600;

fn fill(agent: &Agent) {
    let register = |id: &str, name: &str, address: &str| {
        let body = format!(r#"{{"ID":"{id}","Name":"{name}","Address":"{address}","Port":80}}"#);
        put(agent, "/v1/agent/service/register", &body);
    };
    for (name, count, net) in [("few", 3, 3), ("many", 100, 4)] {
        for number in 1..=count {
            register(&format!("{name}-{number}"), name, &format!("10.{net}.0.{number}"));
        }
    }
    register("six", "six", "fd00::6");
    put(agent, "/v1/catalog/register", r#"{"Node":"ext","Address":"10.9.9.9","NodeMeta":{"rack":"r1"}}"#);
}

/// Runs `command_line` in a mount namespace where `/etc/resolv.conf` contains `text`.
fn with_resolv_conf(directory: &Path, text: &str, command_line: &[&str]) -> Result<String, String> {
    let file = directory.join("resolv.conf");
    std::fs::write(&file, text).map_err(|error| error.to_string())?;
    let mut command = Command::new("unshare");
    command.current_dir(sources("python")).args(["--mount", "sh", "-c"]);
    // A name cache on the host would answer instead of the agent.
    command.arg("set -e; mount --bind \"$0\" /etc/resolv.conf; exec \"$@\"").arg(file).args(command_line);
    tools::captured(&mut command, LIMIT)
}

/// Returns whether this process can bind-mount over `/etc/resolv.conf` in a private mount namespace.
fn may_replace_files() -> bool {
    let tried = Command::new("unshare").args(["--mount", "true"]).status();
    geteuid().is_root() && tried.is_ok_and(|status| status.success())
}

/// Runs the resolver tests and returns a summary.
pub(crate) fn run(cache: &Path, directory: &Path) -> Result<String, String> {
    let with_glibc = may_replace_files();
    if !with_glibc && std::env::var_os("CI").is_some() {
        return Err("glibc's resolver cannot be tested: that needs root and a mount namespace".into());
    }
    if !with_glibc {
        lictor_tests::skip::not_run("resolvers/glibc", "needs root and a mount namespace");
    }
    let port = if with_glibc { DOMAIN_PORT } else { USUAL_PORT };
    let settings = "dns_config { enable_truncate = true }".to_owned();
    let more = ["-dev".to_owned(), format!("-dns-port={port}"), "-hcl".to_owned(), settings];
    let mut agent = Agent::new(directory, "n1", next_address(), &more);
    agent.start();
    wait_until_ready(&agent);
    fill(&agent);
    let address = format!("{}:{port}", agent.address);
    let go = GoSuite::build(cache)?.resolve(&address)?;
    let node = NodeSuite::prepare(cache)?.resolve(&address)?;
    let glibc = if with_glibc {
        let search = "search shop.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5 timeout:10\n";
        let text = format!("nameserver {}\n{search}", agent.address);
        let output = with_resolv_conf(directory, &text, &["python3", "-B", "names.py"])?;
        crate::clients::ran(&output)?
    } else {
        0
    };
    let missing = "none of glibc, which needs root and a mount namespace";
    let of_glibc = if with_glibc { format!("{glibc} of glibc") } else { missing.to_owned() };
    Ok(format!("names of 3 and 100 instances: {go} tests of Go's resolver, {node} of Node's, {of_glibc}"))
}
