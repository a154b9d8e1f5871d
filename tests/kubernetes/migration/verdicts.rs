//! Applies manifests that `migrate check` has evaluated: a call succeeds exactly if all of them work.
//!
//! Each step changes the manifests of the one before. Steps alternate, so that none passes before it has taken effect.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{INJECT, edit_datacenter, gateway, meshed, namespace, route};
use crate::{
    Fixture,
    harness::{Harness, Outcome, parse},
    manifests::{self, SYSTEM, Workload},
    plugin, seconds,
};

const CHECKED: &str = "checked";
const UPSTREAMS: &str = "consul.hashicorp.com/connect-service-upstreams";
/// Calls, as the calling app and the URL. `plain` has no sidecar.
const API: (&str, &str) = ("web", "http://api/");
const UPSTREAM: (&str, &str) = ("web", "http://127.0.0.1:9090/");
const OUTSIDE: (&str, &str) = ("plain", "http://api/");
const GATEWAY: (&str, &str) = ("plain", "http://front/");
const INGRESS: (&str, &str) = ("plain", "http://ingress-gateway.lictor-system:8080/");

/// The applied manifests, by `KIND/NAME`.
struct Setup<'a> {
    harness: &'a Harness,
    objects: BTreeMap<String, Value>,
}

pub(crate) fn hold_in_the_cluster(Fixture { harness, .. }: &Fixture) -> Outcome {
    harness.apply(&namespace(CHECKED))?;
    let mut setup = Setup { harness, objects: BTreeMap::new() };
    let api = meshed(CHECKED, "api");
    let plain = Workload { annotations: &[], ..meshed(CHECKED, "plain") };
    setup.apply([api.account(), plain.account(), manifests::service_account(CHECKED, "web"), api.service()])?;
    setup.apply([api.deployment(1), plain.deployment(1)])?;
    calls_in_the_mesh(&mut setup)?;
    calls_from_outside(&mut setup)?;
    refusals(&mut setup)?;
    edit_datacenter(harness, &json!({"gateways": null}))?;
    harness.kubectl(&["delete", "namespace", CHECKED, "--wait=false"]).map(drop)
}

fn calls_in_the_mesh(setup: &mut Setup<'_>) -> Outcome {
    let web =
        |annotations: &[(&str, &str)]| Workload { annotations, ..meshed(CHECKED, "web") }.pure_client().deployment(1);
    setup.step([web(&[(UPSTREAMS, "api:9090")])], "warning", UPSTREAM)?;
    setup.step([web(&[INJECT, (UPSTREAMS, "api:9090:dc2")]), allow(&["web"])], "warning", UPSTREAM)?;
    setup.step([web(&[INJECT, (UPSTREAMS, "api.svc.east.peer:9090")])], "unsupported", UPSTREAM)?;
    setup.step([web(&[INJECT, (UPSTREAMS, "api:9090")])], "works", UPSTREAM)?;
    setup.step([allow(&["other"])], "warning", API)?;
    setup.step([allow(&["web"])], "works", ("web", "http://api:1800/"))?;
    setup.step(
        [config("ServiceResolver", json!({"redirect": {"service": "api", "peer": "east"}}))],
        "unsupported",
        API,
    )?;
    setup.remove("ServiceResolver/api")?;
    setup.step([], "works", API)?;
    let defaults = |field: &str, value: Value| config("ServiceDefaults", json!({"protocol": "http", field: value}));
    setup.step(
        [defaults("envoyExtensions", json!([{"name": "builtin/wasm", "required": true}]))],
        "unsupported",
        API,
    )?;
    setup.step([defaults("rateLimits", json!({"instanceLevel": {"requestsPerSecond": 1}}))], "works", API)?;
    let tally = setup.harness.burst(&setup.harness.process_of(CHECKED, "web")?, API.1, 20)?;
    if !tally.failures.iter().any(|(count, error)| *count > 10 && error.contains("429")) {
        return Err(format!("the rate limit does not apply: {tally}"));
    }
    setup.remove("ServiceDefaults/api")
}

