//! What clients get at every address of the release, with every kind of token and without one.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use super::population::{LEFTOVER, MANAGEMENT, READER, WRITER};
use super::scenario::{Feature, Scenario, Tls};
use crate::adopt::setup::shell;
use crate::harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, parse};
use crate::seconds;

const NODE_ADDRESS: &str = "10.240.0.1";
const TOKENS: [(&str, &str); 5] =
    [("no token", ""), ("management", MANAGEMENT), ("reader", READER), ("writer", WRITER), ("leftover", LEFTOVER)];
/// Each request with its body, and the fields of its response, or of that response's items, that are compared.
const REQUESTS: [(&str, &str, &[&str]); 15] = [
    ("GET /v1/kv/app/color", "", &["/Value", "/ModifyIndex"]),
    ("GET /v1/kv/app/color?index=1&wait=1s", "", &["/Value"]),
    ("GET /v1/kv/app/?recurse", "", &["/Key"]),
    ("GET /v1/kv/bulk/1/?keys", "", &[""]),
    ("PUT /v1/kv/scratch/small", "1", &[""]),
    (LARGE_WRITE, "@large", &[""]),
    ("PUT /v1/session/create", "", &[]),
    (
        "GET /v1/health/service/orders?passing",
        "",
        &["/Node/Node", "/Node/Meta/rack", "/Service/Address", "/Service/Port"],
    ),
    ("GET /v1/health/service/logs?passing", "", &["/Service/Address"]),
    ("GET /v1/catalog/service/shop-default", "", &["/ServiceAddress", "/ServicePort", "/ServiceTags"]),
    ("GET /v1/config/service-defaults/orders", "", &["/Protocol"]),
    ("GET /v1/connect/intentions", "", &["/SourceName", "/Action"]),
    ("GET /v1/query/nearest/execute", "", &["/Nodes/0/Node/Address"]),
    ("GET /v1/agent/self", "", &["/Config/Datacenter"]),
    ("GET /v1/event/list", "", &[]),
];
/// Only one token sends it, because each costs the servers a megabyte.
const LARGE_WRITE: &str = "PUT /v1/kv/scratch/large";
/// Ends each response in curl's output.
const END: &str = "<end>";

/// The result of each request, by its description.
pub(super) type Results = BTreeMap<String, String>;

/// An address that clients are configured with.
pub(super) struct Entry {
    name: String,
    /// The scheme and the authority of its URLs.
    origin: String,
    /// The host and the port that are dialled.
    target: (String, u16),
}

pub(super) struct Clients<'a> {
    pub(super) harness: &'a Harness,
    pub(super) scenario: &'a Scenario,
    /// A ClusterIP that serves.
    pub(super) ui: Entry,
    /// With HTTP and with HTTPS, whether or not Consul serves those.
    node: [Entry; 2],
    dns: Option<String>,
}

/// It stops when its log is removed.
pub(super) struct Writer {
    log: String,
    _process: Background,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Otherwise its timeout stops it.
        let _either = fs::remove_file(&self.log);
    }
}

impl<'a> Clients<'a> {
    pub(super) fn new(harness: &'a Harness, scenario: &'a Scenario) -> Outcome<Self> {
        let prefix = scenario.prefix();
        let address = |service: &str| {
            harness.kubectl(&[
                "get",
                "-n",
                "consul",
                &format!("service/{prefix}-{service}"),
                "-o=jsonpath={.spec.clusterIP}",
            ])
        };
        harness.write("large", &"x".repeat(700_000))?;

        let (scheme, port) = if scenario.tls == Tls::Off { ("http", 80) } else { ("https", 443) };
        let at_node = |(scheme, port)| Entry {
            name: format!("the node's {scheme}"),
            origin: format!("{scheme}://{NODE_ADDRESS}"),
            target: (NODE_ADDRESS.to_owned(), port),
        };

        Ok(Self {
            harness,
            scenario,
            ui: Entry {
                name: "the UI".to_owned(),
                origin: format!("{scheme}://{prefix}-server"),
                target: (address("ui")?, port),
            },
            node: [("http", 8500), ("https", 8501)].map(at_node),
            dns: scenario.has(Feature::Dns).then(|| address("dns")).transpose()?,
        })
    }

    pub(super) fn node_agent(&self) -> Option<&Entry> {
        self.scenario.has(Feature::NodeAgents).then(|| &self.node[usize::from(self.scenario.tls != Tls::Off)])
    }

    /// The lines of curl's configuration that reach `path`.
    pub(super) fn curl_config(&self, entry: &Entry, token: &str, path: &str) -> Outcome<String> {
        let Entry { origin, target: (host, port), .. } = entry;
        let mut config =
            format!("url = \"{origin}{path}\"\nconnect-to = \"::{host}:{port}\"\nconnect-timeout = 3\nmax-time = 15\n");

        config += &format!("header = \"X-Consul-Token: {token}\"\nnoproxy = *\nsilent\n");
        if self.scenario.tls != Tls::Off {
            config += &format!("cacert = {}\n", self.harness.scratch("tls/consul-agent-ca.pem")?.display());
        }
        Ok(config)
    }

    /// The response of a request that must succeed. `request` is a method and a path.
    pub(super) fn call(&self, entry: &Entry, token: &str, request: &str, body: &Value) -> Outcome<Value> {
        let (method, path) = request.split_once(' ').ok_or("no path")?;
        let config = self.harness.write("call.curl", &self.curl_config(entry, token, path)?)?;

        match self.harness.curl(&["-K", &config, "-X", method, "-d", &body.to_string()])? {
            response if response.status == 200 => Ok(parse(&response.body).unwrap_or_default()),
            response => Err(format!("{request}: {} {}", response.status, response.body)),
        }
    }

