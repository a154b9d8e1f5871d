//! A machine outside the cluster joins the secondary with join tokens. Processes on a node stand for it.

use std::fs;

use serde_json::json;

use super::{LEGACY, Site, expect, sites};
use crate::{
    Fixture,
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, tail},
    images, manifests, seconds,
};

/// The address of the node.
const MACHINE: &str = "10.240.0.1";

/// A process on the machine, which is stopped when this is dropped.
struct Daemon<'a> {
    harness: &'a Harness,
    name: &'static str,
    process: Background,
}

pub(crate) fn machine_joins(fixture: &Fixture) -> Outcome {
    let [primary, site] = sites(fixture);
    let (harness, lictor, sample) =
        (&fixture.harness, images::binary("LICTOR_BINARY")?, images::binary("SAMPLE_BINARY")?);
    site.edit(json!({"servers": {"allowedCIDRs": [format!("{MACHINE}/32")]}}))?;
    // Only an admin namespace may write for a service outside Kubernetes.
    harness.apply(&manifests::allow(primary.namespace, "legacy", &["web"]))?;
    let ca =
        harness.write("machine-ca.pem", &site.kubectl(&["get", "cdc/dc2", "-o", "jsonpath={.status.serverCa}"])?)?;
    let server = site.kubectl(&["get", "pod/dc2-server-0", "-o", "jsonpath={.status.podIP}"])?;

    let token = join_token(site, "machine-sidecar.token", &["-reusable", "-service=legacy"])?;
    let _application =
        Daemon::start(harness, "legacy", &format!("env POD_NAME=machine {sample} api 22080 --listen 127.0.0.1"))?;
    let sidecar = format!(
        "{lictor} sidecar -datacenter=dc2 -server-address={server}:8300 -ca-file={ca} -login-token-file={token} \
         -node=legacy-1 -advertise={MACHINE} -service=legacy:22080 -upstream=api:22090 -upstream=api:22091:dc1 \
         -inbound-address={MACHINE}:22000 -health-address=none -http-address=none -dns-address=none"
    );
    let sidecar = Daemon::start(harness, "sidecar", &sidecar)?;
    harness.eventually("web to reach the machine", seconds(90), || {
        let response = site.call(LEGACY).map_err(|error| format!("{error}; {}", sidecar.log()))?;
        expect("the response", &json!(response), json!("api on machine"))
    })?;
    for (port, target) in [(22090, site), (22091, primary)] {
        harness.eventually(&format!("the machine to reach api in {}", target.name), seconds(60), || {
            let response = harness.curl(&[&format!("http://127.0.0.1:{port}/")])?.body;
            expect(
                "the response",
                &json!(response),
                json!(format!("api on {}\n", harness.pod(target.apps, "api")?.name)),
            )
        })?;
    }

    // A client agent also gossips, with the primary's key, which it gets from the servers.
    let (token, data) = (join_token(site, "machine-agent.token", &["-node=vm-1"])?, harness.scratch("machine-data")?);
    let config = json!({
        "datacenter": "dc2", "node_name": "vm-1", "data_dir": data, "bind_addr": MACHINE, "retry_join": [server],
        "login_token_file": token, "tls": {"defaults": {"ca_file": ca}}, "ports": {"http": 22500, "dns": 22600},
        "leave_on_terminate": true,
    });
    let config = harness.write("machine-agent.json", &config.to_string())?;
    let agent = Daemon::start(harness, "agent", &format!("{lictor} agent -config-file={config}"))?;
    harness.eventually("the agent in the LAN pool", seconds(60), || {
        let members = site.request("GET", "/v1/agent/members", "")?;
        let is_alive = |it: &serde_json::Value| it["Name"] == "vm-1" && it["Status"] == 1 && it["Port"] == 8301;
        if members.as_array().is_some_and(|all| all.iter().any(is_alive)) { Ok(()) } else { Err(agent.log()) }
    })?;
    primary.kubectl(&["delete", "serviceintentions/legacy"]).map(drop)
}

/// Creates a join token with the CLI, and returns the file that holds it.
fn join_token(site: Site<'_>, file: &str, flags: &[&str]) -> Outcome<String> {
    let ((address, token), lictor) = (site.api()?, images::binary("LICTOR_BINARY")?);
    let token_file = format!("-token-file={}", site.harness.write("machine-management.token", &token)?);
    let create = [&lictor, "join-token", "create", &format!("-http-addr={address}"), &token_file];
    site.harness.write(file, site.harness.run(seconds(20), &[&create[..], flags].concat())?.trim())
}

impl<'a> Daemon<'a> {
    fn start(harness: &'a Harness, name: &'static str, command: &str) -> Outcome<Self> {
        let (pid, log) = (harness.write(&format!("{name}.pid"), "")?, harness.write(&format!("{name}.log"), "")?);
        let line = format!("echo $$ >{pid}; exec {command} >{log} 2>&1");
        Ok(Self { harness, name, process: harness.start(CONTROL_PLANE_NODE, seconds(300), &["sh", "-c", &line])? })
    }

    fn file(&self, extension: &str) -> String {
        let path = self.harness.scratch(&format!("{}.{extension}", self.name));
        path.ok().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default()
    }

    fn log(&self) -> String {
        format!("the {} logged: {}", self.name, tail(&self.file("log"), 2000))
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        // If this fails, the process has exited, or its own time limit ends it.
        let _ = self.harness.try_run(seconds(5), &["sh", "-c", &format!("kill -TERM {}", self.file("pid").trim())]);
        let _ = self.process.finish(seconds(30));
    }
}
