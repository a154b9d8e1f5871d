//! Traces calls through fakes of the API server and the servers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use lictor_types::address_table::{EndpointGroup, HEADER_KEY, Header, MeshPod, PodService, Row, ServicePort};
use serde_json::{Value, json};

use super::*;
use crate::testing::{FakeApi, assert_has, cluster, condition, datacenter, pod};

const MATCH: &str = "/v1/connect/intentions/match";
const INTENTIONS: &str = "/apis/consul.hashicorp.com/v1alpha1/namespaces/demo/serviceintentions/callers";

/// `web` may call `api`, which has one healthy pod at 10.0.0.1 and a Service at 10.96.0.1:80.
struct Fixture {
    api: FakeApi,
    servers: BTreeMap<String, Vec<u8>>,
    caller: Pod,
}

impl Fixture {
    fn new(upstreams: &[&str], redirect: Option<Value>) -> Self {
        let mut fixture =
            Self { api: FakeApi::default(), servers: BTreeMap::new(), caller: pod("web", upstreams, redirect) };
        let spec = json!({"selector": {"app": "api"}, "clusterIPs": ["10.96.0.1"], "ports": [{"port": 80}]});
        fixture.api.hold(
            "/api/v1/namespaces/demo/services/api",
            json!({"metadata": {"name": "api", "namespace": "demo"}, "spec": spec}),
        );
        fixture.api.hold("/api/v1/namespaces/demo/pods/api-1", json!(pod("api", &[], None)));
        fixture.set("/v1/catalog/services", json!({"api": [], "api-sidecar-proxy": []}));
        fixture.set("/v1/discovery-chain/api", json!({"Chain": {"Default": true}}));
        fixture.set("/v1/health/connect/api", json!([instance(1, "passing")]));
        fixture.set(MATCH, json!({"api": [intention("web", "api", 9, "allow")]}));
        fixture.endpoints(vec![group(Some("api"), 8080, 1)]);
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

    async fn checks(&self, target: &str) -> Vec<Check> {
        let (cluster, servers) = (cluster(&self.api), Servers::fake(self.servers.clone()));
        let (datacenter, caller) = (datacenter(json!({}), json!({})), Sidecar::of(self.caller.clone()).unwrap());
        let mut checks = Vec::new();
        let mut trace = Trace {
            cluster: &cluster,
            servers: &servers,
            datacenter: &datacenter,
            caller: &caller,
            checks: &mut checks,
        };
        match trace.follow(&target.parse().unwrap()).await {
            Ok(()) => {}
            Err(Stop::Blocked(check)) => checks.push(*check),
            Err(Stop::Error(error)) => panic!("{error}"),
        }
        checks
    }

    /// Asserts where the trace ends, and returns its last step.
    async fn assert_last_step(&self, target: &str, step: &str, result: Outcome, text: &str) -> Check {
        let checks = self.checks(target).await;
        let last = checks.last().unwrap();
        assert_eq!((last.name, last.result), (step, result), "{target}: {checks:#?}");
        assert_has(&last.text(), text);
        last.clone()
    }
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

fn manifest(check: &Check) -> Value {
    serde_saphyr::from_str(check.manifest.as_ref().unwrap()).unwrap()
}

#[tokio::test]
async fn allowed_call_passes_every_step_in_order() {
    for (fixture, targets) in [
        (Fixture::explicit(), ["api", "127.0.0.1:9090", "http://localhost:9090/x"]),
        (Fixture::transparent(), ["http://api", "api.demo.svc.cluster.local", "api.virtual.consul:1"]),
    ] {
        for target in targets {
            let steps: Vec<_> = fixture.checks(target).await.iter().map(|check| (check.name, check.result)).collect();
            assert_eq!(
                steps,
                ["name", "endpoints", "health", "certificate", "intention"].map(|it| (it, Outcome::Ok)),
                "{target}"
            );
        }
    }
}

#[tokio::test]
async fn pod_without_redirection_must_dial_an_upstream() {
    Fixture::explicit().assert_last_step("api:80", "name", Outcome::Failed, "dial 127.0.0.1:9090").await;
    Fixture::explicit().assert_last_step("localhost:9091", "name", Outcome::Failed, "the pod has api:9090").await;
    Fixture::explicit().assert_last_step("apl", "name", Outcome::Failed, "did you mean api?").await;
    Fixture::explicit().assert_last_step("www.example.com:443", "name", Outcome::Warning, "plain text").await;
    let missing =
        Fixture::new(&["db:9090"], None).assert_last_step("api", "name", Outcome::Failed, "patch deployment/web").await;
    assert_eq!(
        manifest(&missing)["spec"]["template"]["metadata"]["annotations"],
        json!({"lictor.dev/upstreams": "db:9090,api:9091"})
    );
}

#[tokio::test]
async fn transparent_pod_follows_the_address_table() {
    let mut fixture = Fixture::transparent();
    fixture.assert_last_step("api:81", "name", Outcome::Failed, "has no TCP port 81; it has [80]").await;
    fixture.assert_last_step("apl", "name", Outcome::Failed, "there is no Service demo/apl; did you mean api?").await;
    fixture.assert_last_step("api.other", "name", Outcome::Failed, "such as api.demo").await;
    fixture.assert_last_step("192.168.1.1:80", "name", Outcome::Warning, "excluded from redirection").await;
    fixture.assert_last_step("www.example.com", "name", Outcome::Warning, "plain text").await;

    fixture.assert_last_step("api.service.dc2.consul", "name", Outcome::Warning, "only an upstream").await;
    let header = Header { service_ranges: vec!["10.96.0.0/16".to_owned()], pod_ranges: vec![] };
    fixture.servers.insert(format!("/v1/kv/{HEADER_KEY}"), lictor_types::encoding::encode(&header));
    fixture.assert_last_step("10.96.0.9:80", "name", Outcome::Failed, "is not in the address table").await;
    fixture.assert_last_step("10.97.0.9:80", "name", Outcome::Warning, "is outside the mesh").await;

    let mesh_pod =
        MeshPod { address: IpAddr::from([10, 0, 0, 1]), services: vec![service("api")], extra_ports: vec![] };
    fixture.row("10.0.0.1", &Row::Pod(mesh_pod));
    fixture.assert_last_step("10.0.0.1:9", "name", Outcome::Failed, "its mesh ports are [8080]").await;
    fixture.endpoints(vec![group(Some("api"), 9000, 1)]);
    fixture.assert_last_step("api", "endpoints", Outcome::Failed, "target port 9000 is not a mesh port").await;
    fixture.endpoints(vec![]);
    fixture.assert_last_step("api", "endpoints", Outcome::Failed, "kubectl -n demo get pods -l app=api").await;

    fixture.endpoints(vec![group(Some("api"), 8080, 1), group(None, 8080, 2)]);
    assert_has(
        &fixture.checks("api").await[1].text(),
        "WARN  name         Service demo/api (10.96.0.1:80) has 1 ready pod outside",
    );
    fixture.set("/v1/config/mesh/mesh", json!({"TransparentProxy": {"MeshDestinationsOnly": true}}));
    fixture.assert_last_step("www.example.com", "name", Outcome::Failed, "meshDestinationsOnly").await;
    fixture.servers.retain(|path, _| !path.contains("address-table"));
    fixture.assert_last_step("api", "name", Outcome::Failed, "there is no address table").await;
}

#[tokio::test]
async fn health_counts_only_the_pods_that_the_service_selects() {
    let mut fixture = Fixture::transparent();
    fixture.set("/v1/health/connect/api", json!([instance(1, "critical"), instance(2, "warning")]));
    fixture
        .assert_last_step("api", "health", Outcome::Failed, "api-1.demo: check \"readiness\" is critical: status 503")
        .await;
    fixture.assert_last_step("api.virtual.consul", "intention", Outcome::Ok, "allows").await;
    fixture.set("/v1/health/connect/api", json!([]));
    fixture
        .assert_last_step("api.virtual.consul", "endpoints", Outcome::Failed, "no instance of api is registered")
        .await;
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
    fixture.assert_last_step("api", "intention", Outcome::Ok, "web => api").await;
    fixture.set("/v1/health/connect/api", json!([instance(1, "critical")]));
    fixture.set("/v1/health/connect/spare", json!([]));
    fixture.assert_last_step("api", "health", Outcome::Failed, "no instance of api is healthy").await;
    fixture.set("/v1/health/connect/spare", json!([instance(1, "passing")]));
    fixture.set(MATCH, json!({"spare": []}));
    fixture.assert_last_step("api", "intention", Outcome::Failed, "no intention matches web => spare").await;
}

#[tokio::test]
async fn unready_sidecar_at_either_end_stops_at_the_certificate() {
    let unready = |mut pod: Pod| {
        pod.status.as_mut().unwrap().init_container_statuses.as_mut().unwrap()[0].ready = false;
        pod
    };
    let mut fixture = Fixture::explicit();
    fixture.api.hold("/api/v1/namespaces/demo/pods/api-1", json!(unready(pod("api", &[], None))));
    fixture.assert_last_step("api", "certificate", Outcome::Failed, "logs api-5d-x -c lictor-sidecar").await;
    fixture.caller = unready(fixture.caller);
    fixture.assert_last_step("api", "certificate", Outcome::Failed, "logs web-5d-x -c lictor-sidecar").await;
}

#[tokio::test]
async fn denied_call_gets_the_fix_that_fits_who_manages_the_intentions() {
    let mut fixture = Fixture::explicit();
    fixture.set(MATCH, json!({"api": [intention("db", "*", 6, "allow")]}));
    let new = manifest(&fixture.assert_last_step("api", "intention", Outcome::Failed, "the default is deny").await);
    assert_eq!(new["metadata"], json!({"name": "api", "namespace": "demo"}));
    assert_eq!(new["spec"], json!({"destination": {"name": "api"}, "sources": [{"name": "web", "action": "allow"}]}));

    fixture.set(MATCH, json!({"api": [intention("*", "api", 8, "allow"), intention("WEB", "api", 9, "deny")]}));
    fixture
        .assert_last_step(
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
    let amended = manifest(&fixture.assert_last_step("api", "intention", Outcome::Failed, "WEB => api denies").await);
    assert_eq!(amended["metadata"], json!({"name": "callers", "namespace": "demo", "annotations": {"team": "a"}}));
    assert_eq!(
        amended["spec"]["sources"],
        json!([{"name": "db", "action": "allow"}, {"name": "web", "action": "allow"}])
    );
    fixture.api.hold(INTENTIONS, resource(condition("Synced", "False", "Invalid")));
    fixture.assert_last_step("api", "intention", Outcome::Failed, "demo/callers is not synced: Invalid").await;
}

#[tokio::test]
async fn permissions_are_listed_unless_none_allows() {
    let mut fixture = Fixture::explicit();
    for (action, result, text) in
        [("allow", Outcome::Warning, "allow {\"PathPrefix\":\"/v1\"}"), ("deny", Outcome::Failed, "no permission")]
    {
        let permissions = json!([{"Action": action, "HTTP": {"PathPrefix": "/v1"}}]);
        let intention =
            json!({"SourceName": "web", "DestinationName": "api", "Precedence": 9, "Permissions": permissions});
        fixture.set(MATCH, json!({"api": [intention]}));
        fixture.assert_last_step("api", "intention", result, text).await;
    }
}
