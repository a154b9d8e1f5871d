//! Installs Debian's Consul in the shape of its chart, and Lictor beside it as the guide does.

use std::fs;
use std::path::Path;

use lictor_tests::consul;
use lictor_tests::manual::code_blocks;
use lictor_tests::released::Release;
use serde_json::json;

use crate::{
    Fixture,
    harness::{Harness, Outcome, cache, parse, repository},
    images::{self, LictorImage},
    plugin, seconds,
};

const PAGE: &str = "docs/consul/adopt-consul.md";
/// The path of that page up to release 0.6.0.
const RELEASED_PAGE: &str = "docs/how-to/kubernetes/adopt-consul.md";
pub(super) const IMAGE: &str = "ci.local/consul:debian";
/// The address of the first node, and so of its agent.
pub(super) const NODE_AGENT: &str = "10.240.0.1:8500";
const MANAGEMENT_TOKEN: &str = "00000000-1111-4222-8333-444444444444";
const CLIENT_TOKEN: &str = "00000000-5555-4666-8777-888888888888";

/// What clients are configured with. None of it changes.
pub(super) struct Addresses {
    /// The ClusterIP of `consul-ui`.
    pub(super) ui: String,
    pub(super) dns: String,
    /// Empty without ACLs.
    pub(super) token: &'static str,
}

/// The commands of the guide.
pub(super) struct Guide {
    pub(super) install: String,
    pub(super) plan: String,
    pub(super) adopt: String,
    pub(super) remove: String,
}

impl Guide {
    pub(super) fn current(harness: &Harness) -> Outcome<Self> {
        Self::new(harness, &repository(), PAGE, &images::binary("LICTOR_BINARY")?, &LictorImage::from_env()?)
    }

    pub(super) fn of_release(harness: &Harness, release: Release) -> Outcome<Self> {
        let root = repository().display().to_string();
        shell(
            harness,
            &format!("git -C {root} archive --prefix=release/ {} charts crds {RELEASED_PAGE} | tar -x", release.commit),
        )?;

        let image = images::load_release(harness, release)?;
        Self::new(harness, &harness.scratch("release")?, RELEASED_PAGE, &images::binary(release.variable)?, &image)
    }

    /// Also links what the commands name into the scratch directory.
    fn new(harness: &Harness, root: &Path, path: &str, binary: &str, image: &LictorImage) -> Outcome<Self> {
        let page = fs::read_to_string(root.join(path)).map_err(|error| format!("cannot read {path}: {error}"))?;
        let root = root.display();
        shell(
            harness,
            &format!("ln -sf {root}/charts {root}/crds . && ln -sf {binary} lictor && ln -sf {binary} kubectl-lictor"),
        )?;

        let page = page
            .replace("helm install lictor", &format!("helm install --set {},replicas=1 lictor", image.helm_values()?));
        let [install, plan, adopt, remove] = code_blocks(&page, "sh")[..] else {
            return Err(format!("{path} lacks a step"));
        };

        Ok(Self { install: install.into(), plan: plan.into(), adopt: adopt.into(), remove: remove.into() })
    }
}

impl Addresses {
    pub(super) fn find(harness: &Harness) -> Outcome<Self> {
        let address =
            |service| harness.kubectl(&["get", "-n", "consul", "service", service, "-o=jsonpath={.spec.clusterIP}"]);
        let has_acls = harness.kubectl(&["get", "-n", "consul", "secret/consul-bootstrap-acl-token"]).is_ok();

        Ok(Self {
            ui: address("consul-ui")?,
            dns: address("consul-dns")?,
            token: if has_acls { CLIENT_TOKEN } else { "" },
        })
    }

    /// curl's configuration for `/v1/txn`.
    pub(super) fn transactions(&self) -> String {
        format!("url = http://{}/v1/txn\n", self.ui)
    }

    /// The body of a request that must succeed. `request` is a method and a path.
    pub(super) fn call(&self, harness: &Harness, request: &str, body: &str) -> Outcome<String> {
        call(harness, &self.ui, self.token, request, body)
    }
}

pub(super) fn call(harness: &Harness, host: &str, token: &str, request: &str, body: &str) -> Outcome<String> {
    let (method, path) = request.split_once(' ').ok_or("no path")?;
    let (header, url) = (format!("X-Consul-Token: {token}"), format!("http://{host}{path}"));

    match harness.curl(&["-X", method, "-H", &header, "-d", body, &url])? {
        response if response.status == 200 => Ok(response.body),
        response => Err(format!("{request}: {} {}", response.status, response.body)),
    }
}

/// Runs commands in the scratch directory, where `lictor`, the plugin and the chart are found. Returns all output.
pub(super) fn shell(harness: &Harness, commands: &str) -> Outcome<String> {
    let script =
        format!("{}cd '{}'\nexec 2>&1\n{commands}", plugin::path_export(harness)?, harness.scratch("")?.display());
    harness.run(seconds(600), &["bash", "-eo", "pipefail", "-c", &script])
}

pub(crate) fn build_image(Fixture { harness, .. }: &Fixture) -> Outcome {
    let consul = format!("{}=/bin/consul", consul::debian(&cache())?.display());
    let tools = ["/bin/dash=/bin/sh", "/bin/cat=/bin/cat", "/bin/sleep=/bin/sleep"];

    harness.script(seconds(120), &[&["image-once", IMAGE, &consul][..], &tools].concat()).map(drop)
}

