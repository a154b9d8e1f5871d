//! The bytes of a response, as a client without an HTTP library reads them from Lictor and from Debian's Consul.
//!
//! The status lines must be equal. Each of Consul's header names must be there in its spelling, and Lictor's further ones
//! spelt by the same rule. The framing must be Consul's, or one of [`simpler_framing`].

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use lictor_tests::consul;
use lictor_tests::process::{lictor, next_address};
use lictor_tests::released::V0_6_0;

use crate::consul::DevelopmentAgent;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The HTTP version, and the header lines, with which each request is sent.
const VARIANTS: [(&str, &str); 5] = [
    ("1.1", ""),
    ("1.1", "Connection: close\r\n"),
    ("1.1", "Accept-Encoding: gzip\r\n"),
    ("1.0", ""),
    ("1.0", "Connection: keep-alive\r\n"),
];

/// Each request, with its body. Together they get every status and header that the API's documentation names and that
/// needs no ACLs.
fn requests() -> Vec<(&'static str, String)> {
    let without_body = [
        "GET /v1/kv/small",
        "GET /v1/kv/small?raw",
        "GET /v1/kv/small?stale",
        "GET /v1/kv/small?index=1&wait=1ms",
        "GET /v1/kv/large",
        "GET /v1/kv/?recurse",
        "GET /v1/kv/?keys",
        "GET /v1/kv/absent",
        "GET /v1/kv/small?index=x",
        "GET /v1/kv/small?dc=absent",
        "HEAD /v1/kv/small",
        "OPTIONS /v1/kv/small",
        "POST /v1/kv/small",
        "DELETE /v1/kv/absent",
        "GET /v1//kv/small",
        "GET /v1/absent",
        "GET /",
        "GET /v1/status/leader",
        "GET /v1/catalog/services",
        "GET /v1/catalog/service/web?consistent",
        "GET /v1/health/service/web?passing",
        "GET /v1/health/service/web?cached",
        "GET /v1/agent/service/web",
        "GET /v1/agent/self",
        "GET /v1/agent/health/service/name/web",
        "GET /v1/agent/health/service/name/absent?format=text",
        "GET /v1/connect/ca/roots",
        "GET /v1/acl/tokens",
        "GET /v1/snapshot",
    ];
    let mut requests = vec![
        ("PUT /v1/kv/small", "1".to_owned()),
        ("PUT /v1/kv/large", "x".repeat(100_000)),
        ("PUT /v1/kv/excessive", "x".repeat(2_000 + VALUE_BYTES_MAX)),
        ("PUT /v1/agent/service/register", r#"{"Name": "web", "Check": {"TTL": "1h", "Status": "warning"}}"#.into()),
        ("PUT /v1/txn", r#"[{"KV": {"Verb": "get", "Key": "absent"}}]"#.into()),
    ];

    requests.extend(without_body.map(|request| (request, String::new())));
    requests
}

/// `limits.kv_max_value_size`. Consul reads an excessive body of this size to its end, and so resets no connection.
const VALUE_BYTES_MAX: usize = 110_000;

#[test]
fn response_has_consuls_status_line_header_names_and_framing() {
    let differences = compare(&lictor());

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
fn requests_find_the_header_names_of_0_6_0() {
    let differences = compare(&V0_6_0.binary());

    assert!(differences.iter().any(|difference| difference.contains("lacks X-Consul-Index")), "{differences:#?}");
}

fn compare(binary: &Path) -> Vec<String> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let consul = consul::debian(&crate::cache()).expect("Debian's Consul");
    let configuration = format!("limits {{ kv_max_value_size = {VALUE_BYTES_MAX} }}");
    let start = |binary| DevelopmentAgent::configured(binary, &next_address(), directory.path(), &configuration);
    let agents = [start(&consul), start(binary)].map(|agent| agent.expect("the agent starts"));

    let mut differences = Vec::new();
    for (request, body) in requests() {
        for (version, headers) in VARIANTS {
            let bytes = format!(
                "{request} HTTP/{version}\r\nHost: consul\r\n{headers}Content-Length: {}\r\n\r\n{body}",
                body.len()
            );
            let [theirs, ours] = agents.each_ref().map(|agent| {
                Response::read(agent.address, &bytes).unwrap_or_else(|error| panic!("{request} {version}: {error}"))
            });

            let context = format!("{request} HTTP/{version} {headers:?}");
            differences.extend(ours.differences(&theirs).iter().map(|difference| format!("{context}: {difference}")));
        }
    }
    differences
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    Length,
    Chunked,
    UntilClose,
}

/// Whether a client that reads Consul's framing of this response also reads ours.
fn simpler_framing(theirs: &Response, ours: &Response) -> bool {
    // Consul sends a length only up to 2 kB, so every client reads one. It also compresses in chunks above that size.
    ours.framing == Framing::Length || theirs.has("Content-Encoding: gzip")
}

struct Response {
    status_line: String,
    headers: Vec<String>,
    framing: Framing,
}

impl Response {
    /// Sends `request`, and reads the response to the end that its framing announces.
    fn read(address: SocketAddr, request: &str) -> std::io::Result<Self> {
        let mut connection = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
        connection.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        connection.write_all(request.as_bytes())?;

        let mut reader = BufReader::new(connection);
        let status_line = read_line(&mut reader)?;
        let mut headers = vec![read_line(&mut reader)?];
        while headers.last().is_some_and(|line| !line.is_empty()) {
            headers.push(read_line(&mut reader)?);
        }
        headers.pop();

        let value =
            |name: &str| headers.iter().find_map(|line| Some(line.to_lowercase().strip_prefix(name)?.to_owned()));
        let framing = if let Some(length) = value("content-length: ") {
            let length = if request.starts_with("HEAD") { 0 } else { length.parse().map_err(std::io::Error::other)? };
            reader.read_exact(&mut vec![0; length])?;
            Framing::Length
        } else if value("transfer-encoding: ").is_some() {
            while read_chunk(&mut reader)? > 0 {}
            Framing::Chunked
        } else {
            reader.read_to_end(&mut Vec::new())?;
            Framing::UntilClose
        };

        Ok(Self { status_line, headers, framing })
    }

    fn differences(&self, theirs: &Self) -> Vec<String> {
        let mut differences = Vec::new();
        if self.status_line != theirs.status_line {
            differences.push(format!("{:?} instead of {:?}", self.status_line, theirs.status_line));
        }
        if self.framing != theirs.framing && !simpler_framing(theirs, self) {
            differences.push(format!("{:?} instead of {:?}", self.framing, theirs.framing));
        }

        // The framing decides on these, and each server decides on its own when to compress.
        let is_optional =
            |name: &&str| ["Content-Length", "Transfer-Encoding", "Content-Encoding", "Connection"].contains(name);
        for name in theirs.names().filter(|name| !is_optional(name)) {
            if !self.names().any(|own| own == name) {
                differences.push(format!("lacks {name}"));
            }
        }
        differences.extend(self.names().filter(|name| !is_canonical(name)).map(|name| format!("has {name}")));

        // A client of HTTP/1.0 would take a connection without this header for closed, and its end for that of the body.
        if theirs.has("Connection: keep-alive")
            && self.framing == Framing::Length
            && !self.has("Connection: keep-alive")
        {
            differences.push("closes the connection".to_owned());
        }
        differences
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.headers.iter().filter_map(|line| Some(line.split_once(": ")?.0))
    }

    fn has(&self, header: &str) -> bool {
        self.headers.iter().any(|line| line == header)
    }
}

/// Go's `CanonicalHeaderKey`: only the first letter of each word is a capital.
fn is_canonical(name: &str) -> bool {
    name.split('-')
        .all(|word| word.char_indices().all(|(position, letter)| letter.is_ascii_uppercase() == (position == 0)))
}

fn read_line(reader: &mut impl BufRead) -> std::io::Result<String> {
    let mut line = String::new();
    reader.read_line(&mut line)?;

    line.strip_suffix("\r\n")
        .map(str::to_owned)
        .ok_or_else(|| std::io::Error::other(format!("{line:?} lacks its CRLF")))
}

/// Returns the size of the chunk.
fn read_chunk(reader: &mut impl BufRead) -> std::io::Result<usize> {
    let size = usize::from_str_radix(&read_line(reader)?, 16).map_err(std::io::Error::other)?;
    reader.read_exact(&mut vec![0; size])?;

    read_line(reader).map(|_| size)
}
