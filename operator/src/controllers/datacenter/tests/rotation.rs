//! Rotation of the server CA and the gossip key. The fake servers check on every tick that pods accept them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use lictor_identity::{ServerCa, ServerCertificateRequest};
use serde_json::{Value, json};

use super::DAY;
use super::cluster::{CORE, World};

const CERTIFICATE: &str = "/apis/cert-manager.io/v1/namespaces/consul/certificates/dc1-server";

pub(super) fn cas(world: &World) -> String {
    world.status()["serverCa"].as_str().expect("PEM").to_owned()
}

fn new_ca(world: &World) -> ServerCa {
    ServerCa::create("own", "example", world.now()).expect("a CA")
}

fn hold_secret(world: &World, name: &str, entries: &[(&str, &str)]) {
    let data: Value = entries.iter().map(|(key, value)| (*key, BASE64.encode(value))).collect();
    world.api.hold(&format!("{CORE}/secrets/{name}"), json!({ "metadata": { "name": name }, "data": data }));
}

fn supply(world: &World, ca: &ServerCa) {
    hold_secret(world, "own", &[("tls.crt", ca.certificate_pem()), ("tls.key", ca.key_pem())]);
}

/// Does what cert-manager would.
fn issue(world: &World, ca: &ServerCa) -> String {
    let issued = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), world.now()).expect("signed");
    let entries = [("ca.crt", ca.certificate_pem()), ("tls.crt", &issued.chain_pem), ("tls.key", &issued.key_pem)];
    hold_secret(world, "dc1-server-issued", &entries);
    issued.chain_pem
}

#[tokio::test]
async fn old_ca_is_dropped_after_servers_and_pods_have_the_new_one() {
    let world = World::ready(json!({})).await;
    let old = cas(&world);
    world.admit_workload();
    world.servers().keeps_certificate = true;
    world.edit(json!({ "tls": { "rotation": 1 } }));
    for _ in 0..4 {
        world.step().await;
    }
    assert_eq!(world.status()["tls"]["phase"], "IssueNew");
    world.servers().keeps_certificate = false;
    for _ in 0..6 {
        world.step().await;
    }
    let status = world.status();
    assert_eq!((&status["tls"]["phase"], &status["tls"]["stalePods"]), (&json!("DropOld"), &json!(1)));
    assert_eq!(world.condition("Ready")["status"], "True");

    world.admit_workload();
    world.until("TLSReady", "Stable").await;
    assert!(!cas(&world).contains(&old) && !world.servers().is_trusted_by(&old, world.now()));
    let secret = world.core("secrets/dc1-server-ca")["data"].take();
    assert_eq!(secret.as_object().expect("data").keys().collect::<Vec<_>>(), ["ca.crt", "ca.key", "rotation.json"]);
    assert_eq!(world.take_evicted(), [""; 0]);
    world.step().await;
    assert_eq!(world.status()["tls"]["phase"], "Stable", "it rotates once");
}

#[tokio::test]
async fn ca_secret_of_first_release_is_left_as_it_is() {
    let world = World::new(json!({}));
    let ca = new_ca(&world);
    hold_secret(&world, "dc1-server-ca", &[("ca.crt", ca.certificate_pem()), ("ca.key", ca.key_pem().trim())]);
    let before = world.core("secrets/dc1-server-ca")["data"].take();
    world.settle().await;
    assert_eq!(world.core("secrets/dc1-server-ca")["data"], before);
    assert_eq!(cas(&world), ca.certificate_pem().trim());
}

