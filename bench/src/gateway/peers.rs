//! Envoy and HAProxy with static configurations that do what the gateway's rows say.
//!
//! Both look a hostname up in an index, as the gateway does. HAProxy neither normalizes paths nor adds a request id.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::client::hostname;
use super::{PORT, Proxy, Setup};
use crate::agents::{Process, address};

/// Starts Envoy on the loopback address `number`.
pub(super) fn envoy<'a>(binary: &Path, directory: &Path, number: u32, setup: Setup<'a>) -> anyhow::Result<Proxy<'a>> {
    const TYPE: &str = "type.googleapis.com/envoy.extensions";
    let (name, host, leaf) = (format!("envoy-{number}"), address(number), setup.pki.issue()?);
    let socket = |host: &str, port: u16| json!({"socket_address": {"address": host, "port_value": port}});
    let virtual_host = |route| {
        let action = json!({"cluster": format!("b{}", route % setup.backends), "timeout": "0s"});
        json!({"name": format!("r{route}"), "domains": [hostname(route)],
            "routes": [{"match": {"path_separated_prefix": "/bytes"}, "route": action}]})
    };
    let endpoint =
        json!({"endpoint": {"address": socket(&setup.application.ip().to_string(), setup.application.port())}});
    let cluster = |backend| {
        let name = format!("b{backend}");
        json!({"name": name, "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [endpoint]}]}})
    };
    let http = json!({
        "@type": format!("{TYPE}.filters.network.http_connection_manager.v3.HttpConnectionManager"),
        "stat_prefix": "edge", "use_remote_address": true, "normalize_path": true,
        "route_config": {"virtual_hosts": Value::from_iter((0..setup.routes).map(virtual_host))},
        "http_filters": [{"name": "router", "typed_config": {"@type": format!("{TYPE}.filters.http.router.v3.Router")}}],
    });
    let tls = json!({
        "@type": format!("{TYPE}.transport_sockets.tls.v3.DownstreamTlsContext"),
        "common_tls_context": {"tls_certificates": [
            {"certificate_chain": {"inline_string": leaf.chain}, "private_key": {"inline_string": leaf.key}},
        ]},
    });
    let chain = json!({"filters": [{"name": "http", "typed_config": http}],
        "transport_socket": {"name": "tls", "typed_config": tls}});
    let config = json!({"static_resources": {
        "listeners": [{"address": socket(&host, PORT), "filter_chains": [chain]}],
        "clusters": Value::from_iter((0..setup.backends).map(cluster)),
    }});
    let path = directory.join(format!("{name}.json"));
    std::fs::write(&path, config.to_string())?;
    let mut command = Command::new(binary);
    command.arg("-c").arg(path).args(["--disable-hot-restart", "--concurrency", &setup.workers.to_string()]);
    Proxy::ready(Process::of(&mut command, directory, &name, &host)?, setup)
}

/// Starts HAProxy on the loopback address `number`.
pub(super) fn haproxy<'a>(binary: &Path, directory: &Path, number: u32, setup: Setup<'a>) -> anyhow::Result<Proxy<'a>> {
    let (name, host, leaf) = (format!("haproxy-{number}"), address(number), setup.pki.issue()?);
    let [certificate, map, path] = ["pem", "map", "cfg"].map(|it| directory.join(format!("{name}.{it}")));
    std::fs::write(&certificate, leaf.chain + &leaf.key)?;
    let routes = (0..setup.routes).map(|route| format!("{} b{}\n", hostname(route), route % setup.backends));
    std::fs::write(&map, routes.collect::<String>())?;
    let frontend = format!(
        "global\n  nbthread {}\n  maxconn 2000\n\
         defaults\n  mode http\n  http-reuse always\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n\
         frontend edge\n  bind {host}:{PORT} ssl crt {}\n  \
         http-request set-header x-forwarded-for %[src]\n  http-request set-header x-forwarded-proto https\n  \
         use_backend %[req.hdr(host),lower,map_str({})] if {{ path_beg /bytes/ }}\n",
        setup.workers,
        certificate.display(),
        map.display(),
    );
    let backends = (0..setup.backends).map(|it| format!("backend b{it}\n  server application {}\n", setup.application));
    std::fs::write(&path, frontend + &backends.collect::<String>())?;
    Proxy::ready(Process::of(Command::new(binary).arg("-f").arg(path), directory, &name, &host)?, setup)
}
