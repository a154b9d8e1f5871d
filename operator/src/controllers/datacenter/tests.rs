//! Reconcile tests against a fake API server and fake Lictor servers.

mod access;
mod assignment;
mod cluster;
mod crashes;
mod customization;
mod federation;
mod injection;
mod members;
mod monitoring;
mod platforms;
mod pruning;
mod raft;
mod recovery;
mod restore;
mod rollout;
mod rotation;
mod scale;
mod secrets;
mod simulation;
mod state;
mod volumes;

use serde_json::{Value, json};

use self::cluster::{BINDING, CORE, RESOURCE, STATEFUL_SET, TestCluster, claim};
use super::*;

const SECRETS: &str = "/api/v1/namespaces/consul/secrets";
const DAY: Duration = Duration::from_secs(86_400);

/// Returns `full` with `LICTOR_FULL=1`, which `cargo xtask test --full` sets, and `small` otherwise.
fn sized<T>(small: T, full: T) -> T {
    if std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1") { full } else { small }
}

#[tokio::test]
async fn unchanged_datacenter_causes_no_write() {
    let cluster = TestCluster::ready(json!({ "dns": { "enabled": true }, "acl": { "anonymousRead": true } })).await;
    cluster.step().await;
    cluster.api.take_writes();
    cluster.servers().writes.clear();
    for _ in 0..3 {
        cluster.step().await;
    }
    assert_eq!(cluster.api.take_writes(), [""; 0]);
    assert_eq!(cluster.servers().writes, [""; 0]);
}

#[tokio::test]
async fn changed_or_deleted_object_is_restored() {
    let cluster = TestCluster::ready(json!({})).await;
    let config = cluster.core("configmaps/dc1-server-config")["data"].clone();
    cluster.patch(&format!("{CORE}/configmaps/dc1-server-config"), json!({ "data": { "server.json": "{}" } }));
    cluster.api.lose(&format!("{CORE}/services/dc1-client"));
    cluster.step().await;
    assert_eq!(cluster.core("configmaps/dc1-server-config")["data"], config);
    assert!(cluster.core("services/dc1-client").is_object());
}

#[tokio::test]
async fn keys_are_created_once_before_servers() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("first pass");
    let writes = cluster.api.take_writes();
    let created: Vec<_> = writes.iter().filter(|write| write.starts_with("POST")).collect();
    assert_eq!(created.len(), 3, "{writes:?}");
    let first_server = writes.iter().position(|write| write.ends_with(STATEFUL_SET)).expect("applied");
    let last_key = writes.iter().rposition(|write| write.starts_with("POST")).expect("created");
    assert!(last_key < first_server);
    cluster.pass().await.expect("second pass");
    assert!(cluster.api.take_writes().iter().all(|write| !write.starts_with("POST")));
}

#[tokio::test]
async fn certificate_is_renewed_when_due_by_same_ca() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("first pass");
    let of =
        |key: &str| cluster.api.object(&format!("{SECRETS}/dc1-server-tls")).expect("applied")["data"][key].clone();
    let (ca_state, first) = (of("ca.crt"), of("tls.crt"));
    cluster.advance(200 * DAY);
    cluster.pass().await.expect("too early");
    assert_eq!(of("tls.crt"), first);
    cluster.advance(30 * DAY);
    cluster.pass().await.expect("due");
    assert_ne!(of("tls.crt"), first);
    assert_eq!(of("ca.crt"), ca_state);
}

#[tokio::test]
async fn ready_once_all_servers_vote_and_report_leader() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("first pass");
    assert_eq!(cluster.condition("Ready")["status"], "False");
    assert_eq!(cluster.condition("QuorumHealthy")["reason"], "Starting");
    cluster.tick();
    cluster.pass().await.expect("second pass");
    let status = cluster.api.object(RESOURCE).expect("stored")["status"].clone();
    assert_eq!(cluster.condition("Ready")["status"], "True", "{status:#}");
    assert_eq!(status["leader"], "dc1-server-0");
    assert_eq!(status["quorum"]["summary"], "3/3");
    assert_eq!(status["bootstrapped"], true);
    assert!(status["serverCa"].as_str().expect("text").contains("BEGIN CERTIFICATE"));
}

