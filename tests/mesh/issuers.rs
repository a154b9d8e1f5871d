//! Outside issuers of the mesh CA: an offline root and a real Vault.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_tests::company::Company;
use lictor_tests::process::START_LIMIT;
use lictor_tests::{eventually, http, vault};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::cluster::{Cluster, LOCAL, REMOTE};

const ISSUER: &str = "/v1/connect/ca/issuer";
const ROOTS: &str = "/v1/connect/ca/roots";
const CONFIGURE: &str = "PUT /v1/connect/ca/configuration";

async fn start(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start("api", flags, ("Datacenter", "east")).await;
    cluster.intend(json!([{"Name": "web", "Action": "allow"}])).await;
    cluster.calls(LOCAL, "/", " 200").await;
    cluster
}

/// Runs `change` while every call to these upstreams succeeds. Each new certificate or root causes a handshake.
async fn under_traffic(upstreams: &[(&Cluster, u16)], change: impl Future) {
    let mut addresses = Vec::new();
    for (cluster, port) in upstreams {
        cluster.calls(*port, "/", " 200").await;
        addresses.push(format!("{}:{port}", cluster.agent.address));
    }
    let is_done = std::sync::Arc::new(AtomicBool::new(false));
    let is_stopped = is_done.clone();
    let runtime = Handle::current();
    let caller = std::thread::spawn(move || {
        for address in addresses.iter().cycle().take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
            assert_eq!(runtime.block_on(http::send(address, "", "GET /", "")).expect(address).status, 200);
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    change.await;
    is_done.store(true, Ordering::Relaxed);
    caller.join().expect("no call has failed");
}

/// Waits until both sidecars present a chain that `openssl` verifies against the company's root, or against `root`.
async fn presents(cluster: &Cluster, company: &Company, root: Option<&str>) {
    for port in [21000, 21001] {
        let dial = format!(
            "openssl s_client -showcerts -connect {}:{port} </dev/null 2>&1 | sed -n /-BEGIN/,/-END/p",
            cluster.agent.address
        );
        eventually("the issuer's chain", START_LIMIT * 3, async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            company.verify(&company.shell("", &dial)?, root)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_chain_is_rejected_and_other_certificates_of_the_root_have_no_identity() {
    let mut cluster = start(&[]).await;
    let host = &cluster.agent.address.clone();
    let before = cluster.api.get(ROOTS).await;
    for (root, signing, cause) in [
        ("-config /dev/null -addext basicConstraints=CA:TRUE,pathlen:0", "", "has the path length 0, and needs 1"),
        ("-addext 'nameConstraints=permitted;URI:.example.test'", "", "name constraints"),
        ("-addext 'nameConstraints=excluded;URI:.consul'", "", "name constraints"),
        ("-addext extendedKeyUsage=serverAuth", "", "clientAuth"),
        ("-days 1", "", "Company\" expires at"),
        ("", "-days 1", "consul\" expires at"),
        ("", "-copy_extensions none", "is no CA"),
        ("", "; cp root.crt mesh.crt", "key of the open signing request"),
        ("", "; cp mesh.crt root.crt", "append that of"),
        ("", "; cat root.key >> root.crt", "private key"),
    ] {
        let error = Company::new(root).sign(host, signing).expect_err(cause);
        assert!(error.contains(cause), "{cause}: {error}");
    }
    assert_eq!(cluster.api.get(ROOTS).await, before);

    // The leader dies while it distributes the root.
    let company = Company::new("-addext 'nameConstraints=permitted;URI:.consul'");
    let chain = company.sign(host, "2>/dev/null; cat mesh.crt root.crt; exit").expect("a chain");
    cluster.api.ok(&format!("PUT {ISSUER}/chain"), json!({"Chain": chain})).await;
    cluster.agent.kill();
    cluster.agent.start();
    eventually("a leader", START_LIMIT, || cluster.agent.leader()).await;
    cluster.api.until(ISSUER, |it| it["Installing"] == false && it["NotAfter"] != "").await;

    let leaf = cluster.api.get("/v1/agent/connect/ca/leaf/web").await;
    let [chain, key, id] = ["CertPEM", "PrivateKeyPEM", "ServiceURI"].map(|field| leaf[field].as_str().expect(field));
    let call = format!("curl -sk --noproxy '*' --cert web.crt --key web.key https://{host}:21000");
    company.shell(host, &format!("echo '{chain}' > web.crt; echo '{key}' > web.key; {call}")).expect("web may call");
    let sibling =
        "openssl req -x509 -config /dev/null -CA root.crt -CAkey root.key -key web.key -subj /CN=web -out web.crt";
    company.shell(host, &format!("{sibling} -addext subjectAltName=URI:{id}")).expect("the same name and key");
    company.shell(host, &call).expect_err("the company's root is not trusted");

    // Back to the built-in provider, and forth by a restore.
    let issued = cluster.api.get(ROOTS).await["ActiveRootID"].take();
    company.shell(host, "lictor snapshot save backup").expect("a snapshot");
    cluster.api.ok(CONFIGURE, json!({"Provider": "consul"})).await;
    cluster.api.until(ROOTS, |it| it["ActiveRootID"] != issued).await;
    company.shell(host, "lictor snapshot restore backup").expect("a restore");
    assert_eq!(cluster.api.get(ISSUER).await["Provider"], "external");
    let leaf = cluster.api.get("/v1/agent/connect/ca/leaf/new").await;
    company.verify(leaf["CertPEM"].as_str().expect("a chain"), None).expect("the company's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chain_is_read_as_a_path_in_the_forms_of_real_pkis() {
    let cluster = start(&[]).await;
    let host = &cluster.agent.address;
    let p521 = "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -sha512";
    let sign = |ca: &str, days: u32| {
        format!("openssl x509 -req -CA {ca}.crt -CAkey {ca}.key -days {days} -copy_extensions copy -sha512")
    };

    // The root restricts an intermediate that permits everything.
    let company = Company::new(&format!("{p521} -days 30 -addext 'nameConstraints=permitted;URI:.example.com'"));
    let below_root = format!(
        "openssl req -new -newkey rsa:2048 -nodes -keyout sub.key -subj /CN=Sub -addext basicConstraints=CA:TRUE | {} > sub.crt
        lictor connect ca csr | {} > mesh.crt; lictor connect ca install root.crt sub.crt mesh.crt",
        sign("root", 365),
        sign("sub", 365)
    );
    assert!(company.shell(host, &below_root).expect_err("its constraints").contains("name constraints"));

    // The bundle begins with an expired copy of the root.
    let company = Company::new(&format!("{p521} -addext 'nameConstraints=permitted;DNS:.example.com'"));
    let first = format!(
        "openssl x509 -in root.crt -key root.key -days -1 > expired.crt
        lictor connect ca csr | {} -outform DER > first.cer
        openssl crl2pkcs7 -nocrl -certfile expired.crt -certfile root.crt -outform DER > roots.p7b
        lictor connect ca install roots.p7b first.cer 2>&1",
        sign("root", 365)
    );
    let printed = company.shell(host, &first).expect("it is installed");
    assert!(printed.contains("is active") && printed.contains("permit DNS:.consul"), "{printed}");

    // A renewal retains the key, so the first certificate fits each later request.
    let install_first = "lictor connect ca csr; lictor connect ca install roots.p7b first.cer";
    assert!(company.shell(host, install_first).expect_err("no renewal").contains("it is the active certificate"));
    let shorter = format!("lictor connect ca csr | {} | lictor connect ca install root.crt - 2>&1", sign("root", 90));
    assert!(company.shell(host, &shorter).expect("a renewal").contains("lasts no longer"));
    let longer = company.shell(host, &format!("{install_first} 2>&1")).unwrap_or_else(|error| error);
    assert!(longer.contains("older than"), "{longer}");
    company.sign(host, "-days 400").expect("a renewal");
    assert!(company.shell(host, install_first).expect_err("the earlier one").contains("older than the active"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute: left to --full"]
async fn peers_under_one_root_fail_no_call() {
    let [east, west] = crate::peering::peered("tcp").await;
    east.intend(json!([{"Name": "web", "Peer": "west", "Action": "allow"}])).await;
    let company = Company::new("");
    under_traffic(&[(&west, REMOTE)], async {
        for cluster in [&east, &west] {
            company.sign(&cluster.agent.address, "").expect("it is installed");
        }
        presents(&east, &company, None).await;
        presents(&west, &company, None).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: left to --full"]
async fn secondary_follows_each_issuer_without_a_failed_call() {
    let mut east = start(&["-datacenter=east", crate::federation::SETTINGS]).await;
    east.start_gateway(8443).await;
    let host = &east.agent.address;
    let flags = ["-datacenter=west", crate::federation::SETTINGS, &format!("-retry-join-wan=east@{host}:8443")];
    let mut west = Cluster::start("west", &flags, ("Datacenter", "east")).await;
    let roots = east.api.get(ROOTS).await;
    west.api.until(ROOTS, |own| own["ActiveRootID"] == roots["ActiveRootID"]).await;
    west.start_gateway(8443).await;
    let short = Company::new("-config /dev/null -addext basicConstraints=CA:TRUE,pathlen:1");
    assert!(short.sign(host, "").expect_err("too short").contains("secondary datacenter"));
    under_traffic(&[(&west, REMOTE), (&west, LOCAL)], async {
        for company in [Company::new(""), Company::new("")] {
            company.sign(host, "").expect("it is installed");
            presents(&east, &company, None).await;
            presents(&west, &company, None).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn vault_issues_and_renews_under_traffic_and_may_stop() {
    let mut cluster = start(&[]).await;
    let host = &cluster.agent.address.clone();
    let company = Company::new("");
    let directory = company.shell("", "pwd").expect("its path").trim().to_owned();
    let binary = vault::binary().expect("Vault");
    let arguments = format!("{} -dev-tls -dev-tls-cert-dir={directory}", vault::server_arguments(host));
    let server = Command::new(&binary).args(arguments.split(' ')).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    cluster.processes.push(server.expect("Vault starts"));
    let address = format!("https://{host}:8200");
    let variables = format!(
        "VAULT_ADDR={address} VAULT_CACERT=vault-ca.pem VAULT_TLS_SERVER_NAME=localhost VAULT_TOKEN={}",
        vault::ROOT_TOKEN
    );
    let vault = |line: &str| company.shell("", &format!("{variables} {} {line}", binary.display()));
    company.shell("", &format!("cat root.key root.crt > bundle; echo '{}' > policy", vault::POLICY)).expect("files");
    eventually("Vault", START_LIMIT, async || vault("secrets enable -max-lease-ttl=720h pki")).await;
    for line in ["write pki/config/ca pem_bundle=@bundle", "policy write mesh policy"] {
        vault(line).expect(line);
    }
    let config = |token: &str, path: &str| {
        json!({"Provider": "vault", "Config": {"Address": address, "Token": token, "RootPKIPath": path, "intermediate_pki_path": "unused",
            "CAFile": format!("{directory}/vault-ca.pem"), "TLSServerName": "localhost"}})
    };
    assert!(cluster.api.send(CONFIGURE, config("wrong", "pki")).await.body.contains("permission denied"));
    assert_eq!(cluster.api.get(ISSUER).await, Value::Null);

    let token = vault("token create -policy=mesh -period=18s -field=token").expect("a token");
    under_traffic(&[(&cluster, LOCAL)], async {
        cluster.api.ok(CONFIGURE, config(&token, "/pki/")).await;
        presents(&cluster, &company, None).await;
        // consul#14564: the same configuration changes nothing.
        let roots = cluster.api.get(ROOTS).await;
        let mut read = cluster.api.get("/v1/connect/ca/configuration").await;
        assert!(read["Provider"] == "vault" && !read.to_string().contains(&token), "{read}");
        for same in [read.clone(), config(&token, "/pki/")] {
            cluster.api.ok(CONFIGURE, same).await;
        }
        read["Config"]["TLSSkipVerify"] = true.into();
        assert!(cluster.api.send(CONFIGURE, read).await.body.contains("set Token"));
        assert_eq!(cluster.api.get(ROOTS).await, roots);
        // By the second renewal, the token has outlived its period.
        company.shell(host, "lictor connect ca renew -new-key; lictor connect ca renew").expect("two renewals");
        assert_eq!(cluster.api.get(ROOTS).await["Roots"].as_array().map(Vec::len), Some(3));
        company.shell(host, &format!("lictor snapshot save backup; ! zgrep -aq {token} backup")).expect("it is sealed");

        cluster.api.ok(CONFIGURE, config(vault::ROOT_TOKEN, "absent")).await;
        presents(&cluster, &company, Some(&vault("read -field=certificate absent/cert/ca").expect("a new root"))).await;
    })
    .await;

    // consul#6269: a new cluster has the provider in its files.
    let file = json!({"connect": {"ca_provider": "vault", "ca_config": config(vault::ROOT_TOKEN, "pki")["Config"]}});
    std::fs::write(format!("{directory}/ca.json"), file.to_string()).expect("a file");
    start(&[&format!("-config-file={directory}/ca.json")])
        .await
        .api
        .until(ISSUER, |it| it["NotAfter"].as_str() > Some(""))
        .await;

    let server = cluster.processes.last_mut().expect("Vault");
    server.kill().expect("it stops");
    // Until it has exited, its port still accepts connections.
    server.wait().expect("it exits");
    assert!(company.shell(host, "lictor connect ca renew").expect_err("Vault is down").contains("connecting"));
    // consul#14898: a server starts without it.
    cluster.agent.kill();
    cluster.agent.start();
    eventually("a leader", START_LIMIT, || cluster.agent.leader()).await;
    cluster.api.until("/v1/agent/connect/ca/leaf/new", |leaf| leaf["Service"] == "new").await;
    cluster.calls(LOCAL, "/", " 200").await;
    assert!(!cluster.agent.log().contains(&token));
}
