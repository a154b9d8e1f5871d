//! `spec.federation`. A primary and a secondary live in two fake clusters, and the test copies the Secret between them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::cluster::{CORE, STATEFUL_SET, TestCluster};

const EXPORTED: &str = "/api/v1/namespaces/west/secrets/dc1-federation-dc2";
const POLICY: &str = "/apis/networking.k8s.io/v1/namespaces/consul/networkpolicies/dc1-server";
const LOADED_CA: &str = "/v1/kv/lictor/federation/loaded-ca";
const GOSSIP_KEY: &str = "c2l4dGVlbiBieXRlcyA6KQ==";

async fn primary() -> TestCluster {
    let cluster =
        TestCluster::new(json!({ "federation": { "secondaries": [{ "datacenter": "dc2", "namespace": "west" }] } }));
    cluster.servers().keyring = vec![GOSSIP_KEY.to_owned()];
    cluster.settle().await;
    cluster
}

/// A secondary without its Secret.
fn secondary(datacenter: &str) -> TestCluster {
    let federation = json!({ "primary": { "datacenter": "dc1", "secretName": "copy" } });
    TestCluster::new(json!({ "datacenter": datacenter, "dns": { "enabled": true }, "federation": federation }))
}

async fn pair() -> (TestCluster, TestCluster) {
    let (primary, secondary) = (primary().await, secondary("dc2"));
    copy(&primary, &secondary);
    secondary.settle().await;
    (primary, secondary)
}

fn copy(primary: &TestCluster, secondary: &TestCluster) {
    let data = primary.api.object(EXPORTED).expect("exported")["data"].take();
    secondary.api.hold(&format!("{CORE}/secrets/copy"), json!({ "metadata": { "name": "copy" }, "data": data }));
}

fn string(secret: &Value, key: &str) -> String {
    String::from_utf8(BASE64.decode(secret["data"][key].as_str().expect(key)).expect("base64")).expect("text")
}

fn connect(cluster: &TestCluster, roots: [&str; 2]) {
    for (datacenter, root) in ["dc1", "dc2"].into_iter().zip(roots) {
        cluster
            .servers()
            .remote
            .insert(format!("/v1/connect/ca/roots?dc={datacenter}"), json!({ "ActiveRootID": root }));
    }
}

fn assert_mutual_trust(one: &TestCluster, other: &TestCluster) {
    for (client, server) in [(one, other), (other, one)] {
        let roots = string(&client.core("secrets/dc1-server-tls"), "ca.crt");
        assert!(server.servers().is_trusted_by(&roots, server.now()), "{:#}", one.condition("TLSReady"));
    }
}

fn template(cluster: &TestCluster) -> Value {
    cluster.api.object(STATEFUL_SET).expect("applied")["spec"]["template"].take()
}

#[tokio::test]
async fn servers_trust_each_other_and_the_primarys_key_stays_home() {
    let (primary, secondary) = pair().await;
    assert_mutual_trust(&primary, &secondary);
    let (exported, ca) = (primary.api.object(EXPORTED).expect("exported"), primary.core("secrets/dc1-server-ca"));
    assert!(exported["data"].as_object().expect("data").values().all(|value| *value != ca["data"]["ca.key"]));
    assert!(exported["metadata"]["ownerReferences"].is_null(), "the garbage collector would delete it");

    let config: Value = string(&secondary.core("secrets/dc1-wan-state"), "dc1-server-2.json").parse().expect("JSON");
    assert_eq!(config["encrypt"], GOSSIP_KEY);
    assert_eq!(config["retry_join_wan"], json!(["dc1-server.consul.svc.cluster.local:8302"]));
    assert!(primary.servers().acl.values().any(|token| token["SecretID"] == config["acl"]["tokens"]["replication"]));
    assert_eq!(secondary.file("dc1-server-config", "server.json")["primary_datacenter"], "dc1");
    for (cluster, peer) in [(&primary, "west"), (&secondary, "consul")] {
        let rules = cluster.api.object(POLICY).expect("applied")["spec"]["ingress"].take();
        let rule = rules.as_array().and_then(|rules| rules.last()).expect("a rule");
        assert_eq!(rule["from"][0]["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"], peer);
    }
}

