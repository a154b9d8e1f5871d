//! The annotation that makes a namespace permissive.

use std::sync::Arc;

use lictor_crds::policy::Kind::{Mesh, ServiceDefaults, ServiceIntentions};
use lictor_crds::policy::{INTENTIONS_MODE, MTLS_MODE};
use lictor_types::permissive::{ENABLING_META, FEATURE};
use serde_json::json;

use super::cluster::{KUBERNETES, MeshCluster};
use super::{ALLOW_GET, STORED};
use crate::controllers::policy::testing::path;
use crate::k8s::cache::Caches;

const HTTP: &str = "[{name: http, port: 80, targetPort: 8080}]";
const UNNAMED: &str = "[{port: 5432}]";
const FEATURES: &str = "/v1/internal/features";

/// A cluster with current servers, whose namespace `shop` is permissive.
fn permissive_shop(spec: &str) -> MeshCluster {
    let mut cluster = MeshCluster::new(spec);
    cluster.servers.state().checks_permissive = true;
    cluster.servers.seed(FEATURES, json!([FEATURE]));
    annotate(&mut cluster, "shop", MTLS_MODE, "permissive");
    cluster
}

fn annotate(cluster: &mut MeshCluster, namespace: &str, key: &str, value: &str) {
    let namespace = Arc::make_mut(cluster.cluster.cached.namespaces.get_mut(namespace).unwrap());
    namespace.annotations.insert(key.to_owned(), value.to_owned());
}

fn mode(cluster: &MeshCluster, service: &str) -> String {
    let entry = cluster.servers.entry(&format!("/v1/config/service-defaults/{service}"));
    entry["MutualTLSMode"].as_str().unwrap_or_default().to_owned()
}

fn has_event(cluster: &MeshCluster, part: &str) -> bool {
    let mut objects = cluster.api.objects().into_values();
    objects.any(|object| object["reason"] == "PermissiveNotApplied" && object["note"].to_string().contains(part))
}

#[tokio::test]
async fn services_are_relaxed_before_the_label_and_their_first_pod() {
    let mut cluster = permissive_shop("{profile: Kubernetes, membership: Label}");
    annotate(&mut cluster, "other", MTLS_MODE, "permissive");
    annotate(&mut cluster, "other", INTENTIONS_MODE, "audit");
    cluster.expose("other/db", "db", UNNAMED);
    cluster.expose("blog/db", "db", UNNAMED);

    assert_eq!(cluster.sync().await, ["PUT service-intentions/other_db", "PUT service-defaults/other_db"]);
    assert_eq!([mode(&cluster, "other_db"), cluster.sources("other_db")], ["permissive", "-lictor.audit"]);

    let mut successor = MeshCluster::of(cluster.cluster, Caches::default());
    assert_eq!(successor.sync().await, [""; 0], "a new leader changes nothing");
}

#[tokio::test]
async fn mode_comes_and_goes_beside_protocols_and_resources() {
    let mut cluster = permissive_shop(KUBERNETES);
    let services = ["shop_api", "shop_db", "shop_job", "shop_vault", "shop_web"];
    cluster.expose("shop/api", "api", HTTP);
    cluster.expose("shop/db", "db", UNNAMED);
    cluster.start("shop_job");
    cluster.start("shop_vault");
    cluster.start("shop_web");
    cluster.apply(ServiceDefaults, "shop/vault", "mutualTLSMode: strict");
    cluster.apply(ServiceDefaults, "shop/web", "protocol: grpc");

    cluster.sync().await;
    assert_eq!(
        services.map(|name| mode(&cluster, name)),
        ["permissive", "permissive", "permissive", "strict", "permissive"]
    );
    assert_eq!([cluster.protocol("shop_api"), cluster.protocol("shop_web")], ["http", "grpc"]);
    cluster.assert_synced(ServiceDefaults, "shop/web", STORED);
    assert_eq!(cluster.sync().await, [""; 0]);

    cluster.api.lose(&path(ServiceDefaults, "shop/web"));
    assert_eq!(cluster.sync().await, ["PUT service-defaults/shop_web"], "the service is strict at no moment");
    assert_eq!([mode(&cluster, "shop_web"), cluster.protocol("shop_web")], ["permissive", ""]);

    annotate(&mut cluster, "shop", MTLS_MODE, "strict");
    cluster.sync().await;
    assert_eq!(services.map(|name| mode(&cluster, name)), ["", "", "", "strict", ""]);
    assert_eq!(cluster.protocol("shop_api"), "http");
    assert!(cluster.servers.entry("/v1/config/service-defaults/shop_db").is_null());
}

