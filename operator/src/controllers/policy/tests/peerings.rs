//! Peerings, exports, and the intentions of peers.

use k8s_openapi::ByteString;
use lictor_crds::policy::Kind::{ExportedServices, PeeringAcceptor, PeeringDialer, ServiceIntentions};
use lictor_crds::policy::PEERING_VERSION;
use lictor_types::namespace_wildcard::FEATURE;
use serde_json::json;

use super::STORED;
use super::cluster::{KUBERNETES, MeshCluster, intentions};
use crate::controllers::policy::peerings::Peerings;
use crate::controllers::policy::testing::{Cluster, path};

const SPEC: &str = "peer: {secret: {name: token, key: data, backend: kubernetes}}";
const SECRET: &str = "/api/v1/namespaces/consul/secrets/token";
const PEER: &str = "consul/west";
const NONE: [&str; 0] = [];

/// Each call is that of a restarted operator.
async fn sync(cluster: &Cluster) -> Vec<String> {
    cluster.settle(&mut Peerings::new(Default::default())).await
}

fn set_token(cluster: &Cluster, token: &str) {
    let mut secret =
        cluster.api.object(SECRET).unwrap_or_else(|| json!({"metadata": {"name": "token", "namespace": "consul"}}));
    secret["data"] = json!({"data": ByteString(token.into())});
    cluster.api.hold(SECRET, secret);
}

#[tokio::test]
async fn acceptor_generates_a_token_only_when_its_secret_lacks_the_current_one() {
    let cluster = Cluster::new("{}");
    let set_version = |version: &str| {
        cluster.edit(PeeringAcceptor, PEER, |it| it["metadata"]["annotations"] = json!({PEERING_VERSION: version}))
    };
    let changes: [&dyn Fn(); 5] = [
        &|| cluster.apply(PeeringAcceptor, PEER, SPEC),
        &|| set_version("2"),
        &|| cluster.api.lose(SECRET),
        &|| set_token(&cluster, "edited"),
        &|| cluster.servers.state().entries.clear(),
    ];
    for change in changes {
        change();
        assert_eq!(sync(&cluster).await, ["POST /v1/peering/token"]);
        assert_eq!(sync(&cluster).await, NONE);
    }
    assert_eq!(cluster.object(PeeringAcceptor, PEER)["status"]["latestPeeringVersion"], 2);
    for (version, synced) in [("1", STORED), ("next", "Invalid")] {
        set_version(version);
        assert_eq!(sync(&cluster).await, NONE);
        cluster.assert_synced(PeeringAcceptor, PEER, synced);
    }
    cluster.api.lose(&path(PeeringAcceptor, PEER));
    assert_eq!(sync(&cluster).await, ["DELETE /v1/peering/west"]);
}

#[tokio::test]
async fn dialer_dials_each_token_once_and_outlives_its_secret() {
    let cluster = Cluster::new("{}");
    cluster.apply(PeeringDialer, PEER, SPEC);
    for (token, dials, synced) in
        [("one", 1, STORED), ("one\n", 0, STORED), ("spent", 0, "ConsulAgentError"), ("two", 1, STORED)]
    {
        set_token(&cluster, token);
        assert_eq!(sync(&cluster).await, vec!["POST /v1/peering/establish"; dials], "{token}");
        cluster.assert_synced(PeeringDialer, PEER, synced);
    }
    cluster.api.lose(SECRET);
    assert_eq!(sync(&cluster).await, NONE);
    cluster.assert_synced(PeeringDialer, PEER, "SecretError");
    assert_eq!(cluster.condition(PeeringDialer, PEER, "Active"), "Active: ");
}

#[tokio::test]
async fn no_team_peers_and_nothing_foreign_is_overwritten() {
    let cluster = Cluster::new("config: {trust: Any}");
    set_token(&cluster, "foreign");
    cluster.servers.seed("/v1/peering/north", json!({"Name": "north"}));
    for (kind, id, synced) in [
        (PeeringAcceptor, "shop/south", "NotPermitted"),
        (PeeringDialer, "shop/south", "NotPermitted"),
        (PeeringAcceptor, PEER, "Conflict: Secret token"),
        (PeeringDialer, "consul/north", "Conflict: a client of the HTTP API"),
    ] {
        cluster.apply(kind, id, SPEC);
        assert_eq!(sync(&cluster).await, NONE);
        cluster.assert_synced(kind, id, synced);
    }
}

