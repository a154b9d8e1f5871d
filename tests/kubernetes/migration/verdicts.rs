//! Applies manifests that `migrate check` has evaluated: a call succeeds exactly if all of them work.
//!
//! Each step changes the manifests of the one before. Steps alternate, so that none passes before it has taken effect.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{INJECT, edit_datacenter, gateway, meshed, namespace, route};
use crate::{
    Fixture,
    conformance::upstream,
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
    calls_of_consul(&mut setup)?;
    calls_from_outside(&mut setup)?;
    defaults_of_the_chart(&mut setup)?;
    refusals(&mut setup)?;
    tcp_route_is_read_from_the_cluster(harness)?;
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
    setup.step([defaults("envoyExtensions", json!([{"name": "builtin/ext-authz"}]))], "unsupported", API)?;
    setup.step([defaults("externalAuth", json!({"localPort": 8080}))], "works", API)?;
    let authz = meshed(CHECKED, "authz");
    setup.apply([authz.account(), authz.deployment(1)])?;
    setup.step([defaults("externalAuth", json!({"service": "authz"}))], "warning", API)?;
    setup.step([manifests::allow(CHECKED, "authz", &["api"])], "works", API)?;
    let l7 = |action: &str| {
        let source = json!({"name": "web", "permissions": [{"action": action, "http": {"pathPrefix": "/"}}]});
        config("ServiceIntentions", json!({"destination": {"name": "api"}, "sources": [source]}))
    };
    let router = config("ServiceRouter", json!({"routes": [{"destination": {"service": "api"}}]}));
    setup.step([router, l7("deny")], "warning", API)?;
    setup.step([l7("allow")], "works", API)?;
    setup.remove("ServiceRouter/api")?;
    setup.step([allow(&["other"])], "warning", API)?;
    setup.step([allow(&["*"])], "works", API)?;
    setup.remove("ServiceDefaults/api")
}

/// The servers by the chart's name, a synced Service, and a host behind a terminating gateway.
fn calls_of_consul(setup: &mut Setup<'_>) -> Outcome {
    const SERVERS: (&str, &str) = ("plain", "http://consul-server.lictor-system:8500/v1/status/leader");
    const SYNCED: (&str, &str) = ("web", "http://plain-checked.service.consul:8080/");
    let harness = setup.harness;
    let metadata = json!({"name": "settings", "namespace": CHECKED});
    setup.step(
        [json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"url": SERVERS.1}})],
        "warning",
        SERVERS,
    )?;
    edit_datacenter(harness, &json!({"expose": {"aliases": ["consul-server"], "http": true}}))?;
    setup.step([], "works", SERVERS)?;

    let mut synced = meshed(CHECKED, "plain").service();
    synced["metadata"]["annotations"] = json!({"consul.hashicorp.com/service-sync": "true"});
    setup.step([synced], "warning", SYNCED)?;
    edit_datacenter(harness, &json!({"sync": {"toCatalog": {"byDefault": false}}}))?;
    setup.step([], "works", SYNCED)?;

    let address = harness.pod(CHECKED, "plain")?.address;
    let host = ("web", &*format!("http://{address}:8080/"));
    let destination = json!({"protocol": "tcp", "destination": {"addresses": [address], "port": 8080}});
    let linked = manifests::config("TerminatingGateway", SYSTEM, "egress", json!({"services": [{"name": "host"}]}));
    setup.apply([manifests::config("ServiceDefaults", SYSTEM, "host", destination), linked])?;
    setup.step([manifests::allow(SYSTEM, "host", &["web"])], "warning", host)?;
    edit_datacenter(
        harness,
        &json!({"gateways": {"terminating": [{"name": "egress", "parameters": {"replicas": 1}}]}}),
    )?;
    setup.step([], "works", host)?;
    let linked =
        |service: Value| manifests::config("TerminatingGateway", SYSTEM, "egress", json!({"services": [service]}));
    setup.step([linked(json!({"name": "host", "caFile": "/absent/ca.crt"}))], "warning", host)?;
    setup.step([linked(json!({"name": "host"}))], "works", host)?;
    setup.remove("ServiceIntentions/host")?;
    setup.step([], "warning", host)?;
    setup.remove("TerminatingGateway/egress")?;
    setup.remove("ServiceDefaults/host")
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
    let extensions = json!({"envoyExtensions": [{"name": "builtin/lua", "required": true, "arguments": {"proxyType": "api-gateway"}}]});
    setup.step([manifests::config("ServiceDefaults", CHECKED, "front", extensions)], "unsupported", GATEWAY)?;
    setup.remove("ServiceDefaults/front")?;
    setup.step([], "works", GATEWAY)?;
    setup.step([route(CHECKED, "front", "absent")], "warning", GATEWAY)?;
    setup.step([route(CHECKED, "front", "api")], "works", GATEWAY)?;
    setup.step([allow(&["web"])], "warning", GATEWAY)?;
    setup.remove("HTTPRoute/front")?;

    let listeners = json!({"listeners": [{"port": 8080, "services": [{"name": "api"}]}]});
    let ingress = manifests::config("IngressGateway", CHECKED, "ingress-gateway", listeners);
    setup.step([ingress, allow(&["web", "ingress-gateway"])], "works", INGRESS)?;
    setup.step([allow(&["web"])], "warning", INGRESS)?;
    setup.remove("IngressGateway/ingress-gateway")?;

    let backend = json!({"defaultBackend": {"service": {"name": "api", "port": {"number": 80}}}});
    setup.step([manifests::object("networking.k8s.io/v1", "Ingress", CHECKED, "www", backend)], "warning", OUTSIDE)?;
    setup.remove("Ingress/www")?;
    let mut node_port = meshed(CHECKED, "api").service();
    node_port["spec"]["type"] = "NodePort".into();
    setup.step([node_port], "warning", OUTSIDE)?;
    setup.apply([manifests::config("Mesh", CHECKED, "mesh", json!({"allowEnablingPermissiveMutualTLS": true}))])?;
    setup.step([config("ServiceDefaults", json!({"mutualTLSMode": "permissive"}))], "works", OUTSIDE)?;
    setup.remove("ServiceDefaults/api")?;
    setup.step([], "warning", OUTSIDE)?;
    let annotations = &[INJECT, ("consul.hashicorp.com/transparent-proxy-exclude-inbound-ports", "8080")];
    setup.step([Workload { annotations, ..meshed(CHECKED, "api") }.deployment(1)], "works", OUTSIDE)
}

