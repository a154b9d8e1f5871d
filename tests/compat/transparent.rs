//! Transparent proxy: a proxy-unaware client dials a virtual IP and reaches the service through two Envoys.
//!
//! Invariants
//! - iptables rules change only in a network namespace that the test creates and that is destroyed with it.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lictor_tests::blocking::eventually;
use lictor_tests::debian::DIG;
use lictor_tests::process::lictor;
use lictor_tests::{skipped, tools};

use crate::consul::DevelopmentAgent;
use crate::envoy;
use crate::proxies::{
    Carrier, GREETING, Proxy, application, application_at, proxy_logs, register, send_ok, sidecar_for,
};

/// Set when the test re-executes itself inside its network namespace.
const WITHIN: &str = "LICTOR_TEST_WITHIN_OWN_NETWORK";
/// Timeout for that run.
const RUN_LIMIT: Duration = Duration::from_secs(400);
/// Timeout for one command.
const STEP_LIMIT: Duration = Duration::from_secs(20);
/// Timeout for calls to start or stop succeeding.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// The caller's UID. Everything else runs as root, the proxy UID, whose traffic is not redirected.
const NOBODY: u32 = 65534;
/// An address outside the mesh and not on loopback (RFC 5737).
const OUTSIDE: &str = "192.0.2.1";
/// The response from that address.
const OUTER_GREETING: &str = "hello from outside";

/// Re-executes the named test in a new network namespace, or runs its body if already inside.
pub(crate) fn run(test: &str, cache: &Path, directory: &Path) -> Result<(), String> {
    if std::env::var_os(WITHIN).is_some() {
        let envoy = envoy::binary(cache)?;
        return redirect(&envoy, cache, directory).map_err(|error| format!("{error}\n{}", proxy_logs(directory)));
    }
    let mut probe = Command::new("unshare");
    if let Err(reason) = tools::captured(probe.args(["--net", "iptables", "-t", "nat", "-S"]), STEP_LIMIT) {
        skipped("transparent redirection", &reason);
        return Ok(());
    }
    // Download the tools first: the namespace has no network access.
    envoy::binary(cache)?;
    DIG.command(cache)?;
    let binary = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut again = Command::new("unshare");
    again.arg("--net").arg(binary).args(["--exact", test, "--nocapture", "--test-threads=1"]).env(WITHIN, "1");
    let output = tools::captured(&mut again, RUN_LIMIT)?;
    if !output.contains("test result: ok. 1 passed") {
        return Err(format!("the test did not run in its own network:\n{output}"));
    }
    println!(
        "\nsummary: redirected calls go through two Envoys to a service at its virtual address, and past them out of the mesh"
    );
    Ok(())
}

fn redirect(envoy: &Path, cache: &Path, directory: &Path) -> Result<(), String> {
    // Without a route, a connection fails before it can be redirected.
    for arguments in ["link set lo up", "route add 240.0.0.0/4 dev lo src 127.0.0.1", "address add 192.0.2.1/32 dev lo"]
    {
        tools::run(Command::new("ip").args(arguments.split(' ')), STEP_LIMIT)?;
    }
    let agent = DevelopmentAgent::start(&lictor(), "127.0.0.1", directory)?;
    let api = application(GREETING).map_err(|error| error.to_string())?;
    let outside = application_at(OUTSIDE, OUTER_GREETING).map_err(|error| error.to_string())?;
    register(agent.address, "api", api, "{}")?;
    register(agent.address, "web", 1, r#"{"Mode":"transparent"}"#)?;
    let proxy = |name| Proxy::start(Carrier::Envoy(envoy), agent.address, name, &sidecar_for(name), directory);
    let _proxies = (proxy("api")?, proxy("web")?);

    let mut rules = Vec::new();
    for _ in 0..2 {
        let mut redirect = Command::new(lictor());
        redirect.args(["connect", "redirect-traffic", "-proxy-uid=0", "-proxy-id=web-sidecar-proxy"]);
        redirect.args(["-netns=/proc/self/ns/net", "-consul-dns-port=8600"]);
        tools::run(&mut redirect, STEP_LIMIT)?;
        rules.push(tools::captured(Command::new("iptables").args(["-t", "nat", "-S"]), STEP_LIMIT)?);
    }
    if rules[0] != rules[1] {
        return Err(format!("redirect-traffic is not idempotent:\n{}\n{}", rules[0], rules[1]));
    }

    // Query port 53, where the agent does not listen, to test the DNS redirect.
    let mut dig = DIG.command(cache)?;
    dig.args(["@127.0.0.1", "+short", "+tries=1", "api.virtual.consul"]);
    let address = tools::captured(&mut dig, STEP_LIMIT)?;
    let (api, outside) = (format!("{}:80", address.trim()), format!("{OUTSIDE}:{outside}"));
    wait_for(&api, Some(GREETING))?;
    wait_for(&outside, Some(OUTER_GREETING))?;
    let closed = r#"{"Kind":"mesh","TransparentProxy":{"MeshDestinationsOnly":true}}"#;
    send_ok(agent.address, "PUT", "/v1/config", closed)?;
    wait_for(&outside, None)?;
    wait_for(&api, Some(GREETING))?;
    let denied = r#"{"SourceName":"web","DestinationName":"api","SourceType":"consul","Action":"deny"}"#;
    send_ok(agent.address, "POST", "/v1/connect/intentions", denied)?;
    wait_for(&api, None)
}

/// Waits until a request to `address` returns `expected`, or fails if that is `None`.
fn wait_for(address: &str, expected: Option<&str>) -> Result<(), String> {
    eventually(&format!("{address} returns {expected:?}"), CALL_LIMIT, || {
        let mut call = Command::new("curl");
        call.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "5", &format!("http://{address}/")])
            .uid(NOBODY);
        let got = tools::captured(&mut call, STEP_LIMIT);
        if got.as_deref().ok() == expected { Ok(()) } else { Err(format!("{got:?}")) }
    })
}
