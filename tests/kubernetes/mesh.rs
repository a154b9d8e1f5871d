//! mTLS between workloads: intentions, certificates, unauthorized peers and packet captures.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{
    Fixture, capture,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Pod, parse, tail},
    manifests::APPS,
    seconds,
};

/// The sidecar's inbound mTLS port.
const INBOUND_PORT: u16 = 20000;
/// Maximum time for an intention change to affect every connection.
const DENY_LIMIT: Duration = Duration::from_secs(1);
const INTENTION: &str = "/v1/connect/intentions/exact?source=web&destination=api";

impl Fixture {
    pub(crate) fn intention(&self, action: &str) -> Outcome {
        let response = self.consul("PUT", INTENTION, Some(&format!("{{\"Action\":\"{action}\"}}")))?;
        if response.status == 200 && response.body.trim() == "true" {
            return Ok(());
        }
        Err(format!("PUT {INTENTION} {action}: status {}: {}", response.status, response.body))
    }
}

/// Calls `api` through `web` once. The error holds the unexpected response.
fn call(harness: &Harness, web: &Pod) -> Outcome {
    let response = harness.curl(&["--max-time", "5", &format!("http://{}:8080/api", web.address)])?;
    if response.status == 200 && response.body.starts_with("api on ") {
        return Ok(());
    }
    Err(format!("status {}: {}", response.status, response.body.trim()))
}

/// Waits until `web` reaches `api`.
pub(crate) fn wait_for_call(harness: &Harness, limit: Duration) -> Outcome {
    harness.eventually("web to reach api through its sidecar", limit, || call(harness, &harness.pod(APPS, "web")?))
}

pub(crate) fn a_call_needs_an_intention(fixture: &Fixture) -> Outcome {
    let web = fixture.harness.pod(APPS, "web")?;
    let url = format!("http://{}:8080/", web.address);
    fixture.harness.eventually("web itself to answer", seconds(10), || fixture.harness.curl(&[&url]).map(drop))?;
    match call(&fixture.harness, &web) {
        Ok(()) => return Err("without an intention web reached api, though the default is to deny".to_owned()),
        Err(reason) => fixture.harness.log(&format!("before the intention: {reason}")),
    }
    fixture.intention("allow")?;
    wait_for_call(&fixture.harness, seconds(5))?;
    let response = fixture.harness.curl(&["--data-binary", "carried", &format!("{url}api")])?;
    if response.body != "carried" {
        return Err(format!(
            "a body sent through web should come back from api; {}: {}",
            response.status, response.body
        ));
    }
    Ok(())
}

pub(crate) fn certificates_carry_the_right_identities(fixture: &Fixture) -> Outcome {
    let roots = fixture.get_json("/v1/connect/ca/roots")?;
    let trust_domain = roots["TrustDomain"].as_str().ok_or("/v1/connect/ca/roots has no TrustDomain")?.to_owned();
    let texts = roots["Roots"].as_array().into_iter().flatten().filter_map(|root| root["RootCert"].as_str());
    let bundle = fixture.harness.write("mesh-roots.crt", &texts.map(|text| format!("{text}\n")).collect::<String>())?;
    for service in ["web", "api"] {
        let pod = fixture.harness.pod(APPS, service)?;
        let shown =
            handshake(&fixture.harness, &pod, &["-showcerts".to_owned(), "-CAfile".to_owned(), bundle.clone()])?;
        if !shown.contains("Verify return code: 0 (ok)") {
            return Err(format!("the chain of {service} does not verify against the roots: {}", tail(&shown, 1500)));
        }
        let file = fixture.harness.write("leaf.crt", first_certificate(&shown)?)?;
        let names = ["openssl", "x509", "-in", &file, "-noout", "-ext", "subjectAltName"];
        let names = fixture.harness.run(seconds(10), &names)?;
        let expected = format!("URI:spiffe://{trust_domain}/ns/default/dc/dc1/svc/{service}");
        let actual: Vec<&str> =
            names.split([',', '\n']).map(str::trim).filter(|name| name.starts_with("URI:")).collect();
        if actual != [expected.as_str()] {
            return Err(format!("the certificate of {service} should carry {expected} alone, not {actual:?}"));
        }
        fixture.harness.log(&expected);
    }
    Ok(())
}