#[tokio::test]
async fn lost_quorum_is_not_reported_as_starting() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("first pass");
    cluster.tick();
    cluster.pass().await.expect("second pass");
    cluster.servers().down.extend([1, 2]);
    cluster.tick();
    cluster.pass().await.expect("third pass");
    assert_eq!(cluster.condition("QuorumHealthy")["reason"], "Lost");
    assert_eq!(cluster.condition("LeaderElected")["status"], "False");
    assert_eq!(cluster.events("QuorumLost").len(), 1);
    assert_eq!(cluster.api.object(RESOURCE).expect("stored")["status"]["bootstrapped"], true);
}

#[tokio::test]
async fn lost_key_is_reported_and_not_regenerated() {
    for secret in ["dc1-seal-key", "dc1-server-ca", "dc1-bootstrap-token"] {
        let cluster = TestCluster::new(json!({}));
        cluster.pass().await.expect("first pass");
        cluster.tick();
        cluster.pass().await.expect("second pass");
        cluster.api.lose(&format!("{SECRETS}/{secret}"));
        cluster.pass().await.expect("third pass");
        assert!(cluster.api.object(&format!("{SECRETS}/{secret}")).is_none(), "{secret} was regenerated");
        let stalled = cluster.condition("Stalled");
        assert_eq!(stalled["reason"], "KeyLost");
        assert!(stalled["message"].as_str().expect("text").contains(secret));
    }
}

#[tokio::test]
async fn reconcile_error_is_written_to_status_once() {
    let cluster = TestCluster::new(json!({}));
    cluster.api.refuse(STATEFUL_SET, "requests must be at most limits, requested at 10:01");
    cluster.pass().await.expect_err("the servers are refused");
    let reconciling = cluster.condition("Reconciling");
    assert_eq!((&reconciling["status"], &reconciling["reason"]), (&json!("True"), &json!("PassFailed")));
    let message = reconciling["message"].as_str().expect("text");
    assert!(message.contains("StatefulSet dc1-server: requests must be at most limits"), "{message}");

    cluster.api.refuse(STATEFUL_SET, "requests must be at most limits, requested at 10:02");
    cluster.api.take_writes();
    cluster.pass().await.expect_err("still refused");
    let status_write = format!("PATCH {RESOURCE}");
    assert!(!cluster.api.take_writes().contains(&status_write), "a status that is written wakes the next pass at once");
}

#[tokio::test]
async fn keys_are_not_regenerated_for_existing_volumes() {
    let cluster = TestCluster::new(json!({}));
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": "data-dc1-server-0", "labels": Names { namespace: "consul".into(), name: "dc1".into() }.selector() },
    });
    cluster.api.hold("/api/v1/namespaces/consul/persistentvolumeclaims/data-dc1-server-0", claim);
    cluster.pass().await.expect("a pass");
    assert_eq!(cluster.condition("Stalled")["reason"], "KeyLost");
    assert!(cluster.api.object(&format!("{SECRETS}/dc1-seal-key")).is_none());
}

#[tokio::test]
async fn paused_datacenter_only_updates_status() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("first pass");
    cluster.api.take_writes();
    cluster.edit(json!({ "paused": true, "image": "other:2" }));
    cluster.pass().await.expect("second pass");
    assert_eq!(cluster.api.take_writes(), [format!("PATCH {RESOURCE}")]);
    assert_eq!(cluster.condition("Paused")["status"], "True");
}

