//! Replication from the primary datacenter: writes sent to either datacenter apply in the secondary, and stay in effect
//! while the primary is down.

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_client::Client;
use lictor_identity::{KeyedChain, Roots, RpcTrust, ServerCa};
use lictor_runtime::{Clock, PeerIdentity, SystemClock};
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::server;
use crate::startup_errors::error_response;

pub(crate) const ROOT: &str = "3fc1a2a4-0000-4000-8000-000000000002";
/// Timeout for the secondary to sign under the primary's root, which it does ten seconds after learning of it.
pub(crate) const UNDER_ROOT_LIMIT: Duration = Duration::from_secs(60);

fn server_of(directory: &Path, datacenter: &str, address: &str, other: &str, token: &str) -> Agent {
    let more = [
        format!("-datacenter={datacenter}"),
        "-bootstrap-expect=1".to_owned(),
        "-hcl=primary_datacenter = \"dc1\"".to_owned(),
        format!("-hcl=retry_join_wan = [\"{other}\"]"),
        "-hcl=retry_interval_wan = \"1s\"".to_owned(),
        format!(
            "-hcl=acl {{ enabled = true default_policy = \"deny\" tokens {{ agent = \"{ROOT}\" {token} = \"{ROOT}\" }} }}"
        ),
    ];
    server(directory, &format!("{datacenter}-s1"), address, &more)
}