/// Returns openssl's output for a connection to a pod's inbound port. The peer closing it is not an error.
fn handshake(harness: &Harness, pod: &Pod, arguments: &[String]) -> Outcome<String> {
    let address = format!("{}:{INBOUND_PORT}", pod.address);
    let client = ["timeout", "4", "openssl", "s_client", "-connect", &address, "-noservername"];
    // One shell word per argument: none of them holds a space.
    let line = format!(
        "printf 'GET /healthz HTTP/1.0\\r\\n\\r\\n' | {} {} -ign_eof 2>&1",
        client.join(" "),
        arguments.join(" ")
    );
    Ok(harness.try_run(seconds(10), &["sh", "-c", &line])?.out)
}

fn first_certificate(text: &str) -> Outcome<&str> {
    const END: &str = "-----END CERTIFICATE-----";
    let from = text.find("-----BEGIN CERTIFICATE-----");
    let to = text.find(END).map(|at| at + END.len());
    match (from, to) {
        (Some(from), Some(to)) if from < to => Ok(&text[from..to]),
        _ => Err(format!("the other side showed no certificate: {}", tail(text, 1000))),
    }
}

/// `api` accepts only a leaf certificate for `web` from the mesh CA. A positive control shows that the probe can
/// succeed.
pub(crate) fn unauthorized_peers_are_rejected(fixture: &Fixture) -> Outcome {
    let api = fixture.harness.pod(APPS, "api")?;
    let url = format!("http://{}:{INBOUND_PORT}/healthz", api.address);
    if let Ok(response) = fixture.harness.curl(&["--max-time", "4", &url]) {
        return Err(format!("a plain connection got a response: {} {}", response.status, response.body));
    }
    let own = leaf(fixture, "web")?;
    let output = handshake(&fixture.harness, &api, &own)?;
    if !output.contains("HTTP/1.1 200") {
        return Err(format!("the control failed: a leaf of web should be let in; {}", tail(&output, 1500)));
    }
    let stranger = leaf(fixture, "stranger")?;
    let forged = forge(fixture)?;
    for (what, arguments) in [
        ("without a certificate", &Vec::new()),
        ("with a leaf of another service", &stranger),
        ("of another CA", &forged),
    ] {
        let output = handshake(&fixture.harness, &api, arguments)?;
        if output.contains("HTTP/1.") {
            return Err(format!("a connection {what} got a response: {}", tail(&output, 1500)));
        }
        if !output.contains("CONNECTED") {
            return Err(format!("a connection {what} could not even be opened: {}", tail(&output, 1500)));
        }
    }
    Ok(())
}

/// Fetches a service's leaf certificate and returns the openssl arguments that present it.
fn leaf(fixture: &Fixture, service: &str) -> Outcome<Vec<String>> {
    let web = fixture.harness.pod(APPS, "web")?;
    let process = fixture.harness.process(&web)?;
    let header = format!("X-Consul-Token: {}", fixture.token()?);
    let url = format!("http://127.0.0.1:8500/v1/agent/connect/ca/leaf/{service}");
    let response = fixture.harness.curl_in_pod(&process, &["-H", &header, &url])?;
    if response.status != 200 {
        return Err(format!("GET {url}: status {}: {}", response.status, response.body));
    }
    let leaf = parse(&response.body)?;
    let text = |key: &str| leaf[key].as_str().map(str::to_owned).ok_or_else(|| format!("a leaf without {key}: {leaf}"));
    files(fixture, service, &text("CertPEM")?, &text("PrivateKeyPEM")?)
}

/// Creates a certificate with the identity of `web`, signed by an untrusted CA.
fn forge(fixture: &Fixture) -> Outcome<Vec<String>> {
    let roots = fixture.get_json("/v1/connect/ca/roots")?;
    let domain = roots["TrustDomain"].as_str().unwrap_or_default();
    let folder = fixture.harness.scratch("")?.display().to_string();
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    let script = format!(
        "set -e; cd {folder}
openssl req -x509 {key} -days 2 -subj /CN=stranger-ca -keyout forged-ca.key -out forged-ca.crt
openssl req -new {key} -subj /CN=web -keyout forged.key -out forged.csr
echo 'subjectAltName=critical,URI:spiffe://{domain}/ns/default/dc/dc1/svc/web' >forged.ext
echo 'extendedKeyUsage=clientAuth,serverAuth' >>forged.ext
openssl x509 -req -in forged.csr -CA forged-ca.crt -CAkey forged-ca.key -CAcreateserial -days 2 \\
  -extfile forged.ext -out forged.crt
cat forged-ca.crt >>forged.crt"
    );
    fixture.harness.run(seconds(15), &["sh", "-c", &script])?;
    let read = |name: &str| fs::read_to_string(format!("{folder}/{name}")).map_err(|error| format!("{name}: {error}"));
    files(fixture, "forged", &read("forged.crt")?, &read("forged.key")?)
}

