//! Rotation of the server CA and the gossip key. The fake servers check on every tick that pods accept them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use lictor_identity::{ServerCa, ServerCertificateRequest};
use serde_json::{Value, json};

use super::DAY;
use super::cluster::{CORE, TestCluster};

const CERTIFICATE: &str = "/apis/cert-manager.io/v1/namespaces/consul/certificates/dc1-server";

pub(super) fn cas(cluster: &TestCluster) -> String {
    cluster.status()["serverCa"].as_str().expect("PEM").to_owned()
}

async fn steps(cluster: &TestCluster, count: usize) {
    for _ in 0..count {
        cluster.step().await;
    }
}

/// A datacenter whose CA has `pathlen:0`, as those of 0.2.0 do, and expires on 2032-01-01.
async fn with_released_ca() -> TestCluster {
    let cluster = TestCluster::new(json!({}));
    let entries = [("ca.crt", include_str!("data/pathlen-0.pem")), ("ca.key", include_str!("data/pathlen-0-key.pem"))];
    hold_secret(&cluster, "dc1-server-ca", &entries);
    start_empty(&cluster).await;
    cluster
}

/// A CA Secret that is older than the resource is the sign of an earlier state.
async fn start_empty(cluster: &TestCluster) {
    cluster.until("Stalled", "StateLost").await;
    cluster.confirm("Stalled");
    cluster.settle().await;
}

fn new_ca(cluster: &TestCluster) -> ServerCa {
    ServerCa::create("own", "example", cluster.now()).expect("a CA")
}

fn hold_secret(cluster: &TestCluster, name: &str, entries: &[(&str, &str)]) {
    let data: Value = entries.iter().map(|(key, value)| (*key, BASE64.encode(value))).collect();
    cluster.api.hold(&format!("{CORE}/secrets/{name}"), json!({ "metadata": { "name": name }, "data": data }));
}

fn supply(cluster: &TestCluster, ca: &ServerCa) {
    hold_secret(cluster, "own", &[("tls.crt", ca.certificate_pem()), ("tls.key", ca.key_pem())]);
}

/// Does what cert-manager would.
fn issue(cluster: &TestCluster, ca: &ServerCa) -> String {
    let issued = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), cluster.now()).expect("signed");
    let entries = [("ca.crt", ca.certificate_pem()), ("tls.crt", &issued.chain_pem), ("tls.key", &issued.key_pem)];
    hold_secret(cluster, "dc1-server-issued", &entries);
    issued.chain_pem
}

#[tokio::test]
async fn old_ca_is_dropped_after_servers_and_pods_have_the_new_one() {
    let cluster = TestCluster::ready(json!({})).await;
    let old = cas(&cluster);
    cluster.admit_workload();
    cluster.servers().keeps_certificate = true;
    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    for _ in 0..4 {
        cluster.step().await;
    }
    assert_eq!(cluster.status()["tls"]["phase"], "IssueNew");
    cluster.servers().keeps_certificate = false;
    for _ in 0..6 {
        cluster.step().await;
    }
    let status = cluster.status();
    assert_eq!((&status["tls"]["phase"], &status["tls"]["stalePods"]), (&json!("DropOld"), &json!(1)));
    assert_eq!(cluster.condition("Ready")["status"], "True");

    cluster.admit_workload();
    cluster.until("TLSReady", "Stable").await;
    assert!(!cas(&cluster).contains(&old) && !cluster.servers().is_trusted_by(&old, cluster.now()));
    let secret = cluster.core("secrets/dc1-server-ca")["data"].take();
    assert_eq!(secret.as_object().expect("data").keys().collect::<Vec<_>>(), ["ca.crt", "ca.key", "rotation.json"]);
    assert_eq!(cluster.take_evicted(), [""; 0]);
    cluster.step().await;
    assert_eq!(cluster.status()["tls"]["phase"], "Stable", "it rotates once");
}

#[tokio::test]
async fn ca_secret_of_first_release_is_left_as_it_is() {
    let cluster = TestCluster::new(json!({}));
    let ca = new_ca(&cluster);
    hold_secret(&cluster, "dc1-server-ca", &[("ca.crt", ca.certificate_pem()), ("ca.key", ca.key_pem().trim())]);
    let before = cluster.core("secrets/dc1-server-ca")["data"].take();
    start_empty(&cluster).await;
    assert_eq!(cluster.core("secrets/dc1-server-ca")["data"], before);
    assert_eq!(cas(&cluster), ca.certificate_pem().trim());
}

