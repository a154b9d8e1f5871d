//! The habits of a company's Vault. `LICTOR_VAULT` may name another binary, such as OpenBao's.

use std::process::Command;

use lictor_tests::child::Process;
use lictor_tests::company::Company;
use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::stub::Stub;
use lictor_tests::{Agent, eventually, vault};
use serde_json::{Value, json};

const ISSUER: &str = "/v1/connect/ca/issuer";
const ROOTS: &str = "/v1/connect/ca/roots";

/// A server, and a Vault whose engine `pki` has the company's root.
struct Site {
    agent: Agent,
    api: Api,
    company: Company,
    _vault: Process,
}

impl Site {
    async fn start(host: String, variables: &[(&str, &str)]) -> Self {
        let company = Company::new("");
        let data = format!("-data-dir={}", company.path().join("data").display());
        let mut agent = Agent::new(company.path(), "n1", host, &["-server".into(), "-bootstrap-expect=1".into(), data]);
        for (name, value) in variables {
            agent.variable(name, value);
        }
        agent.start();

        let mut server = Command::new(vault::binary().expect("Vault"));
        let server = Process::start("vault", server.args(vault::server_arguments(&agent.address).split(' ')));
        let site = Self { api: Api::of(&agent), agent, company, _vault: server };

        site.run(&format!("cat root.key root.crt > bundle; echo '{}' > policy", vault::POLICY)).expect("files");
        eventually("Vault", START_LIMIT, async || site.run("vault secrets enable pki")).await;
        site.run("vault write pki/config/ca pem_bundle=@bundle; vault policy write mesh policy").expect("an engine");
        site.api.until("/v1/changes", |page| page["Recording"] == true).await;
        site
    }

    /// Runs a script with the commands `vault` and `lictor`.
    fn run(&self, script: &str) -> Result<String, String> {
        let variables = format!("VAULT_ADDR={} VAULT_TOKEN={}", self.address(), vault::ROOT_TOKEN);
        let vault = format!("vault() {{ {variables} {} \"$@\"; }}", vault::binary()?.display());
        self.company.shell(&self.agent.address, &format!("{vault}\n{script}"))
    }

    fn address(&self) -> String {
        format!("http://{}:8200", self.agent.address)
    }

    /// `changes` replace keys of a configuration with Vault's root token.
    fn configure(&self, changes: &Value) -> Result<String, String> {
        let mut config = json!({"Address": self.address(), "Token": vault::ROOT_TOKEN, "RootPKIPath": "pki"});
        config.as_object_mut().expect("an object").extend(changes.as_object().expect("an object").clone());

        let body = json!({"Provider": "vault", "Config": config});
        self.run(&format!("echo '{body}' | lictor connect ca set-config -config-file - 2>&1"))
    }

    async fn activated(&self) {
        self.api.until(ISSUER, |status| status["Installing"] == false && status["NotAfter"] != "").await;
    }
}

