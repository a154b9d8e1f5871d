//! Real Envoy sidecars and gateways configured by Lictor: inbound and outbound calls, routing and authorization.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use lictor_tests::blocking::eventually;
pub(crate) use lictor_tests::envoy::binary;
use lictor_tests::process::{lictor, next_address};
use serde_json::{Value, json};

use crate::consul::DevelopmentAgent;
use crate::proxies::{
    Carrier, GREETING, Proxy, application, calls_api_at, carry, free_address, proxy_logs, register, send_ok,
    sidecar_for, wait_for, wait_until,
};

/// Timeout for Envoy to flush its access log.
const LOG_LIMIT: Duration = Duration::from_secs(30);
/// The response of `api-v2`.
const SECOND_GREETING: &str = "hello from api-v2";

/// L7 intentions and routes apply to each request to `api`.
fn l7_routing(envoy: &Path, directory: &Path) -> Result<(), String> {
    let agent = DevelopmentAgent::start(&lictor(), &next_address(), directory)?;
    let upstream = free_address()?;
    let send = |entry: &str| send_ok(agent.address, "PUT", "/v1/config", entry);
    send(r#"{"Kind":"proxy-defaults","Name":"global","Config":{"protocol":"http"}}"#)?;
    for (name, greeting) in [("api", GREETING), ("api-v2", SECOND_GREETING)] {
        let port = application(greeting).map_err(|error| error.to_string())?;
        register(agent.address, name, port, "{}")?;
    }
    register(agent.address, "web", 1, &calls_api_at(upstream))?;
    send(
        r#"{"Kind":"service-router","Name":"api","Routes":[
            {"Match":{"HTTP":{"PathPrefix":"/second"}},"Destination":{"Service":"api-v2"}}]}"#,
    )?;
    send(
        r#"{"Kind":"service-intentions","Name":"api","Sources":[{"Name":"web","Permissions":[
            {"Action":"deny","HTTP":{"PathPrefix":"/open/not"}},{"Action":"allow","HTTP":{"PathPrefix":"/open","Methods":["GET"]}},
            {"Action":"deny","HTTP":{"PathPrefix":"/"}}]}]}"#,
    )?;
    let proxies: Result<Vec<_>, _> = ["api", "api-v2", "web"]
        .map(|name| Proxy::start(Carrier::Envoy(envoy), agent.address, name, &sidecar_for(name), directory))
        .into_iter()
        .collect();
    let _proxies = proxies?;
    let requests = [
        ("/open/page", 200, GREETING),
        ("/open/not/this", 403, "RBAC: access denied"),
        ("/closed", 403, "RBAC: access denied"),
        ("/second/page", 200, SECOND_GREETING),
    ];
    for (path, status, text) in requests {
        let is_it = |response: &std::io::Result<crate::http::Response>| {
            response.as_ref().is_ok_and(|response| response.status == status && response.text() == text)
        };
        let waited = wait_until(upstream, path, &format!("{status} {text}"), is_it);
        waited.map_err(|error| format!("{error}\n{}", proxy_logs(directory)))?;
    }
    Ok(())
}

/// External callers reach `api` through an ingress gateway until an intention denies it.
fn ingress_gateway(envoy: &Path, directory: &Path) -> Result<(), String> {
    let agent = DevelopmentAgent::start(&lictor(), &next_address(), directory)?;
    let api = application(GREETING).map_err(|error| error.to_string())?;
    let (ready, entrance) = (free_address()?, free_address()?);
    register(agent.address, "api", api, "{}")?;
    let send = |entry: &str| send_ok(agent.address, "PUT", "/v1/config", entry);
    send(r#"{"Kind":"service-defaults","Name":"api","Protocol":"http"}"#)?;
    send(&format!(
        r#"{{"Kind":"ingress-gateway","Name":"edge","Listeners":[{{"Port":{},"Protocol":"http",
            "Services":[{{"Name":"api","Hosts":["*"]}}]}}]}}"#,
        entrance.port()
    ))?;
    let gateway = ["-gateway=ingress", "-register", "-service=edge", &format!("-address={ready}")].map(str::to_owned);
    let envoy = Carrier::Envoy(envoy);
    let _of_api = Proxy::start(envoy, agent.address, "api", &sidecar_for("api"), directory)?;
    // The gateway is the caller here, so it uses the log file of `web`.
    let _gateway = Proxy::start(envoy, agent.address, "web", &gateway, directory)?;
    let is = |status: u16| {
        wait_until(entrance, "/", &format!("{status}"), |response| {
            response.as_ref().is_ok_and(|it| it.status == status)
        })
        .map_err(|error| format!("{error}\n{}", proxy_logs(directory)))
    };
    is(200)?;
    send(r#"{"Kind":"service-intentions","Name":"api","Sources":[{"Name":"edge","Action":"deny"}]}"#)?;
    is(403)
}

