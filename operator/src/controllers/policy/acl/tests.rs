//! Policies, grants and tokens, against fakes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_crds::policy::Kind::{AclPolicy, AclToken};
use serde_json::{Value, json};

use super::Acls;
use crate::controllers::policy::testing::{Cluster, path};

const POLICY: &str = "/v1/acl/policy/settings";
const ROLE: &str = "/v1/acl/role/kubernetes_dc1_shop_api";
const SECRET: &str = "/api/v1/namespaces/shop/secrets/deploy";
const RECORD: &str = "/v1/kv/lictor/acl-tokens/consul/deploy";
const GRANTED: &str = "{rules: good, grantTo: [{namespace: shop, serviceAccount: api}]}";
const TOKEN: &str = "{policies: [settings], secretName: deploy, secretNamespace: shop}";

/// The path of the token of `consul/deploy` on the servers.
fn token_path(cluster: &Cluster) -> String {
    format!("/v1/acl/token/{}", cluster.object(AclToken, "consul/deploy")["metadata"]["uid"].as_str().unwrap())
}

/// The token in the Secret, which must be the one that the servers know.
fn delivered(cluster: &Cluster) -> Value {
    let secret = cluster.api.object(SECRET).unwrap();
    let token = json!(String::from_utf8(STANDARD.decode(secret["data"]["token"].as_str().unwrap()).unwrap()).unwrap());
    assert_eq!(cluster.servers.entry(&token_path(cluster))["SecretID"], token);
    token
}

#[tokio::test]
async fn grant_reaches_running_pods_and_survives_a_bad_update() {
    let (cluster, mut job) = (Cluster::new("{}"), Acls::default());
    let pod = json!({ "metadata": { "name": "api-1", "labels": { "lictor.dev/injected": "true" } } });
    cluster.api.hold("/api/v1/namespaces/shop/pods/api-1", pod);
    for node in ["api-1.shop", "api-1.blog"] {
        let token = json!({ "AccessorID": node, "Description": format!("token created via login of {node}") });
        cluster.servers.seed(&format!("/v1/acl/token/{node}"), token);
    }
    cluster.apply(AclPolicy, "consul/settings", GRANTED);
    let writes = [POLICY, ROLE, "/v1/acl/token/api-1.shop"].map(|path| format!("PUT {path}"));
    assert_eq!(cluster.settle(&mut job).await, writes);
    assert_eq!(cluster.servers.entry(ROLE)["Policies"], json!([{ "Name": "settings" }]));

    cluster.apply(AclPolicy, "consul/settings", "rules: nonsense");
    assert!(cluster.settle(&mut job).await.is_empty());
    cluster.assert_synced(AclPolicy, "consul/settings", "Invalid: spec.rules: nonsense");

    cluster.apply(AclPolicy, "consul/settings", "rules: good");
    assert_eq!(cluster.settle(&mut job).await, [format!("DELETE {ROLE}")]);
    cluster.api.lose(&path(AclPolicy, "consul/settings"));
    assert_eq!(cluster.settle(&mut job).await, [format!("DELETE {POLICY}")]);
}

#[tokio::test]
async fn grant_reaches_the_pods_of_a_secondary_once_its_role_is_replicated() {
    const NAME: &str = "kubernetes_dc2_other_api";
    let (cluster, mut job) = (Cluster::federated(), Acls::default());
    let pod = json!({ "metadata": { "name": "api-1", "labels": { "lictor.dev/injected": "true" } } });
    cluster.api.hold("/api/v1/namespaces/other/pods/api-1", pod);
    let token = json!({ "AccessorID": "a", "Description": "token created via login of api-1.other" });
    cluster.servers.seed("/dc2/v1/acl/tokens", json!([token]));
    cluster.servers.seed("/dc2/v1/acl/token/a", token);
    cluster.apply(AclPolicy, "consul/settings", &GRANTED.replace("shop", "other"));
    assert_eq!(cluster.settle(&mut job).await.last(), Some(&format!("PUT /v1/acl/role/{NAME}")));
    cluster.servers.seed("/dc2/v1/acl/roles", json!([{ "Name": NAME }]));
    assert_eq!(cluster.settle(&mut job).await, ["PUT /dc2/v1/acl/token/a"]);
    assert_eq!(cluster.servers.entry("/dc2/v1/acl/token/a")["Roles"], json!([{ "Name": NAME }]));
}

