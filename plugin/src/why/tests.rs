//! Traces calls through fakes of the API server and the servers.

mod gateways;
mod guards;
mod names;
mod plain_text;
mod ports;
mod requests;

use std::net::IpAddr;

use clap::Parser;
use lictor_types::address_table::{
    EndpointGroup, HEADER_KEY, Header, MeshPod, PodService, Row, RowOptions, ServicePort,
};
use serde_json::{Value, json};

use super::*;
use crate::testing::{self, FakeApi, Responses, assert_has, condition};

const MATCH: &str = "/v1/connect/intentions/match";
const INTENTIONS: &str = "/apis/consul.hashicorp.com/v1alpha1/namespaces/demo/serviceintentions/callers";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: Flags,
}

/// `web` at 10.0.0.9 may call `api`, which has one healthy pod at 10.0.0.1:8080 and a Service at 10.96.0.1:80.
struct Fixture {
    api: FakeApi,
    servers: Responses,
    /// The first argument of `why`.
    subject: &'static str,
    caller: Value,
    callee: Value,
    /// What the sidecars serve on their health ports.
    caller_reports: Responses,
    callee_reports: Responses,
}

impl Fixture {
    fn new(upstreams: &[&str], redirect: Option<Value>) -> Self {
        let reports = Responses::from(["/failures", "/listeners"].map(|path| (path.to_owned(), b"[]".to_vec())));
        let mut fixture = Self {
            api: FakeApi::default(),
            servers: Responses::new(),
            subject: "web-5d-x",
            callee: pod("api", 1, &[], redirect.as_ref().map(|_| json!({}))),
            caller: pod("web", 9, upstreams, redirect),
            caller_reports: reports.clone(),
            callee_reports: reports,
        };
        fixture.callee["metadata"]["name"] = json!("api-1");
        testing::hold_datacenter(&fixture.api, json!({}));
        fixture.service("api", json!({"clusterIPs": ["10.96.0.1"]}));
        fixture.set("/v1/catalog/services", json!({"api": [], "api-sidecar-proxy": []}));
        fixture.set("/v1/discovery-chain/api", json!({"Chain": {"Default": true}}));
        fixture.set("/v1/health/connect/api", json!([instance(1, "passing")]));
        fixture.set(MATCH, json!({"api": [intention("web", "api", 9, "allow")]}));
        fixture.endpoints(vec![group(Some("api"), 8080, 1)]);
        fixture.row("10.0.0.1", &Row::Pod(mesh_pod()));
        let header = Header { service_ranges: vec!["10.96.0.0/16".to_owned()], pod_ranges: vec![] };
        fixture.servers.insert(format!("/v1/kv/{HEADER_KEY}"), lictor_types::encoding::encode(&header));
        fixture.listen(&["0.0.0.0:8080"]);
        fixture
    }

    fn explicit() -> Self {
        Self::new(&["api:9090"], None)
    }

    fn transparent() -> Self {
        Self::new(&[], Some(json!({"dnsPort": 8600, "excludeOutboundCidrs": ["192.168.0.0/16"]})))
    }

    fn set(&mut self, path: &str, response: Value) {
        self.servers.insert(path.to_owned(), response.to_string().into_bytes());
    }

    fn row(&mut self, address: &str, row: &Row) {
        self.servers.insert(format!("/v1/kv/lictor/address-table/{address}"), lictor_types::encoding::encode(row));
    }

    fn endpoints(&mut self, groups: Vec<EndpointGroup>) {
        self.row("10.96.0.1", &Row::Service(vec![ServicePort { port: 80, groups, ignores_health: false }]));
    }

    /// Stores a Service that selects `api`, with these further fields.
    fn service(&self, name: &str, mut spec: Value) {
        let defaults = [("selector", json!({"app": "api"})), ("ports", json!([{"port": 80, "targetPort": 8080}]))];
        for (field, value) in defaults {
            spec.as_object_mut().unwrap().entry(field).or_insert(value);
        }
        let service = json!({"metadata": {"name": name, "namespace": "demo"}, "spec": spec});
        self.api.hold(&format!("/api/v1/namespaces/demo/services/{name}"), service);
    }