/// `web` reaches an external `api` through a terminating gateway until an intention denies it.
fn terminating_gateway(envoy: &Path, directory: &Path) -> Result<(), String> {
    let agent = DevelopmentAgent::start(&lictor(), &next_address(), directory)?;
    let api = application(GREETING).map_err(|error| error.to_string())?;
    let (exit, upstream) = (free_address()?, free_address()?);
    let send = |path: &str, text: &str| send_ok(agent.address, "PUT", path, text);
    send("/v1/agent/service/register", &format!(r#"{{"Name":"api","Address":"127.0.0.1","Port":{api}}}"#))?;
    send("/v1/config", r#"{"Kind":"terminating-gateway","Name":"exit","Services":[{"Name":"api"}]}"#)?;
    register(agent.address, "web", 1, &calls_api_at(upstream))?;
    let gateway =
        ["-gateway=terminating", "-register", "-service=exit", &format!("-address={exit}")].map(str::to_owned);
    let envoy = Carrier::Envoy(envoy);
    let _gateway = Proxy::start(envoy, agent.address, "api", &gateway, directory)?;
    let _of_web = Proxy::start(envoy, agent.address, "web", &sidecar_for("web"), directory)?;
    wait_for(upstream, true).map_err(|error| format!("{error}\n{}", proxy_logs(directory)))?;
    send("/v1/config", r#"{"Kind":"service-intentions","Name":"api","Sources":[{"Name":"web","Action":"deny"}]}"#)?;
    wait_for(upstream, false).map_err(|error| format!("{error}\n{}", proxy_logs(directory)))
}

/// Proxy settings take effect: exposed paths and checks, access logs, TLS versions, a prepared query upstream, and an
/// escape-hatch listener, which closes if Envoy rejects it with a new intention.
fn proxy_settings(envoy: &Path, directory: &Path) -> Result<(), String> {
    const WRITTEN: &str = "hello from a listener of our own";
    let agent = DevelopmentAgent::start(&lictor(), &next_address(), directory)?;
    let api = application(GREETING).map_err(|error| error.to_string())?;
    let (exposed, sidecar, upstream, log) =
        (free_address()?, free_address()?, free_address()?, directory.join("calls.log"));
    let send = |method: &str, path: &str, text: &Value| send_ok(agent.address, method, path, &text.to_string());
    let logs = json!({"Enabled": true, "Type": "file", "Path": log, "JSONFormat": r#"{"path": "%REQ(:PATH)%"}"#});
    let defaults =
        json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}, "AccessLogs": logs});
    send("PUT", "/v1/config", &defaults)?;
    send("PUT", "/v1/config", &json!({"Kind": "mesh", "TLS": {"Incoming": {"TLSMinVersion": "TLSv1_3"}}}))?;
    send("POST", "/v1/query", &json!({"Name": "nearest", "Service": {"Service": "api"}}))?;
    let upstreams =
        json!([{"DestinationType": "prepared_query", "DestinationName": "nearest", "LocalBindPort": upstream.port()}]);
    register(agent.address, "web", 1, &json!({"Upstreams": upstreams}).to_string())?;
    let register_api = |config: Value| {
        let path = json!({"Path": "/health", "ListenerPort": exposed.port()});
        let proxy = json!({"Config": config, "Expose": {"Checks": true, "Paths": [path]}});
        let check = json!({"Name": "alias", "AliasService": "api"});
        let sidecar = json!({"Port": sidecar.port(), "Check": check, "Proxy": proxy});
        let check = json!({"HTTP": format!("http://127.0.0.1:{api}/checked"), "Interval": "1s"});
        let service = json!({"Name": "api", "Port": api, "Check": check, "Connect": {"SidecarService": sidecar}});
        send("PUT", "/v1/agent/service/register", &service)
    };
    register_api(json!({}))?;
    let proxy = |name| Proxy::start(Carrier::Envoy(envoy), agent.address, name, &sidecar_for(name), directory);
    let _proxies = (proxy("api")?, proxy("web")?);
    let is = |at, path: &str, status: u16, text: &str| {
        let is_it = |response: &std::io::Result<crate::http::Response>| {
            response.as_ref().is_ok_and(|response| response.status == status && response.text() == text)
        };
        let waited = wait_until(at, path, &format!("{status} {text}"), is_it);
        waited.map_err(|error| format!("{error}\n{}", proxy_logs(directory)))
    };
    is(upstream, "/", 200, GREETING)?;
    is(exposed, "/health", 200, GREETING)?;
    is(exposed, "/", 404, "")?;

    let typed = |kind: &str, mut fields: Value| {
        fields["@type"] = format!("type.googleapis.com/envoy.extensions.filters.{kind}").into();
        fields
    };
    let router = json!({"name": "router", "typed_config": typed("http.router.v3.Router", json!({}))});
    let route =
        json!({"match": {"prefix": "/"}, "direct_response": {"status": 200, "body": {"inline_string": WRITTEN}}});
    let hosts = json!([{"name": "all", "domains": ["*"], "routes": [route]}]);
    let manager = json!({"stat_prefix": "own", "http_filters": [router], "route_config": {"virtual_hosts": hosts}});
    let manager = typed("network.http_connection_manager.v3.HttpConnectionManager", manager);
    let address = json!({"socket_address": {"address": "0.0.0.0", "port_value": sidecar.port()}});
    let filters = json!([{"name": "requests", "typed_config": manager}]);
    let listener = json!({"name": "own", "address": address, "filter_chains": [{"filters": filters}]});
    register_api(json!({"envoy_public_listener_json": listener.to_string()}))?;
    is(upstream, "/", 200, WRITTEN)?;
    let entries = [r#"{"path":"/health"}"#, r#"{"path":"/checked"}"#];
    eventually("the requests are in the access log", LOG_LIMIT, || match std::fs::read_to_string(&log) {
        Ok(text) if entries.iter().all(|it| text.contains(it)) => Ok(()),
        _ => Err(format!("{} lacks {entries:?}", log.display())),
    })?;

    // Only Envoy knows that the prefix is required. It would retain the listener that allows `web`.
    let mut rejected = listener.clone();
    rejected["filter_chains"][0]["filters"][0]["typed_config"]["stat_prefix"] = "".into();
    register_api(json!({"envoy_public_listener_json": rejected.to_string()}))?;
    let denial = json!({"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "deny"}]});
    send("PUT", "/v1/config", &denial)?;
    wait_for_listener(sidecar, false)?;

    register_api(json!({"envoy_public_listener_json": listener.to_string()}))?;
    wait_for_listener(sidecar, true)
}

fn wait_for_listener(address: SocketAddr, is_open: bool) -> Result<(), String> {
    eventually(if is_open { "the listener opens" } else { "the listener closes" }, LOG_LIMIT, || {
        let connected = TcpStream::connect(address);
        if connected.is_ok() == is_open { Ok(()) } else { Err(format!("{connected:?}")) }
    })
}

/// Tests Envoy with the built-in proxy in both directions, then the Envoy-only features.
pub(crate) fn run(cache: &Path, directory: &Path) -> Result<String, String> {
    let (ours, envoy) = (lictor(), binary(cache)?);
    let (built_in, envoy_itself) = (Carrier::BuiltIn(&ours), Carrier::Envoy(&envoy));
    let ways = [
        ("Envoy calls Envoy", envoy_itself, envoy_itself),
        ("Envoy calls our proxy", envoy_itself, built_in),
        ("our proxy calls Envoy", built_in, envoy_itself),
    ];
    for (way, of_web, of_api) in ways {
        carry(&ours, of_web, of_api, directory).map_err(|error| format!("{way}: {error}"))?;
    }
    l7_routing(&envoy, directory).map_err(|error| format!("L7 intentions and routes: {error}"))?;
    ingress_gateway(&envoy, directory).map_err(|error| format!("an ingress gateway: {error}"))?;
    terminating_gateway(&envoy, directory).map_err(|error| format!("a terminating gateway: {error}"))?;
    proxy_settings(&envoy, directory).map_err(|error| format!("settings: {error}"))?;
    Ok(format!(
        "{}; requests authorized and routed one by one; an ingress and a terminating gateway; settings of proxies",
        ways.map(|(way, ..)| way).join("; ")
    ))
}
