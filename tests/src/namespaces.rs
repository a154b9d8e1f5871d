//! One network namespace per agent, around a router that can drop the packets of any link in either direction.
//!
//! The router is the test's own namespace, so nothing here touches the machine's network. The addresses are in
//! 127.0.0.0/8 (`route_localnet`), where agents of any release generate and share their certificates.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{Agent, skipped, tools};

/// Set in the test process that runs inside the router's namespace.
const INSIDE: &str = "LICTOR_IN_NAMESPACE";
const ROUTER: &str = "127.64.0.254";
/// Timeout of one command.
const STEP_LIMIT: Duration = Duration::from_secs(60);
/// Timeout of the whole test.
const RUN_LIMIT: Duration = Duration::from_secs(480);
/// Makes 127.0.0.0/8 routable, except for 127.0.0.1.
const PREPARE: &str = "ip link set lo up; ip address del 127.0.0.1/8 dev lo; ip address add 127.0.0.1/32 dev lo; \
                       echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet";

/// The router and the namespaces behind it.
pub struct Namespaces {
    /// Each holds one namespace open, and exits when its stdin closes.
    holders: Vec<Child>,
}

impl Namespaces {
    /// Runs the calling test again in a new network namespace and returns `None`. There, it returns the router.
    pub fn enter(test: &str) -> Option<Self> {
        if std::env::var_os(INSIDE).is_some() {
            shell(None, &format!("{PREPARE}; echo 1 > /proc/sys/net/ipv4/ip_forward"));
            return Some(Self { holders: Vec::new() });
        }
        if let Err(reason) = tools::captured(Command::new("unshare").args(["--net", "sh", "-ec", PREPARE]), STEP_LIMIT)
        {
            skipped("network namespaces", &reason);
            return None;
        }
        let mut again = Command::new("unshare");
        again.arg("--net").arg(std::env::current_exe().expect("the test's path"));
        again.args(["--exact", test, "--nocapture", "--include-ignored"]).env(INSIDE, "1");
        let output = tools::captured(&mut again, RUN_LIMIT).unwrap_or_else(|error| panic!("{error}"));
        assert!(output.contains("test result: ok. 1 passed"), "the test did not run in its namespace:\n{output}");
        output.lines().filter(|line| line.starts_with("summary: ")).for_each(|line| println!("\n{line}"));
        None
    }

    /// The address of the namespace with this number, counted from 0.
    pub fn address(number: usize) -> String {
        format!("127.64.0.{}", number + 1)
    }

    /// Creates a namespace with the agent's address, in which the agent then starts.
    pub fn add(&mut self, agent: &mut Agent) {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let link = format!("agent{}", self.holders.len());
        self.holders.push(command.spawn().expect("unshare starts"));
        let holder = self.holders.last_mut().expect("it was just added");
        holder.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("the namespace exists");
        let (process, address) = (holder.id(), agent.address.clone());
        let namespace = format!("--net=/proc/{process}/ns/net");
        let outer = format!(
            "ip link add {link} type veth peer name eth0 netns {process}; ip link set {link} up; \
             ip address add {ROUTER} peer {address} dev {link} scope global"
        );
        shell(None, &outer);
        let inner = format!(
            "{PREPARE}; ip link set eth0 up; ip address add {address} peer {ROUTER} dev eth0 scope global; \
             ip route add default via {ROUTER}"
        );
        shell(Some(&namespace), &inner);
        agent.run_by(&["nsenter", &namespace]);
    }

    /// Silently drops the packets from one agent to another.
    pub fn cut(&self, from: &Agent, to: &Agent) {
        shell(None, &format!("ip rule add from {} to {} blackhole", from.address, to.address));
    }

    /// Undoes one cut.
    pub fn repair(&self, from: &Agent, to: &Agent) {
        shell(None, &format!("ip rule del from {} to {} blackhole", from.address, to.address));
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            // Waiting closes its stdin. It may have exited already.
            let _ = holder.wait();
        }
    }
}

/// Runs a script in the router's namespace, or in the one that this option of `nsenter` names.
fn shell(namespace: Option<&str>, script: &str) {
    let mut command = Command::new(if namespace.is_some() { "nsenter" } else { "sh" });
    if let Some(namespace) = namespace {
        command.args([namespace, "sh"]);
    }
    tools::captured(command.args(["-ec", script]), STEP_LIMIT).unwrap_or_else(|error| panic!("{error}"));
}
