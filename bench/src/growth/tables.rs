//! How each table of the state is filled, and the operations that are measured on it.

use serde_json::{Value, json};

use super::server::Step::{self, Dns, Get, Send};
use Operation::{Insert, Replay, Run};

const A: u16 = 1;
const PTR: u16 = 12;

pub(super) struct Table {
    pub(super) name: &'static str,
    /// The usual number of rows.
    pub(super) size: u64,
    /// Writes what the rows refer to.
    pub(super) prepare: fn() -> Vec<Step>,
    /// Writes the row with this number.
    pub(super) row: fn(u64) -> Step,
    pub(super) operations: &'static [Operation],
}

pub(super) enum Operation {
    /// Writes one more row.
    Insert,
    /// Runs the steps for a repetition's number, which is below the smallest table's size.
    Run(&'static str, fn(u64) -> Vec<Step>),
    /// Restarts after `kill -9`. The cost is divided by the rows.
    Replay,
}

impl Operation {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Insert => "write",
            Run(name, _) => name,
            Replay => "restart, per row",
        }
    }
}

pub(super) const TABLES: &[Table] = &[
    Table {
        name: "routers to one service",
        size: 200,
        prepare: || {
            vec![put("config", json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}))]
        },
        row: |n| {
            let route = json!({"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"Service": "api"}});
            put("config", json!({"Kind": "service-router", "Name": format!("s{n}"), "Routes": [route]}))
        },
        operations: &[
            Insert,
            Run("discovery chain", |n| vec![Get(format!("/v1/discovery-chain/s{n}"))]),
            Run("DNS for a virtual IP", |n| vec![Dns(format!("s{n}.virtual.consul"), A)]),
            Replay,
        ],
    },
    Table {
        name: "intentions to one service",
        size: 200,
        prepare: Vec::new,
        row: |n| put(&format!("connect/intentions/exact?source=s{n}&destination=api"), json!({"Action": "allow"})),
        operations: &[
            Insert,
            Run("check", |n| vec![Get(format!("/v1/connect/intentions/check?source=s{n}&destination=api"))]),
            Run("match by source", |n| vec![Get(format!("/v1/connect/intentions/match?by=source&name=s{n}"))]),
            Replay,
        ],
    },
    Table {
        name: "ACL policies",
        size: 500,
        prepare: Vec::new,
        row: |n| put("acl/policy", json!({"Name": format!("p{n}"), "Rules": r#"key_prefix "a" { policy = "read" }"#})),
        operations: &[Insert, Run("read by name", |n| vec![Get(format!("/v1/acl/policy/name/p{n}"))])],
    },
    Table {
        name: "ACL roles",
        size: 500,
        prepare: Vec::new,
        row: |n| put("acl/role", json!({"Name": format!("r{n}"), "ServiceIdentities": [{"ServiceName": "web"}]})),
        operations: &[Insert, Run("read by name", |n| vec![Get(format!("/v1/acl/role/name/r{n}"))])],
    },
    Table {
        name: "ACL tokens",
        size: 2_000,
        prepare: Vec::new,
        row: |_| put("acl/token", json!({"ServiceIdentities": [{"ServiceName": "web"}]})),
        operations: &[Insert, Run("read self", |_| vec![Get("/v1/acl/token/self".into())])],
    },
    Table {
        name: "auth methods",
        size: 100,
        prepare: Vec::new,
        row: auth_method,
        operations: &[Insert, Run("read", |n| vec![Get(format!("/v1/acl/auth-method/m{n}"))])],
    },
    Table {
        name: "binding rules",
        size: 500,
        prepare: || vec![auth_method(0)],
        row: |n| {
            put("acl/binding-rule", json!({"AuthMethod": "m0", "BindType": "service", "BindName": format!("s{n}")}))
        },
        operations: &[Insert],
    },
    Table {
        name: "keys",
        size: 20_000,
        prepare: Vec::new,
        row: |n| put(&format!("kv/app/{}/{n}", n % 2), json!(n)),
        operations: &[
            Insert,
            Run("read", |n| vec![Get(format!("/v1/kv/app/{}/{n}", n % 2))]),
            Run("list two folders", |_| vec![Get("/v1/kv/app/?keys&separator=/".into())]),
            Run("delete", |n| {
                vec![put(&format!("kv/old/{n}"), json!(n)), Send("DELETE", format!("/v1/kv/old/{n}"), json!(0))]
            }),
        ],
    },
    Table {
        name: "nodes, instances and checks",
        size: 10_000,
        prepare: Vec::new,
        row: |n| instance(n, &format!("s{}", n / 5), "passing"),
        operations: &[
            Insert,
            Run("health of five instances", |n| vec![Get(format!("/v1/health/service/s{n}"))]),
            Run("services of a node", |n| vec![Get(format!("/v1/catalog/node/n{n}"))]),
            Run("DNS PTR", |n| vec![Dns(format!("{n}.0.0.10.in-addr.arpa"), PTR)]),
            Run("Prometheus scrape", |_| vec![Get("/v1/agent/metrics?format=prometheus".into())]),
            Run("coordinate update", |n| {
                let coordinate = json!({"Vec": vec![n as f64 / 1e3; 8], "Error": 1, "Adjustment": 0, "Height": 0.001});
                vec![put("coordinate/update", json!({"Node": format!("n{n}"), "Coord": coordinate}))]
            }),
        ],
    },
    Table {
        name: "instances of one service",
        size: 1_000,
        prepare: Vec::new,
        row: |n| instance(n, "web", "passing"),
        operations: &[
            Insert,
            Run("check change, then DNS", |n| {
                vec![
                    instance(0, "web", if n % 2 == 0 { "critical" } else { "passing" }),
                    Dns("web.service.consul".into(), A),
                ]
            }),
        ],
    },
    Table {
        name: "sessions",
        size: 2_000,
        prepare: || vec![instance(0, "web", "passing"), instance(1, "web", "passing")],
        row: |_| put("session/create", json!({"Node": "n0", "NodeChecks": [], "TTL": "1h"})),
        operations: &[Insert, Run("sessions of another node", |_| vec![Get("/v1/session/node/n1".into())])],
    },
    Table {
        name: "prepared queries",
        size: 500,
        prepare: || vec![instance(0, "web", "passing")],
        row: |n| Send("POST", "/v1/query".into(), json!({"Name": format!("q{n}"), "Service": {"Service": "web"}})),
        operations: &[Insert, Run("execute", |n| vec![Get(format!("/v1/query/q{n}/execute"))])],
    },
];

fn put(path: &str, body: Value) -> Step {
    Send("PUT", format!("/v1/{path}"), body)
}

/// Registers a node with one instance and one check.
fn instance(number: u64, service: &str, status: &str) -> Step {
    let address = std::net::Ipv4Addr::from(0x0a00_0000 + number as u32).to_string();
    let check = json!({"CheckID": "c", "Name": "c", "ServiceID": service, "Status": status});
    let service = json!({"Service": service, "Address": address, "Port": 80});
    put(
        "catalog/register",
        json!({"Node": format!("n{number}"), "Address": address, "Service": service, "Check": check}),
    )
}

/// The key set is fetched only at a login, so nothing listens at its URL.
fn auth_method(number: u64) -> Step {
    let config = json!({"JWKSURL": "https://127.0.0.1:1/keys"});
    put("acl/auth-method", json!({"Name": format!("m{number}"), "Type": "jwt", "Config": config}))
}