    /// Sets the listeners of `api`.
    fn listen(&mut self, addresses: &[&str]) {
        let listeners: Value = addresses.iter().map(|address| json!({"address": address, "uid": 1000})).collect();
        self.callee_reports.insert("/listeners".to_owned(), listeners.to_string().into_bytes());
    }

    /// Runs `why web ARGUMENTS`, and returns the JSON report. Its exit code must agree with its steps.
    async fn report(&self, arguments: &str) -> Value {
        let mut cluster = testing::cluster(&self.api);
        cluster.chosen_namespace = Some("demo".to_owned());
        cluster.fakes.insert(String::new(), self.servers.clone());
        for (pod, reports) in [(&self.caller, &self.caller_reports), (&self.callee, &self.callee_reports)] {
            let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap());
            self.api.hold(&format!("/api/v1/namespaces/{namespace}/pods/{name}"), pod.clone());
            cluster.fakes.insert(name.to_owned(), reports.clone());
        }
        let line = Line::parse_from(["why", "-ojson", self.subject].into_iter().chain(arguments.split(' ')));
        let report = run(&cluster, line.flags).await.unwrap_or_else(|error| panic!("{arguments}: {error}"));
        let value: Value = serde_json::from_str(&report.text).unwrap();
        let has_failed = value["checks"].as_array().unwrap().iter().any(|check| check["result"] == "failed");
        assert_eq!(report.code, u8::from(has_failed));
        value
    }

    /// Asserts that the last `step` has this result and contains `part`, and that no other step fails. Returns it.
    async fn assert_step(&self, arguments: &str, step: &str, result: Outcome, part: &str) -> Value {
        let report = self.report(arguments).await;
        let check = report["checks"].as_array().unwrap().iter().rfind(|it| it["name"] == step).unwrap_or(&Value::Null);
        let expected = (&json!(result), &json!(result != Outcome::Failed));
        assert_eq!((&check["result"], &report["ok"]), expected, "{arguments}: {report:#}");
        assert_has(&["message", "fix", "command"].map(|it| check[it].as_str().unwrap_or_default()).join("\n"), part);
        check.clone()
    }
}

/// A ready pod at 10.0.0.`number`, with the label `app`.
fn pod(name: &str, number: u8, upstreams: &[&str], redirect: Option<Value>) -> Value {
    let mut pod = json!(testing::pod(name, upstreams, redirect));
    pod["metadata"]["labels"]["app"] = json!(name);
    pod["status"]["podIP"] = json!(format!("10.0.0.{number}"));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod
}

fn mesh_pod() -> MeshPod {
    MeshPod { address: IpAddr::from([10, 0, 0, 1]), services: vec![service("api")], extra_ports: vec![] }
}

fn instance(number: u8, status: &str) -> Value {
    json!({
        "Node": {"Node": format!("api-{number}.demo"), "Address": format!("10.0.0.{number}"), "Meta": {"pod-uid": "u"}},
        "Service": {"Address": ""},
        "Checks": [{"Name": "readiness", "Status": status, "Output": "status 503"}],
    })
}

fn intention(source: &str, destination: &str, precedence: u32, action: &str) -> Value {
    json!({"SourceName": source, "DestinationName": destination, "Precedence": precedence, "Action": action})
}

fn service(name: &str) -> PodService {
    PodService { name: name.parse().unwrap(), port: 8080, inbound_port: 20_000 }
}

fn group(name: Option<&str>, target_port: u16, number: u8) -> EndpointGroup {
    EndpointGroup {
        target_port,
        service: name.map(service),
        ready: vec![IpAddr::from([10, 0, 0, number])],
        unready: vec![],
    }
}

fn manifest(check: &Value) -> Value {
    serde_saphyr::from_str(check["manifest"].as_str().unwrap()).unwrap()
}

