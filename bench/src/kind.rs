//! Request kinds: their encoding in each protocol, and response validation.

use anyhow::bail;
use bytes::Bytes;
use hyper::{Request, StatusCode};
use serde_json::json;

use crate::connection::Protocol;
use crate::etcd;

/// Keys that are written and read.
pub(crate) const KEYS: u64 = 1000;
/// Bytes of a value.
pub(crate) const VALUE_BYTES: usize = 256;
/// Keys that one transaction writes.
pub(crate) const TRANSACTION_KEYS: u64 = 64;
/// Number of catalog services, each re-registered with a new port.
const REGISTRATIONS: u64 = 10_000;
/// Number of agent services that are re-registered.
const AGENT_REGISTRATIONS: u64 = 200;
/// Number of TTL checks per agent.
pub(crate) const AGENT_CHECKS: u64 = 20;
const AGENT_REGISTER: &str = "/v1/agent/service/register";
/// Nodes that carry the instances of a service.
const NODES: u64 = 250;

/// A kind of benchmark request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Put,
    /// Puts a new key.
    PutNew,
    /// Puts [`TRANSACTION_KEYS`] new keys.
    Transaction,
    Get,
    GetConsistent,
    GetStale,
    /// Registers an external service, or changes it.
    Register,
    /// Registers one of the instances of this many services, with a check.
    Instance {
        services: u64,
        prefix: &'static str,
    },
    /// Changes the port of one of the `instances` of a single service, which [`Kind::Instance`] registered.
    Change {
        instances: u64,
        prefix: &'static str,
    },
    /// Requests the leaf certificate of a new service.
    Leaf,
    /// Registers an instance at a client agent, or changes it.
    AgentRegister,
    /// Registers an instance with a TTL check at a client agent.
    AgentInstance,
    /// Marks such a check as passing.
    AgentPass,
    /// Reads the passing instances of a service with `instances` of them.
    Health {
        service: &'static str,
        instances: usize,
    },
}

impl Kind {
    /// The name shown in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "PUT",
            Self::PutNew => "PUT of a new key",
            Self::Transaction => "transaction",
            Self::Get => "GET",
            Self::GetConsistent => "GET ?consistent",
            Self::GetStale => "GET ?stale",
            Self::Register => "catalog registration",
            Self::Instance { .. } => "registration of an instance",
            Self::Change { .. } => "change of an instance",
            Self::Leaf => "leaf certificate",
            Self::AgentRegister => "agent registration",
            Self::AgentInstance => "agent registration with a check",
            Self::AgentPass => "pass of a TTL check",
            Self::Health { .. } => "health read",
        }
    }

    /// Builds the request with this sequence number.
    pub(crate) fn request(self, protocol: Protocol, address: &str, number: u64) -> anyhow::Result<Request<Bytes>> {
        match protocol {
            Protocol::Http => self.http(address, number),
            Protocol::Grpc => self.grpc(address, number),
        }
    }

    fn key(self, number: u64) -> String {
        match self {
            Self::PutNew => format!("bench/new/{number}"),
            _ => format!("bench/{}", number % KEYS),
        }
    }

    fn http(self, address: &str, number: u64) -> anyhow::Result<Request<Bytes>> {
        let (method, path, body) = match self {
            Self::Put | Self::PutNew => ("PUT", format!("/v1/kv/{}", self.key(number)), value(number)),
            Self::Transaction => ("PUT", "/v1/txn".to_owned(), transaction(number)),
            Self::Get => ("GET", format!("/v1/kv/{}", self.key(number)), Bytes::new()),
            Self::GetConsistent => ("GET", format!("/v1/kv/{}?consistent", self.key(number)), Bytes::new()),
            Self::GetStale => ("GET", format!("/v1/kv/{}?stale", self.key(number)), Bytes::new()),
            Self::Register => ("PUT", "/v1/catalog/register".to_owned(), registration(number)),
            Self::Instance { services, prefix } => {
                ("PUT", "/v1/catalog/register".to_owned(), instance(prefix, services, number, 8080))
            }
            Self::Change { instances, prefix } => {
                let port = 10_000 + number / instances % 50_000;
                ("PUT", "/v1/catalog/register".to_owned(), instance(prefix, 1, number % instances, port))
            }
            Self::Leaf => ("GET", format!("/v1/agent/connect/ca/leaf/leaf-{number}"), Bytes::new()),
            Self::AgentRegister => ("PUT", AGENT_REGISTER.to_owned(), agent_registration(number)),
            Self::AgentInstance => ("PUT", AGENT_REGISTER.to_owned(), agent_instance(number)),
            Self::AgentPass => ("PUT", format!("/v1/agent/check/pass/ttl-{}", number % AGENT_CHECKS), Bytes::new()),
            Self::Health { service, .. } => ("GET", format!("/v1/health/service/{service}?passing"), Bytes::new()),
        };
        Ok(Request::builder().method(method).uri(path).header("Host", address).body(body)?)
    }

    fn grpc(self, address: &str, number: u64) -> anyhow::Result<Request<Bytes>> {
        match self {
            Self::Put | Self::PutNew => etcd::put(address, self.key(number), value(number)),
            Self::GetConsistent => etcd::range(address, self.key(number), false),
            Self::GetStale => etcd::range(address, self.key(number), true),
            other => bail!("etcd has no {}", other.name()),
        }
    }

    /// Whether the response is the expected one.
    pub(crate) fn is_expected(self, protocol: Protocol, status: StatusCode, body: &[u8]) -> bool {
        // A value of 256 bytes takes 344 in base64; an instance takes more than half a kilobyte.
        status == StatusCode::OK
            && match self {
                // etcd's put response has only a header, and the gRPC status was already checked.
                Self::Put | Self::PutNew if protocol == Protocol::Grpc => true,
                Self::Put | Self::PutNew | Self::Register | Self::Instance { .. } | Self::Change { .. } => {
                    body.trim_ascii() == b"true"
                }
                // A failed transaction has status 409.
                Self::Transaction => true,
                Self::Leaf => str::from_utf8(body).is_ok_and(|body| body.contains("BEGIN CERTIFICATE")),
                Self::AgentRegister | Self::AgentInstance | Self::AgentPass => body.is_empty(),
                Self::Get | Self::GetConsistent | Self::GetStale => body.len() > VALUE_BYTES,
                Self::Health { instances, .. } => body.len() > instances * 512,
            }
    }
}

