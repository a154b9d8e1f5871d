//! A cluster with the datacenter `consul/dc1`, whose members are `shop` and `blog`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Service;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_identity::SealKey;
use lictor_runtime::transport::Boxed;
use lictor_types::route_table::PREFIX;

use super::super::Context;
use super::super::watches::definition_name;
use super::*;
use crate::controllers::kv;
use crate::k8s::cache::{Cache, CachedNamespace, CachedPod, Caches, slices};
use crate::k8s::cluster::GatewaySettings;
use crate::k8s::json::typed;
use crate::k8s::names::Names;
use crate::servers::testing::{Backend, Call, FakeServers, Fault, datacenter};
use crate::settings::OperatorSettings;
use crate::testing::{FakeApi, run_for};

pub(super) const GATEWAY: &str = "/apis/gateway.networking.k8s.io/v1/namespaces/shop/gateways/edge";
pub(super) const ROUTE: &str = "/apis/gateway.networking.k8s.io/v1/namespaces/shop/httproutes/web";
pub(super) const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/shop/deployments/edge-lictor";
pub(super) const SERVICE: &str = "/api/v1/namespaces/shop/services/edge-lictor";
pub(super) const KEY: &str = "/api/v1/namespaces/shop/secrets/edge-lictor-gateway-key";
pub(super) const CLASS: &str = "/apis/gateway.networking.k8s.io/v1/gatewayclasses/lictor";
pub(super) const PARAMETERS: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/gatewayparameters/edge";
pub(super) const SCOPE: &str = "gateway/edge-lictor";

/// The interval at which the caches follow the fake API server, which has no watches.
const STEP: Duration = Duration::from_millis(500);

pub(super) struct Cluster {
    pub api: FakeApi,
    pub context: Arc<Context>,
    pub datacenter: ConsulDatacenter,
    servers: Arc<Servers>,
    running: Boxed<'static, ()>,
    /// The objects that the caches have, by path.
    mirrored: BTreeMap<String, Value>,
}

#[derive(Default)]
struct Servers(Mutex<Stored>);

/// What the servers store.
#[derive(Default)]
pub(super) struct Stored {
    /// By key without the table's prefix, in base64.
    pub rows: BTreeMap<String, String>,
    /// Each operation as `VERB KEY`.
    pub written: Vec<String>,
    /// The responses to other requests, by path. The default is an empty list.
    pub responses: BTreeMap<&'static str, Value>,
    /// The ordinal of a server without the route table.
    pub old_server: Option<i32>,
    pub is_down: bool,
    /// The ordinal of one server that cannot be reached.
    pub unreachable_server: Option<i32>,
    /// The rows after each transaction.
    pub history: Vec<BTreeMap<String, String>>,
}

impl Backend for Servers {
    fn respond(&self, call: Call<'_>) -> Result<Value, Fault> {
        let mut stored = self.0.lock().unwrap();
        if stored.is_down || stored.unreachable_server == Some(call.ordinal) {
            return Err(Fault::Unreachable);
        }
        for operation in call.body.as_array().into_iter().flatten().map(|it| &it["KV"]) {
            let [verb, key, value] = ["Verb", "Key", "Value"].map(|field| operation[field].as_str().unwrap());
            let key = key.strip_prefix(PREFIX).unwrap();
            stored.rows.remove(key);
            stored.rows.extend((verb == "set").then(|| (key.to_owned(), value.to_owned())));
            stored.written.push(format!("{verb} {key}"));
        }
        if call.body.is_array() {
            let rows = stored.rows.clone();
            stored.history.push(rows);
        }
        Ok(match call.path {
            "/v1/kv/lictor/routes/" => {
                stored.rows.iter().map(|(key, it)| json!({ "Key": format!("{PREFIX}{key}"), "Value": it })).collect()
            }
            kv::DIGEST_PATH => {
                kv::digest(&stored.rows.iter().map(|(key, it)| (format!("{PREFIX}{key}"), it.clone())).collect()).into()
            }
            "/v1/agent/self" if stored.old_server == Some(call.ordinal) => json!({}),
            "/v1/agent/self" => json!({ "Stats": { "build": { "features": lictor_types::features::reported() } } }),
            path => stored.responses.get(path).cloned().unwrap_or(json!([])),
        })
    }
}