#[tokio::test]
async fn team_cannot_stay_permissive_when_the_annotation_is_removed() {
    let mut cluster = permissive_shop(KUBERNETES);
    cluster.start("shop_web");
    cluster.start("shop_api");
    cluster.apply(ServiceDefaults, "shop/web", "protocol: http");
    cluster.apply(ServiceDefaults, "shop/api", "protocol: http");
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_GET);
    cluster.sync().await;

    // The servers reject the first change, and the deletion of an entry that L7 intentions need.
    cluster.apply(ServiceDefaults, "shop/web", "{protocol: http, mutualTLSMode: permissive}");
    cluster.api.lose(&path(ServiceDefaults, "shop/api"));
    cluster.sync().await;
    cluster.assert_synced(ServiceDefaults, "shop/web", "ConsulAgentError");

    annotate(&mut cluster, "shop", MTLS_MODE, "strict");
    cluster.sync().await;
    assert_eq!([mode(&cluster, "shop_web"), mode(&cluster, "shop_api")], ["", ""]);
}

#[tokio::test]
async fn only_an_administrators_explicit_false_forbids_the_mode() {
    for (id, spec, expected) in [
        ("consul/mesh", "allowEnablingPermissiveMutualTLS: false", ""),
        ("consul/mesh", "{allowEnablingPermissiveMutualTLS: false, tls: 1}", ""),
        ("consul/mesh", "http: {sanitizeXForwardedClientCert: true}", "permissive"),
        ("blog/mesh", "allowEnablingPermissiveMutualTLS: false", "permissive"),
    ] {
        let mut cluster = permissive_shop(KUBERNETES);
        cluster.start("shop_api");
        cluster.sync().await;

        cluster.apply(Mesh, id, spec);
        cluster.sync().await;

        assert_eq!(mode(&cluster, "shop_api"), expected, "{id}: {spec}");
        assert_eq!(has_event(&cluster, "the Mesh consul/mesh sets"), expected.is_empty(), "{id}: {spec}");
    }
}

#[tokio::test]
async fn older_servers_and_federations_need_a_mesh_and_keep_their_protocols() {
    let federated = "{profile: Kubernetes, federation: {secondaries: [{datacenter: dc2}]}}";
    for (spec, features) in [(KUBERNETES, json!([])), (federated, json!([FEATURE]))] {
        let mut cluster = permissive_shop(spec);
        cluster.servers.seed(FEATURES, features);
        cluster.expose("shop/api", "api", HTTP);

        cluster.sync().await;
        assert_eq!([mode(&cluster, "shop_api"), cluster.protocol("shop_api")], ["", "http"]);
        assert!(has_event(&cluster, "needs a Mesh with allowEnablingPermissiveMutualTLS: true"));

        cluster.apply(Mesh, "consul/mesh", "allowEnablingPermissiveMutualTLS: true");
        cluster.sync().await;
        assert_eq!(mode(&cluster, "shop_api"), "permissive");
        assert!(cluster.servers.entry("/v1/config/service-defaults/shop_api")["Meta"][ENABLING_META].is_null());
    }
}

#[tokio::test]
async fn service_does_not_relax_a_global_name_or_an_entry_of_the_api() {
    let mut cluster = permissive_shop("profile: ConsulK8s");
    cluster.expose("shop/ledger", "ledger", UNNAMED);
    cluster.start("api");
    cluster.start("web");
    cluster.servers.seed("/v1/config/service-defaults/web", json!({ "Name": "web", "Protocol": "http" }));

    assert_eq!(cluster.sync().await, ["PUT service-defaults/api"]);
}
