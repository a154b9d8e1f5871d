//! The tutorial's Gateway: changes under traffic, the secrecy of its keys, and what the plugin shows of it.

use std::fs;

use serde_json::json;

use crate::{
    Fixture,
    harness::{Harness, Outcome},
    manifests::SYSTEM,
    plugin, seconds,
    writes::Load,
};

const SHOP: &str = "shop";
const HOST: &str = "shop.example.com";
/// The Deployment, the Service and the mesh service of the Gateway `web`.
const WORKLOAD: &str = "web-lictor";
const ROUTE_CHANGES: usize = 20;

impl Harness {
    /// Makes the files `NAME.crt` and `NAME.key` in the scratch directory, and returns their paths.
    pub(crate) fn self_signed_certificate(&self, name: &str, host: &str) -> Outcome<(String, String)> {
        let (certificate, key) = (self.write(&format!("{name}.crt"), "")?, self.write(&format!("{name}.key"), "")?);
        let (subject, names) = (format!("/CN={host}/O={name}"), format!("subjectAltName=DNS:{host}"));
        let request =
            ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", &subject, "-addext", &names];
        self.run(seconds(30), &[&request[..], &["-out", &certificate, "-keyout", &key]].concat())?;
        Ok((certificate, key))
    }
}

/// Runs after the tutorial, whose certificate is `shop.crt` in the scratch directory.
pub(crate) fn changes_fail_no_request(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let (renewed, renewed_key) = harness.self_signed_certificate("renewed", HOST)?;
    let first = harness.scratch("shop.crt")?.display().to_string();
    let trusted = harness.write("trusted.crt", &(read(&first)? + &read(&renewed)?))?;
    let address = harness.kubectl(&["get", "-n", SHOP, "gateway/web", "-o=jsonpath={.status.addresses[0].value}"])?;
    let (resolve, url) = (format!("{HOST}:443:{address}"), format!("https://{HOST}/"));
    let urls = format!("{url}?[1-99999]");
    // HTTP/1.1 opens a connection for each request, and HTTP/2 keeps one until the gateway closes it.
    let start = |version| Load::start(harness, version, &["--cacert", &trusted, "--resolve", &resolve, version, &urls]);
    let loads = [start("--http1.1")?, start("--http2")?];
    let get = |ca: &str| harness.curl(&["--cacert", ca, "--resolve", &resolve, &url]);

    let backends = [("frontend-canary", "canary on"), ("frontend", "frontend on")];
    for (backend, greeting) in backends.into_iter().cycle().take(ROUTE_CHANGES) {
        let rules = json!({"spec": {"rules": [{"backendRefs": [{"name": backend, "port": 80}]}]}}).to_string();
        harness.kubectl(&["patch", "-n", SHOP, "httproute/frontend", "--type=merge", "-p", &rules])?;
        harness.eventually(&format!("a response of {backend}"), seconds(20), || match get(&first)?.body {
            body if body.starts_with(greeting) => Ok(()),
            body => Err(body),
        })?;
    }

    let pods = || harness.kubectl(&["get", "pods", "-n", SHOP, "-o", "name"]);
    let before = pods()?;
    let secret = ["create", "secret", "tls", "shop-tls", "-n", SHOP, "--cert", &renewed, "--key", &renewed_key];
    let secret = harness.kubectl_json(&[&secret[..], &["--dry-run=client"]].concat())?;
    harness.kubectl(&["replace", "-f", &harness.write("secret.json", &secret.to_string())?])?;
    harness.eventually("the renewed certificate", seconds(20), || get(&renewed))?;
    if pods()? != before {
        return Err("the renewal replaced a pod".to_owned());
    }
    // Before the pods, and their logs, are replaced.
    require_secret_keys(
        fixture,
        &read(&renewed)?,
        &[&harness.scratch("shop.key")?.display().to_string(), &renewed_key],
    )?;

    let deployment = format!("deployment/{WORKLOAD}");
    harness.kubectl(&["rollout", "restart", "-n", SHOP, &deployment])?;
    harness.wait_for_rollouts(SHOP, &[&deployment])?;
    harness.eventually("the old gateway pods to exit", seconds(90), || {
        let now = pods()?;
        let old = before.lines().find(|pod| pod.contains(WORKLOAD) && now.contains(pod));
        old.map_or(Ok(()), |pod| Err(format!("{pod} still runs")))
    })?;
    for (load, version) in loads.iter().zip(["HTTP/1.1", "HTTP/2"]) {
        let results = load.wait_for_more()?.without_failures()?;
        harness.log(&format!("summary: {ROUTE_CHANGES} route changes, a renewal and a rollout; {version}: {results}"));
    }
    plugin_shows_the_gateway(harness, &url)
}

/// Searches a snapshot, the servers' volumes and the logs of Lictor's pods.
fn require_secret_keys(fixture: &Fixture, certificate: &str, keys: &[&str]) -> Outcome {
    let harness = &fixture.harness;
    let dump = |script: &str| {
        let file = harness.write("dump", "")?;
        harness.run(seconds(60), &["bash", "-ec", &format!("({script}) >{file}")])?;
        fs::read(&file).map_err(|error| format!("cannot read {file}: {error}"))
    };
    let archive = harness.write("snapshot", "")?;
    fixture.save_snapshot(&archive)?;
    let logs = |namespace| {
        let pods = format!("kubectl get pods -n {namespace} -o name");
        dump(&format!("for pod in $({pods}); do kubectl logs -n {namespace} $pod --all-containers; done"))
    };
    let stores = [
        ("the snapshot", dump(&format!("gzip -dcf {archive}"))?),
        ("the servers' volumes", dump(r#"find "$KUBE_RUN/volumes" -type f -exec cat {} +"#)?),
    ];
    let contains = |content: &[u8], part: &[u8]| content.windows(part.len()).any(|window| window == part);
    // Otherwise the search would pass on compressed data.
    if let Some((name, _)) = stores.iter().find(|(_, content)| !contains(content, &middle_line(certificate))) {
        return Err(format!("the certificate is not in {name}"));
    }
    let logs = [("the logs of the operator and the servers", logs(SYSTEM)?), ("the shop's logs", logs(SHOP)?)];
    for key in keys {
        let forms = [middle_line(&read(key)?), dump(&format!("openssl pkey -in {key} -outform DER | tail -c 48"))?];
        let leak = stores.iter().chain(&logs).find(|(_, content)| forms.iter().any(|form| contains(content, form)));
        if let Some((name, _)) = leak {
            return Err(format!("a part of {key} is in {name}"));
        }
    }
    Ok(())
}

fn plugin_shows_the_gateway(harness: &Harness, url: &str) -> Outcome {
    plugin::check(harness, &format!("why -n {SHOP} gateway/web {url}"), 0, "HTTPRoute")?;
    plugin::check(harness, &format!("why -n {SHOP} gateway/web https://other.example.com/"), 1, "listener")?;
    plugin::check(harness, &format!("doctor -n {SYSTEM}"), 0, "Gateway")?;
    let stat = format!("stat -n {SHOP} --from {WORKLOAD}");
    harness
        .eventually("stat to show the gateway's calls", seconds(20), || plugin::check(harness, &stat, 0, "frontend"))?;
    Ok(())
}

/// A line of a PEM file that no other file shares.
fn middle_line(pem: &str) -> Vec<u8> {
    pem.lines().nth(pem.lines().count() / 2).unwrap_or_default().into()
}

fn read(path: &str) -> Outcome<String> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))
}
