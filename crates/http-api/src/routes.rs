//! The routing table.

#[cfg(test)]
mod reference;

use std::collections::HashMap;
use std::future::ready;
use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use foldhash::fast::RandomState;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use lictor_runtime::metrics::{Metrics, Sample};
use lictor_runtime::transport::Boxed;
use lictor_types::acl::{AuthMethod, BindingRule, Policy, Role};

use crate::HttpState;
use crate::endpoints::{
    acl, acl_tokens, agent, agent_checks, agent_health, agent_membership, agent_services, agent_tokens, authorize,
    ca_configuration, ca_issuer, catalog, changes, config_entries, connect, coordinate, deregistered, discovery_chain,
    event, features, gateways, health, intentions_by_id, internal_ui, keyring, kv, leaf, metrics, monitor, oidc,
    operator, operator_raft, peering, pod_report, prepared_query, proxy_plan, service_claims, session, snapshot,
    status, traffic, txn, ui, usage,
};
use crate::error::text;
use crate::extract::AcceptsPeer;

/// The suffix of routes that end in a path parameter.
const NAME: &str = "{*name}";
/// Maximum depth of a route, in path segments below the root.
const FOLDERS_MAX: usize = 5;

/// Calls a handler.
type Call = Box<dyn Fn(Request, Arc<HttpState>) -> Boxed<'static, Response> + Send + Sync>;

/// The handlers of one path, by method. Other methods get Consul's responses.
struct Endpoint {
    /// With the durations of their requests, from the first one on.
    methods: Vec<(Method, Call, OnceLock<Sample>)>,
    allow: String,
}

fn endpoint() -> Endpoint {
    Endpoint { methods: Vec::new(), allow: "OPTIONS".into() }
}

impl Endpoint {
    fn on<T: 'static>(
        self,
        method: Method,
        handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>,
    ) -> Self {
        let call = move |request: Request, state: Arc<HttpState>| {
            Handler::<T, Arc<HttpState>>::call(handler.clone(), request, state)
        };
        self.with(method, Box::new(call))
    }

    fn with(mut self, method: Method, call: Call) -> Self {
        self.allow = format!("{},{method}", self.allow);
        self.methods.push((method, call, OnceLock::new()));
        self
    }

    fn get<T: 'static>(self, handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>) -> Self {
        self.on(Method::GET, handler)
    }

    /// A GET of the catalog, which also accepts `?peer`.
    fn catalog<T: 'static>(self, handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>) -> Self {
        let call = move |mut request: Request, state: Arc<HttpState>| {
            request.extensions_mut().insert(AcceptsPeer);
            Handler::<T, Arc<HttpState>>::call(handler.clone(), request, state)
        };
        self.with(Method::GET, Box::new(call))
    }

    fn put<T: 'static>(self, handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>) -> Self {
        self.on(Method::PUT, handler)
    }

    fn post<T: 'static>(self, handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>) -> Self {
        self.on(Method::POST, handler)
    }

    fn delete<T: 'static>(self, handler: impl Handler<T, Arc<HttpState>, Future = Boxed<'static, Response>>) -> Self {
        self.on(Method::DELETE, handler)
    }

    /// The response to OPTIONS and to unsupported methods. HEAD is unsupported, as in Consul.
    fn without_handler(&self, method: &Method) -> Response {
        let mut response = match *method {
            Method::OPTIONS => Response::default(),
            _ => text(StatusCode::METHOD_NOT_ALLOWED, format!("method {method} not allowed")),
        };
        let allow = HeaderValue::try_from(&self.allow).unwrap_or(HeaderValue::from_static("OPTIONS"));
        response.headers_mut().insert(header::ALLOW, allow);
        response
    }
}

/// The offset of the path parameter in the request path.
#[derive(Clone, Copy)]
pub(crate) struct NameAt(pub(crate) usize);

