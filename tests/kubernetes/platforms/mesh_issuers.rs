//! The real cert-manager, and then a real Vault, sign the mesh CA while `web` calls `api`.
//!
//! Building cert-manager takes too long for the default run, in which the test signs the request in its place.

use lictor_tests::{company::Company, vault};
use serde_json::{Value, json};

use crate::{
    Fixture,
    calls::Job,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Pod, Process},
    manifests::{self, APPS, DATACENTER, SYSTEM},
    mesh, plugin, seconds,
};

const ISSUER: &str = "/v1/connect/ca/issuer";
/// The control plane's node, as pods reach it.
const NODE_ADDRESS: &str = "10.240.0.1";
const APPROVAL_SECONDS: u64 = 600;

/// In the tutorial's shop, the operator requests a certificate and installs it, and a call then passes with the new chain.
pub(crate) fn signed_request_reaches_the_sidecars(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let company = Company::new("");
    super::cert_manager::install_crds(harness)?;
    select(fixture, &json!({"name": "company"}))?;

    let request = format!("certificaterequest/{DATACENTER}-mesh-ca");
    let csr = harness.eventually("a CertificateRequest", seconds(60), || {
        harness.kubectl(&["get", "-n", SYSTEM, &request, "-o", "go-template={{base64decode .spec.request}}"])
    })?;
    has_message(fixture, "it awaits approval")?;
    let sign = "openssl x509 -req -CA root.crt -CAkey root.key -days 365 -copy_extensions copy -out mesh.crt";
    company.shell("", &format!("echo '{csr}' | {sign}"))?;
    let encoded = |file: &str| company.shell("", &format!("base64 -w0 {file}"));
    let status = json!({"status": {"certificate": encoded("mesh.crt")?, "ca": encoded("root.crt")?}}).to_string();
    harness.kubectl(&["patch", "-n", SYSTEM, &request, "--subresource=status", "--type=merge", "-p", &status])?;

    harness.eventually("a sidecar to present a chain of the company", seconds(150), || {
        company.verify(&presented_chain(harness, &harness.pod("shop", "frontend")?)?, None)
    })?;
    has_message(fixture, "the issuer's certificate expires at")?;
    harness.wait_for_response(&harness.process_of("shop", "shopper")?, "http://frontend", "db on db-")
}

pub(crate) fn cert_manager_signs(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let binary = super::build(".", "cert-manager")?;
    let company = Company::new("");
    select(fixture, &json!({"name": "company"}))?;
    has_message(fixture, "check that cert-manager is installed")?;
    plugin::check(harness, "changes --kind ca --actor ann", 0, "company")?;
    let (_, doctor) = plugin::run(harness, seconds(60), &["doctor", "-n", SYSTEM])?;
    doctor.out.contains("repair the issuer").then_some(()).ok_or(doctor.out)?;
    super::cert_manager::install_crds(harness)?;
    let controllers = start(fixture, &binary)?;
    issues_and_renews(fixture, &company, controllers, || {
        let data =
            json!({"tls.crt": company.shell("", "cat root.crt")?, "tls.key": company.shell("", "cat root.key")?});
        harness.apply(&manifests::list([
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": SYSTEM, "name": "company"}, "stringData": data}),
            manifests::object("cert-manager.io/v1", "Issuer", SYSTEM, "company", json!({"ca": {"secretName": "company"}})),
        ]))
    })
}

/// A person approves the request after ten minutes, and denies the next one.
pub(crate) fn cert_manager_waits_for_approval(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let binary = super::build(".", "cert-manager")?;
    let limit = seconds(APPROVAL_SECONDS + 300);
    let _controllers = harness.start(CONTROL_PLANE_NODE, limit, &[&binary, "-without-approver"])?;
    let request = format!("certificaterequest/{DATACENTER}-mesh-ca");
    let uid = || harness.kubectl(&["get", "-n", SYSTEM, &request, "-ojsonpath={.metadata.uid}"]);
    let decide = |decision: &str, message: &str| {
        let condition = json!({"type": decision, "status": "True", "reason": "Reviewed", "message": message});
        let patch = json!({"status": {"conditions": [condition]}}).to_string();
        harness.kubectl(&["patch", "-n", SYSTEM, &request, "--subresource=status", "--type=merge", "-p", &patch])
    };

    // The previous phase has left a request open.
    has_message(fixture, "it awaits approval")?;
    let first = uid()?;
    let timeout = format!("--timeout={APPROVAL_SECONDS}s");
    let deletion = ["kubectl", "wait", "-n", SYSTEM, &request, "--for=delete", &timeout];
    if harness.run(seconds(APPROVAL_SECONDS + 30), &deletion).is_ok() || uid()? != first {
        return Err("the request was replaced while it waited".into());
    }

    has_message(fixture, "it awaits approval")?;
    decide("Approved", "by the PKI team")?;
    harness.eventually("the certificate", seconds(90), || {
        let status = fixture.get_json(ISSUER)?;
        if status["Request"] == "" && status["Installing"] == false { Ok(()) } else { Err(status.to_string()) }
    })?;

    put(fixture, &format!("{ISSUER}/request"), &json!({}))?;
    harness.eventually(
        "the next request",
        seconds(90),
        || if uid()? == first { Err(first.clone()) } else { Ok(()) },
    )?;
    decide("Denied", "ticket 4711 is missing")?;
    has_message(fixture, "Denied=True (Reviewed): ticket 4711 is missing")
}