#[tokio::test]
async fn allowed_call_passes_every_step_in_order() {
    for (fixture, targets) in [
        (Fixture::explicit(), ["api", "127.0.0.1:9090", "http://localhost:9090/x"]),
        (Fixture::transparent(), ["http://api", "api.demo.svc.cluster.local", "api.virtual.consul:1"]),
    ] {
        for target in targets {
            let report = fixture.report(target).await;
            let passed = report["checks"].as_array().unwrap().iter().filter(|check| check["result"] == "ok");
            let steps: Vec<&Value> = passed.map(|check| &check["name"]).collect();
            let expected = ["pod", "name", "endpoints", "health", "certificate", "intention", "port", "failures"];
            assert_eq!(steps, expected, "{target}: {report:#}");
        }
    }
}

#[tokio::test]
async fn avoided_instance_is_named_with_its_reason() {
    let mut fixture = Fixture::transparent();
    let avoided = json!({
        "Destination": {"Service": "api"}, "Sources": [{"Service": "web"}],
        "Address": "10.0.0.1:20000", "Node": "api-1.demo", "Reason": "slow",
    });
    fixture.set("/v1/internal/traffic", json!({"Avoided": [avoided]}));

    let message = "instance api-1.demo (10.0.0.1:20000) of api is slow, and avoided by web";
    fixture.assert_step("api", "balancer", Outcome::Warning, message).await;
}

#[tokio::test]
async fn pod_without_redirection_must_dial_an_upstream() {
    Fixture::explicit().assert_step("api:80", "name", Outcome::Failed, "dial 127.0.0.1:9090").await;
    Fixture::explicit().assert_step("localhost:9091", "name", Outcome::Failed, "the pod has api:9090").await;
    Fixture::explicit().assert_step("apl", "name", Outcome::Failed, "did you mean api?").await;
    Fixture::explicit().assert_step("www.example.com:443", "name", Outcome::Warning, "plain text").await;
    let missing =
        Fixture::new(&["db:9090"], None).assert_step("api", "name", Outcome::Failed, "patch deployment/web").await;
    assert_eq!(
        manifest(&missing)["spec"]["template"]["metadata"]["annotations"],
        json!({"lictor.dev/upstreams": "db:9090,api:9091"})
    );
}

#[tokio::test]
async fn transparent_pod_follows_the_address_table() {
    let mut fixture = Fixture::transparent();
    fixture.assert_step("api:81", "name", Outcome::Failed, "has no TCP port 81; it has [80]").await;
    fixture.assert_step("apl", "name", Outcome::Failed, "there is no Service demo/apl; did you mean api?").await;
    fixture.assert_step("api.other", "name", Outcome::Failed, "such as api.demo").await;
    fixture.assert_step("192.168.1.1:80", "name", Outcome::Warning, "excluded from redirection").await;
    fixture.assert_step("www.example.com", "name", Outcome::Warning, "plain text").await;

    fixture.assert_step("api.service.dc2.consul", "name", Outcome::Warning, "only an upstream").await;
    fixture.assert_step("10.96.0.9:80", "name", Outcome::Failed, "is not in the address table").await;
    fixture.assert_step("10.97.0.9:80", "name", Outcome::Warning, "is outside the mesh").await;

    fixture.endpoints(vec![group(Some("api"), 9000, 1)]);
    fixture.assert_step("api", "endpoints", Outcome::Failed, "target port 9000 is not a mesh port").await;
    fixture.endpoints(vec![]);
    fixture.assert_step("api", "endpoints", Outcome::Failed, "kubectl -n demo get pods -l app=api").await;

    fixture.endpoints(vec![group(Some("api"), 8080, 1), group(None, 8080, 2)]);
    fixture
        .assert_step("api", "name", Outcome::Warning, "Service demo/api (10.96.0.1:80) has 1 ready pod outside")
        .await;
    fixture.set("/v1/config/mesh/mesh", json!({"TransparentProxy": {"MeshDestinationsOnly": true}}));
    fixture.assert_step("www.example.com", "name", Outcome::Failed, "meshDestinationsOnly").await;
    fixture.servers.retain(|path, _| !path.contains("address-table"));
    fixture.assert_step("api", "name", Outcome::Failed, "there is no address table").await;
}