#[tokio::test]
async fn token_that_predates_the_mesh_gateway_is_reported_and_then_replaced_once() {
    const SERVER: &str = "dc1-server-0.dc1-server.consul.svc:8503";

    // The servers still name themselves afterwards if the `mesh` entry turns peering through gateways off.
    for final_address in ["198.19.1.1:443", SERVER] {
        let mut cluster = Cluster::new("{}");
        cluster.apply(PeeringAcceptor, PEER, SPEC);

        for (gateways, rollout, observed_generation, address, tokens, synced) in [
            (json!({}), "True", 2, SERVER, 1, STORED),
            (json!({"mesh": {}}), "True", 1, SERVER, 0, "NoGateway"),
            (json!({"mesh": {}}), "False", 2, SERVER, 0, "NoGateway"),
            (json!({"mesh": {}}), "True", 2, final_address, 1, STORED),
            (json!({"mesh": {}}), "False", 2, final_address, 0, STORED),
        ] {
            let mut datacenter = json!(*cluster.cached.datacenters[0]);
            datacenter["metadata"]["generation"] = json!(2);
            datacenter["spec"]["gateways"] = gateways;
            datacenter["status"]["conditions"] = json!([{
                "type": "RolloutComplete", "status": rollout, "observedGeneration": observed_generation,
                "reason": "", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]);
            cluster.cached.datacenters[0] = serde_json::from_value(datacenter).map(std::sync::Arc::new).unwrap();
            cluster.servers.state().peering_token = Some(token_with(address));

            let generated = sync(&cluster).await.len() + sync(&cluster).await.len();
            assert_eq!(generated, tokens, "{rollout} at generation {observed_generation}, {address}");
            cluster.assert_synced(PeeringAcceptor, PEER, synced);
        }

        let secret = cluster.api.object(SECRET).unwrap();
        assert_eq!(secret["data"]["data"], json!(ByteString(token_with(final_address).into())));
    }
}

fn token_with(address: &str) -> String {
    const ID: &str = "11111111-2222-3333-4444-555555555555";

    let token = lictor_peering::token::Token {
        roots: vec!["PEM".into()],
        server_addresses: vec![address.into()],
        server_name: format!("server.dc1.peering.{ID}.consul"),
        peer_id: ID.into(),
        establishment_secret: ID.into(),
        ..Default::default()
    };
    token.encode()
}

#[tokio::test]
async fn trusted_team_exports_only_its_own_services() {
    let mut cluster = MeshCluster::new("{profile: Kubernetes, config: {trust: Any}}");
    for (service, synced) in
        [("api, namespace: blog", "NotPermitted"), ("'*', namespace: '*'", "NotPermitted"), ("api", STORED)]
    {
        cluster.apply(
            ExportedServices,
            "shop/default",
            &format!("services: [{{name: {service}, consumers: [{{peer: west}}]}}]"),
        );
        cluster.sync().await;
        cluster.assert_synced(ExportedServices, "shop/default", synced);
    }
}

#[tokio::test]
async fn peers_sources_need_the_gateway_and_outlast_a_bad_update() {
    let remote = "{name: web, peer: west, action: deny}";
    let both = format!("{{name: web, action: allow}}, {remote}");
    let mut cluster = MeshCluster::new(KUBERNETES);
    let with_mistakes = format!("{both}, {remote}, {{name: a, peer: '*', action: allow}}, {{name: b, peer: west}}");
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", &with_mistakes));
    cluster.sync().await;
    assert_eq!(cluster.sources("shop_api"), "+shop_web");
    assert!(cluster.condition(ServiceIntentions, "shop/api", "Enforced").starts_with("NoGateway"));

    for (destination, stored) in [("name: api", "shop_api"), ("name: '*'", "shop_*")] {
        let mut cluster = MeshCluster::new("{profile: Kubernetes, gateways: {mesh: {}}}");
        cluster.servers.seed("/v1/internal/features", json!([FEATURE]));
        for (sources, expected) in [(&*both, "+shop_web -shop_web@west"), (remote, "-shop_web@west")] {
            // The bad update no longer lists the allow.
            let closed = expected.replace('+', "-");
            for (sources, expected) in [(sources, expected), ("{name: web, peer: '*', action: allow}", &closed)] {
                cluster.apply(ServiceIntentions, "shop/api", &intentions(destination, sources));
                cluster.sync().await;
                assert_eq!(cluster.sources(stored), expected, "{sources}");
                assert_eq!(cluster.sync().await, NONE);
            }
        }
    }
}

#[tokio::test]
async fn enforced_names_the_pods_that_reject_peers() {
    let mut cluster = MeshCluster::new("gateways: {mesh: {}}");
    let proxy =
        json!({"Node": "api-1.shop", "NodeMeta": {"pod-uid": "1"}, "ServiceProxy": {"DestinationServiceName": "api"}});
    cluster.servers.seed("/v1/catalog/service/proxies", json!([proxy]));
    cluster.apply(ServiceIntentions, "shop/api", &intentions("name: api", "{name: web, peer: west, action: allow}"));
    cluster.sync().await;
    let enforced = cluster.condition(ServiceIntentions, "shop/api", "Enforced");
    assert!(enforced.starts_with("OldSidecar") && enforced.ends_with("shop/api-1"), "{enforced}");
}