#[tokio::test]
async fn own_ca_is_awaited_used_and_rotated_when_replaced() {
    let cluster = TestCluster::new(json!({ "tls": { "caSecretName": "own" } }));
    cluster.step().await;
    assert_eq!(cluster.condition("TLSReady")["message"], "cannot use the CA in Secret own: it does not exist");
    assert!(cluster.core("secrets/dc1-server-ca").is_null());
    let (first, second) = (new_ca(&cluster), new_ca(&cluster));
    supply(&cluster, &first);
    cluster.settle().await;
    assert_eq!(cas(&cluster), first.certificate_pem().trim());
    cluster.admit_workload();

    hold_secret(&cluster, "own", &[("tls.crt", second.certificate_pem()), ("tls.key", first.key_pem())]);
    cluster.step().await;
    assert!(
        cluster.condition("TLSReady")["message"].as_str().expect("text").contains("does not match its certificate")
    );
    assert_eq!(
        (cas(&cluster).as_str(), &cluster.condition("Ready")["status"]),
        (first.certificate_pem().trim(), &json!("True"))
    );

    supply(&cluster, &second);
    cluster.until("TLSReady", "DropOld").await;
    cluster.admit_workload();
    cluster.until("TLSReady", "Stable").await;
    assert_eq!(cas(&cluster), second.certificate_pem().trim());
}

#[tokio::test]
async fn issuer_renews_and_its_next_ca_waits_for_pods_and_servers() {
    let cluster = TestCluster::new(json!({ "tls": { "issuerRef": { "name": "mesh" }, "lifetime": "100h" } }));
    cluster.step().await;
    let spec = cluster.api.object(CERTIFICATE).expect("applied")["spec"].take();
    assert_eq!(
        [&spec["commonName"], &spec["dnsNames"][0], &spec["duration"], &spec["renewBefore"]],
        ["server.dc1.consul", "server.dc1.consul", "360000s", "144000s"]
    );
    let (first, second) = (new_ca(&cluster), new_ca(&cluster));
    issue(&cluster, &first);
    cluster.settle().await;
    cluster.admit_workload();
    let renewed = issue(&cluster, &first);
    cluster.step().await;
    assert_eq!(cluster.core("secrets/dc1-server-tls")["data"]["tls.crt"], BASE64.encode(renewed));

    issue(&cluster, &second);
    for _ in 0..9 {
        cluster.step().await;
    }
    assert_eq!(cluster.status()["tls"]["phase"], "TrustBoth", "the first CA cannot cross-sign");
    assert_eq!(cluster.take_evicted().len(), 3);
    cluster.admit_workload();
    steps(&cluster, 4).await;
    assert_eq!(cluster.condition("TLSReady")["reason"], "AwaitingConfirmation");
    cluster.confirm("TLSReady");
    cluster.until("TLSReady", "Stable").await;
    assert_eq!(cas(&cluster), second.certificate_pem().trim());

    cluster.edit(json!({ "tls": null }));
    cluster.step().await;
    assert!(cluster.api.object(CERTIFICATE).is_none());
}

#[tokio::test]
async fn external_issuer_is_named_and_a_long_common_name_is_omitted() {
    let issuer = json!({ "name": "mesh", "kind": "AWSPCAClusterIssuer", "group": "awspca.cert-manager.io" });
    let cluster = TestCluster::new(json!({ "datacenter": "d".repeat(63), "tls": { "issuerRef": issuer } }));
    cluster.step().await;
    let spec = cluster.api.object(CERTIFICATE).expect("applied")["spec"].take();
    assert_eq!((&spec["issuerRef"], &spec["commonName"]), (&issuer, &Value::Null));
}

#[tokio::test]
async fn ca_without_room_for_an_intermediate_waits_for_the_user_and_shows_its_expiry() {
    let cluster = with_released_ca().await;
    cluster.admit_workload();
    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    steps(&cluster, 6).await;
    assert_eq!(cluster.condition("TLSReady")["reason"], "AwaitingConfirmation");
    assert_eq!(cluster.status()["tls"]["phase"], "TrustBoth");
    cluster.confirm("TLSReady");
    cluster.until("TLSReady", "DropOld").await;
    assert_eq!(cluster.status()["tls"]["caNotAfter"], "2032-01-01T00:00:00Z", "a stale pod needs the old CA");
    cluster.admit_workload();
    cluster.until("TLSReady", "Stable").await;
    assert!(cluster.status()["tls"]["caNotAfter"].as_str().expect("a time").starts_with("2035"));
}

#[tokio::test]
async fn confirmation_is_not_awaited_until_the_ca_expires() {
    let cluster = with_released_ca().await;
    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    cluster.until("TLSReady", "AwaitingConfirmation").await;
    // In stages, so that the servers' certificate is renewed.
    for days in [300, 300, 54] {
        cluster.advance(days * DAY);
        cluster.step().await;
    }
    cluster.until("TLSReady", "Stable").await;
}

#[tokio::test]
async fn expired_ca_stalls_the_datacenter_until_it_is_rotated() {
    let cluster = TestCluster::ready(json!({})).await;

    cluster.advance(1826 * DAY);
    cluster.pass().await.expect("a reconcile");

    let ready = cluster.condition("Ready");
    assert_eq!([&ready["status"], &ready["reason"]], ["False", "CaExpired"]);
    assert!(ready["message"].as_str().expect("a message").contains("spec.tls.rotation"), "{ready}");
    assert_eq!(cluster.condition("Stalled")["status"], "True");

    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    cluster.settle().await;
    assert_eq!(cluster.condition("TLSReady")["reason"], "Stable");
}