/// Endpoints by path, or by prefix for routes with a path parameter. `None` marks a path that lacks only its trailing
/// slash.
pub(crate) struct Routes(HashMap<&'static str, Option<Endpoint>, RandomState>);

impl Routes {
    pub(crate) fn new() -> Self {
        let tables = [
            kv_and_catalog(),
            locks(),
            queries_and_events(),
            coordinates(),
            agent_local(),
            mesh_and_cluster(),
            upkeep(),
            raft_and_autopilot(),
            access_control(),
        ];
        let paths = tables.into_iter().flatten().map(|(path, it)| (path.strip_suffix(NAME).unwrap_or(path), Some(it)));
        let mut routes: HashMap<&'static str, Option<Endpoint>, RandomState> = paths.collect();
        let without_slash: Vec<&'static str> =
            routes.keys().copied().filter_map(|path| path.strip_suffix('/')).collect();
        for path in without_slash {
            routes.entry(path).or_insert(None);
        }
        Self(routes)
    }

    /// Returns the endpoint for `path` and the offset of its path parameter.
    fn find(&self, path: &str) -> Option<(&Option<Endpoint>, usize)> {
        if let Some(endpoint) = self.0.get(path) {
            return Some((endpoint, path.len()));
        }
        // The longest prefix wins: `/v1/acl/policy/name/` over `/v1/acl/policy/`.
        let folders = (1..).zip(path.bytes()).filter(|(_, byte)| *byte == b'/').map(|(end, _)| end);
        let folders = folders.skip(1).take(FOLDERS_MAX);
        folders.filter_map(|end| self.0.get(&path[..end]).map(|endpoint| (endpoint, end))).last()
    }

    /// Routes a request to its handler. Also returns the sample for its duration, if it has a handler.
    pub(crate) fn handle(
        &self,
        mut request: Request,
        state: &Arc<HttpState>,
    ) -> (Boxed<'static, Response>, Option<Sample>) {
        let Some((endpoint, name)) = self.find(request.uri().path()) else {
            return (Box::pin(ready(unrouted(&request, state))), None);
        };
        let Some(endpoint) = endpoint else { return (Box::pin(ready(to_slash(request.uri()))), None) };
        let Some((method, call, sample)) = endpoint.methods.iter().find(|(method, ..)| method == request.method())
        else {
            return (Box::pin(ready(endpoint.without_handler(request.method()))), None);
        };

        let route = &request.uri().path()[..name];
        let sample = sample.get_or_init(|| route_sample(&state.agent.figures.metrics, method, route)).clone();

        request.extensions_mut().insert(NameAt(name));
        (call(request, Arc::clone(state)), Some(sample))
    }
}

/// Labels a route as Consul does: `/v1/kv/` is `v1_kv_`.
fn route_sample(metrics: &Metrics, method: &Method, route: &str) -> Sample {
    // Labels are static, and each route gets here once.
    let method: &str = method.to_string().leak();
    let path: &str = route.trim_start_matches('/').replace('/', "_").leak();

    metrics.sample("api.http", &[("method", method), ("path", path)])
}

/// Redirects to the same path with a trailing slash, as Go's mux does.
fn to_slash(uri: &Uri) -> Response {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = format!("{}/{query}", uri.path());
    let mut response = text(StatusCode::MOVED_PERMANENTLY, format!("this path ends with a slash: {location}"));
    // Any part of a request URI is a valid header value.
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// Handles paths without a route: the web UI, or 404.
fn unrouted(request: &Request, state: &HttpState) -> Response {
    const DISABLED: &str =
        "Consul Agent: UI disabled. To enable, set ui_config.enabled=true in the agent configuration and restart.";
    let path = request.uri().path();
    let is_read_only = matches!(*request.method(), Method::GET | Method::HEAD);
    let config = state.agent.config.load();
    match &config.http.ui {
        Some(ui) if is_read_only => {
            if let Some(response) = ui::handle(ui, path, request.headers()) {
                return response;
            }
        }
        None if path == "/" => return text(StatusCode::OK, DISABLED),
        _ => {}
    }
    let message = if path.starts_with("/v1/") {
        "Invalid URL path: not a recognized HTTP API endpoint"
    } else {
        "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'"
    };
    text(StatusCode::NOT_FOUND, message)
}

type Table = Vec<(&'static str, Endpoint)>;

fn kv_and_catalog() -> Table {
    vec![
        ("/v1/kv/{*name}", endpoint().get(kv::get).put(kv::put).delete(kv::delete)),
        ("/v1/catalog/register", endpoint().put(catalog::register)),
        ("/v1/catalog/deregister", endpoint().put(catalog::deregister)),
        ("/v1/catalog/datacenters", endpoint().get(catalog::datacenters)),
        ("/v1/catalog/nodes", endpoint().catalog(catalog::nodes)),
        ("/v1/catalog/services", endpoint().catalog(catalog::services)),
        ("/v1/catalog/service/{*name}", endpoint().catalog(catalog::service)),
        ("/v1/catalog/connect/{*name}", endpoint().catalog(catalog::connect)),
        ("/v1/catalog/node/{*name}", endpoint().catalog(catalog::node)),
        ("/v1/catalog/node-services/{*name}", endpoint().catalog(catalog::node_services)),
        ("/v1/health/node/{*name}", endpoint().get(health::node)),
        ("/v1/health/checks/{*name}", endpoint().catalog(health::checks)),
        ("/v1/health/state/{*name}", endpoint().get(health::state)),
        ("/v1/health/service/{*name}", endpoint().catalog(health::service)),
        ("/v1/health/connect/{*name}", endpoint().catalog(health::connect)),
        ("/v1/health/ingress/{*name}", endpoint().catalog(health::ingress)),
        ("/v1/catalog/gateway-services/{*name}", endpoint().get(gateways::services)),
        ("/v1/internal/deregistered", endpoint().get(deregistered::get).delete(deregistered::clear)),
        ("/v1/internal/features", endpoint().get(features::list)),
        ("/v1/internal/kv-digest", endpoint().get(kv::digest)),
        ("/v1/internal/pod-report", endpoint().get(pod_report::get).put(pod_report::put)),
        ("/v1/internal/proxy-plan/inbound", endpoint().post(proxy_plan::inbound)),
        ("/v1/internal/proxy-plan/callers/{*name}", endpoint().get(proxy_plan::callers)),
        (
            "/v1/internal/proxy-plan/mesh-gateway",
            endpoint().get(proxy_plan::gateway_routes).post(proxy_plan::gateway_leaf),
        ),
        ("/v1/internal/proxy-plan/checks", endpoint().post(proxy_plan::checks)),
        ("/v1/internal/proxy-plan/leaf", endpoint().post(proxy_plan::leaf)),
        ("/v1/internal/proxy-plan/transparent", endpoint().post(proxy_plan::transparent)),
        ("/v1/internal/proxy-plan/upstream", endpoint().post(proxy_plan::upstream)),
        ("/v1/internal/service-virtual-ip", endpoint().put(gateways::set_virtual_addresses)),
        ("/v1/internal/traffic", endpoint().get(traffic::read).put(traffic::report)),
        ("/v1/internal/ui/nodes", endpoint().get(internal_ui::nodes)),
        ("/v1/internal/ui/node/{*name}", endpoint().get(internal_ui::node)),
        ("/v1/internal/ui/services", endpoint().get(internal_ui::services)),
    ]
}

fn locks() -> Table {
    vec![
        ("/v1/session/create", endpoint().put(session::create)),
        ("/v1/session/destroy/{*name}", endpoint().put(session::destroy)),
        ("/v1/session/renew/{*name}", endpoint().put(session::renew)),
        ("/v1/session/info/{*name}", endpoint().get(session::info)),
        ("/v1/session/node/{*name}", endpoint().get(session::node)),
        ("/v1/session/list", endpoint().get(session::list_all)),
        ("/v1/txn", endpoint().put(txn::put)),
    ]
}

fn agent_local() -> Table {
    vec![
        ("/v1/agent/self", endpoint().get(agent::this)),
        ("/v1/agent/version", endpoint().get(agent::version)),
        ("/v1/agent/members", endpoint().get(agent::members)),
        ("/v1/agent/ready", endpoint().get(status::ready)),
        ("/v1/agent/services", endpoint().get(agent_services::list)),
        ("/v1/agent/service/register", endpoint().put(agent_services::register)),
        ("/v1/agent/service/deregister/{*name}", endpoint().put(agent_services::deregister)),
        ("/v1/agent/service/maintenance/{*name}", endpoint().put(agent_services::maintenance)),
        ("/v1/agent/maintenance", endpoint().put(agent_services::node_maintenance)),
        ("/v1/agent/service/{*name}", endpoint().get(agent_services::one)),
        ("/v1/agent/checks", endpoint().get(agent_checks::list)),
        ("/v1/agent/check/register", endpoint().put(agent_checks::register)),
        ("/v1/agent/check/deregister/{*name}", endpoint().put(agent_checks::deregister)),
        ("/v1/agent/check/pass/{*name}", endpoint().put(agent_checks::pass)),
        ("/v1/agent/check/warn/{*name}", endpoint().put(agent_checks::warn)),
        ("/v1/agent/check/fail/{*name}", endpoint().put(agent_checks::fail)),
        ("/v1/agent/check/update/{*name}", endpoint().put(agent_checks::update)),
        ("/v1/agent/health/service/name/{*name}", endpoint().get(agent_health::by_name)),
        ("/v1/agent/health/service/id/{*name}", endpoint().get(agent_health::by_id)),
        ("/v1/agent/token/{*name}", endpoint().put(agent_tokens::update)),
        ("/v1/agent/connect/authorize", endpoint().post(authorize::authorize)),
        ("/v1/agent/connect/ca/roots", endpoint().get(connect::roots)),
        ("/v1/agent/connect/ca/leaf/{*name}", endpoint().get(leaf::leaf)),
    ]
}

fn mesh_and_cluster() -> Table {
    let exact = endpoint().get(connect::exact).put(connect::set_exact).delete(connect::delete_exact);
    let by_id = endpoint().get(intentions_by_id::get).put(intentions_by_id::update).delete(intentions_by_id::delete);
    vec![
        ("/v1/connect/ca/roots", endpoint().get(connect::roots)),
        ("/v1/connect/ca/configuration", endpoint().get(ca_configuration::get).put(ca_configuration::set)),
        ("/v1/connect/ca/issuer", endpoint().get(ca_issuer::get).delete(ca_issuer::remove)),
        ("/v1/connect/ca/issuer/chain", endpoint().put(ca_issuer::install)),
        ("/v1/connect/ca/issuer/request", endpoint().put(ca_issuer::request)),
        ("/v1/connect/intentions", endpoint().get(connect::intentions).post(intentions_by_id::create)),
        ("/v1/connect/intentions/exact", exact),
        ("/v1/connect/intentions/match", endpoint().get(connect::matching)),
        ("/v1/connect/intentions/check", endpoint().get(connect::check)),
        ("/v1/connect/intentions/{*name}", by_id),
        ("/v1/config", endpoint().put(config_entries::put)),
        ("/v1/config/{*name}", endpoint().get(config_entries::get).delete(config_entries::delete)),
        ("/v1/discovery-chain/{*name}", endpoint().get(discovery_chain::read).post(discovery_chain::compile)),
        ("/v1/exported-services", endpoint().get(discovery_chain::exported)),
        ("/v1/peerings", endpoint().get(peering::list)),
        ("/v1/imported-services", endpoint().get(peering::imported)),
        ("/v1/peering/token", endpoint().post(peering::generate_token)),
        ("/v1/peering/establish", endpoint().post(peering::establish)),
        ("/v1/peering/{*name}", endpoint().get(peering::get).delete(peering::delete)),
        ("/v1/status/leader", endpoint().get(status::leader)),
        ("/v1/status/peers", endpoint().get(status::peers)),
        ("/v1/operator/join-token", endpoint().get(operator::join_tokens).put(operator::create_join_token)),
        ("/v1/operator/join-token/{*name}", endpoint().delete(operator::delete_join_token)),
        ("/v1/operator/service-claims", endpoint().get(service_claims::list)),
        ("/v1/operator/service-claims/{*name}", endpoint().delete(service_claims::release)),
    ]
}

/// Monitoring and maintenance endpoints.
fn upkeep() -> Table {
    let keyring =
        endpoint().get(keyring::list).post(keyring::install).put(keyring::make_primary).delete(keyring::remove);
    vec![
        ("/v1/agent/host", endpoint().get(monitor::host)),
        ("/v1/agent/monitor", endpoint().get(monitor::monitor)),
        ("/v1/agent/metrics", endpoint().get(metrics::metrics)),
        ("/v1/agent/metrics/stream", endpoint().get(metrics::stream)),
        ("/v1/operator/usage", endpoint().get(usage::usage)),
        ("/v1/operator/keyring", keyring),
        ("/v1/snapshot", endpoint().get(snapshot::save).put(snapshot::restore)),
    ]
}

fn raft_and_autopilot() -> Table {
    let configuration = endpoint().get(operator_raft::autopilot_configuration);
    let transfer = endpoint().post(operator_raft::transfer_leader).put(operator_raft::transfer_leader);
    vec![
        ("/v1/operator/raft/configuration", endpoint().get(operator_raft::configuration)),
        ("/v1/operator/raft/peer", endpoint().delete(operator_raft::remove_peer)),
        ("/v1/operator/raft/transfer-leader", transfer),
        ("/v1/operator/autopilot/configuration", configuration.put(operator_raft::set_autopilot_configuration)),
        ("/v1/operator/autopilot/health", endpoint().get(operator_raft::health)),
        ("/v1/operator/autopilot/state", endpoint().get(operator_raft::state)),
    ]
}

fn access_control() -> Table {
    vec![
        ("/v1/acl/bootstrap", endpoint().put(acl::bootstrap)),
        ("/v1/acl/login", endpoint().post(acl::login)),
        ("/v1/acl/logout", endpoint().post(acl::logout)),
        ("/v1/acl/oidc/auth-url", endpoint().post(oidc::auth_url)),
        ("/v1/acl/oidc/callback", endpoint().post(oidc::callback)),
        ("/v1/internal/ui/oidc-auth-methods", endpoint().get(oidc::methods)),
        (lictor_types::history::PATH, endpoint().get(changes::list).put(changes::report)),
        ("/v1/acl/replication", endpoint().get(acl::replication)),
        ("/v1/acl/tokens", endpoint().get(acl_tokens::list)),
        ("/v1/acl/token", endpoint().put(acl_tokens::create)),
        ("/v1/acl/token/self", endpoint().get(acl_tokens::get_own)),
        ("/v1/acl/token/{*name}", endpoint().get(acl_tokens::get).put(acl_tokens::update).delete(acl_tokens::delete)),
        ("/v1/acl/policies", endpoint().get(acl::list::<Policy>)),
        ("/v1/acl/policy", endpoint().put(acl::create::<Policy>)),
        ("/v1/acl/policy/name/{*name}", endpoint().get(acl::get_named::<Policy>)),
        ("/v1/acl/policy/{*name}", row::<Policy>()),
        ("/v1/acl/roles", endpoint().get(acl::list::<Role>)),
        ("/v1/acl/role", endpoint().put(acl::create::<Role>)),
        ("/v1/acl/role/name/{*name}", endpoint().get(acl::get_named::<Role>)),
        ("/v1/acl/role/{*name}", row::<Role>()),
        ("/v1/acl/auth-methods", endpoint().get(acl::list::<AuthMethod>)),
        ("/v1/acl/auth-method", endpoint().put(acl::create::<AuthMethod>)),
        ("/v1/acl/auth-method/{*name}", row::<AuthMethod>()),
        ("/v1/acl/binding-rules", endpoint().get(acl::list::<BindingRule>)),
        ("/v1/acl/binding-rule", endpoint().put(acl::create::<BindingRule>)),
        ("/v1/acl/binding-rule/{*name}", row::<BindingRule>()),
        ("/v1/acl/templated-policies", endpoint().get(acl::templates)),
        ("/v1/acl/templated-policy/name/{*name}", endpoint().get(acl::template)),
        ("/v1/acl/templated-policy/preview/{*name}", endpoint().post(acl::preview)),
        ("/v1/internal/acl/authorize", endpoint().post(acl::authorize)),
    ]
}

fn row<T: acl::AclObject + 'static>() -> Endpoint {
    endpoint().get(acl::get::<T>).put(acl::update::<T>).delete(acl::delete::<T>)
}

fn coordinates() -> Table {
    vec![
        ("/v1/coordinate/datacenters", endpoint().get(coordinate::datacenters)),
        ("/v1/coordinate/nodes", endpoint().get(coordinate::nodes)),
        ("/v1/coordinate/node/{*name}", endpoint().get(coordinate::node)),
        ("/v1/coordinate/update", endpoint().put(coordinate::update)),
    ]
}

fn queries_and_events() -> Table {
    let query = endpoint().get(prepared_query::get).put(prepared_query::update).delete(prepared_query::delete);
    vec![
        ("/v1/query", endpoint().get(prepared_query::list).post(prepared_query::create)),
        ("/v1/query/{*name}", query),
        ("/v1/agent/force-leave/{*name}", endpoint().put(agent_membership::force_leave)),
        ("/v1/agent/leave", endpoint().put(agent_membership::leave)),
        ("/v1/agent/reload", endpoint().put(agent_membership::reload)),
        ("/v1/agent/join/{*name}", endpoint().put(agent_membership::join)),
        ("/v1/event/fire/{*name}", endpoint().put(event::fire)),
        ("/v1/event/list", endpoint().get(event::list)),
    ]
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn missing_trailing_slash_redirects() {
        let api = Tested::responding(at(1, Answer::Keys(Vec::new())));
        for (path, location) in [
            ("/v1/kv?recurse&dc=dc1", "/v1/kv/?recurse&dc=dc1"),
            ("/v1/catalog/service", "/v1/catalog/service/"),
            ("/v1/agent/service/deregister", "/v1/agent/service/deregister/"),
        ] {
            for method in ["GET", "PUT"] {
                let got = api.call(method, path, "").await;
                assert_eq!((got.status, got.header("location")), (StatusCode::MOVED_PERMANENTLY, location));
            }
        }
        assert_eq!(api.get("/v1/nowhere").await.status, StatusCode::NOT_FOUND);
    }

    #[test]
    fn longest_prefix_wins_and_yields_suffix() {
        let routes = Routes::new();
        let found = |path: &str| {
            let (endpoint, name) = routes.find(path)?;
            Some((endpoint.as_ref()?.allow.clone(), path[name..].to_owned()))
        };
        for (path, allow, name) in [
            ("/v1/kv/", "OPTIONS,GET,PUT,DELETE", ""),
            ("/v1/kv/a//b/c/d/e/f/", "OPTIONS,GET,PUT,DELETE", "a//b/c/d/e/f/"),
            ("/v1/acl/policy", "OPTIONS,PUT", ""),
            ("/v1/acl/policy/a/b", "OPTIONS,GET,PUT,DELETE", "a/b"),
            ("/v1/acl/policy/name/a/b", "OPTIONS,GET", "a/b"),
            ("/v1/agent/service/register", "OPTIONS,PUT", ""),
            ("/v1/agent/service/register/a", "OPTIONS,GET", "register/a"),
        ] {
            assert_eq!(found(path), Some((allow.into(), name.into())), "{path}");
        }
        for path in ["", "/", "/v1", "/v1/", "/v1/kv", "/v1/txn/", "/v1/txn/a", "v1/kv/a", "*"] {
            assert_eq!(found(path), None, "{path}");
        }
        for path in routes.0.keys().filter(|path| path.ends_with('/')) {
            assert_eq!(found(&format!("{path}a")).map(|(_, name)| name), Some("a".into()), "{path} is too deep");
        }
    }
}
