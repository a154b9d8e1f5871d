//! The agent, config entries, services and proxies of the HTTP tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lictor_tests::eventually;
use lictor_tests::process::{lictor, next_address};
use serde_json::{Value, json};

use super::application::Application;
use super::{streams, table};
use crate::consul::DevelopmentAgent;
use crate::proxies::{Carrier, Proxy, free_address, send_ok, sidecar_for};

/// Timeout for certificates, instances and config entries to reach the proxies.
pub(super) const READY_LIMIT: Duration = Duration::from_secs(90);
/// The upstreams of a caller for each kind of service. `moved` is redirected to `db`, and `spare` fails over to it.
const UPSTREAMS: [&str; 5] = ["api", "rpc", "db", "moved", "spare"];

/// A proxy implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Lictor,
    Envoy,
    /// The built-in proxy of an earlier release.
    Released,
}

/// The running processes.
pub(super) struct Mesh {
    pub(super) agent: DevelopmentAgent,
    pub(super) application: Application,
    /// Where the built-in proxy of `api-lictor`'s subset `v1` serves metrics, and its exposed path.
    pub(super) metrics: SocketAddr,
    pub(super) exposed: SocketAddr,
    pub(super) access_log: PathBuf,
    directory: PathBuf,
    kinds: Vec<Kind>,
    upstreams: BTreeMap<(Kind, Kind, &'static str), SocketAddr>,
    proxies: Vec<Proxy>,
}

/// A caller and the services that it calls.
pub(super) struct Pair<'a> {
    pub(super) mesh: &'a Mesh,
    pub(super) caller: Kind,
    pub(super) service: Kind,
}

impl Kind {
    /// The name of `service` behind this kind of proxy.
    pub(super) fn named(self, service: &str) -> String {
        format!("{service}-{self:?}").to_lowercase()
    }
}