/// Writes the certificate, its chain and its key to files, and returns the openssl arguments that name them.
fn files(fixture: &Fixture, name: &str, certificates: &str, key: &str) -> Outcome<Vec<String>> {
    let leaf = first_certificate(certificates)?;
    let rest = certificates.replacen(leaf, "", 1);
    let certificate = fixture.harness.write(&format!("{name}-leaf.crt"), leaf)?;
    let key = fixture.harness.write(&format!("{name}-leaf.key"), key)?;
    let mut flags = vec!["-cert".to_owned(), certificate, "-key".to_owned(), key];
    if rest.contains("BEGIN CERTIFICATE") {
        flags.extend(["-cert_chain".to_owned(), fixture.harness.write(&format!("{name}-chain.crt"), &rest)?]);
    }
    Ok(flags)
}

pub(crate) fn a_deny_stops_calls_within_a_second(fixture: &Fixture) -> Outcome {
    let web = fixture.harness.pod(APPS, "web")?;
    let received = fixture.harness.scratch("stream.txt")?;
    let (path, url) = (received.display().to_string(), format!("http://{}:8080/api/stream", web.address));
    fs::write(&received, "").map_err(|error| error.to_string())?;
    let mut stream = fixture.harness.start(CONTROL_PLANE_NODE, seconds(40), &["curl", "-sN", "-o", &path, &url])?;
    fixture.harness.eventually("lines of the open connection", seconds(10), || {
        let length = fs::metadata(&received).map_err(|error| error.to_string())?.len();
        if length > 20 { Ok(()) } else { Err(format!("{length} bytes")) }
    })?;
    fixture.intention("deny")?;
    let denied = Instant::now();
    let refused = loop {
        match call(&fixture.harness, &web) {
            Err(reason) => break reason,
            Ok(()) if denied.elapsed() > DENY_LIMIT * 3 => return Err("denied, web still reaches api".to_owned()),
            Ok(()) => thread::sleep(Duration::from_millis(20)),
        }
    };
    let new_connections = denied.elapsed();
    stream.finish(DENY_LIMIT * 3).map_err(|error| format!("the connection that was open at the deny: {error}"))?;
    let open_connection = denied.elapsed();
    fixture.harness.log(&format!(
        "summary: denied: calls refused after {} ms, the open connection cut after {} ms; {refused}",
        new_connections.as_millis(),
        open_connection.as_millis()
    ));
    if new_connections > DENY_LIMIT || open_connection > DENY_LIMIT {
        return Err("a deny must reach new and open connections within a second".to_owned());
    }
    fixture.intention("allow")?;
    wait_for_call(&fixture.harness, seconds(5))?;
    let deleted = fixture.consul("DELETE", INTENTION, None)?;
    if deleted.status != 200 {
        return Err(format!("DELETE {INTENTION}: status {}: {}", deleted.status, deleted.body));
    }
    fixture.harness.eventually("the default to deny again", seconds(3), || match call(&fixture.harness, &web) {
        Ok(()) => Err("web still reaches api".to_owned()),
        Err(_) => Ok(()),
    })?;
    fixture.intention("allow")?;
    wait_for_call(&fixture.harness, seconds(5))
}

pub(crate) fn traffic_is_encrypted(fixture: &Fixture) -> Outcome {
    let web = fixture.harness.process_of(APPS, "web")?;
    capture::post_and_find_no_plain_text(&fixture.harness, &web, "http://127.0.0.1:9090", 2).map(drop)
}

/// Whether a JSON list of rows names a node.
pub(crate) fn names_node(entries: &Value, node: &str) -> bool {
    entries.as_array().is_some_and(|entries| entries.iter().any(|entry| entry["Node"] == node))
}