impl Cluster {
    /// Has the class `lictor`, and the Service `shop/web` with one pod outside the mesh.
    pub(super) fn new() -> Self {
        let (api, servers) = (FakeApi::default(), Arc::<Servers>::default());
        api.maintain_metadata();
        let mut datacenter = datacenter(&api, "dc1");
        datacenter.spec.inject.namespaces = vec!["shop".to_owned(), "blog".to_owned()];
        let (context, running) = start(&api, &servers);
        let cluster = Self { api, context, datacenter, servers, running, mirrored: BTreeMap::new() };
        cluster.hold(
            Kind::GatewayClass,
            "",
            "lictor",
            json!({ "spec": { "controllerName": lictor_gateway_api::CONTROLLER } }),
        );
        cluster.hold(
            Kind::Service,
            "shop",
            "web",
            json!({ "spec": { "clusterIPs": ["10.96.0.1"], "ports": [{ "port": 80 }] } }),
        );
        cluster.set_endpoints("shop", "web", &["10.1.0.1"]);
        cluster
    }

    /// Also has the Gateway `shop/edge` and the route `shop/web`, all reconciled.
    pub(super) async fn with_gateway() -> Self {
        let mut cluster = Self::new();
        cluster.hold_gateway("shop", json!({}));
        cluster.hold_route(json!({ "name": "edge" }), "web");
        cluster.run(5 * SECOND).await;
        cluster
    }

    /// Replaces the leader.
    pub(super) fn restart(&mut self) {
        (self.context, self.running) = start(&self.api, &self.servers);
        self.mirrored.clear();
    }

    pub(super) async fn run(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / STEP.as_millis() {
            self.mirror();
            run_for(STEP, &mut self.running).await;
        }
    }

    pub(super) fn servers(&self) -> MutexGuard<'_, Stored> {
        self.servers.0.lock().unwrap()
    }

    /// The writes of rows since the last call, without the Gateway's scope.
    pub(super) fn take_written(&self) -> Vec<String> {
        std::mem::take(&mut self.servers().written).iter().map(|it| it.replace(&format!("{SCOPE}/"), "")).collect()
    }

    pub(super) fn row(&self, name: &str) -> Option<Row> {
        let value = STANDARD.decode(self.servers().rows.get(&format!("{SCOPE}/{name}"))?).unwrap();
        Some(Row::decode(name, &value).unwrap())
    }

    pub(super) fn key(&self) -> SealKey {
        SealKey::from_bytes(&STANDARD.decode(self.object(KEY)["data"]["key"].as_str().unwrap()).unwrap()).unwrap()
    }

    #[track_caller]
    pub(super) fn object(&self, path: &str) -> Value {
        self.api.object(path).unwrap_or_else(|| panic!("{path} does not exist"))
    }

    pub(super) fn patch(&self, path: &str, patch: Value) {
        let mut object = self.object(path);
        json_patch::merge(&mut object, &patch);
        self.api.hold(path, object);
    }

    pub(super) fn notify_restore(&self) {
        self.context.caches.restores.notify(&Names::new(&self.datacenter));
    }

    pub(super) fn hold(&self, kind: Kind, namespace: &str, name: &str, mut object: Value) {
        let version = if kind.group() == "lictor.dev" { "v1alpha1" } else { "v1" };
        let (root, api_version) = match kind.group() {
            "" => ("api", version.to_owned()),
            group => ("apis", format!("{group}/{version}")),
        };
        let scope = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
        let metadata = json!({ "namespace": namespace, "name": name });
        json_patch::merge(
            &mut object,
            &json!({ "apiVersion": api_version, "kind": kind.name(), "metadata": metadata }),
        );
        self.api.hold(&format!("/{root}/{api_version}{scope}/{}/{name}", kind.plural()), object);
    }

    /// The Gateway `edge` with one HTTP listener, and `patch` merged into it.
    pub(super) fn hold_gateway(&self, namespace: &str, patch: Value) {
        let listener = json!({ "name": "http", "port": 80, "protocol": "HTTP" });
        let mut gateway = json!({
            "metadata": { "creationTimestamp": "2030-01-01T00:00:00Z" },
            "spec": { "gatewayClassName": "lictor", "listeners": [listener] },
        });
        json_patch::merge(&mut gateway, &patch);
        self.hold(Kind::Gateway, namespace, "edge", gateway);
    }

    pub(super) fn hold_route(&self, parent: Value, backend: &str) {
        let spec = json!({ "parentRefs": [parent], "rules": [{ "backendRefs": [{ "name": backend, "port": 80 }] }] });
        self.hold(Kind::HttpRoute, "shop", "web", json!({ "spec": spec }));
    }

    /// Gives the Gateway these parameters.
    pub(super) fn set_parameters(&self, spec: Value) {
        self.hold(Kind::GatewayParameters, "consul", "edge", json!({ "spec": spec }));
        let reference =
            json!({ "group": "lictor.dev", "kind": "GatewayParameters", "namespace": "consul", "name": "edge" });
        self.patch(CLASS, json!({ "spec": { "parametersRef": reference } }));
    }

    /// Writes a slice by hand, with the port 8080.
    pub(super) fn set_endpoints(&self, namespace: &str, service: &str, addresses: &[&str]) {
        let slice = json!({
            "metadata": { "namespace": namespace, "name": service, "labels": { slices::SERVICE_LABEL: service } },
            "addressType": "IPv4",
            "ports": [{ "port": 8080 }],
            "endpoints": addresses.iter().map(|it| json!({ "addresses": [it] })).collect::<Vec<_>>(),
        });
        self.api.hold(&format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices/{service}"), slice);
    }

    /// Adds a pod of the mesh service `name`, with the address `10.1.0.NUMBER`.
    pub(super) fn add_pod(&self, namespace: &str, name: &str, number: u8) {
        let pod = CachedPod {
            namespace: namespace.to_owned(),
            uid: number.to_string(),
            ips: vec![[10, 1, 0, number].into()],
            services: vec![(name.to_owned(), 8080)],
            is_injected: true,
            has_registered: true,
            ..CachedPod::default()
        };
        self.context.caches.pods.seed(namespace, name, Some(pod));
    }

    /// Does what the watches would.
    fn mirror(&mut self) {
        self.context.caches.datacenters.seed("consul", "dc1", Some(self.datacenter.clone()));
        let before = std::mem::replace(&mut self.mirrored, self.api.objects());
        for (path, object) in before.iter().filter(|(path, _)| !self.mirrored.contains_key(*path)) {
            self.cache(path, object, false);
        }
        for (path, object) in self.mirrored.iter().filter(|(path, it)| before.get(*path) != Some(*it)) {
            self.cache(path, object, true);
        }
    }

    fn cache(&self, path: &str, object: &Value, exists: bool) {
        let Context { caches, watches, .. } = &*self.context;
        let [namespace, name] =
            ["namespace", "name"].map(|field| object["metadata"][field].as_str().unwrap_or_default());
        match path.rsplit('/').nth(1).unwrap() {
            "services" => {
                caches.services.seed(namespace, name, exists.then(|| (&typed::<Service>(object).unwrap()).into()))
            }
            "endpointslices" => {
                caches.slices.seed(namespace, name, slices::trim(&typed(object).unwrap()).filter(|_| exists))
            }
            plural => {
                let source = watches.sources.iter().find(|it| it.kind.plural() == plural);
                source.into_iter().for_each(|it| it.objects.seed(namespace, name, exists.then(|| object.to_string())));
            }
        }
    }
}