#[track_caller]
fn assert_fails(result: Result<String, String>, cause: &str) {
    let error = result.expect_err(cause);
    assert!(error.contains(cause), "{cause}: {error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn renewal_creates_nothing() {
    let site = Site::start(next_address(), &[]).await;
    site.configure(&json!({})).expect("a configuration");
    site.activated().await;
    let roots = site.api.get(ROOTS).await;

    site.run("vault secrets move pki moved").expect("a move");
    assert_fails(site.run("lictor connect ca renew"), "restore the engine");
    assert_fails(site.configure(&json!({"Address": site.address().replace(":8200", ":08200")})), "restore the engine");

    assert!(!site.run("vault secrets list").expect("a list").contains("pki/"));
    assert_eq!(site.api.get(ROOTS).await, roots);

    site.run("vault secrets move moved pki; lictor connect ca renew").expect("a command ends the backoff");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn engine_without_a_default_issuer_gets_no_root() {
    let site = Site::start(next_address(), &[]).await;
    let without_default = "vault secrets enable -path=shared pki
        vault write shared/issuers/import/cert pem_bundle=@root.crt
        vault secrets enable -path=keyed pki
        vault write -f keyed/keys/generate/internal";
    site.run(without_default).expect("two engines");

    for engine in ["shared", "keyed"] {
        assert_fails(site.configure(&json!({"RootPKIPath": engine})), "lacks a default issuer");
        assert_fails(site.run(&format!("vault read {engine}/issuer/default")), "default issuer");
    }

    site.run("vault secrets enable -path=empty pki").expect("an engine");
    assert!(site.configure(&json!({"RootPKIPath": "empty"})).expect("as in Consul").contains("was generated"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn capped_lifetime_and_rejected_chain_are_reported_and_not_requested_again() {
    let site = Site::start(next_address(), &[]).await;
    let printed = site.configure(&json!({})).expect("a configuration");
    site.activated().await;

    let status = site.run("lictor connect ca status").expect("a status");
    for report in [printed, status, site.agent.log()] {
        assert!(report.contains("768h") && report.contains("max_lease_ttl of the engine pki"), "{report}");
    }

    let certificates = site.run("vault list pki/certs").expect("a list");
    site.configure(&json!({})).expect("the same configuration");
    assert_eq!(site.run("vault list pki/certs"), Ok(certificates));

    site.run("vault secrets tune -max-lease-ttl=1h -default-lease-ttl=1h pki").expect("a shorter limit");
    assert_fails(site.run("lictor connect ca renew"), "LeafCertTTL");
    let certificates = site.run("vault list pki/certs").expect("a list");
    // Nothing shows that the leader has declined to retry, so this outlasts its interval of 15 s.
    tokio::time::sleep(std::time::Duration::from_secs(18)).await;
    assert_eq!(site.run("vault list pki/certs"), Ok(certificates));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault, and writes to /var/run/secrets: left to --full"]
async fn approle_reads_its_files_at_each_login_and_leaves_no_token() {
    let site = Site::start(next_address(), &[]).await;
    std::fs::create_dir_all("/var/run/secrets").expect("the rights of root");
    let secrets = tempfile::tempdir_in("/var/run/secrets").expect("a directory");
    let [role, secret] = ["role", "secret"].map(|name| secrets.path().join(name).display().to_string());
    let new_secret = format!("vault write -f -field=secret_id auth/approle/role/mesh/secret-id > {secret}");
    let enable = "vault auth enable approle; vault write auth/approle/role/mesh policies=mesh secret_id_num_uses=1";
    site.run(&format!("{enable}; vault read -field=role_id auth/approle/role/mesh/role-id > {role}; {new_secret}"))
        .expect("a role");
    let tokens = site.run("vault list auth/token/accessors").expect("a list");

    let login = |secret: &str| {
        let params = json!({"role_id_file_path": role, "secret_id_file_path": secret});
        json!({"Token": "", "AuthMethod": {"Type": "approle", "Params": params}})
    };
    let elsewhere = site.company.path().join("policy").display().to_string();
    assert_fails(site.configure(&login(&elsewhere)), "only under /var/run/secrets");
    site.configure(&login(&secret)).expect("a login");
    site.activated().await;
    site.run(&format!("{new_secret}; lictor connect ca renew")).expect("a login with the next secret");

    assert_eq!(site.run("vault list auth/token/accessors"), Ok(tokens));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn renewal_works_behind_a_proxy_and_a_standby() {
    let host = next_address();
    let proxy = Stub::proxy("127.0.0.1").await;
    let plain_proxy = Stub::proxy(&host).await;
    let variables = [("HTTPS_PROXY", &*proxy.proxy_url()), ("HTTP_PROXY", &*plain_proxy.proxy_url())];
    let site = Site::start(host, &variables).await;
    let redirect = |request: &lictor_tests::stub::Request| {
        (format!("307 Standby\r\nLocation: http://active.invalid:8200{}", request.target()), String::new())
    };

    let standby = Stub::start(None, redirect).await;
    site.configure(&json!({"Address": format!("http://{}", standby.address)})).expect("a redirect");
    site.activated().await;
    site.run("lictor connect ca renew").expect("a renewal");
    assert!(plain_proxy.requests().iter().any(|request| request.target().ends_with("sign-intermediate")));

    let standby = Stub::start(Some("standby.invalid"), redirect).await;
    let ca_file = site.company.path().join("standby.crt");
    std::fs::write(&ca_file, &standby.certificate).expect("a file");
    let address = format!("https://standby.invalid:{}", standby.address.port());
    assert_fails(site.configure(&json!({"Address": address, "CAFile": ca_file})), "refusing a redirect from HTTPS");
    assert_eq!(proxy.requests().len(), 1);
}

/// Vault's free edition has no namespaces, so a stand-in shows which one each request names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "installs Vault: left to --full"]
async fn login_and_signature_name_their_own_namespaces() {
    let site = Site::start(next_address(), &[]).await;
    let stand_in = Stub::start(None, |request| match request.target() {
        "/v1/auth/approle/login" => ("200 OK".into(), json!({"auth": {"client_token": "hunter2"}}).to_string()),
        _ => ("502 Bad Gateway".into(), "<h1>Blocked</h1> X-Vault-Token: hunter2".into()),
    })
    .await;

    let config = json!({
        "Address": format!("http://{}", stand_in.address), "Namespace": "team", "RootPKINamespace": "company",
        "Token": "", "AuthMethod": {"Type": "approle", "Params": {"role_id": "mesh"}},
    });
    assert_fails(site.configure(&config), "<h1>Blocked</h1> X-Vault-Token: (hidden)");

    let requests = stand_in.requests();
    let namespaces = Vec::from_iter(requests.iter().filter_map(|request| request.header("x-vault-namespace")));
    assert_eq!(namespaces, ["team", "company", "team"]);
}