impl Mesh {
    /// Starts the mesh with routers, splitters, resolvers and L7 intentions.
    pub(super) fn start(kinds: &[(Kind, Carrier<'_>)], directory: &Path) -> Self {
        let mut mesh = Self::with_protocols(kinds, directory);
        for (kind, _) in kinds {
            entries(*kind, &mesh.kinds).iter().for_each(|entry| mesh.put("/v1/config", entry));
        }
        mesh.start_proxies(kinds);
        mesh
    }

    /// Starts the mesh with nothing but each service's protocol.
    pub(super) fn unrouted(kinds: &[(Kind, Carrier<'_>)], directory: &Path) -> Self {
        let mut mesh = Self::with_protocols(kinds, directory);
        mesh.start_proxies(kinds);
        mesh
    }

    pub(super) fn pairs(&self) -> impl Iterator<Item = Pair<'_>> {
        let callers = self.kinds.iter();
        callers.flat_map(move |&caller| self.kinds.iter().map(move |&service| Pair { mesh: self, caller, service }))
    }

    pub(super) fn put(&self, path: &str, body: &Value) {
        send_ok(self.agent.address, "PUT", path, &body.to_string()).unwrap_or_else(|error| panic!("{body}: {error}"));
    }

    fn with_protocols(kinds: &[(Kind, Carrier<'_>)], directory: &Path) -> Self {
        let mesh = Self {
            agent: DevelopmentAgent::start(&lictor(), &next_address(), directory).expect("the agent starts"),
            application: Application::default(),
            metrics: free(),
            exposed: free(),
            access_log: directory.join("access.log"),
            directory: directory.into(),
            kinds: kinds.iter().map(|(kind, _)| *kind).collect(),
            upstreams: BTreeMap::new(),
            proxies: Vec::new(),
        };
        for (kind, _) in kinds {
            for (service, protocol) in [("api", "http"), ("split", "http"), ("nobody", "http"), ("rpc", "grpc")] {
                let entry = json!({"Kind": "service-defaults", "Name": kind.named(service), "Protocol": protocol});
                mesh.put("/v1/config", &entry);
            }
        }
        let format = "%REQ(:METHOD)% %REQ(:PATH)% %RESPONSE_CODE% %DOWNSTREAM_PEER_URI_SAN%";
        let logs = json!({"Enabled": true, "Type": "file", "Path": mesh.access_log, "TextFormat": format});
        mesh.put("/v1/config", &json!({"Kind": "proxy-defaults", "Name": "global", "AccessLogs": logs}));
        mesh
    }

    fn start_proxies(&mut self, kinds: &[(Kind, Carrier<'_>)]) {
        for &(kind, carrier) in kinds {
            for (service, version) in [("api", "v1"), ("api", "v2"), ("rpc", "v1"), ("db", "v1")] {
                let mut proxy = json!({});
                if (kind, service, version) == (Kind::Lictor, "api", "v1") {
                    proxy["Config"] = json!({"envoy_prometheus_bind_addr": self.metrics});
                    proxy["Expose"] = json!({"Paths": [{"Path": "/health", "ListenerPort": self.exposed.port()}]});
                }
                let port = self.application.listen(version);
                self.start_proxy(carrier, &kind.named(service), version, port, &proxy);
            }
            let mut upstreams = Vec::new();
            for (service, name) in kinds.iter().flat_map(|(service, _)| UPSTREAMS.map(|name| (*service, name))) {
                let address = free();
                upstreams.push(json!({"DestinationName": service.named(name), "LocalBindPort": address.port()}));
                self.upstreams.insert((kind, service, name), address);
            }
            self.start_proxy(carrier, &kind.named("web"), "v1", 1, &json!({"Upstreams": upstreams}));
        }
    }

    fn start_proxy(&mut self, carrier: Carrier<'_>, name: &str, version: &str, port: u16, proxy: &Value) {
        let id = format!("{name}-{version}");
        let sidecar = json!({"Port": free().port(), "Check": {"Name": "alias", "AliasService": id}, "Proxy": proxy});
        let service = json!({"ID": id, "Name": name, "Port": port, "Meta": {"version": version}, "Connect": {"SidecarService": sidecar}});
        self.put("/v1/agent/service/register", &service);
        let started = Proxy::start(carrier, self.agent.address, &id, &sidecar_for(&id), &self.directory);
        self.proxies.push(started.expect("the proxy starts"));
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        let is_log = |path: &PathBuf| path.to_string_lossy().contains("proxy-of-");
        let files = std::fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for log in files.filter(is_log).filter(|_| std::thread::panicking()) {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            eprintln!("---- {}\n{}", log.display(), lines[lines.len().saturating_sub(4)..].join("\n"));
        }
    }
}

impl Pair<'_> {
    /// The caller's listener for `upstream`.
    pub(super) fn to(&self, upstream: &'static str) -> SocketAddr {
        self.mesh.upstreams[&(self.caller, self.service, upstream)]
    }

    /// Waits until every instance responds.
    pub(super) async fn ready(&self) {
        for (upstream, path, version) in [("api", "/v1", "v1"), ("api", "/v2", "v2"), ("db", "/", "v1")] {
            let what = format!("{:?} reaches {version} of {}", self.caller, self.service.named(upstream));
            eventually(&what, READY_LIMIT, async || {
                let response = table::get(self.to(upstream), path, "").await;
                if response.contains(&format!("instance: {version}")) { Ok(()) } else { Err(response) }
            })
            .await;
        }
        eventually("the gRPC service responds", READY_LIMIT, async || streams::echo(self.to("rpc")).await).await;
    }
}

fn free() -> SocketAddr {
    free_address().expect("a free port")
}

/// The config entries of the services behind `kind`.
fn entries(kind: Kind, callers: &[Kind]) -> Vec<Value> {
    let name = |service| kind.named(service);
    let subsets =
        json!({"v1": {"Filter": "Service.Meta.version == v1"}, "v2": {"Filter": "Service.Meta.version == v2"}});
    let policy = if kind == Kind::Envoy { "maglev" } else { "ring_hash" };
    let balancer = json!({"Policy": policy, "HashPolicies": [{"Field": "header", "FieldValue": "x-user"}]});
    let split = |weight, subset: &str| json!({"Weight": weight, "Service": name("api"), "ServiceSubset": subset, "RequestHeaders": {"Set": {"x-split": subset}}});
    let route =
        |conditions: Value, destination: Value| json!({"Match": {"HTTP": conditions}, "Destination": destination});
    let prefix = |path: &str, destination| route(json!({"PathPrefix": path}), destination);
    let v2 = json!({"ServiceSubset": "v2"});
    let edits = json!({
        "ServiceSubset": "v1",
        "RequestHeaders": {"Remove": ["x-gone"], "Add": {"x-more": "added"}, "Set": {"x-set": "%REQ(:METHOD)%"}},
        "ResponseHeaders": {"Remove": ["x-internal"], "Set": {"x-served": "mesh"}},
    });
    let routes = [
        prefix("/v2", json!({"ServiceSubset": "v2", "PrefixRewrite": "/"})),
        route(
            json!({"PathExact": "/old", "CaseInsensitive": true}),
            json!({"ServiceSubset": "v2", "PrefixRewrite": "/new"}),
        ),
        route(json!({"PathRegex": r"/users/{id}|/items/\d+", "Methods": ["PUT"]}), v2.clone()),
        route(json!({"Header": [{"Name": "x-canary", "Exact": "yes"}]}), v2.clone()),
        route(
            json!({"PathPrefix": "/unless", "Header": [{"Name": "x-old", "Prefix": "1", "Invert": true}]}),
            v2.clone(),
        ),
        route(json!({"QueryParam": [{"Name": "version", "Exact": "2"}]}), v2),
        prefix("/edit", edits),
        prefix("/fail/retried", json!({"ServiceSubset": "v1", "NumRetries": 2, "RetryOnStatusCodes": [503]})),
        prefix("/fail/once", json!({"ServiceSubset": "v1", "RetryOn": ["5xx"]})),
        prefix("/fail/unconditioned", json!({"ServiceSubset": "v1", "NumRetries": 2})),
        prefix("/slow", json!({"ServiceSubset": "v1", "RequestTimeout": "200ms"})),
        prefix("/split", json!({"Service": name("split")})),
        prefix("/nobody", json!({"Service": name("nobody")})),
        prefix("/hash", json!({"Service": name("api")})),
        prefix("/", json!({"ServiceSubset": "v1"})),
    ];
    let intentions = |service, permissions: Value| {
        let sources: Vec<_> =
            callers.iter().map(|it| json!({"Name": it.named("web"), "Permissions": permissions})).collect();
        json!({"Kind": "service-intentions", "Name": name(service), "Sources": sources})
    };
    let permissions = json!([
        {"Action": "allow", "HTTP": {"PathExact": "/secret/but-this", "Methods": ["GET"]}},
        {"Action": "deny", "HTTP": {"PathPrefix": "/secret"}},
        {"Action": "deny", "HTTP": {"Methods": ["DELETE"]}},
        {"Action": "deny", "HTTP": {"Header": [{"Name": "x-role", "Contains": "GUEST", "IgnoreCase": true}]}},
    ]);
    vec![
        json!({"Kind": "service-resolver", "Name": name("api"), "Subsets": subsets, "LoadBalancer": balancer}),
        json!({"Kind": "service-splitter", "Name": name("split"), "Splits": [split(50, "v1"), split(50, "v2")]}),
        json!({"Kind": "service-router", "Name": name("api"), "Routes": routes}),
        json!({"Kind": "service-resolver", "Name": name("moved"), "Redirect": {"Service": name("db")}}),
        json!({"Kind": "service-resolver", "Name": name("spare"), "Failover": {"*": {"Service": name("db")}}}),
        intentions("api", permissions),
        intentions("rpc", json!([{"Action": "deny", "HTTP": {"PathExact": "/test.Echo/Secret"}}])),
    ]
}
