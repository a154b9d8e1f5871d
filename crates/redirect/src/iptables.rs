//! Changes the `nat` and `raw` tables through the host's iptables commands: for `connect redirect-traffic`, and for pods on
//! kernels without nf_tables.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::Error;
use crate::hold::Holds;
use crate::rules::{Action, Condition, Protocol, Rule, Rules};

/// Seconds to wait for the xtables lock.
const LOCK_TIMEOUT: &str = "10";
/// Exists if the kernel has IPv6.
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";

/// IP family. Each has its own rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// `iptables`.
    Ipv4,
    /// `ip6tables`.
    Ipv6,
}

impl Family {
    /// Whether the address belongs to this family.
    pub fn has(self, address: IpAddr) -> bool {
        address.is_ipv4() == (self == Self::Ipv4)
    }
}

/// Changes the `nat` table of one family atomically. `changes` receives the current rules, as `iptables -S` prints them,
/// and returns input for `iptables-restore --noflush`.
///
/// # Errors
/// Neither `iptables` nor `iptables-legacy` can read the table, or the kernel rejects the changes.
pub fn update_nat(family: Family, changes: &dyn Fn(&str) -> String) -> Result<(), Error> {
    update_table("nat", family, changes)
}

fn update_table(table: &str, family: Family, changes: &dyn Fn(&str) -> String) -> Result<(), Error> {
    let list = |command: String| run(&command, &["-t", table, "-S"], "").map(|rules| (command, rules));
    let name = if family == Family::Ipv4 { "iptables" } else { "ip6tables" };
    // On most distributions `iptables` is the variant that needs nf_tables.
    let (command, current) =
        list(name.to_owned()).or_else(|error| list(format!("{name}-legacy")).map_err(|_| error))?;
    run(&format!("{command}-restore"), &["--noflush"], &changes(&current)).map(drop)
}

pub(crate) fn apply(rules: &Rules) -> Result<(), Error> {
    let update = |family| update_nat(family, &|current| changes(rules, family, current));
    if Path::new(IPV6_ADDRESSES).exists() {
        update(Family::Ipv6)?;
    }
    // Last, because it holds the probe's rule.
    update(Family::Ipv4)
}

pub(crate) fn hold(holds: &Holds) -> Result<(), Error> {
    let update = |family| update_table("raw", family, &|current| hold_changes(holds, family, current));
    update(Family::Ipv4)?;
    if Path::new(IPV6_ADDRESSES).exists() {
        update(Family::Ipv6)?;
    }
    Ok(())
}

/// Adds the rules of [`crate::callers`] for each address of the pod.
pub(crate) fn restore_callers(proxy_uid: u32, addresses: &[Ipv4Addr]) -> Result<(), Error> {
    const CHAIN: &str = "LICTOR_CALLERS";

    update_nat(Family::Ipv4, &|current| {
        let mut lines = vec!["*nat".to_owned(), format!(":{CHAIN} - [0:0]")];
        let jump = format!("-A POSTROUTING -o lo -j {CHAIN}");
        if !current.lines().any(|line| line == jump) {
            lines.push(jump);
        }

        lines.push(format!("-A {CHAIN} -s 127.0.0.1 -j RETURN"));
        for pod in addresses {
            let conditions = format!("-s 127.0.0.0/8 -d {pod} -m owner --uid-owner {proxy_uid}");
            lines.push(format!("-A {CHAIN} {conditions} -j NETMAP --to {}.0.0.0/8", pod.octets()[0]));
        }
        format!("{}\nCOMMIT\n", lines.join("\n"))
    })
}