fn calls_from_outside(setup: &mut Setup<'_>) -> Outcome {
    setup.step(
        [gateway(CHECKED, "front", "consul-api-gateway"), route(CHECKED, "front", "api")],
        "unsupported",
        GATEWAY,
    )?;
    let namesake = manifests::service(CHECKED, "front", "front", 80, 8080);
    setup.step([namesake, gateway(CHECKED, "front", "consul"), allow(&["web", "front"])], "warning", GATEWAY)?;
    setup.remove("Service/front")?;
    setup.step([], "works", GATEWAY)?;
    setup.step([allow(&["web"])], "warning", GATEWAY)?;
    setup.remove("HTTPRoute/front")?;

    let listeners = json!({"listeners": [{"port": 8080, "services": [{"name": "api"}]}]});
    let ingress = manifests::config("IngressGateway", CHECKED, "ingress-gateway", listeners);
    setup.step([ingress, allow(&["web", "ingress-gateway"])], "works", INGRESS)?;
    setup.step([allow(&["web"])], "warning", INGRESS)?;
    setup.remove("IngressGateway/ingress-gateway")?;

    let mut node_port = meshed(CHECKED, "api").service();
    node_port["spec"]["type"] = "NodePort".into();
    setup.step([node_port], "warning", OUTSIDE)?;
    setup.apply([manifests::config("Mesh", CHECKED, "mesh", json!({"allowEnablingPermissiveMutualTLS": true}))])?;
    setup.step([config("ServiceDefaults", json!({"mutualTLSMode": "permissive"}))], "works", OUTSIDE)
}

fn refusals(setup: &mut Setup<'_>) -> Outcome {
    let mut reserved_port = meshed(CHECKED, "api").pod();
    reserved_port["spec"]["containers"][0]["ports"][0]["containerPort"] = 20000.into();
    let mut alpha = gateway(CHECKED, "old", "consul");
    alpha["apiVersion"] = "gateway.networking.k8s.io/v1alpha2".into();
    for object in [
        reserved_port,
        alpha,
        Workload { service_account: "default", ..meshed(CHECKED, "anonymous") }.pod(),
        Workload { annotations: &[INJECT, ("consul.hashicorp.com/gateway-kind", "mesh")], ..meshed(CHECKED, "api") }
            .pod(),
        config("ServiceDefaults", json!({"protocol": "ftp"})),
    ] {
        if setup.harness.apply(&object).is_ok() {
            return Err(format!("the cluster accepts {object}"));
        }
        setup.objects.insert("refused".to_owned(), object);
        setup.require_verdict("refused")?;
    }
    Ok(())
}

fn config(kind: &str, spec: Value) -> Value {
    manifests::config(kind, CHECKED, "api", spec)
}

fn allow(sources: &[&str]) -> Value {
    manifests::allow(CHECKED, "api", sources)
}

impl Setup<'_> {
    fn step<const N: usize>(&mut self, objects: [Value; N], verdict: &str, (caller, url): (&str, &str)) -> Outcome {
        let harness = self.harness;
        self.apply(objects)?;
        self.require_verdict(verdict)?;
        harness.wait_for_rollouts(CHECKED, &["deployment"])?;
        harness.eventually(&format!("{url} to confirm {verdict}"), seconds(70), || {
            let result = harness.get(&harness.process_of(CHECKED, caller)?, url, &[]);
            if result.is_ok() == (verdict == "works") { Ok(()) } else { Err(format!("{result:?}")) }
        })
    }

    fn apply<const N: usize>(&mut self, objects: [Value; N]) -> Outcome {
        for object in objects {
            self.harness.apply(&object)?;
            self.objects.insert(format!("{}/{}", object["kind"], object["metadata"]["name"]).replace('"', ""), object);
        }
        Ok(())
    }

    fn remove(&mut self, object: &str) -> Outcome {
        self.objects.remove(object);
        self.harness.kubectl(&["delete", "-n", CHECKED, object]).map(drop)
    }

    fn require_verdict(&self, verdict: &str) -> Outcome {
        let datacenter = self.harness.kubectl_json(&["get", "-n", SYSTEM, "cdc/dc1"])?;
        let all = manifests::list(self.objects.values().cloned().chain([datacenter]));
        let file = self.harness.write("checked.json", &all.to_string())?;
        let (_, output) = plugin::run(self.harness, plugin::QUICK, &["migrate", "check", "-f", &file, "-o", "json"])?;
        let worst = &parse(&output.out)?["findings"][0];
        self.harness.log(&format!("{verdict}: {}", worst["messages"]));
        if worst["result"] == verdict { Ok(()) } else { Err(format!("expected {verdict}: {}", output.out)) }
    }
}