/// A unique value. Consul and Lictor skip no-op writes, whereas etcd stores them.
fn value(number: u64) -> Bytes {
    let mut value = vec![b'v'; VALUE_BYTES];
    value[..size_of::<u64>()].copy_from_slice(&number.to_be_bytes());
    value.into()
}

fn transaction(number: u64) -> Bytes {
    let value = data_encoding::BASE64.encode(&value(number));
    let set = |key: u64| json!({"KV": {"Verb": "set", "Key": format!("bench/new/{key}"), "Value": value}});
    let keys = number * TRANSACTION_KEYS..(number + 1) * TRANSACTION_KEYS;
    keys.map(set).collect::<serde_json::Value>().to_string().into()
}

/// Every registration is a change, because sequence numbers never repeat within a run.
fn registration(number: u64) -> Bytes {
    let (id, port) = (number % REGISTRATIONS, 1 + number / REGISTRATIONS % 65_000);
    let group = id % 100;
    let service = format!(r#"{{"ID":"external-{id}","Service":"external-{group}","Port":{port},"Tags":["a"]}}"#);
    format!(r#"{{"Node":"external-{group}","Address":"10.9.9.9","SkipNodeUpdate":true,"Service":{service}}}"#).into()
}

fn agent_registration(number: u64) -> Bytes {
    let (id, port) = (number % AGENT_REGISTRATIONS, 1 + number / AGENT_REGISTRATIONS % 65_000);
    json!({ "ID": format!("own-{id}"), "Name": format!("own-{}", id % 20), "Port": port, "Tags": ["a"] })
        .to_string()
        .into()
}

fn agent_instance(number: u64) -> Bytes {
    let id = number % AGENT_CHECKS;
    let check = json!({ "CheckID": format!("ttl-{id}"), "TTL": "1h", "Status": "passing" });
    json!({ "ID": format!("beat-{id}"), "Name": "beat", "Port": 80, "Check": check }).to_string().into()
}

fn instance(prefix: &str, services: u64, number: u64, port: u64) -> Bytes {
    let (node, id) = (number % NODES, format!("{prefix}-{number}"));
    let service = if services == 1 { prefix.to_owned() } else { format!("{prefix}-{}", number % services) };
    let body = json!({
        "Node": format!("{prefix}-node-{node}"),
        "Address": format!("10.1.2.{node}"),
        "Service": {
            "ID": id, "Service": service, "Port": port, "Tags": ["v1", "primary"],
            "Meta": {"version": "1.4.2", "zone": "a"},
        },
        "Check": {
            "CheckID": format!("service:{id}"), "Name": "HTTP of the service", "ServiceID": id, "Status": "passing",
            "Output": "HTTP GET http://10.1.2.3/health: 200 OK",
        },
    });
    body.to_string().into()
}