#[tokio::test]
async fn hidden_catalog_of_another_datacenter_is_not_taken_for_an_empty_one() {
    let mut fixture = Fixture::new(&["api:9090:dc2"], None);
    fixture.set("/v1/health/connect/api", json!([]));
    fixture.set("/v1/catalog/services", json!({}));
    fixture.assert_step("127.0.0.1:9090", "endpoints", Outcome::Warning, "spec.acl.anonymousRead").await;
    fixture.set("/v1/catalog/services", json!({"consul": []}));
    fixture.assert_step("127.0.0.1:9090", "endpoints", Outcome::Failed, "no instance of api in datacenter dc2").await;
}

#[tokio::test]
async fn service_that_selects_all_instances_reaches_those_that_its_row_lacks() {
    let (mut fixture, mut options) = (Fixture::transparent(), lictor_types::address_table::RowOptions::default());
    options.selects_all = true;
    let groups = vec![group(Some("api"), 8080, 1)];
    let row = Row::Service(vec![ServicePort { port: 80, groups, ignores_health: false }]);
    fixture.servers.insert("/v1/kv/lictor/address-table/10.96.0.1".into(), row.encode_with(&options));
    fixture.set("/v1/health/connect/api", json!([instance(2, "passing")]));
    fixture.assert_step("api", "health", Outcome::Ok, "1 of 1 healthy").await;
}

#[tokio::test]
async fn health_counts_only_the_pods_that_the_service_selects() {
    let mut fixture = Fixture::transparent();
    fixture.set("/v1/health/connect/api", json!([instance(1, "critical"), instance(2, "warning")]));
    fixture
        .assert_step("api", "health", Outcome::Failed, "api-1.demo: check \"readiness\" is critical: status 503")
        .await;
    fixture.assert_step("api.virtual.consul", "intention", Outcome::Ok, "allows").await;
    fixture.set("/v1/health/connect/api", json!([]));
    fixture.assert_step("api.virtual.consul", "endpoints", Outcome::Failed, "no instance of api is registered").await;
}

#[tokio::test]
async fn call_to_a_peer_is_never_traced_to_the_local_service_of_that_name() {
    let mut redirected = Fixture::explicit();
    let targets = json!({"t": {"Service": "api", "Peer": "east"}});
    let chain = json!({"StartNode": "n", "Nodes": {"n": {"Resolver": {"Target": "t"}}}, "Targets": targets});
    redirected.set("/v1/discovery-chain/api", json!({"Chain": chain}));
    for (mut fixture, target) in [
        (redirected, "api"),
        (Fixture::new(&["api:9090:east.peer"], None), "127.0.0.1:9090"),
        (Fixture::transparent(), "api.virtual.east.consul"),
    ] {
        fixture.assert_step(target, "peer", Outcome::Failed, "that peering is missing").await;
        for (state, result) in
            [("TERMINATED", Outcome::Failed), ("FAILING", Outcome::Warning), ("ACTIVE", Outcome::Skipped)]
        {
            fixture.set("/v1/peering/east", json!({"State": state}));
            fixture.assert_step(target, "peer", result, "api of the peer east").await;
        }
        fixture.set("/v1/health/connect/api", json!([]));
        fixture.assert_step(target, "peer", Outcome::Failed, "ExportedServices").await;
    }
}

#[tokio::test]
async fn chain_skips_empty_splits_and_fails_over() {
    let mut fixture = Fixture::explicit();
    let target = |service: &str| json!({"Service": service, "Datacenter": "dc1"});
    let chain = json!({
        "StartNode": "split",
        "Nodes": {
            "split": {"Splits": [{"NextNode": "unused"}, {"Weight": 100, "NextNode": "used"}]},
            "unused": {"Resolver": {"Target": "missing"}},
            "used": {"Resolver": {"Target": "api", "Failover": {"Targets": ["spare"]}}},
        },
        "Targets": {"api": target("api"), "spare": target("spare"), "missing": target("missing")},
    });
    fixture.set("/v1/discovery-chain/api", json!({"Chain": chain}));
    fixture.assert_step("api", "intention", Outcome::Ok, "web => api").await;
    fixture.set("/v1/health/connect/api", json!([instance(1, "critical")]));
    fixture.set("/v1/health/connect/spare", json!([]));
    fixture.assert_step("api", "health", Outcome::Failed, "no instance of api is healthy").await;
    fixture.set("/v1/health/connect/spare", json!([instance(1, "passing")]));
    fixture.set(MATCH, json!({"spare": []}));
    fixture.assert_step("api", "intention", Outcome::Failed, "no intention matches web => spare").await;
}