pub(crate) fn vault_signs_after_a_kubernetes_login(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let company = Company::new("");
    let binary = vault::binary()?.display().to_string();
    let server = format!("{binary} {}", vault::server_arguments(NODE_ADDRESS));
    let server = start(fixture, &server)?;
    let address = format!("http://{NODE_ADDRESS}:8200");
    let vault = |line: &str| {
        let line = format!("env VAULT_ADDR={address} VAULT_TOKEN={} {binary} {line}", vault::ROOT_TOKEN);
        harness.run(seconds(30), &Vec::from_iter(line.split(' ')))
    };
    let bundle = harness.write("bundle.pem", &company.shell("", "cat root.key root.crt")?)?;
    let ca =
        harness.write("kube.crt", &harness.kubectl(&["get", "cm/kube-root-ca.crt", r"-ojsonpath={.data.ca\.crt}"])?)?;
    let api_server = harness.kubectl(&["config", "view", "-ojsonpath={.clusters[0].cluster.server}"])?;
    harness.eventually("Vault", seconds(60), || vault("secrets enable -max-lease-ttl=8760h pki"))?;
    vault(&format!("write pki/config/ca pem_bundle=@{bundle}"))?;
    vault(&format!("policy write mesh {}", harness.write("policy.hcl", vault::POLICY)?))?;
    vault("auth enable kubernetes")?;
    vault(&format!("write auth/kubernetes/config kubernetes_host={api_server} kubernetes_ca_cert=@{ca}"))?;
    let account = format!("bound_service_account_names={DATACENTER}-server bound_service_account_namespaces={SYSTEM}");
    vault(&format!("write auth/kubernetes/role/mesh policies=mesh {account}"))?;
    let login = json!({"Type": "kubernetes", "Params": {"role": "mesh"}});
    let config =
        json!({"Provider": "vault", "Config": {"Address": address, "RootPKIPath": "pki", "AuthMethod": login}});
    issues_and_renews(fixture, &company, server, || {
        select(fixture, &Value::Null)?;
        harness
            .eventually("Vault to be accepted", seconds(40), || put(fixture, "/v1/connect/ca/configuration", &config))
    })
}

fn issues_and_renews(fixture: &Fixture, company: &Company, issuer: Job, switch: impl Fn() -> Outcome) -> Outcome {
    let harness = &fixture.harness;
    let load = harness.start_load("calls", &harness.process_of(APPS, "web")?, "http://127.0.0.1:9090", 5, 1)?;
    // Returns the certificate that has signed the leaf of `api`.
    let presented = |previous: &str| {
        harness.eventually("api to present a new chain of the company", seconds(150), || {
            let chain = presented_chain(harness, &harness.pod(APPS, "api")?)?;
            company.verify(&chain, None)?;
            Ok(chain
                .split("-----BEGIN")
                .nth(2)
                .filter(|it| *it != previous)
                .ok_or("it is the previous one")?
                .to_owned())
        })
    };
    switch()?;
    let first = presented("")?;
    put(fixture, &format!("{ISSUER}/request"), &json!({}))?;
    presented(&first)?;
    has_message(fixture, "the issuer's certificate expires at")?;
    println!("summary: across an issuance and a renewal, {}", load.stop_without_loss(harness)?);

    issuer.stop(harness)?;
    put(fixture, &format!("{ISSUER}/request"), &json!({}))?;
    harness.kubectl(&["delete", "pod", "-n", APPS, "-l", "app=api", "--grace-period=1"])?;
    harness.wait_for_rollouts(APPS, &["deployment/api"])?;
    mesh::wait_for_call(harness, seconds(90))?;
    presented("")?;
    let status = fixture.get_json(ISSUER)?;
    if status["Request"] == "" { Err(format!("the issuer still signs: {status}")) } else { Ok(()) }
}

/// The certificates that a pod's sidecar presents to callers. It first waits a second, which paces a poll.
fn presented_chain(harness: &Harness, pod: &Pod) -> Outcome<String> {
    let connect = format!("openssl s_client -showcerts -connect {}:20000 </dev/null 2>&1", pod.host());
    harness.run(seconds(20), &["sh", "-c", &format!("sleep 1; {connect} | sed -n /-BEGIN/,/-END/p")])
}

fn start(fixture: &Fixture, command: &str) -> Outcome<Job> {
    fixture.harness.start_job("issuer", &Process { node: CONTROL_PLANE_NODE.to_owned(), pid: "1".to_owned() }, command)
}

fn select(fixture: &Fixture, issuer: &Value) -> Outcome {
    let patch = json!({"spec": {"meshIssuerRef": issuer}}).to_string();
    let arguments = ["patch", "cdc", DATACENTER, "-n", SYSTEM, "--type=merge", "-p", &patch];
    fixture.harness.kubectl(&[&["--as=ann", "--as-group=system:masters"], &arguments[..]].concat()).map(drop)
}

fn has_message(fixture: &Fixture, expected: &str) -> Outcome {
    fixture.harness.eventually(expected, seconds(40), || {
        let path = r#"-ojsonpath={.status.conditions[?(@.type=="MeshIssuerReady")].message}"#;
        let message = fixture.harness.kubectl(&["get", "cdc", DATACENTER, "-n", SYSTEM, path])?;
        if message.contains(expected) { Ok(()) } else { Err(message) }
    })
}

fn put(fixture: &Fixture, path: &str, body: &Value) -> Outcome {
    let response = fixture.consul("PUT", path, Some(&body.to_string()))?;
    if response.status == 200 { Ok(()) } else { Err(response.body) }
}