#[tokio::test]
async fn only_bound_and_smaller_volumes_expand() {
    let cluster = TestCluster::ready(json!({})).await;
    assert_eq!(cluster.condition("StorageReady")["status"], "True");
    cluster.patch(&claim(1), json!({ "status": { "phase": "Pending" } }));
    cluster.patch(&claim(2), json!({ "spec": { "resources": { "requests": { "storage": "1Ti" } } } }));
    cluster.edit(json!({ "servers": { "storage": { "size": "20Gi" } } }));
    cluster.step().await;
    let size =
        |ordinal| cluster.api.object(&claim(ordinal)).expect("held")["spec"]["resources"]["requests"]["storage"].take();
    assert_eq!([size(0), size(1), size(2)], ["20Gi", "10Gi", "1Ti"]);
    let storage = cluster.condition("StorageReady");
    assert_eq!([&storage["reason"], &storage["message"]], ["ClaimsPending", "not bound: data-dc1-server-1"]);
    let set = cluster.api.object(STATEFUL_SET).expect("applied");
    assert_eq!(set["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"], "10Gi");
}

#[tokio::test]
async fn smaller_size_is_reported_and_changes_no_volume() {
    let cluster = TestCluster::ready(json!({})).await;

    cluster.edit(json!({ "servers": { "storage": { "size": "1Gi" } } }));
    cluster.settle().await;

    assert_eq!(cluster.condition("StorageReady")["reason"], "VolumesLarger");
    assert_eq!(cluster.api.object(&claim(0)).expect("held")["spec"]["resources"]["requests"]["storage"], "10Gi");
}

#[tokio::test]
async fn undecodable_field_is_named_and_nothing_is_applied() {
    let cluster = TestCluster::ready(json!({})).await;
    let before = cluster.api.object(STATEFUL_SET);

    cluster.edit(json!({ "servers": { "replicas": 202_701_042_130_u64 } }));
    cluster.step().await;

    let ready = cluster.condition("Ready");
    assert_eq!([&ready["status"], &ready["reason"]], ["False", "Undecodable"]);
    assert!(ready["message"].as_str().expect("a message").contains("spec.servers.replicas"), "{ready}");
    assert_eq!(
        cluster.api.object(STATEFUL_SET).map(|mut set| set["spec"].take()),
        before.map(|mut set| set["spec"].take())
    );
}

#[tokio::test]
async fn keys_follow_deletion_policy() {
    for (policy, owned) in [("Retain", false), ("Delete", true)] {
        let cluster = TestCluster::new(json!({ "deletionPolicy": policy }));
        cluster.pass().await.expect("a pass");
        let set = cluster.api.object(STATEFUL_SET).expect("applied");
        assert_eq!(set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"], policy);
        let key = cluster.api.object(&format!("{SECRETS}/dc1-seal-key")).expect("made");
        assert_eq!(key["metadata"]["ownerReferences"].is_array(), owned, "{policy}");
    }
}

#[tokio::test]
async fn only_server_account_may_review_tokens() {
    let cluster = TestCluster::new(json!({}));
    cluster.step().await;
    cluster.step().await;
    let binding = cluster.api.object(BINDING).expect("held");
    assert_eq!(binding["subjects"], json!([{ "kind": "ServiceAccount", "namespace": "consul", "name": "dc1-server" }]));
    assert_eq!(binding["roleRef"]["name"], "lictor-tokenreview");
}

#[tokio::test]
async fn network_policy_allows_rpc_and_gossip_between_servers() {
    let cluster = TestCluster::new(json!({ "inject": { "namespaces": ["apps"] } }));
    cluster.pass().await.expect("a pass");
    let policy = "/apis/networking.k8s.io/v1/namespaces/consul/networkpolicies/dc1-server";
    let policy = cluster.api.object(policy).expect("applied");
    let rules = policy["spec"]["ingress"].as_array().expect("rules");
    let servers = json!({ "podSelector": policy["spec"]["podSelector"] });
    for (port, protocol) in [(8300, "TCP"), (8301, "TCP"), (8301, "UDP"), (8302, "TCP"), (8302, "UDP")] {
        let expected = json!({ "port": port, "protocol": protocol });
        let opens = |rule: &&Value| rule["ports"].as_array().is_some_and(|ports| ports.contains(&expected));
        let rule = rules.iter().find(opens).unwrap_or_else(|| panic!("{port}/{protocol} is closed"));
        let from = rule["from"].as_array().expect("not for everybody");
        assert!(from.contains(&servers), "{port}/{protocol}: {from:?}");
        assert_eq!(from.len() > 1, port == 8300, "sidecars need RPC alone");
    }
}

#[tokio::test]
async fn allowed_cidrs_reach_rpc_and_gossip_and_restart_no_server() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.take_evicted();
    cluster.edit(json!({ "servers": { "allowedCIDRs": ["10.8.0.0/16", "fd00::/64"] } }));
    cluster.settle().await;
    cluster.step().await;
    let policy = "/apis/networking.k8s.io/v1/namespaces/consul/networkpolicies/dc1-server";
    let policy = cluster.api.object(policy).expect("applied");
    for cidr in ["10.8.0.0/16", "fd00::/64"] {
        let source = json!({ "ipBlock": { "cidr": cidr } });
        let rules = policy["spec"]["ingress"].as_array().expect("rules").iter();
        let rules = rules.filter(|rule| rule["from"].as_array().is_some_and(|from| from.contains(&source)));
        let ports = rules.flat_map(|rule| rule["ports"].as_array().expect("ports"));
        let mut ports: Vec<_> = ports.map(|port| (port["port"].as_i64(), port["protocol"].as_str())).collect();
        ports.sort_unstable();
        let expected = [(8300, "TCP"), (8301, "TCP"), (8301, "UDP"), (8302, "TCP"), (8302, "UDP")];
        assert_eq!(ports, expected.map(|(port, protocol)| (Some(port), Some(protocol))), "{cidr}");
    }
    assert_eq!(cluster.take_evicted(), [""; 0]);
}

