//! The CLI and health checks against an HTTPS listener that requires client certificates.

use std::path::Path;
use std::process::{Command, Output};

use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{Agent, eventually};

fn run(directory: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(lictor());
    command.current_dir(directory).args(arguments).envs(variables.iter().copied());
    command.output().expect("lictor runs")
}

/// Asserts the exit status and returns stdout and stderr.
fn checked_output(output: &Output, succeeds: bool) -> String {
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.success(), succeeds, "{text}");
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_requires_client_certificate() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path();
    let address = next_address();
    checked_output(&run(root, &["tls", "ca", "create"], &[]), true);
    let own_address = format!("-additional-ipaddress={address}");
    checked_output(&run(root, &["tls", "cert", "create", "-server", &own_address], &[]), true);
    checked_output(&run(root, &["tls", "cert", "create", "-cli"], &[]), true);
    let at = |name: &str| root.join(name).display().to_string();
    let (ca, cert, key) = (at("consul-agent-ca.pem"), at("dc1-cli-consul-0.pem"), at("dc1-cli-consul-0-key.pem"));
    let https = format!(
        "tls {{ https {{ ca_file = {ca:?} cert_file = {:?} key_file = {:?} verify_incoming = true }} }}",
        at("dc1-server-consul-0.pem"),
        at("dc1-server-consul-0-key.pem")
    );
    let arguments = ["-dev".to_owned(), "-https-port=8501".to_owned(), format!("-hcl={https}")];
    let mut agent = Agent::new(root, "s1", address.clone(), &arguments);
    agent.start();
    eventually("a leader", START_LIMIT, || agent.leader()).await;

    let server = format!("-http-addr=https://{address}:8501");
    let (ca_flag, cert_flag, key_flag) =
        (format!("-ca-file={ca}"), format!("-client-cert={cert}"), format!("-client-key={key}"));
    let shown = run(root, &["members", &server, &ca_flag, &cert_flag, &key_flag], &[]);
    assert!(checked_output(&shown, true).contains("s1"));
    let none = checked_output(&run(root, &["members", &server, &ca_flag], &[]), false);
    assert!(none.to_ascii_lowercase().contains("certificate"), "{none}");

    // Without extensions, `openssl x509 -req` makes a certificate of version 1.
    let issue = "openssl req -newkey rsa:2048 -nodes -subj /CN=cli -keyout old.key -out old.csr && openssl x509 -req \
                 -in old.csr -CA consul-agent-ca.pem -CAkey consul-agent-ca-key.pem -CAcreateserial -out old.pem";
    let members_with = |options: &str| {
        let issued = Command::new("bash").current_dir(root).args(["-c", &format!("{issue} {options}")]).output();
        checked_output(&issued.expect("bash runs"), true);
        run(root, &["members", &server, &ca_flag, "-client-cert=old.pem", "-client-key=old.key"], &[])
    };
    checked_output(&members_with(""), false);
    let options = eventually("the cause in the log", START_LIMIT, async || {
        let log = agent.log();
        let advice =
            log.split_once("X.509 version 1").and_then(|(_, rest)| rest.split_once(" add ")?.1.split_once(" to "));
        advice.map(|(options, _)| options.to_owned()).ok_or_else(|| agent.log_tail())
    });
    checked_output(&members_with(&options.await), true);

    // The same through environment variables, with a CA directory.
    std::fs::create_dir(root.join("authorities")).expect("a directory");
    std::fs::copy(&ca, root.join("authorities/ca.pem")).expect("a copy");
    let (url, authorities) = (format!("https://{address}:8501"), at("authorities"));
    let certificate = [("CONSUL_CLIENT_CERT", cert.as_str()), ("CONSUL_CLIENT_KEY", &key), ("CONSUL_HTTP_ADDR", &url)];
    let by_directory = [&certificate[..], &[("CONSUL_CAPATH", authorities.as_str())]].concat();
    assert!(checked_output(&run(root, &["members"], &by_directory), true).contains("s1"));
    let untrusted = checked_output(&run(root, &["members"], &certificate), false);
    assert!(untrusted.contains("-ca-file"), "{untrusted}");
    let unverified = [&certificate[..], &[("CONSUL_HTTP_SSL_VERIFY", "false")]].concat();
    let warned = checked_output(&run(root, &["members"], &unverified), true);
    assert!(warned.contains("s1") && warned.contains("WARNING: CONSUL_HTTP_SSL_VERIFY is false"), "{warned}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_agent_reloads_https_certificates() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path();
    let (server_address, address) = (next_address(), next_address());
    // Two CAs, each with a listener certificate and a CLI certificate.
    let own_address = format!("-additional-ipaddress={address}");
    for ca_name in ["first", "second"] {
        let at = root.join(ca_name);
        std::fs::create_dir(&at).expect("a directory");
        checked_output(&run(&at, &["tls", "ca", "create"], &[]), true);
        checked_output(&run(&at, &["tls", "cert", "create", "-client", &own_address], &[]), true);
        checked_output(&run(&at, &["tls", "cert", "create", "-cli"], &[]), true);
    }
    let of_port = ["consul-agent-ca.pem", "dc1-client-consul-0.pem", "dc1-client-consul-0-key.pem"];
    let put = |ca_name: &str| {
        for file in of_port {
            let beside = root.join("new");
            std::fs::copy(root.join(ca_name).join(file), &beside).expect("a copy");
            std::fs::rename(&beside, root.join(file)).expect("the file is replaced");
        }
    };
    put("first");
    let mut server = Agent::new(root, "s1", server_address.clone(), &["-dev".to_owned()]);
    server.start();
    eventually("a leader", START_LIMIT, || server.leader()).await;
    let [ca, cert, key] = of_port.map(|file| root.join(file).display().to_string());
    let https = format!(
        "tls {{ https {{ ca_file = {ca:?} cert_file = {cert:?} key_file = {key:?} verify_incoming = true }} }}"
    );
    let arguments = [
        format!("-data-dir={}", root.join("c1").display()),
        "-https-port=8501".to_owned(),
        format!("-server-address={server_address}:8300"),
        format!("-hcl={https}"),
    ];
    let mut agent = Agent::new(root, "c1", address.clone(), &arguments);
    agent.start();

    let members_with = |ca_name: &'static str| {
        let url = format!("https://{address}:8501");
        let of_cli = ["consul-agent-ca.pem", "dc1-cli-consul-0.pem", "dc1-cli-consul-0-key.pem"];
        let [ca, cert, key] = of_cli.map(|file| root.join(ca_name).join(file).display().to_string());
        let variables = [("CONSUL_HTTP_ADDR", url.as_str()), ("CONSUL_CACERT", &ca), ("CONSUL_CLIENT_CERT", &cert)];
        let output = run(root, &["members"], &[&variables[..], &[("CONSUL_CLIENT_KEY", key.as_str())]].concat());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(()) } else { Err(text) }
    };
    eventually("the port responds", START_LIMIT, || async { members_with("first") }).await;
    members_with("second").expect_err("the second CA is not trusted yet");
    put("second");
    eventually("the second CA is trusted", START_LIMIT, || async { members_with("second") }).await;
    members_with("first").expect_err("the first CA is no longer trusted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checks_present_agent_certificate_when_configured() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path();
    let addresses = [next_address(), next_address()];
    checked_output(&run(root, &["tls", "ca", "create"], &[]), true);
    let own_address = format!("-additional-ipaddress={}", addresses[0]);
    checked_output(&run(root, &["tls", "cert", "create", "-server", &own_address], &[]), true);
    let at = |name: &str| root.join(name).display().to_string();
    let (ca, cert, key) = (at("consul-agent-ca.pem"), at("dc1-server-consul-0.pem"), at("dc1-server-consul-0-key.pem"));
    // Both agents check the first agent's mTLS listener; only the first presents a certificate.
    let check = |more: &str| {
        let url = format!("https://{}:8501/v1/status/leader", addresses[0]);
        format!("check {{ id = \"port\" name = \"port\" http = {url:?} interval = \"1s\" {more} }}")
    };
    let shown = format!(
        "enable_agent_tls_for_checks = true\n\
         tls {{ defaults {{ ca_file = {ca:?} cert_file = {cert:?} key_file = {key:?} }} https {{ verify_incoming = true }} }}\n{}",
        check("")
    );
    let mut first = Agent::new(
        root,
        "s1",
        addresses[0].clone(),
        &["-dev".to_owned(), "-https-port=8501".to_owned(), format!("-hcl={shown}")],
    );
    let without = format!("-hcl={}", check("tls_skip_verify = true"));
    let mut second = Agent::new(root, "s2", addresses[1].clone(), &["-dev".to_owned(), without]);
    first.start();
    second.start();
    // The first check runs may precede the listener.
    let wait_for_check = async |agent: &Agent, status: &str, message: &str| {
        let client = agent.client();
        eventually("the check finds what it should", START_LIMIT, || async {
            let response = client.get_json::<serde_json::Value>("/v1/agent/checks", &[]).await;
            let (checks, _) = response.map_err(|error| error.to_string())?;
            let output = checks["port"]["Output"].as_str().unwrap_or_default().to_ascii_lowercase();
            let is_so = checks["port"]["Status"] == status && output.contains(message);
            if is_so { Ok(()) } else { Err(checks.to_string()) }
        })
        .await;
    };
    wait_for_check(&first, "passing", "200 ok").await;
    wait_for_check(&second, "critical", "certificate").await;
}