#[tokio::test]
async fn own_ca_is_awaited_used_and_rotated_when_replaced() {
    let world = World::new(json!({ "tls": { "caSecretName": "own" } }));
    world.step().await;
    assert_eq!(world.condition("TLSReady")["message"], "cannot use the CA in Secret own: it does not exist");
    assert!(world.core("secrets/dc1-server-ca").is_null());
    let (first, second) = (new_ca(&world), new_ca(&world));
    supply(&world, &first);
    world.settle().await;
    assert_eq!(cas(&world), first.certificate_pem().trim());
    world.admit_workload();

    hold_secret(&world, "own", &[("tls.crt", second.certificate_pem()), ("tls.key", first.key_pem())]);
    world.step().await;
    assert!(world.condition("TLSReady")["message"].as_str().expect("text").contains("does not match its certificate"));
    assert_eq!(
        (cas(&world).as_str(), &world.condition("Ready")["status"]),
        (first.certificate_pem().trim(), &json!("True"))
    );

    supply(&world, &second);
    world.until("TLSReady", "DropOld").await;
    world.admit_workload();
    world.until("TLSReady", "Stable").await;
    assert_eq!(cas(&world), second.certificate_pem().trim());
}

#[tokio::test]
async fn issuer_renews_and_its_next_ca_waits_for_pods_and_servers() {
    let world = World::new(json!({ "tls": { "issuerRef": { "name": "mesh" }, "lifetime": "100h" } }));
    world.step().await;
    let spec = world.api.object(CERTIFICATE).expect("applied")["spec"].take();
    assert_eq!(
        [&spec["dnsNames"][0], &spec["duration"], &spec["renewBefore"]],
        ["server.dc1.consul", "360000s", "144000s"]
    );
    let (first, second) = (new_ca(&world), new_ca(&world));
    issue(&world, &first);
    world.settle().await;
    world.admit_workload();
    let renewed = issue(&world, &first);
    world.step().await;
    assert_eq!(world.core("secrets/dc1-server-tls")["data"]["tls.crt"], BASE64.encode(renewed));

    issue(&world, &second);
    for _ in 0..9 {
        world.step().await;
    }
    assert_eq!(world.status()["tls"]["phase"], "TrustBoth", "the first CA cannot cross-sign");
    assert_eq!(world.take_evicted().len(), 3);
    world.admit_workload();
    world.until("TLSReady", "Stable").await;
    assert_eq!(cas(&world), second.certificate_pem().trim());

    world.edit(json!({ "tls": null }));
    world.step().await;
    assert!(world.api.object(CERTIFICATE).is_none());
}

#[tokio::test]
async fn new_names_reissue_the_certificate_without_restart() {
    let world = World::ready(json!({})).await;
    world.edit(json!({ "tls": { "extraNames": ["consul.example.com", "192.0.2.7"] } }));
    world.step().await;
    let pem = BASE64.decode(world.core("secrets/dc1-server-tls")["data"]["tls.crt"].as_str().expect("set"));
    let body: String =
        String::from_utf8(pem.expect("base64")).expect("PEM").lines().filter(|it| !it.starts_with('-')).collect();
    let der = BASE64.decode(body).expect("one certificate");
    for name in [&b"consul.example.com"[..], &[0x87, 4, 192, 0, 2, 7]] {
        assert!(der.windows(name.len()).any(|window| window == name), "{name:?}");
    }
    world.step().await;
    assert_eq!(world.take_evicted(), [""; 0]);
}

#[tokio::test]
async fn gossip_key_is_used_only_when_every_member_has_it() {
    let world = World::ready(json!({})).await;
    world.servers().drops_gossip = true;
    world.edit(json!({ "gossip": { "rotation": 1 } }));
    for _ in 0..5 {
        world.step().await;
    }
    assert_eq!(world.status()["gossip"]["phase"], "Install");
    world.servers().drops_gossip = false;
    world.settle().await;
    let keyring = world.servers().keyring.clone();
    assert!(keyring.len() == 1 && keyring[0] != "derived", "{keyring:?}");
    assert!(world.core("secrets/dc1-gossip")["data"]["next.key"].is_null());
    assert!(!json!(world.api.objects()).to_string().contains(&keyring[0]), "an Event or the status has the key");

    world.edit(json!({ "gossip": { "rotateEvery": "720h" } }));
    world.advance(29 * DAY);
    world.settle().await;
    assert_eq!(world.servers().keyring, keyring);
    world.advance(DAY);
    world.settle().await;
    assert_ne!(world.servers().keyring, keyring);
}
