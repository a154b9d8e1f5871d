//! The how-to guides that a reader can follow with `lictor dev` print what their pages show.

use std::net::TcpListener;
use std::process::Command;

use lictor_tests::blocking::eventually;
use lictor_tests::child::Process;
use lictor_tests::guide::Guide;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::vault;

use crate::dev::Dev;

/// The ports of `lictor dev` that the pages name. They descend, so that no port is moved twice.
const DOCUMENTED_PORTS: [u16; 4] = [9191, 9099, 8520, 8500];

fn start(flags: &'static [&'static str]) -> Dev {
    let mut dev = Dev::prepare();
    dev.flags = flags;
    dev.start_again();
    dev
}

fn open(page: &'static str, dev: &Dev) -> Guide {
    let mut guide = Guide::open(page, &format!("127.0.0.1:{}", dev.http));
    for port in DOCUMENTED_PORTS {
        guide.replace(&format!("127.0.0.1:{port}"), &format!("127.0.0.1:{}", port + dev.offset));
    }
    guide
}

#[test]
fn company_ca_with_an_offline_root() {
    let dev = Dev::start();
    let mut guide = open("manual/company-ca.md", &dev);

    guide.follow("Before you begin");
    guide.follow("An offline root");
    guide.follow("2. Check the chain");
}

#[test]
#[ignore = "installs Vault: left to --full"]
fn company_ca_with_vault() {
    let binary = vault::binary().expect("Vault");
    let host = next_address();
    let _vault = Process::start("vault", Command::new(&binary).args(vault::server_arguments(&host).split(' ')));

    let dev = Dev::start();
    let mut guide = open("manual/company-ca.md", &dev);
    guide.install("vault", &binary);
    guide.export("VAULT_ADDR", &format!("http://{host}:8200"));
    guide.export("VAULT_TOKEN", vault::ROOT_TOKEN);

    guide.follow("Before you begin");
    eventually("Vault", START_LIMIT, || guide.prepare("vault secrets enable pki")).expect("an engine");
    guide.prepare("cat root.key root.crt | vault write pki/config/ca pem_bundle=-").expect("the engine has the root");

    guide.follow("Vault");
    guide.follow("2. Check the chain");
}

#[test]
fn protect_a_service() {
    let dev = Dev::start();
    let authorizer = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");

    let mut guide = open("reference/tasks/protect-a-service.md", &dev);
    guide.replace("127.0.0.1:9181", &authorizer.to_string());
    guide.replace(", 9181)", &format!(", {})", authorizer.port()));

    guide.follow_steps();
}

#[test]
fn l7_intentions() {
    let dev = Dev::start();
    open("reference/tasks/l7-intentions.md", &dev).follow_steps();
}

#[test]
fn retries_and_timeouts() {
    let dev = Dev::start();
    open("reference/tasks/l7-intentions.md", &dev).follow("1. Declare the protocol");

    open("vms/retries-and-timeouts.md", &dev).follow_steps();
}

#[test]
fn acls() {
    let dev = Dev::start();
    open("reference/tasks/acls.md", &dev).follow_steps();
}

#[test]
fn changes() {
    let dev = Dev::start();
    open("reference/tasks/changes.md", &dev).follow_steps();
}

#[test]
fn backup() {
    let dev = Dev::start();
    open("vms/backup.md", &dev).follow_steps();
}

#[test]
#[ignore = "left to --full: dc2 takes 10 s to adopt the root"]
fn relay() {
    let dev = start(&["-datacenters=2"]);
    open("vms/relay.md", &dev).follow_steps();
}

#[test]
fn traffic_and_tap() {
    let dev = start(&["-demo"]);

    for page in ["manual/traffic.md", "reference/tasks/tap.md"] {
        let mut guide = open(page, &dev);
        // The plugin prints the same tables, but needs a cluster.
        guide.replace("$ kubectl lictor ", "$ lictor ");
        guide.ignore_numbers();
        guide.follow_steps();
    }
}

#[test]
fn keys_and_locks() {
    let dev = start(&[]);
    open("manual/keys-and-locks.md", &dev).follow_steps();
}
