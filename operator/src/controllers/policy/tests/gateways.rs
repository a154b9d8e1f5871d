//! The pods, permissions and `Enforced` condition of ingress and terminating gateways.

use std::sync::Arc;

use lictor_crds::policy::Kind::{self, IngressGateway, ServiceDefaults, TerminatingGateway};
use serde_json::{Value, json};

use crate::controllers::gateways::classic::ClassicGateways;
use crate::controllers::policy::acl::Acls;
use crate::controllers::policy::enforcement::{SharedSurvey, Surveyor};
use crate::controllers::policy::entries::Entries;
use crate::controllers::policy::testing::{Cluster, empty_caches, path};
use crate::k8s::cluster::{self, GatewaySettings};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/consul/deployments";
const POLICY: &str = "/v1/acl/policy/lictor-gateway-dc1-exit";

/// A cluster whose chart enables gateways.
fn cluster(spec: &str) -> Cluster {
    let settings = cluster::Cluster { gateways: Some(GatewaySettings::default()), ..cluster::Cluster::default() };
    cluster::OF_TEST.set(Some(Box::leak(Box::new(settings))));
    let mut cluster = Cluster::new(spec);
    Arc::make_mut(&mut cluster.cached.datacenters[0]).metadata.uid = Some("uid-dc1".into());
    cluster
}

/// Runs every job that gateways involve, as a new leader would.
async fn settle(cluster: &Cluster) {
    let survey = SharedSurvey::default();
    let mut entries = Entries::new(survey.clone(), &empty_caches());
    cluster.settle(&mut entries).await;
    cluster.settle(&mut ClassicGateways::new("lictor", survey.clone())).await;
    cluster.settle(&mut Acls::default()).await;
    cluster.settle(&mut Surveyor::new(survey)).await;
    cluster.settle(&mut entries).await;
}

fn granted(cluster: &Cluster) -> Vec<String> {
    let rules = cluster.servers.entry(POLICY)["Rules"].as_str().unwrap_or_default().to_owned();
    rules.lines().filter_map(|rule| rule.split('"').nth(1)).map(str::to_owned).collect()
}

#[track_caller]
fn assert_enforced(cluster: &Cluster, kind: Kind, id: &str, expected: &str) {
    let condition = cluster.condition(kind, id, "Enforced");
    assert!(condition.contains(expected), "{condition}");
}

#[tokio::test]
async fn service_ports_follow_the_stored_entry_and_an_entry_alone_starts_nothing() {
    let cluster = cluster("gateways: {ingress: [{name: edge, serviceName: consul-edge}]}");
    let listener = |port: u16| format!("{{port: {port}, services: [{{name: web}}]}}");
    let ports = || {
        let service = cluster.api.object("/api/v1/namespaces/consul/services/consul-edge").unwrap();
        Value::from_iter(service["spec"]["ports"].as_array().unwrap().iter().map(|it| it["port"].clone()))
    };
    cluster.apply(IngressGateway, "consul/edge", &format!("listeners: [{}, {}]", listener(80), listener(443)));
    cluster.apply(IngressGateway, "consul/other", &format!("listeners: [{}]", listener(80)));
    settle(&cluster).await;
    assert_eq!(ports(), json!([80, 443]));
    assert_enforced(&cluster, IngressGateway, "consul/edge", "see the pods of the Deployment consul/edge");
    assert_enforced(&cluster, IngressGateway, "consul/other", "add it to spec.gateways.ingress");
    assert_eq!(cluster.api.object(&format!("{DEPLOYMENTS}/other")), None);

    cluster.apply(IngressGateway, "consul/edge", &format!("listeners: [{}, {}]", listener(81), listener(81)));
    settle(&cluster).await;
    assert_eq!(ports(), json!([80, 443]), "the update is invalid");
    let sds = "tls: {sds: {clusterName: a, certResource: b}}";
    cluster.apply(IngressGateway, "consul/edge", &format!("{{{sds}, listeners: [{}]}}", listener(81)));
    settle(&cluster).await;
    assert_eq!(ports(), json!([81]));
    assert_enforced(&cluster, IngressGateway, "consul/edge", "Unsupported: spec.tls.sds");
}

