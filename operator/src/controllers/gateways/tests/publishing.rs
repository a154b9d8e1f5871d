//! What reaches the route table.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_route_table::{BackendTarget, Certificate};

use super::*;

const BACKEND_ROW: &str = "backend/Service/shop/web/80";
const ROUTE_ROW: &str = "route/HTTPRoute/shop/web";

/// Stores a new certificate in the Secret `shop/tls`, and returns its private key.
fn renew(cluster: &Cluster) -> String {
    let issued = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
    let key = issued.signing_key.serialize_pem();
    let data = json!({ "tls.crt": STANDARD.encode(issued.cert.pem()), "tls.key": STANDARD.encode(&key) });
    cluster.hold(Kind::Secret, "shop", "tls", json!({ "data": data }));
    key
}

async fn with_https() -> (Cluster, String) {
    let mut cluster = Cluster::new();
    let listener =
        json!({ "name": "https", "port": 443, "protocol": "HTTPS", "tls": { "certificateRefs": [{ "name": "tls" }] } });
    cluster.hold_gateway("shop", json!({ "spec": { "listeners": [listener] } }));
    cluster.hold_route(json!({ "name": "edge" }), "web");
    let key = renew(&cluster);
    cluster.run(5 * SECOND).await;
    (cluster, key)
}

/// The private key, as the Gateway's pods would read it.
fn unsealed(cluster: &Cluster) -> String {
    let Some(Row::Certificate(Certificate { id, sealed_key, .. })) = cluster.row("certificate/shop/tls") else {
        panic!("no certificate is stored")
    };
    let uid = cluster.object(GATEWAY)["metadata"]["uid"].as_str().unwrap().to_owned();
    String::from_utf8(cluster.key().unseal_private_key(&sealed_key, &uid, &id).unwrap().to_vec()).unwrap()
}

/// Each endpoint as `IDENTITY@ADDRESS`.
pub(super) fn endpoints(cluster: &Cluster) -> Vec<String> {
    let Some(Row::Backend(backend)) = cluster.row(BACKEND_ROW) else { panic!("no backend is stored") };
    let BackendTarget::Endpoints(groups) = backend.target else { panic!("the backend has no endpoints") };
    let mut endpoints = Vec::new();
    for group in groups {
        let identity = group.mesh.map(|mesh| mesh.service).unwrap_or_default();
        endpoints.extend(group.addresses.iter().map(|address| format!("{identity}@{address}")));
    }
    endpoints
}

#[tokio::test(start_paused = true)]
async fn table_waits_for_every_server_and_loses_its_foreign_rows_first() {
    let mut cluster = Cluster::new();
    cluster.servers().old_server = Some(2);
    for key in ["gateway/other/backend/a", "gateway/other/header", "gateway/edge-lictor/route/forged"] {
        cluster.servers().rows.insert(key.to_owned(), STANDARD.encode("{}"));
    }
    cluster.hold_gateway("shop", json!({}));
    cluster.hold_route(json!({ "name": "edge" }), "web");
    cluster.run(5 * SECOND).await;
    assert_condition(&cluster.object(GATEWAY), "Programmed", "False Pending", "server dc1-server-2 does not support");
    assert_eq!((cluster.take_written(), cluster.api.contains(DEPLOYMENT)), (Vec::new(), false));

    cluster.servers().old_server = None;
    cluster.run(5 * SECOND).await;
    let expected = [
        "delete gateway/other/header",
        "delete gateway/other/backend/a",
        "delete route/forged",
        "set backend/Service/shop/web/80",
        "set route/HTTPRoute/shop/web",
        "set header",
    ];
    assert_eq!(cluster.take_written(), expected);
}

#[tokio::test(start_paused = true)]
async fn change_writes_only_its_rows_with_backends_around_routes() {
    let mut cluster = Cluster::with_gateway().await;
    cluster.take_written();
    cluster.set_endpoints("shop", "web", &["10.1.0.1", "10.1.0.2"]);
    cluster.run(SECOND).await;
    assert_eq!(cluster.take_written(), [format!("set {BACKEND_ROW}")]);

    cluster.hold(Kind::Service, "shop", "next", json!({ "spec": { "clusterIP": "None", "ports": [{ "port": 80 }] } }));
    cluster.hold_route(json!({ "name": "edge" }), "next");
    cluster.run(SECOND).await;
    let expected =
        ["set backend/Service/shop/next/80".to_owned(), format!("set {ROUTE_ROW}"), format!("delete {BACKEND_ROW}")];
    assert_eq!(cluster.take_written(), expected);

    cluster.api.lose(GATEWAY);
    cluster.run(SECOND).await;
    assert_eq!(cluster.take_written()[0], "delete header");
    assert!(cluster.servers().rows.is_empty());
}