fn hold_changes(holds: &Holds, family: Family, current: &str) -> String {
    const CHAIN: &str = "LICTOR_HOLD";
    // `u32` counts from the IP header, which has no options in the kernel's own packets.
    let (header, unreachable) = match family {
        Family::Ipv4 => (20, "-p icmp --icmp-type port-unreachable"),
        Family::Ipv6 => (40, "-p icmpv6 --icmpv6-type port-unreachable"),
    };
    let sequence = header + 4;
    let quoted_ports = header + 8 + header;

    let mut lines = vec!["*raw".to_owned(), format!(":{CHAIN} - [0:0]")];
    let jump = format!("-A OUTPUT -j {CHAIN}");
    if !current.lines().any(|line| line == jump) {
        lines.push(jump);
    }

    for ports in &holds.tcp {
        let source = format!("--sport {}:{}", ports.start(), ports.end());
        lines.push(format!("-A {CHAIN} -p tcp {source} --tcp-flags RST RST -m u32 --u32 {sequence}=0 -j DROP"));
    }
    if let Some(port) = holds.udp {
        lines.push(format!("-A {CHAIN} -o lo {unreachable} -m u32 --u32 {quoted_ports}&0xFFFF={port} -j DROP"));
    }

    format!("{}\nCOMMIT\n", lines.join("\n"))
}

fn changes(rules: &Rules, family: Family, current: &str) -> String {
    let mut declarations = vec!["*nat".to_owned()];
    let mut lines = Vec::new();
    for (hook, chain, rules) in
        [("OUTPUT", "LICTOR_OUTPUT", &rules.output), ("PREROUTING", "LICTOR_INBOUND", &rules.inbound)]
    {
        // Declaring a chain creates or flushes it.
        declarations.push(format!(":{chain} - [0:0]"));
        let jump = format!("-A {hook} -j {chain}");
        if !current.lines().any(|line| line == jump) {
            lines.push(jump);
        }
        lines.extend(rules.iter().filter_map(|rule| arguments(rule, family)).map(|rule| format!("-A {chain} {rule}")));
    }
    format!("{}\n{}\nCOMMIT\n", declarations.join("\n"), lines.join("\n"))
}

/// Returns `None` for a rule of the other family.
fn arguments(rule: &Rule, family: Family) -> Option<String> {
    let mut arguments = Vec::new();
    for condition in &rule.conditions {
        arguments.push(match condition {
            Condition::User(uid) => format!("-m owner --uid-owner {uid}"),
            Condition::Local => "-o lo".to_owned(),
            Condition::Forwarded => "-m addrtype ! --dst-type LOCAL".to_owned(),
            Condition::Interface(name) => format!("-i {name}"),
            Condition::Destination(network) => family.has(network.addr()).then(|| format!("-d {network}"))?,
            Condition::Protocol(Protocol::Tcp) => "-p tcp".to_owned(),
            Condition::Protocol(Protocol::Udp) => "-p udp".to_owned(),
            Condition::Ports(ports) => format!("--dport {}:{}", ports.start(), ports.end()),
        });
    }
    arguments.push(match rule.action {
        Action::Pass => "-j RETURN".to_owned(),
        Action::Redirect(None) => "-j REDIRECT".to_owned(),
        Action::Redirect(Some(port)) => format!("-j REDIRECT --to-ports {port}"),
    });
    Some(arguments.join(" "))
}

/// Runs an iptables command with `input` on stdin and returns its stdout.
fn run(name: &str, arguments: &[&str], input: &str) -> Result<String, Error> {
    let failed = |message: String| Error::Iptables { command: name.to_owned(), message };
    let not_run = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Error::IptablesNotFound(name.to_owned()),
        _ => failed(error.to_string()),
    };
    let mut command = Command::new(name);
    command.args(arguments).args(["-w", LOCK_TIMEOUT]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(not_run)?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the process does not read its input, its exit status and stderr explain why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(not_run)?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_failing_command_is_named() {
        let missing = run("iptables-that-nobody-has", &[], "").unwrap_err().to_string();
        assert!(missing.contains("install iptables"), "{missing}");
        let refused = run("sh", &["-c", "cat >&2; exit 4"], "you must be root").unwrap_err().to_string();
        assert!(refused.starts_with("sh failed") && refused.ends_with("you must be root"), "{refused}");
    }
}