pub(super) fn context(api: &FakeApi, settings: GatewaySettings) -> Context {
    with_servers(api, &Arc::default(), settings)
}

/// `STATUS REASON: MESSAGE` of a condition of a Gateway, or of a route's first parent.
pub(super) fn condition(object: &Value, name: &str) -> String {
    let lists = [&object["status"]["conditions"], &object["status"]["parents"][0]["conditions"]];
    let condition = lists.into_iter().filter_map(Value::as_array).flatten().find(|it| it["type"] == name);
    let string = |field: &str| condition.and_then(|it| it[field].as_str()).unwrap_or("-");
    format!("{} {}: {}", string("status"), string("reason"), string("message"))
}

#[track_caller]
pub(super) fn assert_condition(object: &Value, name: &str, start: &str, part: &str) {
    let condition = condition(object, name);
    assert!(condition.starts_with(start) && condition.contains(part), "{name}: {condition}");
}

fn with_servers(api: &FakeApi, servers: &Arc<Servers>, settings: GatewaySettings) -> Context {
    let read = |name: &str| ["POD_NAMESPACE", "POD_NAME", "LICTOR_IMAGE"].contains(&name).then(|| "lictor".to_owned());
    let operator = Arc::new(OperatorSettings::from_environment(read).unwrap());
    Context::new(api.client(), FakeServers::connector(servers.clone()), Caches::default(), operator, settings)
}

/// A leader whose lists are complete, but for the datacenters.
fn start(api: &FakeApi, servers: &Arc<Servers>) -> (Arc<Context>, Boxed<'static, ()>) {
    let context =
        Arc::new(with_servers(api, servers, GatewaySettings { allows_external_ips: true, namespaces: Vec::new() }));
    let Context { caches, watches, .. } = &*context;
    for name in ["consul", "shop", "blog", "outside"] {
        caches.namespaces.seed("", name, Some(CachedNamespace { name: name.to_owned(), ..CachedNamespace::default() }));
    }
    caches.pods.list_nothing();
    watches.sources.iter().map(|source| &source.objects).for_each(Cache::list_nothing);
    Kind::CUSTOM
        .iter()
        .for_each(|kind| watches.definitions.seed("", &definition_name(*kind), Some(Default::default())));
    let running = context.clone();
    (context, Box::pin(async move { running.reconcile().await }))
}