/// What the values of a release without ACLs, with `connectInject.default` and with `client.enabled` become.
fn defaults_of_the_chart(setup: &mut Setup<'_>) -> Outcome {
    let harness = setup.harness;
    let node = harness.kubectl(&["get", "pods", "-n", CHECKED, "-o=jsonpath={.items[0].status.hostIP}"])?;
    let agent = ("web", &*format!("http://{node}:8500/v1/agent/self"));
    setup.remove("Service/plain")?;
    let mut labelled = namespace(CHECKED);
    labelled["metadata"]["labels"] = json!({"lictor.dev/inject": "enabled"});
    let mut web =
        Workload { annotations: &[(UPSTREAMS, "api:9090")], ..meshed(CHECKED, "web") }.pure_client().deployment(1);
    web["spec"]["template"]["spec"]["containers"][0]["env"] =
        json!([{"name": "CONSUL_HOST", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}]);
    setup.step([labelled, web, allow(&["other"])], "warning", agent)?;
    let acl = json!({"defaultPolicy": "allow", "defaultIntention": "allow"});
    edit_datacenter(harness, &json!({"acl": acl, "nodeAgents": {"enabled": true}}))?;
    setup.step([], "works", UPSTREAM)?;
    setup.step([], "works", agent)?;
    edit_datacenter(harness, &json!({"acl": null, "nodeAgents": null}))?;
    harness.kubectl(&["wait", "-n", SYSTEM, "--for=delete", "daemonset/dc1-agent", "--timeout=40s"])?;
    // The default is back only once the server has restarted.
    setup.step([], "warning", UPSTREAM)
}

fn refusals(setup: &mut Setup<'_>) -> Outcome {
    let mut reserved_port = meshed(CHECKED, "api").pod();
    reserved_port["spec"]["containers"][0]["ports"][0]["containerPort"] = 20000.into();
    let mut alpha = gateway(CHECKED, "old", "consul");
    alpha["apiVersion"] = "gateway.networking.k8s.io/v1alpha2".into();
    let namesake = meshed("default", "api");
    setup.apply([namesake.account()])?;
    for object in [
        namesake.pod(),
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

fn tcp_route_is_read_from_the_cluster(harness: &Harness) -> Outcome {
    let definition = format!("{}/gateway.networking.k8s.io_tcproutes.yaml", upstream::crds("standard")?);
    harness.kubectl(&["apply", "--server-side", "-f", &definition])?;
    let mut tcp = route(CHECKED, "front", "absent");
    tcp["kind"] = "TCPRoute".into();
    harness.eventually("the CRD", seconds(20), || harness.apply(&tcp))?;
    plugin::check(harness, "migrate check", 2, "Service checked/absent").map(drop)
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
        let removed = self.objects.remove(object).unwrap_or_default();
        self.harness
            .kubectl(&["delete", "-n", removed["metadata"]["namespace"].as_str().unwrap_or(CHECKED), object])
            .map(drop)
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