    /// Repeats the request, because a new follower of Consul 1.8 rejects tokens at first.
    pub(super) fn manage(&self, request: &str, body: &Value) -> Outcome<Value> {
        self.harness.eventually(request, seconds(60), || self.call(&self.ui, MANAGEMENT, request, body))
    }

    pub(super) fn probe(&self) -> Outcome<Results> {
        let headless = self.headless()?;
        let mut probes = Vec::new();
        let mut configs = Vec::new();

        for entry in [&self.ui].into_iter().chain(&headless).chain(&self.node) {
            for ((kind, token), (request, body, fields)) in
                TOKENS.into_iter().flat_map(|token| REQUESTS.map(|request| (token, request)))
            {
                if request == LARGE_WRITE && token != WRITER {
                    continue;
                }

                let (method, path) = request.split_once(' ').ok_or("no path")?;
                let mut config = self.curl_config(entry, token, path)?;
                config +=
                    &format!("request = {method}\nwrite-out = \"\\n%{{http_code}} %header{{x-is-server}}{END}\"\n");
                if !body.is_empty() {
                    config += &format!("data-binary = {body}\nheader = \"Expect: 100-continue\"\n");
                }

                configs.push(config);
                probes.push((format!("{request} at {} with {kind}", entry.name), fields));
            }
        }

        self.harness.write("probes.curl", &configs.join("next\n"))?;
        let output = shell(self.harness, "timeout 60 curl -K probes.curl || [ $? != 124 ]")?;
        let responses = Vec::from_iter(output.split_terminator(END));
        if responses.len() != probes.len() {
            return Err(format!("curl has sent {} of {} requests", responses.len(), probes.len()));
        }

        let mut results = self.probe_dns()?;
        results.extend(
            probes.into_iter().zip(responses).map(|((name, fields), response)| (name, summary(response, fields))),
        );
        Ok(results)
    }

    /// The servers' Service, as the cluster's DNS resolves it now.
    fn headless(&self) -> Outcome<Vec<Entry>> {
        let host = format!("{}-server.consul.svc", self.scenario.prefix());
        let addresses = shell(self.harness, &format!("dig +short @{NODE_ADDRESS} {host}.{}", self.harness.domain))?;
        let address = addresses.lines().next().ok_or_else(|| format!("{host} does not resolve"))?;

        // Lictor's servers always serve HTTPS too.
        let listeners =
            [("http", 8500), ("https", 8501)].into_iter().take(if self.scenario.tls == Tls::Off { 1 } else { 2 });
        let entry = |(scheme, port)| Entry {
            name: format!("the servers' {scheme}"),
            origin: format!("{scheme}://{host}"),
            target: (address.to_owned(), port),
        };
        Ok(listeners.map(entry).collect())
    }

    fn probe_dns(&self) -> Outcome<Results> {
        let Some(server) = &self.dns else { return Ok(Results::new()) };
        let resolve = |name: &str| {
            let answer = shell(self.harness, &format!("dig +noall +answer +time=3 @{server} {name}.consul"))?;
            Ok((format!("DNS {name}"), answer))
        };

        ["orders.service", "legacy.service", "vm.node"].into_iter().map(resolve).collect()
    }

    /// Writes a new key under `run` five times a second, for as long as the result lives.
    pub(super) fn start_writer(&self, run: &str) -> Outcome<Writer> {
        let mut config = self.curl_config(&self.ui, WRITER, &format!("/v1/kv/{run}/[1-9000]"))?;
        config += "request = PUT\nrate = 5/s\nconnect-timeout = 0.5\nwrite-out = \"%{stderr}%{http_code} %{url}\\n\"\n";

        let config = self.harness.write("writer.curl", &config)?;
        let log = self.harness.write(run, "")?;
        let script = format!(
            r#"curl -K {config} 2>&1 >/dev/null |
               while read -r line && [ {log} -ef /dev/stdout ]; do echo "$EPOCHREALTIME $line"; done >{log}"#
        );

        Ok(Writer { _process: self.harness.start(CONTROL_PLANE_NODE, seconds(1800), &["bash", "-c", &script])?, log })
    }

    /// The time and the key of each write of `run` that was acknowledged so far.
    pub(super) fn acknowledged(&self, run: &str) -> Outcome<Vec<(f64, String)>> {
        let log = fs::read_to_string(self.harness.scratch(run)?)
            .map_err(|error| format!("cannot read the log of {run}: {error}"))?;
        let write = |line: &str| {
            let (time, url) = line.split_once(" 200 ")?;
            Some((time.parse().ok()?, url.split_once("/v1/kv/")?.1.to_owned()))
        };

        Ok(log.lines().filter_map(write).collect())
    }
}

/// The status, the configured header, and the `fields` of a success. Messages differ between Consul's releases too.
fn summary(response: &str, fields: &[&str]) -> String {
    let (body, status) = response.rsplit_once('\n').unwrap_or_default();
    if !status.starts_with("200") {
        return status.trim().to_owned();
    }

    let items = match parse(body).unwrap_or_default() {
        Value::Array(items) => items,
        object => vec![object],
    };
    let values = Vec::from_iter(items.iter().flat_map(|item| fields.iter().map(|field| item.pointer(field))));
    format!("{status} {}", json!(values))
}