/// Removes both Consul and Lictor, except their CRDs.
pub(super) fn remove_everything(harness: &Harness) -> Outcome {
    let script = "kubectl get namespace consul || exit 0
        kubectl delete mutatingwebhookconfigurations,validatingwebhookconfigurations,clusterroles,clusterrolebindings -l release=consul
        if helm status lictor -n consul >/dev/null; then
          kubectl delete consuldatacenters -n consul --all && helm uninstall lictor -n consul --no-hooks
        fi
        kubectl delete namespace consul --wait=false
        kubectl delete pods -n consul --all --grace-period=1 --ignore-not-found
        kubectl delete namespace/consul service/shop --ignore-not-found";
    shell(harness, script).map(drop)
}

/// Replaces whatever an earlier phase has installed.
pub(super) fn install(harness: &Harness, has_acls: bool) -> Outcome<Addresses> {
    let values = json!({
        "global": {"name": "consul", "image": IMAGE, "acls": {"manageSystemACLs": has_acls}},
        "server": {"replicas": 3, "storage": "1Gi"},
        "client": {"enabled": true},
        "connectInject": {"enabled": false},
        "tests": {"token": MANAGEMENT_TOKEN},
    });
    harness.write("consul-values.yaml", &values.to_string())?;

    remove_everything(harness)?;
    let chart = repository().join("tests/kubernetes/adopt/chart").display().to_string();
    shell(harness, &format!("helm install consul {chart} -n consul --create-namespace -f consul-values.yaml --wait"))?;

    let addresses = Addresses::find(harness)?;
    if has_acls {
        harness.eventually("Consul's ACLs", seconds(90), || create_tokens(harness, &addresses))?;
    }
    wait_for_consul(harness, &addresses)?;

    shell(harness, &Guide::current(harness)?.install)?;
    Ok(addresses)
}

/// Replaces all pods of Consul. A server is ready before it votes again, so a rollout could lose one for good.
pub(super) fn replace_pods(harness: &Harness, addresses: &Addresses) -> Outcome {
    for pod in ["consul-server-0", "consul-server-1", "consul-server-2"] {
        harness.delete_stateful_pods("consul", &[pod], &[])?;

        harness.eventually(&format!("{pod} to vote"), seconds(180), || {
            let address = harness.kubectl(&["get", "pod", "-n", "consul", pod, "-o=jsonpath={.status.podIP}:8300"])?;
            let raft = parse(&addresses.call(harness, "GET /v1/operator/raft/configuration", "")?)?;
            let voters = Vec::from_iter(
                raft["Servers"].as_array().into_iter().flatten().filter(|server| server["Voter"] == true),
            );

            let has_joined = voters.len() == 3 && voters.iter().any(|voter| voter["Address"] == address.trim());
            if has_joined { Ok(()) } else { Err(format!("{address} in {raft}")) }
        })?;
    }

    harness.kubectl(&["delete", "pods", "-n", "consul", "-l", "app=consul,component=client"]).map(drop)
}

/// Waits until Consul has all its members, and gives the first node's agent a service with a check.
pub(super) fn wait_for_consul(harness: &Harness, addresses: &Addresses) -> Outcome {
    harness.eventually("Consul's members", seconds(180), || {
        let checks = parse(&addresses.call(harness, "GET /v1/health/state/passing?consistent", "")?)?;
        let alive = checks.as_array().into_iter().flatten().filter(|check| check["CheckID"] == "serfHealth").count();
        let voters = parse(&addresses.call(harness, "GET /v1/status/peers", "")?)?;
        if alive == 3 + harness.nodes() && voters[2].is_string() { Ok(()) } else { Err(format!("{alive}; {voters}")) }
    })?;

    let check = json!({"TCP": "10.240.0.1:53", "Interval": "1s"});
    let service = json!({"Name": "orders", "Address": "192.0.2.7", "Port": 80, "Check": check}).to_string();
    harness.eventually("a registration", seconds(60), || {
        call(harness, NODE_AGENT, addresses.token, "PUT /v1/agent/service/register", &service).map(drop)
    })
}

/// The clients' token, and the policy that the chart gives the anonymous one for DNS.
fn create_tokens(harness: &Harness, addresses: &Addresses) -> Outcome {
    let manage = |request: &str, body: String| match call(harness, &addresses.ui, MANAGEMENT_TOKEN, request, &body) {
        // An earlier attempt has made it.
        Err(error) if error.contains("already") => Ok(()),
        result => result.map(drop),
    };
    let rules = |kinds: &[&str], level: &str| {
        Vec::from_iter(kinds.iter().map(|kind| format!("{kind}_prefix \"\" {{ policy = \"{level}\" }}"))).join("\n")
    };

    let of_clients = rules(&["key", "session", "service", "node", "agent"], "write");
    for (name, rules) in [("clients", of_clients), ("anonymous-token-policy", rules(&["service", "node"], "read"))] {
        manage("PUT /v1/acl/policy", json!({"Name": name, "Rules": rules}).to_string())?;
    }

    manage("PUT /v1/acl/token", json!({"SecretID": CLIENT_TOKEN, "Policies": [{"Name": "clients"}]}).to_string())?;
    let anonymous = json!({"Policies": [{"Name": "anonymous-token-policy"}]}).to_string();
    manage("PUT /v1/acl/token/00000000-0000-0000-0000-000000000002", anonymous)
}