#[tokio::test]
async fn ca_that_the_servers_do_not_use_is_refused() {
    for has_a_copy in [true, false] {
        let (cluster, path) = (TestCluster::ready(json!({})).await, format!("{CORE}/secrets/dc1-server-ca"));
        let saved = cluster.core("secrets/dc1-server-ca")["data"].take();
        cluster.edit(json!({ "tls": { "rotation": 1 } }));
        cluster.until("TLSReady", "DropOld").await;
        cluster.until("TLSReady", "Stable").await;
        // Every tick checks that this pod accepts the servers.
        cluster.admit_workload();
        let (live, published) = (cluster.core("secrets/dc1-server-ca")["data"].take(), cas(&cluster));
        cluster.patch(&path, json!({ "data": saved }));
        steps(&cluster, 3).await;
        assert_eq!(
            (cluster.condition("TLSReady")["reason"].take(), cas(&cluster)),
            (json!("CaMismatch"), published.clone())
        );
        assert_eq!(cluster.condition("QuorumHealthy")["status"], "True");
        if has_a_copy {
            cluster.patch(&path, json!({ "data": live }));
        } else {
            cluster.confirm("TLSReady");
            cluster.until("TLSReady", "AwaitingConfirmation").await;
            cluster.admit_workload();
            cluster.confirm("TLSReady");
        }
        cluster.until("TLSReady", "Stable").await;
        assert_eq!(cas(&cluster) == published, has_a_copy);
    }
}

#[tokio::test]
async fn new_names_reissue_the_certificate_without_restart() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.edit(json!({ "tls": { "extraNames": ["consul.example.com", "192.0.2.7"] } }));
    cluster.step().await;
    let pem = BASE64.decode(cluster.core("secrets/dc1-server-tls")["data"]["tls.crt"].as_str().expect("set"));
    let body: String =
        String::from_utf8(pem.expect("base64")).expect("PEM").lines().filter(|it| !it.starts_with('-')).collect();
    let der = BASE64.decode(body).expect("one certificate");
    for name in [&b"consul.example.com"[..], &[0x87, 4, 192, 0, 2, 7]] {
        assert!(der.windows(name.len()).any(|window| window == name), "{name:?}");
    }
    cluster.step().await;
    assert_eq!(cluster.take_evicted(), [""; 0]);
}

#[tokio::test]
async fn gossip_key_is_used_only_when_every_member_has_it() {
    let cluster = TestCluster::ready(json!({})).await;
    cluster.servers().drops_gossip = true;
    cluster.edit(json!({ "gossip": { "rotation": 1 } }));
    for _ in 0..5 {
        cluster.step().await;
    }
    assert_eq!(cluster.status()["gossip"]["phase"], "Install");
    cluster.servers().drops_gossip = false;
    cluster.settle().await;
    let keyring = cluster.servers().keyring.clone();
    assert!(keyring.len() == 1 && keyring[0] != "derived", "{keyring:?}");
    assert!(cluster.core("secrets/dc1-gossip")["data"]["next.key"].is_null());
    assert!(!json!(cluster.api.objects()).to_string().contains(&keyring[0]), "an Event or the status has the key");

    cluster.edit(json!({ "gossip": { "rotateEvery": "720h" } }));
    cluster.advance(29 * DAY);
    cluster.settle().await;
    assert_eq!(cluster.servers().keyring, keyring);
    cluster.advance(DAY);
    cluster.settle().await;
    assert_ne!(cluster.servers().keyring, keyring);
}

#[tokio::test]
async fn datacenter_does_not_settle_between_two_requested_rotations() {
    for key in ["tls", "gossip"] {
        let cluster = TestCluster::ready(json!({})).await;
        for rotation in [1, 2] {
            cluster.edit(json!({ key: { "rotation": rotation } }));
            cluster.step().await;
        }
        cluster.until(if key == "tls" { "TLSReady" } else { "GossipConverged" }, "Stable").await;
        cluster.step().await;
        assert_eq!(
            [&cluster.condition("TLSReady")["reason"], &cluster.condition("GossipConverged")["reason"]],
            ["Stable"; 2]
        );
    }
}

#[tokio::test]
async fn old_ca_stays_while_a_gateways_pod_knows_no_other() {
    let cluster = TestCluster::ready(json!({})).await;
    let container = json!({
        "name": "gateway",
        "args": ["gateway", "--server-address=dc1-server.consul.svc.cluster.local:8300"],
        "env": [{ "name": "LICTOR_CA_PEM", "value": cluster.status()["serverCa"] }],
    });
    let metadata = json!({ "name": "edge", "labels": { "lictor.dev/injected": "false" } });
    cluster.api.hold(
        "/api/v1/namespaces/shop/pods/edge",
        json!({ "metadata": metadata, "spec": { "containers": [container] } }),
    );
    cluster.edit(json!({ "tls": { "rotation": 1 } }));
    for _ in 0..10 {
        cluster.step().await;
    }
    let tls = &cluster.status()["tls"];
    assert_eq!(json!([tls["phase"], tls["stalePods"]]), json!(["DropOld", 1]));
}
