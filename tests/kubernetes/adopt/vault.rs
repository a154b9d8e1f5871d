//! Two real Vault servers in HA mode, which store in Consul: one through its node's agent, and one through a Service.

use lictor_tests::vault;
use serde_json::json;

use super::setup::{Addresses, NODE_AGENT};
use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, parse},
    seconds,
};

const PORTS: [u16; 2] = [8200, 8210];

pub(super) struct Vault<'a> {
    harness: &'a Harness,
    token: String,
    _servers: Vec<Background>,
}

impl<'a> Vault<'a> {
    /// Initializes it, and stores a secret.
    pub(super) fn start(harness: &'a Harness, addresses: &Addresses) -> Outcome<Self> {
        let binary = vault::binary()?.display().to_string();
        let pids = harness.write("vault.pid", "")?;

        let mut servers = Vec::new();
        for (port, consul) in PORTS.into_iter().zip([NODE_AGENT.to_owned(), format!("{}:80", addresses.ui)]) {
            // A registration needs the same agent for each request.
            let storage = json!({"address": consul, "token": addresses.token, "disable_registration": (consul != NODE_AGENT).to_string()});
            let config = json!({
                "storage": {"consul": storage},
                "listener": {"tcp": {"address": format!("127.0.0.1:{port}"), "tls_disable": true}},
                "api_addr": format!("http://127.0.0.1:{port}"),
                "disable_mlock": true,
            });
            let config = harness.write(&format!("vault-{port}.json"), &config.to_string())?;

            let script = format!("echo $$ >>{pids}; exec {binary} server -config={config} >{config}.log 2>&1");
            servers.push(harness.start(CONTROL_PLANE_NODE, seconds(3000), &["bash", "-c", &script])?);
        }

        let mut vault = Self { harness, token: String::new(), _servers: servers };
        let shares = r#"{"secret_shares": 1, "secret_threshold": 1}"#;
        let keys =
            parse(&harness.eventually("Vault", seconds(90), || vault.call(PORTS[0], "PUT", "sys/init", shares))?)?;
        vault.token = keys["root_token"].as_str().ok_or("no root token")?.to_owned();

        let key = json!({"key": keys["keys"][0]}).to_string();
        for port in PORTS {
            harness.eventually("an unsealed Vault", seconds(60), || vault.call(port, "PUT", "sys/unseal", &key))?;
        }
        harness.eventually("an active Vault", seconds(60), || {
            vault.call(PORTS[0], "PUT", "sys/mounts/old", r#"{"type": "kv"}"#)
        })?;
        vault.call(PORTS[0], "PUT", "old/password", r#"{"value": "from-consul"}"#)?;

        Ok(vault)
    }

    /// Waits until both servers return the old secret and store a new one, and exactly one is active.
    pub(super) fn serves_its_secrets(&self) -> Outcome {
        self.harness.eventually("Vault's secret", seconds(180), || {
            let mut active = 0;
            for port in PORTS {
                let secret = self.call(port, "GET", "old/password", "")?;
                if !secret.contains("from-consul") {
                    return Err(secret);
                }

                self.call(port, "PUT", "old/new", r#"{"value": "later"}"#)?;
                active += usize::from(parse(&self.call(port, "GET", "sys/leader", "")?)?["is_self"] == true);
            }

            if active == 1 { Ok(()) } else { Err(format!("{active} servers are active")) }
        })
    }

    fn call(&self, port: u16, method: &str, path: &str, body: &str) -> Outcome<String> {
        let (header, url) = (format!("X-Vault-Token: {}", self.token), format!("http://127.0.0.1:{port}/v1/{path}"));

        match self.harness.curl(&["-L", "-X", method, "-H", &header, "-d", body, &url])? {
            response if response.status < 300 => Ok(response.body),
            response => Err(format!("{path}: {} {}", response.status, response.body)),
        }
    }
}

impl Drop for Vault<'_> {
    fn drop(&mut self) {
        // The cluster may be gone.
        if let Ok(pids) = self.harness.scratch("vault.pid") {
            let _ =
                self.harness.run(seconds(10), &["bash", "-c", "kill -9 $(cat \"$0\")", &pids.display().to_string()]);
        }
    }
}