#[tokio::test]
async fn enabled_deployment_gets_its_secrets_and_exactly_its_links_until_it_is_deleted() {
    let (cluster, deployment) = (cluster("{}"), format!("{DEPLOYMENTS}/exit"));
    let spec =
        |services: &str| format!("{{deployment: {{enabledDeployment: true, replicas: 1}}, services: {services}}}");
    cluster.apply(TerminatingGateway, "consul/exit", &spec("[{name: db, secretRef: {name: db-tls}}, {name: mail}]"));
    settle(&cluster).await;
    let running = cluster.api.object(&deployment).unwrap();
    assert!(running["spec"]["replicas"] == 1 && running.to_string().contains("/consul/userconfig/db-tls"), "{running}");
    assert_eq!(granted(&cluster), ["exit", "db", "mail"]);
    let role = cluster.servers.entry("/v1/acl/role/kubernetes_dc1_consul_exit");
    assert_eq!(role["Policies"], json!([{ "Name": "lictor-gateway-dc1-exit" }]));

    cluster.apply(TerminatingGateway, "consul/exit", &spec("[{name: db, secretRef: {name: ../key}}]"));
    settle(&cluster).await;
    cluster.assert_synced(TerminatingGateway, "consul/exit", "Invalid: spec.services[0].secretRef.name");
    assert_eq!((cluster.api.object(&deployment), granted(&cluster).len()), (Some(running), 3));
    cluster.apply(TerminatingGateway, "consul/exit", &spec("[{name: mail}]"));
    settle(&cluster).await;
    assert_eq!(granted(&cluster), ["exit", "mail"]);

    cluster.api.lose(&path(TerminatingGateway, "consul/exit"));
    settle(&cluster).await;
    assert_eq!((cluster.api.object(&deployment), granted(&cluster).len()), (None, 0));
}

#[tokio::test]
async fn tenant_gets_neither_a_foreign_certificate_nor_a_secret_nor_pods() {
    let cluster = cluster("{config: {trust: Any}, gateways: {terminating: [{name: exit}]}}");
    let claims = json!([{ "Service": "blog", "Namespace": "blog" }, { "Service": "own", "Namespace": "shop" }]);
    cluster.servers.seed("/v1/operator/service-claims", claims);
    cluster.servers.seed("/v1/catalog/service/exit", json!([{ "Node": "exit-1.consul" }]));
    cluster.apply(TerminatingGateway, "shop/exit", "services: [{name: own}, {name: Blog}, {name: '*'}, {name: db}]");
    cluster.apply(TerminatingGateway, "shop/second", "deployment: {enabledDeployment: true}");
    settle(&cluster).await;
    assert_eq!(granted(&cluster), ["exit", "db", "own"]);
    assert_enforced(&cluster, TerminatingGateway, "shop/exit", "NotPermitted: *, blog:");
    assert_eq!(cluster.api.object(&format!("{DEPLOYMENTS}/second")), None);

    cluster.apply(TerminatingGateway, "shop/exit", "services: [{name: db, secretRef: {name: seal-key}}]");
    settle(&cluster).await;
    assert!(!cluster.api.object(&format!("{DEPLOYMENTS}/exit")).unwrap().to_string().contains("seal-key"));
    assert_enforced(&cluster, TerminatingGateway, "shop/exit", "NotPermitted: deployment and secretRef");
}

#[tokio::test]
async fn namespaced_tenant_links_only_its_own_services() {
    let cluster = cluster("{config: {trust: Any}, inject: {naming: Namespaced}}");
    cluster.apply(TerminatingGateway, "shop/own", "services: [{name: db}]");
    cluster.apply(TerminatingGateway, "shop/foreign", "services: [{name: db}, {name: api, namespace: blog}]");
    settle(&cluster).await;
    cluster.assert_synced(TerminatingGateway, "shop/own", "Synced");
    cluster.assert_synced(TerminatingGateway, "shop/foreign", "NotPermitted: a link to \"api.blog\"");
}

#[tokio::test]
async fn destination_is_enforced_once_a_gateway_serves_it_and_no_earlier_sidecar_is_transparent() {
    let cluster = cluster("{}");
    cluster.apply(ServiceDefaults, "consul/db", "destination: {addresses: [db.example], port: 5432}");
    let old =
        json!({ "Node": "web-1.shop", "NodeMeta": { "pod-uid": "1" }, "ServiceProxy": { "Mode": "transparent" } });
    cluster.servers.seed("/v1/catalog/service/proxies", json!([old]));
    settle(&cluster).await;
    assert_enforced(&cluster, ServiceDefaults, "consul/db", "NoGateway: spec.destination");
    cluster.servers.seed("/v1/catalog/connect/db", json!([{ "Node": "exit-1.consul" }]));
    settle(&cluster).await;
    assert_enforced(&cluster, ServiceDefaults, "consul/db", "restart them: shop/web-1");
    cluster.servers.state().entries.remove("/v1/catalog/service/proxies");
    settle(&cluster).await;
    assert_enforced(&cluster, ServiceDefaults, "consul/db", "Enforced: ");
}
