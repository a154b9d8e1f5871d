//! Certificate rotation: all server certificates are replaced and then expire while the cluster runs.
//!
//! Fly.io, 22 October 2024: expired certificates broke all communication in a cluster for hours.

use std::path::Path;
use std::time::{Duration, SystemTime};

use lictor_identity::{ServerCa, ServerCertificateRequest};
use lictor_runtime::{Clock, SystemClock};
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};

use crate::journal::{WRITERS, Writers};

/// Remaining validity of the first certificate at startup: enough to start and rotate on a loaded machine.
const LEFT: Duration = Duration::from_secs(30);
/// Minimum certificate lifetime.
const SHORTEST: Duration = Duration::from_secs(60);
/// Timeout for servers to reload the files, and for the old certificate to expire.
const RENEWAL_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for a server to rejoin.
const RETURN_LIMIT: Duration = Duration::from_secs(30);
/// Acknowledged writes between two steps.
const WRITES_BETWEEN: u64 = 100;

/// Replaces the certificate and key files, key first. Servers reload once both files stop changing.
fn sign(ca: &ServerCa, directory: &Path, at: SystemTime, valid_for: Duration) {
    let request = ServerCertificateRequest { valid_for, ..ServerCertificateRequest::new("dc1", "consul") };
    let issued = ca.sign_server(&request, at).expect("a certificate");
    for (name, text) in [("key.pem", issued.key_pem.as_str()), ("cert.pem", &issued.chain_pem)] {
        let new = directory.join("new");
        std::fs::write(&new, text).expect("a file");
        std::fs::rename(&new, directory.join(name)).expect("the file is replaced");
    }
}

fn servers(directory: &Path) -> Vec<Agent> {
    let in_directory = |name: &str| directory.join(name).display().to_string();
    let [ca, cert, key, seal] = ["ca.pem", "cert.pem", "key.pem", "seal.key"].map(in_directory);
    let fragment = format!(
        "tls {{ defaults {{ ca_file = \"{ca}\" cert_file = \"{cert}\" key_file = \"{key}\" }} }}\n\
         seal_key_file = \"{seal}\""
    );
    let addresses: Vec<String> = (0..3).map(|_| next_address()).collect();
    let mut arguments = vec!["-server".to_owned(), "-bootstrap-expect=3".to_owned(), format!("-hcl={fragment}")];
    arguments.extend(addresses.iter().map(|address| format!("-server-address={address}:8300")));
    let server = |(number, address): (usize, &String)| {
        let name = format!("s{}", number + 1);
        let own = [&arguments[..], &[format!("-data-dir={}", in_directory(&name))]].concat();
        Agent::new(directory, &name, address.clone(), &own)
    };
    addresses.iter().enumerate().map(server).collect()
}

/// Fly.io, 22 October 2024: an unmonitored certificate expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_rotation_and_expiry_fail_no_write() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path();
    let now = SystemClock.now();
    let ca = ServerCa::create("dc1", "consul", now - SHORTEST).expect("a CA");
    std::fs::write(root.join("ca.pem"), ca.certificate_pem()).expect("a file");
    std::fs::write(root.join("seal.key"), [7; 32]).expect("a file");
    let end = now + LEFT;
    sign(&ca, root, end - SHORTEST, SHORTEST);
    let mut servers = servers(root);
    servers.iter_mut().for_each(Agent::start);
    eventually("a leader", START_LIMIT, || servers[0].leader()).await;
    let writers = Writers::start(&servers[0].client());
    writers.journal.until_more(WRITES_BETWEEN).await;
    assert!(SystemClock.now() < end, "the machine is too slow: the first certificate has expired already");

    sign(&ca, root, now, Duration::from_secs(86_400));
    for server in &servers {
        eventually("a server has seen the new certificate", RENEWAL_LIMIT, || async {
            if server.log().contains("reloaded TLS certificate") { Ok(()) } else { Err(server.log_tail()) }
        })
        .await;
    }
    assert!(SystemClock.now() < end, "the machine is too slow: the certificate expired before it was replaced");
    eventually("the first certificate has expired", RENEWAL_LIMIT, || async {
        if SystemClock.now() > end { Ok(()) } else { Err("not yet") }
    })
    .await;
    writers.journal.until_more(WRITES_BETWEEN).await;

    // A restarted server opens new connections, which exercise the certificates that its peers hold in memory.
    for number in [1, 2] {
        assert!(servers[number].terminate().success(), "clean exit");
        writers.journal.until_more(WRITES_BETWEEN).await;
        servers[number].start();
        let client = servers[number].client();
        eventually("the server has caught up", RETURN_LIMIT, || async {
            client.get_bytes("/v1/kv/writers/0/000000", &[("consistent", "")]).await.map_err(|error| error.to_string())
        })
        .await;
        writers.journal.until_more(WRITES_BETWEEN).await;
    }
    assert_eq!(writers.journal.failures(), Vec::<String>::new(), "no write fails");
    let acknowledged = writers.stop().await;
    println!(
        "summary: the certificates of 3 servers expired: {} writes by {WRITERS} writers, 0 failed",
        acknowledged.len()
    );
}