#[tokio::test(start_paused = true)]
async fn endpoint_has_the_identity_of_its_pod_and_none_is_of_another_namespace() {
    let mut cluster = Cluster::with_gateway().await;
    cluster.set_endpoints("shop", "web", &["10.1.0.1", "10.1.0.2", "10.1.0.3"]);
    cluster.add_pod("shop", "web", 2);
    cluster.add_pod("blog", "admin", 3);
    cluster.run(SECOND).await;
    assert_eq!(endpoints(&cluster), ["@10.1.0.1", "web@10.1.0.2"]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_lists_no_plain_endpoint_for_a_pod_that_exited_before_its_term() {
    let mut cluster = Cluster::with_gateway().await;
    let endpoint = |number: u8| json!({ "addresses": [format!("10.1.0.{number}")], "targetRef": { "uid": format!("pod-{number}") } });
    let labels = json!({ "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io" });
    cluster.api.hold("/api/v1/namespaces/shop/pods/plain", json!({ "metadata": { "name": "plain", "uid": "pod-1" } }));
    cluster.patch(
        "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices/web",
        json!({ "metadata": { "labels": labels }, "endpoints": [endpoint(1), endpoint(2)] }),
    );

    cluster.restart();
    cluster.run(5 * SECOND).await;

    assert_eq!(endpoints(&cluster), ["@10.1.0.1"]);
}

#[tokio::test(start_paused = true)]
async fn private_key_is_sealed_and_follows_a_renewal_and_a_lost_key() {
    let (mut cluster, key) = with_https().await;
    assert_eq!(unsealed(&cluster), key);
    let body = key.lines().nth(1).unwrap();
    let rows = cluster.servers().rows.clone();
    assert!(rows.values().all(|it| !String::from_utf8(STANDARD.decode(it).unwrap()).unwrap().contains(body)));

    cluster.take_written();
    let (renewed, template) = (renew(&cluster), cluster.object(DEPLOYMENT)["spec"]["template"].clone());
    cluster.run(SECOND).await;
    assert_eq!(
        (cluster.take_written(), unsealed(&cluster)),
        (vec!["set certificate/shop/tls".to_owned()], renewed.clone())
    );
    assert_eq!(cluster.object(DEPLOYMENT)["spec"]["template"], template);

    cluster.api.lose(KEY);
    cluster.run(2 * SECOND).await;
    assert_eq!(unsealed(&cluster), renewed);
    assert_ne!(cluster.object(DEPLOYMENT)["spec"]["template"], template, "the pods must load the new key");
}

#[tokio::test(start_paused = true)]
async fn new_leader_writes_nothing_also_while_a_secret_is_slow() {
    let (mut cluster, _) = with_https().await;
    cluster.take_written();
    cluster.api.take_writes();
    cluster.restart();
    cluster.api.fail_calls(0..3);
    cluster.run(70 * SECOND).await;
    assert_eq!((cluster.take_written(), cluster.api.take_writes()), (Vec::new(), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn new_leader_continues_a_gateway_with_its_last_valid_settings_and_certificate() {
    // An operator of 0.3.0 has recorded nothing in the Deployment.
    for (lost, is_recorded) in [(PARAMETERS, true), (CLASS, true), (PARAMETERS, false)] {
        let (mut cluster, key) = with_https().await;
        cluster.set_parameters(json!({ "replicas": 3, "proxyProtocol": true, "service": { "type": "ClusterIP" } }));
        cluster.run(2 * SECOND).await;
        cluster.api.lose(lost);
        cluster.patch("/api/v1/namespaces/shop/secrets/tls", json!({ "data": { "tls.key": "" } }));
        if !is_recorded {
            cluster.patch(DEPLOYMENT, json!({ "metadata": { "annotations": { "lictor.dev/settings": null } } }));
        }
        let objects = [DEPLOYMENT, SERVICE].map(|it| cluster.object(it));
        cluster.take_written();
        cluster.restart();
        cluster.set_endpoints("shop", "web", &["10.1.0.9"]);
        cluster.run(5 * SECOND).await;
        assert_eq!(cluster.take_written(), [format!("set {BACKEND_ROW}")]);
        assert_eq!((endpoints(&cluster), unsealed(&cluster)), (vec!["@10.1.0.9".to_owned()], key));
        assert_eq!([DEPLOYMENT, SERVICE].map(|it| cluster.object(it)), objects);

        cluster.patch(GATEWAY, json!({ "spec": { "listeners": [{ "name": "a", "port": 81, "protocol": "HTTP" }] } }));
        cluster.run(2 * SECOND).await;
        assert_eq!(cluster.object(SERVICE)["spec"]["ports"][0]["port"], if is_recorded { 81 } else { 443 });
    }
}

#[tokio::test(start_paused = true)]
async fn rows_come_back_after_a_restore_but_not_without_the_state() {
    let mut cluster = Cluster::with_gateway().await;
    let rows = std::mem::take(&mut cluster.servers().rows);
    cluster.notify_restore();
    cluster.run(SECOND).await;
    assert_eq!(cluster.servers().rows, rows);

    cluster.datacenter.status.as_mut().unwrap().state = serde_json::from_value(json!({ "phase": "Lost" })).unwrap();
    cluster.servers().rows.clear();
    cluster.run(70 * SECOND).await;
    assert!(cluster.servers().rows.is_empty());
}

#[tokio::test(start_paused = true)]
async fn mesh_name_goes_to_the_namespace_that_claims_it_or_else_to_the_first_gateway() {
    let mut cluster = Cluster::with_gateway().await;
    let rival = GATEWAY.replace("shop", "blog");
    cluster.hold_gateway("blog", json!({ "metadata": { "creationTimestamp": "2029-01-01T00:00:00Z" } }));
    cluster.take_written();
    cluster.run(2 * SECOND).await;
    assert_condition(&cluster.object(&rival), "Programmed", "False Invalid", "Gateway shop/edge has the mesh name");
    assert_eq!(cluster.take_written(), [""; 0]);

    let claims = json!([{ "Service": "edge-lictor", "Namespace": "blog" }]);
    cluster.servers().responses.insert("/v1/operator/service-claims", claims);
    cluster.run(5 * SECOND).await;
    assert_condition(&cluster.object(GATEWAY), "Programmed", "False Invalid", "belongs to namespace blog");
    let Some(Row::Header(header)) = cluster.row("header") else { panic!("no header is stored") };
    assert_eq!((json!(header.uid), cluster.row(ROUTE_ROW)), (cluster.object(&rival)["metadata"]["uid"].clone(), None));
}

#[tokio::test(start_paused = true)]
async fn service_with_a_route_gets_a_scope_and_a_mark_and_reports_old_sidecars() {
    let mut cluster = Cluster::new();
    let marked = |cluster: &Cluster| {
        let services = cluster.context.caches.routed_services.get("consul", "dc1").unwrap();
        Vec::from_iter(services.iter().map(|(namespace, name)| format!("{namespace}/{name}")))
    };
    cluster.servers().responses.insert("/v1/catalog/nodes", json!([{ "Node": "old.shop" }]));
    cluster.hold_route(json!({ "group": "", "kind": "Service", "name": "web" }), "web");
    cluster.run(5 * SECOND).await;
    assert_eq!(cluster.take_written().pop().unwrap(), "set service/shop/web/header");
    assert_eq!(marked(&cluster), ["shop/web"]);
    assert_condition(&cluster.object(ROUTE), "lictor.dev/Enforced", "False OldSidecar", "restart");

    cluster.api.lose(ROUTE);
    cluster.run(SECOND).await;
    assert_eq!((marked(&cluster).len(), cluster.servers().rows.len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn damage_is_repaired_within_seconds_and_before_a_header_is_written() {
    let mut cluster = Cluster::with_gateway().await;
    let rows = cluster.servers().rows.clone();
    cluster.servers().rows.insert(format!("{SCOPE}/{ROUTE_ROW}"), "e30=".to_owned());
    cluster.run(3 * SECOND).await;
    assert_eq!(cluster.servers().rows, rows);

    cluster.servers().rows.clear();
    cluster.take_written();
    let listeners = json!([{ "name": "other", "port": 81, "protocol": "HTTP" }]);
    cluster.hold_gateway("shop", json!({ "spec": { "listeners": listeners } }));
    cluster.run(3 * SECOND).await;
    let written = cluster.take_written();
    assert_eq!(written.iter().position(|it| it == "set header"), Some(rows.len() - 1), "{written:?}");
}

#[tokio::test(start_paused = true)]
async fn password_file_is_sealed_once_and_follows_its_secret() {
    let mut cluster = Cluster::with_gateway().await;
    let targets = json!([{ "kind": "HTTPRoute", "name": "web" }, { "kind": "Gateway", "name": "edge" }]);
    let spec = json!({ "targetRefs": targets, "basicAuth": { "secretRef": { "name": "staff" } } });
    cluster.hold(Kind::GatewayTrafficPolicy, "shop", "staff", json!({ "spec": spec }));
    for (key, name) in [("auth", "ann"), (".htpasswd", "bob")] {
        let users = format!("{name}:$apr1$abcdefgh$J0ssxyiMx.JWrPNkjoapm1");
        cluster.hold(Kind::Secret, "shop", "staff", json!({ "data": { key: STANDARD.encode(&users) } }));
        cluster.run(2 * SECOND).await;
        for mut row in [ROUTE_ROW, "header"].map(|it| cluster.row(it).unwrap()) {
            assert!(!String::from_utf8(row.encode()).unwrap().contains("apr1"));
            let opened = cluster.key().unseal_private_key(&row.password_files()[0].sealed_users, "shop", "htpasswd");
            assert_eq!(*opened.unwrap(), users.as_bytes());
        }
    }
    cluster.take_written();
    cluster.restart();
    cluster.run(5 * SECOND).await;
    assert_eq!(cluster.take_written(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn restored_routes_count_as_synced_only_after_the_config_entries() {
    use crate::k8s::cache::PolicyPart;
    use crate::k8s::cluster::{self, GatewaySettings};

    let gateways = Some(GatewaySettings { allows_external_ips: true, namespaces: Vec::new() });
    cluster::OF_TEST.set(Some(Box::leak(Box::new(cluster::Cluster { gateways, ..cluster::Cluster::default() }))));
    let mut cluster = Cluster::with_gateway().await;
    let (restores, names) =
        (cluster.context.caches.restores.clone(), crate::k8s::names::Names::new(&cluster.datacenter));
    let is_pending = || !restores.pending(&names, &[PolicyPart::Routes]).is_empty();

    cluster.notify_restore();
    cluster.run(5 * SECOND).await;
    assert!(is_pending());

    cluster.servers().is_down = true;
    restores.mark_synced(&names, PolicyPart::Entries);
    cluster.run(SECOND).await;
    assert!(is_pending());

    cluster.servers().is_down = false;
    cluster.run(5 * SECOND).await;
    assert!(!is_pending());
}

#[tokio::test(start_paused = true)]
async fn restored_routes_are_synced_while_a_server_without_a_version_is_down() {
    use crate::k8s::cache::PolicyPart;
    use crate::k8s::cluster::{self, GatewaySettings};

    let gateways = Some(GatewaySettings { allows_external_ips: true, namespaces: Vec::new() });
    cluster::OF_TEST.set(Some(Box::leak(Box::new(cluster::Cluster { gateways, ..cluster::Cluster::default() }))));
    let mut cluster = Cluster::with_gateway().await;
    let restores = cluster.context.caches.restores.clone();
    let names = crate::k8s::names::Names::new(&cluster.datacenter);

    // The status has no version for it, as for a pod that a scale-out could not schedule.
    cluster.servers().unreachable_server = Some(2);
    cluster.notify_restore();
    cluster.run(SECOND).await;
    restores.mark_synced(&names, PolicyPart::Entries);
    cluster.run(30 * SECOND).await;

    assert_eq!(restores.pending(&names, &[PolicyPart::Routes]), []);
}