#[tokio::test]
async fn settled_federation_causes_no_write() {
    let (primary, secondary) = pair().await;
    // The fake servers do not know whose token is asking.
    secondary.servers().acl.insert("/v1/acl/token/self".to_owned(), json!({}));
    for cluster in [primary, secondary] {
        connect(&cluster, ["root", "root"]);
        cluster.until("Federated", "AllReachable").await;
        cluster.api.take_writes();
        cluster.servers().writes.clear();
        cluster.step().await;
        assert_eq!((cluster.api.take_writes(), cluster.servers().writes.clone()), (Vec::new(), Vec::new()));
    }
}

#[tokio::test]
async fn tokens_of_a_secondary_are_local() {
    let (_, secondary) = pair().await;
    let management = string(&secondary.core("secrets/dc1-bootstrap-token"), "token");
    let tokens: Vec<Value> =
        secondary.servers().acl.values().filter(|it| it["SecretID"].is_string()).cloned().collect();
    assert!(tokens.len() == 2 && tokens.iter().all(|token| token["Local"] == true), "{tokens:?}");
    assert!(tokens.iter().any(|it| it["SecretID"] == management && it["Policies"][0]["Name"] == "global-management"));
}

#[tokio::test]
async fn secondary_starts_only_with_its_own_valid_secret_and_then_outlives_it() {
    let (primary, stranger, secondary) = (primary().await, secondary("dc3"), secondary("dc2"));
    stranger.until("Federated", "SecretMissing").await;
    copy(&primary, &stranger);
    stranger.until("Federated", "InvalidSecret").await;
    assert!(stranger.api.object(STATEFUL_SET).is_none());

    copy(&primary, &secondary);
    secondary.settle().await;
    let (before, path) = (template(&secondary), format!("{CORE}/secrets/copy"));
    let other_ca = secondary.core("secrets/dc1-server-ca")["data"]["ca.crt"].take();
    for (key, value) in [("gossip.key", json!("c2hvcnQ=")), ("join", json!(BASE64.encode("a:b"))), ("ca.crt", other_ca)]
    {
        copy(&primary, &secondary);
        secondary.patch(&path, json!({ "data": { key: value } }));
        secondary.step().await;
        assert_eq!(secondary.condition("Federated")["reason"], "InvalidSecret", "{key}");
    }
    copy(&primary, &secondary);
    secondary.patch(&path, json!({ "data": { "join": BASE64.encode("192.0.2.1:8302") } }));
    secondary.step().await;
    assert!(secondary.servers().writes.contains(&"PUT /v1/agent/join/192.0.2.1%3A8302".to_owned()));
    secondary.api.lose(&path);
    secondary.until("Federated", "SecretMissing").await;
    assert_eq!((template(&secondary), &secondary.condition("Ready")["status"]), (before, &json!("True")));
    assert_mutual_trust(&primary, &secondary);
}

#[tokio::test]
async fn status_follows_the_other_datacenter() {
    let primary = primary().await;
    for (roots, reason, reachable) in [
        (None, "Unreachable", false),
        (Some(["root", "own"]), "MeshRootDiffers", true),
        (Some(["root", "root"]), "AllReachable", true),
    ] {
        roots.into_iter().for_each(|roots| connect(&primary, roots));
        primary.step().await;
        assert_eq!(primary.condition("Federated")["reason"], reason);
        assert_eq!(primary.status()["federation"], json!([{ "datacenter": "dc2", "reachable": reachable }]));
    }
}

#[tokio::test]
async fn ca_rotation_waits_for_the_secondary_and_never_breaks_trust() {
    let (primary, secondary) = pair().await;
    connect(&secondary, ["root", "root"]);
    let before = template(&secondary);
    primary.edit(json!({ "tls": { "rotation": 1 } }));
    for _ in 0..10 {
        primary.step().await;
        secondary.step().await;
        assert_mutual_trust(&primary, &secondary);
    }
    assert!(primary.condition("TLSReady")["message"].as_str().expect("text").contains("waiting for dc2"));
    // The secondary may rotate its own CA at the same time.
    secondary.edit(json!({ "tls": { "rotation": 1 } }));
    for _ in 0..10 {
        copy(&primary, &secondary);
        secondary.step().await;
        assert_mutual_trust(&primary, &secondary);
        let loaded = secondary.servers().remote.get(&format!("{LOADED_CA}?raw=")).cloned();
        primary.servers().remote.extend(loaded.map(|loaded| (format!("{LOADED_CA}?dc=dc2&raw="), loaded)));
        primary.step().await;
        assert_mutual_trust(&primary, &secondary);
    }
    assert_eq!([&primary, &secondary].map(|cluster| cluster.condition("TLSReady")["reason"].take()), ["Stable"; 2]);
    assert_eq!(template(&secondary), before, "a rotation restarts no server");
}