#[tokio::test]
async fn unready_sidecar_at_either_end_stops_at_the_certificate() {
    let mut fixture = Fixture::explicit();
    fixture.callee["status"]["initContainerStatuses"][0]["ready"] = json!(false);
    fixture.assert_step("api", "certificate", Outcome::Failed, "logs api-1 -c lictor-sidecar").await;
    fixture.caller["status"]["initContainerStatuses"][0]["ready"] = json!(false);
    fixture.assert_step("api", "certificate", Outcome::Failed, "logs web-5d-x -c lictor-sidecar").await;
}

#[tokio::test]
async fn denied_call_gets_the_fix_that_fits_who_manages_the_intentions() {
    let mut fixture = Fixture::explicit();
    fixture.set(MATCH, json!({"api": [intention("db", "*", 6, "allow")]}));
    let new = manifest(&fixture.assert_step("api", "intention", Outcome::Failed, "the default is deny").await);
    assert_eq!(new["metadata"], json!({"name": "api", "namespace": "demo"}));
    assert_eq!(new["spec"], json!({"destination": {"name": "api"}, "sources": [{"name": "web", "action": "allow"}]}));

    fixture.set(MATCH, json!({"api": [intention("*", "api", 8, "allow"), intention("WEB", "api", 9, "deny")]}));
    fixture
        .assert_step(
            "api",
            "intention",
            Outcome::Failed,
            "run -n consul -d dc1 -- intention create -replace -allow web api",
        )
        .await;

    let resource = |synced: Value| {
        let sources = json!([{"name": "web", "action": "deny"}, {"name": "db", "action": "allow"}]);
        let spec = json!({"destination": {"name": "api"}, "sources": sources});
        let annotations = json!({"team": "a", "kubectl.kubernetes.io/last-applied-configuration": "{}"});
        let metadata = json!({"name": "callers", "namespace": "demo", "annotations": annotations});
        json!({"metadata": metadata, "spec": spec, "status": {"conditions": [synced]}})
    };
    fixture.api.hold(INTENTIONS, resource(condition("Synced", "True", "Synced")));
    let amended = manifest(&fixture.assert_step("api", "intention", Outcome::Failed, "WEB => api denies").await);
    assert_eq!(amended["metadata"], json!({"name": "callers", "namespace": "demo", "annotations": {"team": "a"}}));
    assert_eq!(
        amended["spec"]["sources"],
        json!([{"name": "db", "action": "allow"}, {"name": "web", "action": "allow"}])
    );
    fixture.api.hold(INTENTIONS, resource(condition("Synced", "False", "Invalid")));
    fixture.assert_step("api", "intention", Outcome::Failed, "demo/callers is not synced: Invalid").await;
}

#[tokio::test]
async fn deny_names_the_change_that_caused_it() {
    let change = |user: &str, source: &str| {
        let difference = json!({"Field": format!("Sources[{source}].Action"), "Old": "allow", "New": "deny"});
        json!({"Name": "api", "Actor": {"KubernetesUser": user}, "Differences": [difference]})
    };
    let mut fixture = Fixture::explicit();
    fixture.set("/v1/changes", json!({"Changes": [change("ann", "web"), change("bob", "*"), change("eve", "db")]}));
    fixture.set(MATCH, json!({"api": [intention("web", "api", 9, "deny")]}));
    fixture.assert_step("api", "intention", Outcome::Failed, "by ann: Sources[web].Action: allow -> deny").await;
    fixture.set(MATCH, json!({"api": [intention("*", "api", 8, "deny")]}));
    fixture.assert_step("api", "intention", Outcome::Failed, "by bob").await;
    fixture.set("/v1/changes", json!({"Changes": [change("bob", "*"), change("ann", "web")]}));
    fixture.assert_step("api", "intention", Outcome::Failed, "by ann").await;
}
