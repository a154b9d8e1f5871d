//! Installs a chart of Consul with Debian's binary in its images, and does the work of its hooks.

use std::{env, fs};

use lictor_tests::consul;
use serde_json::Value;

use super::scenario::{ALIAS, Feature, Scenario, Tls};
use crate::adopt::setup::shell;
use crate::harness::{Harness, Outcome, cache, repository};
use crate::seconds;

/// Names the folder of a chart from `hashicorp/consul-k8s` or `hashicorp/consul-helm`.
pub(crate) const VARIABLE: &str = "LICTOR_CONSUL_CHART";
/// Helm 3 and the tools that embed it apply a release by a three-way merge.
const HELM_FLAGS: &str = "-n consul -f consul-values.yaml --no-hooks --server-side=false";

pub(super) struct Chart {
    path: String,
    pub(super) version: String,
    pub(super) is_before_1_0: bool,
}

impl Chart {
    pub(super) fn from_env() -> Outcome<Self> {
        Self::at(env::var(VARIABLE).map_err(|_| format!("{VARIABLE} is not set"))?)
    }

    pub(super) fn stand_in() -> Outcome<Self> {
        Self::at(repository().join("tests/kubernetes/adopt/chart").display().to_string())
    }

    fn at(path: String) -> Outcome<Self> {
        let version = read(&path, "Chart.yaml")?["version"].as_str().ok_or("the chart has no version")?.to_owned();
        Ok(Self { path, is_before_1_0: version.starts_with("0."), version })
    }

    /// The images get the names of the chart's defaults, so that a release needs no values. No registry is contacted.
    pub(super) fn load_images(&self, harness: &Harness) -> Outcome {
        let scripts = repository().join("tests/kubernetes/adopt/twin").display().to_string();
        let mut of_consul = vec![
            format!("{}=/bin/consul", consul::debian(&cache())?.display()),
            format!("{scripts}/entrypoint.sh=/usr/local/bin/docker-entrypoint.sh"),
        ];
        of_consul.extend(
            ["cat", "cp", "curl", "grep", "jq", "mkdir", "mv", "rm", "sed"]
                .map(|tool| format!("/usr/bin/{tool}=/bin/{tool}")),
        );
        let of_control_plane =
            ["consul-k8s", "consul-k8s-control-plane"].map(|name| format!("{scripts}/control-plane.sh=/bin/{name}"));

        let defaults = read(&self.path, "values.yaml")?;
        for (key, files) in [("image", &of_consul[..]), ("imageK8S", &of_control_plane)] {
            let name = defaults["global"][key].as_str().ok_or_else(|| format!("the chart has no global.{key}"))?;
            // As the container runtime completes a name.
            let name = match name.split_once('/') {
                Some((host, _)) if host.contains('.') => name.to_owned(),
                Some(_) => format!("docker.io/{name}"),
                None => format!("docker.io/library/{name}"),
            };

            let mut arguments =
                vec!["image-once", &name, "--env=CHECKPOINT_DISABLE=1", "/bin/dash=/bin/sh", "/bin/sleep=/bin/sleep"];
            arguments.extend(files.iter().map(String::as_str));
            harness.script(seconds(180), &arguments)?;
        }
        Ok(())
    }

    pub(super) fn install(&self, harness: &Harness, scenario: &Scenario) -> Outcome {
        let Self { path, version, .. } = self;
        harness.write("consul-values.yaml", &scenario.values(self).to_string())?;
        harness.kubectl(&["create", "namespace", "consul"])?;

        if scenario.tls != Tls::Off {
            create_certificates(harness, &scenario.prefix())?;
        }
        if scenario.has(Feature::Injector) {
            // Those of an earlier seed belong to no release.
            shell(harness, "kubectl get crds -o name | sed /lictor.dev/d | xargs -r kubectl delete")?;
        }

        let link = if scenario.has(Feature::Alias) {
            format!(
                "mkdir -p chart/charts chart/templates && cp -r {path} chart/charts/consul
                 echo '{{apiVersion: v1, kind: ConfigMap, metadata: {{name: of-umbrella}}}}' > chart/templates/own.yaml
                 printf 'apiVersion: v2\\nname: platform\\nversion: 1.0.0\\n' > chart/Chart.yaml
                 echo 'dependencies: [{{name: consul, version: {version}, alias: {ALIAS}}}]' >> chart/Chart.yaml"
            )
        } else {
            format!("cp -r {path} chart")
        };
        shell(harness, &format!("rm -rf chart; {link}\nhelm install consul ./chart {HELM_FLAGS}"))?;

        set_injector_works(harness, scenario, true)
    }
}

/// Applies the unchanged release again.
pub(super) fn upgrade(harness: &Harness) -> Outcome {
    shell(harness, &format!("helm upgrade consul ./chart {HELM_FLAGS}")).map(drop)
}

/// No injector runs. An idle one admits every pod unchanged, and one without Consul rejects them all.
pub(super) fn set_injector_works(harness: &Harness, scenario: &Scenario, works: bool) -> Outcome {
    if !scenario.has(Feature::Injector) {
        return Ok(());
    }

    let policy = if works { "Ignore" } else { "Fail" };
    let script = format!(
        r#"kubectl get mutatingwebhookconfigurations -l release=consul -o json |
           jq '.items[].webhooks[].failurePolicy = "{policy}"' | kubectl replace -f -"#
    );
    shell(harness, &script).map(drop)
}

/// Leaves the CA in `tls/consul-agent-ca.pem`.
fn create_certificates(harness: &Harness, prefix: &str) -> Outcome {
    let consul = consul::debian(&cache())?.display().to_string();
    let script = format!(
        "rm -rf tls && mkdir tls && cd tls && {consul} tls ca create
         {consul} tls cert create -server -additional-dnsname={{,'*.'}}{prefix}-server{{,.consul,.consul.svc}}
         kubectl -n consul create secret generic {prefix}-ca-cert --from-file=tls.crt=consul-agent-ca.pem
         kubectl -n consul create secret generic {prefix}-ca-key --from-file=tls.key=consul-agent-ca-key.pem
         kubectl -n consul create secret tls {prefix}-server-cert --cert=dc1-server-consul-0.pem --key=dc1-server-consul-0-key.pem"
    );
    shell(harness, &script).map(drop)
}

fn read(chart: &str, file: &str) -> Outcome<Value> {
    let content = fs::read_to_string(format!("{chart}/{file}"))
        .map_err(|error| format!("cannot read {chart}/{file}: {error}"))?;
    serde_saphyr::from_str(&content).map_err(|error| format!("cannot parse {chart}/{file}: {error}"))
}