#[tokio::test]
async fn foreign_policy_and_secret_are_never_overwritten() {
    let cluster = Cluster::new("{}");
    cluster.servers.seed(POLICY, json!({ "ID": "settings", "Name": "settings", "Rules": "theirs" }));
    cluster.api.hold(SECRET, json!({ "metadata": { "name": "deploy" } }));
    cluster.apply(AclPolicy, "consul/settings", GRANTED);
    cluster.apply(AclToken, "consul/deploy", TOKEN);
    assert!(cluster.settle(&mut Acls::default()).await.is_empty());
    cluster.assert_synced(AclPolicy, "consul/settings", "ExternallyManagedConfigError");
    cluster.assert_synced(AclToken, "consul/deploy", "Conflict: Secret shop/deploy belongs to someone else");
    assert!(cluster.api.object(SECRET).unwrap()["data"].is_null());
}

#[tokio::test]
async fn token_waits_for_its_policy_and_is_replaced_when_its_secret_or_itself_is_deleted() {
    let (cluster, mut job) = (Cluster::new("{}"), Acls::default());
    cluster.apply(AclToken, "consul/deploy", TOKEN);
    assert!(cluster.settle(&mut job).await.is_empty());
    cluster.assert_synced(AclToken, "consul/deploy", "ConsulAgentError: spec.policies");
    cluster.apply(AclPolicy, "consul/settings", "rules: good");
    cluster.settle(&mut job).await;
    let (first, token) = (delivered(&cluster), token_path(&cluster));

    cluster.apply(AclToken, "consul/deploy", &TOKEN.replace("policies: [settings]", "serviceIdentities: [ci]"));
    assert_eq!(cluster.settle(&mut job).await, [format!("PUT {token}")]);
    assert_eq!((delivered(&cluster), &cluster.servers.entry(&token)["Policies"]), (first.clone(), &json!([])));

    cluster.api.lose(SECRET);
    assert_eq!(
        cluster.settle(&mut job).await,
        [format!("DELETE {token}"), format!("PUT {token}"), format!("PUT {RECORD}")]
    );
    let second = delivered(&cluster);
    cluster.servers.state().entries.remove(&token);
    cluster.settle(&mut job).await;
    assert!(first != second && second != delivered(&cluster));

    cluster.api.lose(&path(AclToken, "consul/deploy"));
    assert_eq!(cluster.settle(&mut job).await, [format!("DELETE {token}")]);
}

/// A cluster with the token `consul/deploy`, and its value.
async fn issued() -> (Cluster, Value) {
    let cluster = Cluster::new("{}");
    cluster.apply(AclPolicy, "consul/settings", "rules: good");
    cluster.apply(AclToken, "consul/deploy", TOKEN);
    let value = settled(&cluster).await;
    (cluster, value)
}

async fn settled(cluster: &Cluster) -> Value {
    cluster.settle(&mut Acls::default()).await;
    delivered(cluster)
}

#[tokio::test]
async fn token_keeps_its_value_across_a_restore_from_before_its_creation_or_rotation() {
    let (cluster, first) = issued().await;
    let with_first = std::mem::take(&mut cluster.servers.state().entries);
    assert_eq!(settled(&cluster).await, first);
    cluster.api.lose(SECRET);
    let second = settled(&cluster).await;
    cluster.servers.state().entries = with_first;
    assert!(settled(&cluster).await == second && second != first);
}

#[tokio::test]
async fn resource_that_is_applied_again_keeps_its_value_unless_it_was_revoked() {
    // Whether a pass sees the resource missing, and whether the datacenter was created again.
    for (is_missed, is_recreated, is_kept) in [(false, false, true), (true, true, true), (true, false, false)] {
        let (mut cluster, first) = issued().await;
        let old = token_path(&cluster);
        cluster.api.lose(&path(AclToken, "consul/deploy"));
        if is_recreated {
            std::sync::Arc::make_mut(&mut cluster.cached.datacenters[0]).metadata.uid = Some("new".to_owned());
        }
        if is_missed {
            cluster.settle(&mut Acls::default()).await;
        }
        cluster.apply(AclToken, "consul/deploy", TOKEN);
        assert_eq!(settled(&cluster).await == first, is_kept, "{is_missed} {is_recreated}");
        assert!(cluster.servers.entry(&old).is_null());
    }
}

#[tokio::test]
async fn edited_secret_never_chooses_the_token() {
    const CHOSEN: &str = "00000000-0000-4000-8000-000000000000";
    for is_restored in [false, true] {
        let (cluster, first) = issued().await;
        let mut secret = cluster.api.object(SECRET).unwrap();
        secret["data"]["token"] = STANDARD.encode(CHOSEN).into();
        cluster.api.hold(SECRET, secret);
        if is_restored {
            cluster.servers.state().entries.clear();
        }
        let value = settled(&cluster).await;
        assert!(value != CHOSEN && value != first);
    }
}