/// Starts a primary and a secondary server and waits until tokens have replicated.
pub(crate) async fn start(directory: &Path) -> [Agent; 2] {
    let addresses = (next_address(), next_address());
    let mut first = server_of(directory, "dc1", &addresses.0, &addresses.1, "initial_management");
    let mut second = server_of(directory, "dc2", &addresses.1, &addresses.0, "replication");
    first.start();
    second.start();
    let there = second.client_with(Some(ROOT));
    eventually("tokens replicate to the secondary", START_LIMIT, || async {
        there.get_json::<Value>("/v1/acl/token/self", &[]).await.map_err(|error| error.to_string())
    })
    .await;
    [first, second]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondary_replicates_acls_and_config_entries() {
    let directory = tempfile::tempdir().expect("a directory");
    let [mut first, second] = start(directory.path()).await;
    let (here, there) = (first.client_with(Some(ROOT)), second.client_with(Some(ROOT)));

    // A write sent to the secondary is visible in both datacenters once acknowledged.
    let policy = json!({"Name": "writer", "Rules": "key_prefix \"\" { policy = \"write\" }"});
    let policy: Value = there.put_json("/v1/acl/policy", &[], &policy).await.expect("a policy");
    let token = async |is_local: bool| {
        let body = json!({"Policies": [{"ID": policy["ID"]}], "Local": is_local});
        let token: Value = there.put_json("/v1/acl/token", &[], &body).await.expect("a token");
        token["SecretID"].as_str().expect("its secret").to_owned()
    };
    let (common, local) = (token(false).await, token(true).await);
    let writes = async |agent: &Agent, token: &str| {
        agent.client_with(Some(token)).put_bytes("/v1/kv/a", &[], Bytes::new()).await.is_ok()
    };
    assert!(writes(&first, &common).await && writes(&second, &common).await);
    assert!(!writes(&first, &local).await && writes(&second, &local).await);
    let entry = json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http"});
    assert!(there.put_json::<_, bool>("/v1/config", &[], &entry).await.expect("a config entry"));
    let calls = [("source", "api"), ("destination", "web")];
    let denial = json!({"Action": "deny"});
    there.put_json::<_, bool>("/v1/connect/intentions/exact", &calls, &denial).await.expect("an intention");
    for client in [&here, &there] {
        let (entry, _) = client.get_json::<Value>("/v1/config/service-defaults/web", &[]).await.expect("the entry");
        let (denial, _) =
            client.get_json::<Value>("/v1/connect/intentions/exact", &calls).await.expect("the intention");
        assert_eq!((&entry["Protocol"], &denial["Action"]), (&json!("http"), &json!("deny")));
    }

    // A write to the primary replicates asynchronously.
    here.delete("/v1/config/service-defaults/web", &[]).await.expect("a removal");
    eventually("the deletion replicates", START_LIMIT, || async {
        match there.get_json::<Value>("/v1/config/service-defaults/web", &[]).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let (status, _) = there.get_json::<Value>("/v1/acl/replication", &[]).await.expect("the replication status");
    assert_eq!((&status["Running"], &status["SourceDatacenter"]), (&json!(true), &json!("dc1")), "{status}");
    let bootstrap = error_response(second.client().put_bytes("/v1/acl/bootstrap", &[], Bytes::new()).await);
    assert!(bootstrap.0 == 403 && bootstrap.1.contains("in the primary datacenter \"dc1\""), "{bootstrap:?}");
    let body = Bytes::from(entry.to_string());
    let from_afar = error_response(here.put_bytes("/v1/config", &[("dc", "dc2")], body.clone()).await);
    assert!(from_afar.1.contains("must be written in the primary datacenter \"dc1\""), "{from_afar:?}");

    // With an underprivileged replication token, the secondary neither copies nor deletes anything.
    assert!(there.put_json::<_, bool>("/v1/config", &[], &entry).await.expect("a config entry"));
    let blind = Bytes::from(json!({ "Token": common }).to_string());
    there.put_bytes("/v1/agent/token/replication", &[], blind).await.expect("another token");
    let other = json!({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"});
    assert!(here.put_json::<_, bool>("/v1/config", &[], &other).await.expect("a config entry"));
    eventually("the replication status reports the error", START_LIMIT, || async {
        let status = there.get_json::<Value>("/v1/acl/replication", &[]).await.map_err(|error| error.to_string())?.0;
        let is_reported = status["LastErrorMessage"].as_str().is_some_and(|it| it.contains("may not see everything"));
        if is_reported { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    there.get_json::<Value>("/v1/config/service-defaults/web", &[]).await.expect("what was copied before");
    let unseen = error_response(there.put_bytes("/v1/config", &[], Bytes::from(other.to_string())).await);
    assert!(
        unseen.1.contains("is not replicated here yet: Permission denied: the token for replication"),
        "{unseen:?}"
    );

    first.kill();
    assert!(writes(&second, &common).await, "replicated tokens stay valid");
    error_response(there.put_bytes("/v1/config", &[], body).await);
}

/// Regression: replication waited for the primary's next change, so the deleted token stayed valid for minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_restore_in_secondary_does_not_revive_deleted_token() {
    let directory = tempfile::tempdir().expect("a directory");
    let [_first, second] = start(directory.path()).await;
    let there = second.client_with(Some(ROOT));
    let token: Value = there.put_json("/v1/acl/token", &[], &json!({})).await.expect("a token");
    let text = |name: &str| token[name].as_str().expect("a text").to_owned();
    let (saved, _) = there.get_bytes("/v1/snapshot", &[]).await.expect("a snapshot");
    there.delete(&format!("/v1/acl/token/{}", text("AccessorID")), &[]).await.expect("a removal");
    there.put_bytes("/v1/snapshot", &[], saved).await.expect("a restore");
    let its = second.client_with(Some(&text("SecretID")));
    eventually("the token is invalid", START_LIMIT, || async {
        match its.get_json::<Value>("/v1/acl/token/self", &[]).await {
            Err(error) if error.to_string().contains("ACL not found") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// The operator ends the hold on a restored secondary's policy once this status shows a success.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_secondary_reports_no_success_until_it_has_its_primarys_policy() {
    let directory = tempfile::tempdir().expect("a directory");
    let [mut first, second] = start(directory.path()).await;
    let there = second.client_with(Some(ROOT));
    let calls = [("source", "api"), ("destination", "web")];
    let set = async |action: &str| {
        let intention = json!({ "Action": action });
        there.put_json::<_, bool>("/v1/connect/intentions/exact", &calls, &intention).await.expect("an intention");
    };
    let has_replicated = async || {
        let status = there.get_json::<Value>("/v1/acl/replication", &[]).await.map_err(|error| error.to_string())?.0;
        Ok::<_, String>(status["LastSuccess"] != "0001-01-01T00:00:00Z")
    };

    set("allow").await;
    let (saved, _) = there.get_bytes("/v1/snapshot", &[]).await.expect("a snapshot");
    set("deny").await;
    assert_eq!(has_replicated().await, Ok(true));

    first.kill();
    there.put_bytes("/v1/snapshot", &[], saved).await.expect("a restore");
    assert_eq!(has_replicated().await, Ok(false));

    first.start();
    eventually("the secondary reports a success", UNDER_ROOT_LIMIT, || async {
        if has_replicated().await? { Ok(()) } else { Err("no success".to_owned()) }
    })
    .await;
    let (intention, _) = there.get_json::<Value>("/v1/connect/intentions/exact", &calls).await.expect("the intention");
    assert_eq!(intention["Action"], "deny");
}

/// An L7 intention depends on its service's protocol. Replication delays a change that closely follows another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_entries_replicate_in_dependency_order() {
    let directory = tempfile::tempdir().expect("a directory");
    let [first, second] = start(directory.path()).await;
    let (here, there) = (first.client_with(Some(ROOT)), second.client_with(Some(ROOT)));
    let speaks_http = async |service: &str| {
        let entry = json!({"Kind": "service-defaults", "Name": service, "Protocol": "http"});
        assert!(here.put_json::<_, bool>("/v1/config", &[], &entry).await.expect("a config entry"));
    };
    speaks_http("db").await;
    eventually("the first entry is copied", START_LIMIT, || async {
        there.get_json::<Value>("/v1/config/service-defaults/db", &[]).await.map_err(|error| error.to_string())
    })
    .await;
    speaks_http("web").await;
    let calls = [("source", "api"), ("destination", "web")];
    let judging = json!({"Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/closed"}}]});
    there.put_json::<_, bool>("/v1/connect/intentions/exact", &calls, &judging).await.expect("it is seen here at once");

    here.delete("/v1/connect/intentions/exact", &calls).await.expect("a removal");
    there.delete("/v1/config/service-defaults/web", &[]).await.expect("that is seen here at once too");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_backs_off_after_rejected_write() {
    let directory = tempfile::tempdir().expect("a directory");
    let [first, second] = start(directory.path()).await;
    let (here, there) = (first.client_with(Some(ROOT)), second.client_with(Some(ROOT)));
    // The global token's secret collides with a local token's.
    for (client, is_local) in [(&there, true), (&here, false)] {
        let token = json!({"SecretID": "3fc1a2a4-0000-4000-8000-000000000003", "Local": is_local});
        client.put_json::<_, Value>("/v1/acl/token", &[], &token).await.expect("a token");
    }
    let last = RefCell::new((Value::Null, Instant::now()));
    eventually("a backoff of four seconds", START_LIMIT, || async {
        let (status, _) =
            there.get_json::<Value>("/v1/acl/replication", &[]).await.map_err(|error| error.to_string())?;
        let mut last = last.borrow_mut();
        if last.0 != status["LastError"] {
            *last = (status["LastError"].clone(), Instant::now());
        }
        let is_refused =
            status["LastErrorMessage"].as_str().is_some_and(|it| it.contains("SecretID is already in use"));
        let is_left_alone = is_refused && last.1.elapsed() > Duration::from_secs(4);
        if is_left_alone { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

async fn roots(client: &Client) -> Result<Value, String> {
    client.get_json("/v1/connect/ca/roots", &[]).await.map(|(roots, _)| roots).map_err(|error| error.to_string())
}

/// Waits until the datacenter of `there` signs under the primary's root, and returns its roots.
async fn under_one_root(here: &Client, there: &Client) -> Value {
    eventually("both datacenters have one root", UNDER_ROOT_LIMIT, || async {
        let (ours, theirs) = (roots(here).await?, roots(there).await?);
        if ours["ActiveRootID"] == theirs["ActiveRootID"] { Ok(theirs) } else { Err(format!("{ours}, {theirs}")) }
    })
    .await
}

/// Returns a service's leaf certificate and its serial number.
async fn leaf(client: &Client, service: &str) -> (KeyedChain, Value) {
    let path = format!("/v1/agent/connect/ca/leaf/{service}");
    let (leaf, _) = client.get_json::<Value>(&path, &[]).await.expect("a leaf");
    let [chain, key] = ["CertPEM", "PrivateKeyPEM"].map(|part| leaf[part].as_str().expect("PEM text"));
    (KeyedChain::from_pem(chain, key).expect("a certificate"), leaf["SerialNumber"].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondary_signs_leaf_certificates_under_primary_root() {
    let directory = tempfile::tempdir().expect("a directory");
    let [mut first, second] = start(directory.path()).await;
    let (here, there) = (first.client_with(Some(ROOT)), second.client_with(Some(ROOT)));
    let theirs = under_one_root(&here, &there).await;
    assert_eq!(theirs["TrustDomain"], roots(&here).await.expect("the roots")["TrustDomain"]);
    assert_eq!(
        theirs["Roots"].as_array().map(Vec::len),
        Some(2),
        "the old root stays trusted until its leaf certificates expire"
    );

    // A peer that trusts only the primary's roots accepts the secondary's leaf certificate.
    let (web, serial) = leaf(&there, "web").await;
    let (pem, _) = here.get_bytes("/v1/connect/ca/roots", &[("pem", "")]).await.expect("the roots");
    let pem = std::str::from_utf8(&pem).expect("PEM text");
    let of_servers = ServerCa::create("dc2", "consul", SystemClock.now()).expect("a CA");
    let of_servers = Roots::from_pem(of_servers.certificate_pem()).expect("a root");
    let trust = RpcTrust::new(of_servers, "dc2", "consul").expect("a name");
    let domain = theirs["TrustDomain"].as_str().expect("a domain").parse().expect("a domain");
    trust.set_mesh_roots(domain, pem).expect("roots");
    let identity = trust.classify(Some(web.certificates()), Some(b"h2"), SystemClock.now());
    assert_eq!(identity.expect("it is trusted"), PeerIdentity::Workload { service: "web".into() });

    // Root rotation in the primary propagates to the secondary and renews its leaf certificates.
    let other_keys = Bytes::from_static(br#"{"Provider":"consul","Config":{"PrivateKeyBits":384}}"#);
    let refused = error_response(there.put_bytes("/v1/connect/ca/configuration", &[], other_keys.clone()).await);
    assert!(refused.0 == 400 && refused.1.contains("primary datacenter"), "{refused:?}");
    here.put_bytes("/v1/connect/ca/configuration", &[], other_keys).await.expect("the request is accepted");
    eventually("the primary datacenter has another root", START_LIMIT, || async {
        let now = roots(&here).await?;
        if now["ActiveRootID"] == theirs["ActiveRootID"] { Err(now.to_string()) } else { Ok(()) }
    })
    .await;
    under_one_root(&here, &there).await;
    assert_ne!(leaf(&there, "web").await.1, serial);

    first.kill();
    leaf(&there, "db").await;
}