#[tokio::test]
async fn gossip_rotation_waits_for_every_server_of_the_secondary() {
    let primary = primary().await;
    primary.edit(json!({ "gossip": { "rotation": 1 } }));
    primary.servers().remote.insert("/v1/status/peers?dc=dc2".to_owned(), json!(["a", "b"]));
    for (second_status, is_rotated) in [(4, false), (1, true)] {
        let members = [1, second_status].map(|status| json!({ "Tags": { "dc": "dc2" }, "Status": status }));
        primary.servers().remote.insert("/v1/agent/members?wan=1".to_owned(), json!(members));
        for _ in 0..6 {
            primary.step().await;
        }
        let keys = primary.servers().keyring.clone();
        assert_eq!(keys, [string(&primary.api.object(EXPORTED).expect("exported"), "gossip.key")]);
        assert_eq!(keys != [GOSSIP_KEY], is_rotated);
    }
}

#[tokio::test]
async fn listing_a_secondary_restarts_nothing_and_removing_it_revokes_its_token() {
    let primary = TestCluster::ready(json!({})).await;
    let before = template(&primary);
    primary.api.hold(EXPORTED, json!({ "metadata": { "name": "dc1-federation-dc2" } }));
    primary.edit(json!({ "federation": { "secondaries": [{ "datacenter": "dc2", "namespace": "west" }] } }));
    primary.until("Federated", "SecretFailed").await;
    assert!(primary.api.object(EXPORTED).expect("kept")["data"].is_null(), "a foreign Secret was overwritten");
    primary.api.lose(EXPORTED);
    primary.until("Federated", "Unreachable").await;
    assert_eq!(template(&primary), before);

    let token = string(&primary.api.object(EXPORTED).expect("exported"), "replication-token");
    let member = |status: i32| json!([{ "Name": "dc2-server-0.dc2", "Tags": { "dc": "dc2" }, "Status": status }]);
    primary.servers().remote.insert("/v1/agent/members?wan=1".to_owned(), member(1));
    primary.edit(json!({ "federation": null }));
    primary.until("Federated", "RemovalPending").await;
    assert!(primary.api.object(EXPORTED).is_none() && primary.servers().acl.values().all(|it| it["SecretID"] != token));
    primary.servers().remote.insert("/v1/agent/members?wan=1".to_owned(), member(4));
    primary.step().await;
    assert!(primary.servers().writes.contains(&"PUT /v1/agent/force-leave/dc2-server-0.dc2".to_owned()));
    assert!(primary.condition("Federated").is_null() && primary.status()["federation"].is_null());
}

#[tokio::test]
async fn each_server_advertises_its_load_balancer() {
    let primary = primary().await;
    primary.edit(json!({ "federation": { "advertise": "LoadBalancer" } }));
    primary.until("Federated", "LoadBalancerPending").await;
    let pending = template(&primary);
    for ordinal in 0..3 {
        let status = json!({ "status": { "loadBalancer": { "ingress": [{ "ip": format!("192.0.2.{ordinal}") }] } } });
        primary.patch(&format!("{CORE}/services/dc1-wan-{ordinal}"), status);
    }
    primary.until("Federated", "Unreachable").await;
    assert_ne!(template(&primary), pending, "the servers read the address at startup");
    let config = string(&primary.core("secrets/dc1-wan-state"), "dc1-server-1.json");
    assert_eq!(config, r#"{"advertise_addr_wan":"192.0.2.1"}"#);
    assert!(
        string(&primary.api.object(EXPORTED).expect("exported"), "join").ends_with("192.0.2.1:8302\n192.0.2.2:8302")
    );

    primary.edit(json!({ "servers": { "extraConfig": "advertise_addr_wan = \"192.0.2.9\"" } }));
    primary.until("Stalled", "InvalidConfig").await;
}