#[tokio::test]
async fn servers_request_what_the_spec_leaves_open() {
    for (resources, requests) in [
        (json!({}), json!({ "cpu": "100m", "memory": "128Mi" })),
        (json!({ "requests": { "cpu": "2" }, "limits": { "memory": "64Mi" } }), json!({ "cpu": "2" })),
    ] {
        let cluster = TestCluster::new(json!({ "servers": { "resources": resources } }));
        cluster.step().await;
        assert_eq!(cluster.pod_spec()["containers"][0]["resources"]["requests"], requests);
    }
}

#[tokio::test]
async fn containers_meet_restricted_pod_security() {
    let cluster = TestCluster::new(json!({}));
    cluster.pass().await.expect("a pass");
    let set = cluster.api.object(STATEFUL_SET).expect("applied");
    let pod = &set["spec"]["template"]["spec"];
    assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
    assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
    for container in pod["containers"].as_array().expect("containers") {
        let security = &container["securityContext"];
        assert_eq!(security["allowPrivilegeEscalation"], false);
        assert_eq!(security["readOnlyRootFilesystem"], true);
        assert_eq!(security["capabilities"]["drop"], json!(["ALL"]));
    }
}

#[tokio::test]
async fn config_maps_reflect_spec() {
    let cluster = TestCluster::new(json!({
        "datacenter": "east",
        "inject": {
            "namespaces": ["apps"],
            "bindings": [{ "namespace": "apps", "serviceAccount": "web", "services": ["web-admin"] }],
        },
    }));
    cluster.pass().await.expect("a pass");
    let server = cluster.file("dc1-server-config", "server.json");
    assert_eq!(server["datacenter"], "east");
    assert_eq!(server["bootstrap_expect"], 3);
    assert_eq!(server["server_addresses"][2], "dc1-server-2.dc1-server.consul.svc.cluster.local:8300");
    let login = cluster.file("dc1-login", "kubernetes-login.json");
    assert_eq!(login["audience"], "lictor://consul/dc1");
    assert_eq!(login["bindings"][0]["service_account"], "web");
    assert_eq!(cluster.file("dc1-login", "hold-policy"), true);

    cluster.edit(json!({ "holdPolicyAfterRestore": false }));
    cluster.pass().await.expect("a pass");
    assert_eq!(cluster.core("configmaps/dc1-login")["data"].get("hold-policy"), None);
}
