//! A `lictor gateway` process, and its rows in the servers' route table.

use std::path::Path;

use data_encoding::BASE64;
use lictor_identity::SealKey;
use lictor_route_table::Row;
use lictor_runtime::SystemRng;
use lictor_types::route_table::Scope;
use serde_json::{Value, from_value, json};

use super::client::hostname;
use super::{PORT, Proxy, Setup};
use crate::agents::{Cluster, Process, address};
use crate::connection::once;

const LISTENER: &str = "https";
const CERTIFICATE: &str = "bench/tls";
const UID: &str = "bench";
/// The most operations of one transaction.
const BATCH: usize = 64;

/// A running gateway.
pub(super) struct Ours<'a> {
    pub(super) proxy: Proxy<'a>,
    pub(super) table: Table<'a>,
}

/// Writes the rows of one gateway.
pub(super) struct Table<'a> {
    setup: Setup<'a>,
    /// The leader's HTTP API.
    server: String,
    scope: Scope,
    key: SealKey,
}

impl<'a> Ours<'a> {
    /// Publishes `setup`, and starts a gateway on the loopback address `number`. It logs in with a join token.
    pub(super) fn start(lictor: &Path, cluster: &Cluster, number: u32, setup: Setup<'a>) -> anyhow::Result<Self> {
        let (name, host) = (format!("gateway-{number}"), address(number));
        let server = cluster.servers[cluster.leader()?].http();
        let table = Table { setup, server, scope: Scope::gateway(&name), key: SealKey::generate(&SystemRng)? };
        let backends = (0..setup.backends).map(|backend| table.backend(backend));
        let routes = (0..setup.routes).map(|route| table.route(route, route % setup.backends));
        let rows = backends.chain(routes).chain([table.certificate(), table.header(0)]);
        table.write(&rows.collect::<anyhow::Result<Vec<_>>>()?)?;

        let request = json!({"Services": [name], "TTL": "10m"}).to_string();
        let token: Value =
            serde_json::from_slice(&once(&table.server, "PUT", "/v1/operator/join-token", request.into_bytes())?)?;
        let [token_file, key_file] = ["token", "key"].map(|it| cluster.directory.join(format!("{name}.{it}")));
        std::fs::write(&token_file, token["SecretID"].as_str().unwrap_or_default())?;
        std::fs::write(&key_file, table.key.to_base64())?;
        let mut arguments = vec![
            "gateway".to_owned(),
            format!("-service={name}"),
            format!("-node={name}"),
            format!("-bind={host}"),
            format!("-advertise={host}"),
            format!("-health-address={host}:20001"),
            format!("-worker-threads={}", setup.workers),
            format!("-key-file={}", key_file.display()),
            format!("-login-token-file={}", token_file.display()),
            format!("-ca-file={}", cluster.directory.join("state/lictor/loopback/ca.crt").display()),
        ];
        arguments.extend_from_slice(&cluster.join);
        let process = Process::start(lictor, &cluster.directory, &name, &host, &arguments)?;
        Ok(Self { proxy: Proxy::ready(process, setup)?, table })
    }
}

impl Table<'_> {
    /// Writes `rows` in order.
    pub(super) fn write(&self, rows: &[Row]) -> anyhow::Result<()> {
        let set = |row: &Row| json!({"KV": {"Verb": "set", "Key": self.scope.key(&row.name()), "Value": BASE64.encode(&row.encode())}});
        for batch in rows.chunks(BATCH) {
            once(&self.server, "PUT", "/v1/txn", Value::from_iter(batch.iter().map(set)).to_string().into_bytes())?;
        }
        Ok(())
    }

    /// The header. In odd revisions it has a second listener on the same port.
    pub(super) fn header(&self, revision: u32) -> anyhow::Result<Row> {
        let listener = |name: &str, hostname: &str| json!({"name": name, "port": PORT, "protocol": "Https", "hostname": hostname, "certificates": [CERTIFICATE]});
        let mut listeners = vec![listener(LISTENER, "")];
        listeners.extend((revision % 2 == 1).then(|| listener("other", "other.test")));
        Ok(Row::Header(from_value(json!({"revision": revision.to_string(), "uid": UID, "listeners": listeners}))?))
    }

    /// A new certificate with a new key.
    pub(super) fn certificate(&self) -> anyhow::Result<Row> {
        let leaf = self.setup.pki.issue()?;
        let sealed_key = self.key.seal_private_key(leaf.key.as_bytes(), UID, CERTIFICATE)?;
        Ok(Row::Certificate(from_value(json!({"id": CERTIFICATE, "chain": leaf.chain, "sealed_key": sealed_key}))?))
    }

    pub(super) fn route(&self, route: u32, backend: u32) -> anyhow::Result<Row> {
        Ok(Row::Route(from_value(json!({
            "id": format!("HTTPRoute/bench/r{route}"),
            "attachments": [{"listener": LISTENER, "hostnames": [hostname(route)]}],
            "rules": [{
                "matches": [{"PathPrefix": "/bytes"}],
                "backends": [{"backend": backend_id(backend), "weight": 1}],
            }],
        }))?))
    }

    pub(super) fn backend(&self, backend: u32) -> anyhow::Result<Row> {
        let application = self.setup.application;
        let endpoints = json!([{"port": application.port(), "addresses": [application.ip()]}]);
        let target = json!({"type": "Endpoints", "value": endpoints});
        Ok(Row::Backend(from_value(json!({"id": backend_id(backend), "target": target}))?))
    }
}

fn backend_id(backend: u32) -> String {
    format!("Service/bench/b{backend}/80")
}
