//! `lictor connect envoy`: starts Envoy as a sidecar proxy or gateway. The agent configures it over xDS.
//!
//! Invariants
//! - The ACL token never appears in an argument or in a file on disk.

mod bootstrap;
mod gateway;
mod pipe;
mod tags;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::{Args, Subcommand};
use lictor_client::{ClientError, encode_path};
use lictor_types::service::KIND_CONNECT_PROXY;
use serde_json::{Value, json};

use super::proxy::{find_registered, resolved};
use crate::api::{Api, ApiFlags, authorities};
use crate::input::variable;
use crate::output::{Failure, Output};
use crate::runtime::run_here;
use bootstrap::{Prometheus, Settings, Start};
use gateway::GatewayFlags;

/// The agent's conventional gRPC port.
const USUAL_PORT: u64 = 8502;

/// How Envoy drains connections after a listener change. Until they close, a newly denied caller keeps its access.
/// These are `consul-dataplane`'s values; Envoy's default takes ten minutes.
const DRAINING: [(&str, &str); 2] = [("--drain-time-s", "30"), ("--drain-strategy", "immediate")];

/// Flags of `lictor connect envoy`.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct EnvoyFlags {
    #[command(subcommand)]
    instead: Option<Instead>,
    /// ID of the service instance to be the sidecar for. Can also be set with CONNECT_SIDECAR_FOR.
    #[arg(long, value_name = "ID")]
    sidecar_for: Option<String>,
    /// Service ID of the proxy, needed if the instance has several. Can also be set with CONNECT_PROXY_ID.
    #[arg(long, value_name = "ID")]
    proxy_id: Option<String>,
    /// Node of a proxy that is registered in the catalog instead of with an agent. Requires -proxy-id.
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Print the bootstrap configuration, including the ACL token, instead of starting Envoy.
    #[arg(long)]
    bootstrap: bool,
    /// Path to the Envoy binary. Defaults to envoy in PATH.
    #[arg(long, value_name = "FILE")]
    envoy_binary: Option<PathBuf>,
    /// Bind address of Envoy's admin API. It gives full control over Envoy, so keep it private.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:19000")]
    admin_bind: String,
    /// Access log file of Envoy's admin API.
    #[arg(long, value_name = "FILE", default_value = "/dev/null")]
    admin_access_log_path: String,
    /// The agent's gRPC address: HOST:PORT, `https://HOST:PORT` or `unix:///PATH`. Defaults to CONSUL_GRPC_ADDR, or the
    /// port that the agent reports.
    #[arg(long, value_name = "ADDRESS")]
    grpc_addr: Option<String>,
    /// CA file used to verify the agent's gRPC certificate. Defaults to CONSUL_GRPC_CACERT, or the HTTP API's CA.
    #[arg(long, value_name = "FILE")]
    grpc_ca_file: Option<PathBuf>,
    /// Directory of CA files used to verify the agent's gRPC certificate. Can also be set with CONSUL_GRPC_CAPATH.
    #[arg(long, value_name = "DIRECTORY")]
    grpc_ca_path: Option<PathBuf>,
    /// Ignore bootstrap settings from the proxy's registration and from config entries.
    #[arg(long)]
    no_central_config: bool,
    /// Bind address of a listener that serves Envoy's /ready endpoint.
    #[arg(long, value_name = "ADDRESS", requires = "envoy_ready_bind_port")]
    envoy_ready_bind_address: Option<IpAddr>,
    /// Port of the /ready listener.
    #[arg(long, value_name = "PORT", requires = "envoy_ready_bind_address")]
    envoy_ready_bind_port: Option<u16>,
    /// Omit the metric tags that Consul 1.9 deprecated.
    #[arg(long)]
    omit_deprecated_tags: bool,
    #[command(flatten)]
    gateway: GatewayFlags,
    #[command(flatten)]
    prometheus: PrometheusFlags,
    #[command(flatten)]
    others: OtherFlags,
    #[command(flatten)]
    api: ApiFlags,
    /// Additional arguments for Envoy, after --.
    #[arg(trailing_var_arg = true, value_name = "ENVOY FLAGS")]
    passed_on: Vec<OsString>,
}

/// Subcommands that do not start Envoy.
#[derive(Subcommand)]
enum Instead {
    /// Copy the bootstrap configuration from stdin to a named pipe for Envoy, then remove the pipe
    PipeBootstrap {
        /// Path of the named pipe.
        pipe: PathBuf,
    },
}

/// Settings of the Prometheus listener at the proxy's `envoy_prometheus_bind_addr`.
#[derive(Args)]
struct PrometheusFlags {
    /// Local port to forward Prometheus scrapes to, instead of serving Envoy's own metrics.
    #[arg(long, value_name = "PORT")]
    prometheus_backend_port: Option<u16>,
    /// URL path at which metrics are served.
    #[arg(long, value_name = "PATH", default_value = "/metrics")]
    prometheus_scrape_path: String,
    /// CA file used to verify Prometheus clients when metrics are served over TLS.
    #[arg(long, value_name = "FILE")]
    prometheus_ca_file: Option<PathBuf>,
    /// Directory of CA files used to verify Prometheus clients.
    #[arg(long, value_name = "DIRECTORY")]
    prometheus_ca_path: Option<PathBuf>,
    /// Certificate file for serving metrics over TLS.
    #[arg(long, value_name = "FILE", requires = "prometheus_key_file")]
    prometheus_cert_file: Option<PathBuf>,
    /// Key file for serving metrics over TLS.
    #[arg(long, value_name = "FILE", requires = "prometheus_cert_file")]
    prometheus_key_file: Option<PathBuf>,
}

/// Consul flags that are accepted and ignored.
#[derive(Args)]
struct OtherFlags {
    /// Ignored by Consul too.
    #[arg(long = "envoy-version", hide = true)]
    _envoy_version: Option<String>,
    /// Ignored: no Envoy version is rejected.
    #[arg(long = "ignore-envoy-compatibility", hide = true)]
    _ignore_envoy_compatibility: bool,
    /// Ignored: bootstrap generation logs nothing.
    #[arg(long = "enable-config-gen-logging", hide = true)]
    _enable_config_gen_logging: bool,
}

pub(super) fn run(flags: EnvoyFlags) -> Result<Output, Failure> {
    if let Some(Instead::PipeBootstrap { pipe }) = flags.instead {
        return pipe::run(pipe);
    }
    let printed = Output::json(&run_here(configuration(&flags, &variable))?, 2)?;
    if flags.bootstrap {
        return Ok(printed);
    }
    let (_open, path) =
        write_memfd(&printed.bytes).map_err(Failure::because("failed to pass the bootstrap configuration to Envoy"))?;
    let mut envoy = command(&flags, &path);
    let name = envoy.get_program().to_string_lossy().into_owned();
    // `exec` returns only on failure.
    let error = envoy.exec();
    Err(Failure::new(format!("cannot run {name}: {error}. Install Envoy, or set its path with -envoy-binary")))
}

/// Builds the bootstrap configuration from flags, environment variables and the agent.
async fn configuration(flags: &EnvoyFlags, variable: &dyn Fn(&str) -> Option<String>) -> Result<Value, Failure> {
    let api = Api::connect(&flags.api)?;
    let (proxy, datacenter) = registration(flags, &api, variable).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let config = if flags.no_central_config { &Value::Null } else { &proxy["Proxy"]["Config"] };
    let (agent, agent_authorities) = agent(flags, &api, variable).await?;
    let ready = flags.envoy_ready_bind_address.zip(flags.envoy_ready_bind_port).map(SocketAddr::from);
    let service =
        if proxy["Kind"] == KIND_CONNECT_PROXY { &proxy["Proxy"]["DestinationServiceName"] } else { &proxy["Service"] };
    let start = Start {
        id: text(&proxy["ID"]),
        node: flags.node_name.clone(),
        service: text(service),
        datacenter: text(&datacenter),
        agent,
        agent_authorities,
        token: api.client().token().map(str::to_owned),
        admin: resolved(&flags.admin_bind).await.map_err(Failure::because("-admin-bind"))?,
        admin_log: flags.admin_access_log_path.clone(),
        ready: ready.or_else(|| flags.gateway.ready()),
        prometheus: prometheus(&flags.prometheus)?,
        with_old_tags: !flags.omit_deprecated_tags,
    };
    bootstrap::bootstrap(&start, &Settings::new(config, variable))
}

/// Fetches the proxy's registration, merged with central config, and its datacenter.
async fn registration(
    flags: &EnvoyFlags,
    api: &Api,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(Value, Value), Failure> {
    const COMPLETED: (&str, &str) = ("merge-central-config", "");
    let unread = || Failure::because("Failed to fetch the proxy's registration");
    let proxy_id = flags.proxy_id.clone().or_else(|| variable("CONNECT_PROXY_ID"));
    let sidecar_for = flags.sidecar_for.clone().or_else(|| variable("CONNECT_SIDECAR_FOR"));
    let gateway = flags.gateway.kind()?;
    let Some(node) = &flags.node_name else {
        let id = match gateway {
            Some(kind) => flags.gateway.id(kind, api, proxy_id).await?,
            None if proxy_id.is_none() && sidecar_for.is_none() => {
                let text = "No proxy ID specified. One of -proxy-id, -sidecar-for, or -gateway is required";
                return Err(Failure::new(text));
            }
            None => {
                let found = find_registered(api.client(), proxy_id.as_deref(), sidecar_for.as_deref()).await?;
                found.id_text().to_owned()
            }
        };
        let path = format!("/v1/agent/service/{}", encode_path(&id));
        let mut proxy = api.get::<Value>(&path, &[COMPLETED]).await.map_err(unread())?;
        let datacenter = proxy["Datacenter"].take();
        return Ok((proxy, datacenter));
    };
    let id = proxy_id.ok_or_else(|| Failure::new("'-node-name' requires '-proxy-id'"))?;
    let path = format!("/v1/catalog/node-services/{}", encode_path(node));
    let mut found = api.get::<Value>(&path, &[COMPLETED]).await.map_err(unread())?;
    let services = found["Services"].as_array_mut().map(std::mem::take).unwrap_or_default();
    let kind = gateway.unwrap_or(KIND_CONNECT_PROXY);
    let proxy = services.into_iter().find(|it| it["ID"] == *id && it["Kind"] == kind);
    let proxy = proxy.ok_or_else(|| Failure::new(format!("No proxy is registered with the ID {id} at node {node}")))?;
    Ok((proxy, found["Node"]["Datacenter"].take()))
}

/// Returns the agent's gRPC address and, if it uses TLS, the CAs that verify it.
async fn agent(
    flags: &EnvoyFlags,
    api: &Api,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(Value, Option<String>), Failure> {
    let of = |flag: &Option<PathBuf>, name: &str| flag.clone().or_else(|| variable(name).map(PathBuf::from));
    let own = of(&flags.grpc_ca_file, "CONSUL_GRPC_CACERT").or_else(|| of(&flags.grpc_ca_path, "CONSUL_GRPC_CAPATH"));
    let roots = match &own {
        Some(own) => Some(authorities(own)?),
        None => flags.api.authorities(variable)?,
    };
    let address = match flags.grpc_addr.clone().or_else(|| variable("CONSUL_GRPC_ADDR")) {
        Some(address) => address,
        None => discover_grpc_address(api, roots.is_some()).await?,
    };
    let (scheme, target) = address.split_once("://").unwrap_or(("http", address.as_str()));
    let (target, speaks_tls) = match scheme.to_ascii_lowercase().as_str() {
        "unix" => (bootstrap::pipe(target), own.is_some()),
        scheme @ ("http" | "https") => {
            let found = resolved(target).await.map_err(Failure::because("the agent's gRPC address"))?;
            (bootstrap::socket(found), scheme == "https")
        }
        _ => {
            return Err(Failure::new(format!(
                "-grpc-addr {address:?}: expected HOST:PORT, https://HOST:PORT or unix:///PATH"
            )));
        }
    };
    if speaks_tls && roots.is_none() {
        return Err(Failure::new(format!(
            "{address} uses TLS, but no CA is configured to verify the agent: set -grpc-ca-file"
        )));
    }
    Ok((target, roots.filter(|_| speaks_tls)))
}

/// Queries the agent for its gRPC address. Prefers TLS if a CA is configured, and plaintext otherwise.
async fn discover_grpc_address(api: &Api, has_authorities: bool) -> Result<String, Failure> {
    let host = api.client().host();
    let own: Value = match api.get("/v1/agent/self", &[]).await {
        Ok(own) => own,
        // A sidecar's token may lack `agent:read`.
        Err(ClientError::Status { status: 403, .. }) => {
            eprintln!(
                "The ACL token lacks agent:read to look up the agent's gRPC port; using port {USUAL_PORT}. Set \
                 -grpc-addr to override it"
            );
            return Ok(format!("http://{host}:{USUAL_PORT}"));
        }
        Err(error) => return Err(Failure::new(format!("Error looking up the agent's gRPC port: {error}"))),
    };
    let port = |value: &Value| value.as_u64().filter(|port| *port > 0);
    let ports = &own["xDS"]["Ports"];
    // Consul reports `Ports` only since 1.14.
    match (port(&ports["TLS"]), port(&ports["Plaintext"]).or_else(|| port(&own["DebugConfig"]["GRPCPort"]))) {
        (Some(tls), plain) if has_authorities || plain.is_none() => Ok(format!("https://{host}:{tls}")),
        (_, Some(plain)) => Ok(format!("http://{host}:{plain}")),
        _ => Err(Failure::new(format!(
            "gRPC is disabled on the agent, but Envoy requires it: set its ports.grpc to {USUAL_PORT}"
        ))),
    }
}

fn prometheus(flags: &PrometheusFlags) -> Result<Prometheus, Failure> {
    let callers = flags.prometheus_ca_file.as_ref().or(flags.prometheus_ca_path.as_ref());
    let tls = match (callers, &flags.prometheus_cert_file, &flags.prometheus_key_file) {
        (None, None, None) => None,
        (Some(callers), Some(chain), Some(key)) => {
            let certificate = json!({ "certificate_chain": { "filename": chain }, "private_key": { "filename": key } });
            let trusted = json!({ "trusted_ca": { "inline_string": authorities(callers)? } });
            Some(bootstrap::tls(
                "DownstreamTlsContext",
                json!({
                    // As in Consul, a client certificate is optional.
                    "require_client_certificate": false,
                    "common_tls_context": { "tls_certificates": [certificate], "validation_context": trusted },
                }),
            ))
        }
        _ => {
            return Err(Failure::new(
                "Must provide a CA (-prometheus-ca-file or -prometheus-ca-path) as well as -prometheus-cert-file and \
                 -prometheus-key-file to enable TLS for prometheus metrics",
            ));
        }
    };
    let backend = flags.prometheus_backend_port;
    Ok(Prometheus { path: flags.prometheus_scrape_path.clone(), backend, tls })
}

#[cfg(not(target_os = "linux"))]
fn write_memfd(_: &[u8]) -> io::Result<(File, String)> {
    Err(lictor_runtime::needs_linux("starting Envoy without -bootstrap"))
}

/// Writes the configuration to a memfd that survives `exec`, and returns it with its path. It is freed on the last
/// close.
#[cfg(target_os = "linux")]
fn write_memfd(configuration: &[u8]) -> io::Result<(File, String)> {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use rustix::fs::{MemfdFlags, memfd_create};

    const NAME: &str = "envoy";
    // Some systems require `NOEXEC_SEAL`, which Linux before 6.3 rejects.
    let file = memfd_create(NAME, MemfdFlags::NOEXEC_SEAL).or_else(|_| memfd_create(NAME, MemfdFlags::empty()))?;
    let mut file = File::from(file);
    file.write_all(configuration)?;
    // The only form of file descriptor path that Envoy accepts.
    let path = format!("/dev/fd/{}", file.as_raw_fd());
    Ok((file, path))
}

/// Builds the Envoy command for the configuration at `path`.
fn command(flags: &EnvoyFlags, path: &str) -> Command {
    let mut command = Command::new(flags.envoy_binary.as_deref().unwrap_or("envoy".as_ref()));
    command.args(["--config-path", path]);
    let is_given = |name: &str| flags.passed_on.iter().any(|it| it.as_encoded_bytes().starts_with(name.as_bytes()));
    // Disable hot restart unless requested, so that several Envoys on one host share no state.
    if !is_given("--restart-epoch") {
        command.arg("--disable-hot-restart");
    }
    for (name, value) in DRAINING {
        if !is_given(name) {
            command.args([name, value]);
        }
    }
    command.args(&flags.passed_on);
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::{Parsed, parse};
    use crate::commands::connect::ConnectCommand;
    use crate::commands::fake::Fake;

    const SERVICES: &str = r#"{"web-proxy":{"Kind":"connect-proxy","ID":"web-proxy","Service":"web-sidecar-proxy",
        "Proxy":{"DestinationServiceName":"web","DestinationServiceID":"web-1"}}}"#;
    const SERVICE: &str = r#"{"Kind":"connect-proxy","ID":"web-proxy","Service":"web-sidecar-proxy","Datacenter":"dc1",
        "Proxy":{"DestinationServiceName":"web","Config":{"envoy_prometheus_bind_addr":"0.0.0.0:9102"}}}"#;
    const OWN: &str = r#"{"xDS":{"Ports":{"Plaintext":8502,"TLS":8503}}}"#;

    pub(super) fn flags(line: &str) -> EnvoyFlags {
        let line = format!("lictor connect envoy {line}");
        let Parsed::Command { command, .. } = parse(line.split(' ').map(OsString::from).collect()) else {
            panic!("{line} was rejected");
        };
        match *command {
            crate::commands::Command::Connect(ConnectCommand::Envoy(flags)) => *flags,
            _ => panic!("{line} is another command"),
        }
    }

    async fn agent_with_a_proxy() -> Fake {
        Fake::responding(&[
            ("GET /v1/agent/services", 200, SERVICES),
            ("GET /v1/agent/service/web-proxy?merge-central-config", 200, SERVICE),
            ("GET /v1/agent/self", 200, OWN),
        ])
        .await
    }

    #[tokio::test]
    async fn bootstrap_has_proxy_identity_and_agent_address() {
        let fake = agent_with_a_proxy().await;
        let given = flags(&format!("-sidecar-for web-1 -token secret -http-addr {}", fake.address()));
        let built = configuration(&given, &|_| None).await.unwrap();
        assert_eq!((&built["node"]["id"], &built["node"]["cluster"]), (&json!("web-proxy"), &json!("web")));
        let agent = &built["static_resources"]["clusters"][0];
        let address = &agent["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]["address"];
        assert_eq!(*address, bootstrap::socket("127.0.0.1:8502".parse().unwrap()));
        assert_eq!(agent["transport_socket"], Value::Null);
        let source = &built["dynamic_resources"]["ads_config"]["grpc_services"][0];
        assert_eq!(source["envoy_grpc"]["cluster_name"], agent["name"]);
        assert_eq!(source["initial_metadata"], json!([{ "key": "x-consul-token", "value": "secret" }]));
        assert_eq!(built["static_resources"]["listeners"][0]["name"], "envoy_prometheus_metrics_listener");
    }

    #[tokio::test]
    async fn catalog_only_proxy_is_found_by_node_name() {
        let listed = r#"{"Node":{"Datacenter":"dc1"},"Services":[{"ID":"web-1"},{"Kind":"connect-proxy","ID":"web-proxy",
            "Proxy":{"DestinationServiceName":"web"}}]}"#;
        let fake = Fake::responding(&[
            ("GET /v1/catalog/node-services/n1?merge-central-config", 200, listed),
            ("GET /v1/agent/self", 200, OWN),
        ])
        .await;
        let bootstrap_for = async |line: &str| {
            let given = flags(&format!("{line} -http-addr {}", fake.address()));
            configuration(&given, &|_| None).await.map(|mut built| built["node"].take())
        };
        let metadata = json!({ "namespace": "default", "partition": "default", "node_name": "n1" });
        let expected = json!({ "id": "web-proxy", "cluster": "web", "metadata": metadata });
        assert_eq!(bootstrap_for("-node-name n1 -proxy-id web-proxy").await.unwrap(), expected);
        for (line, expected_error) in [
            ("-node-name n1 -proxy-id web-1", "No proxy is registered with the ID web-1"),
            ("-node-name n1 -sidecar-for web-1", "requires '-proxy-id'"),
            ("-bootstrap", "One of -proxy-id, -sidecar-for"),
        ] {
            let message = bootstrap_for(line).await.unwrap_err().to_string();
            assert!(message.contains(expected_error), "{line}: {message}");
        }
    }

    #[tokio::test]
    async fn no_central_config_opens_no_static_listeners() {
        let fake = agent_with_a_proxy().await;
        let given = flags(&format!("-proxy-id web-proxy -no-central-config -http-addr {}", fake.address()));
        let built = configuration(&given, &|_| None).await.unwrap();
        assert_eq!(built["static_resources"]["listeners"], json!([]));
    }

    #[tokio::test]
    async fn grpc_uses_tls_when_ca_is_configured() {
        let fake = agent_with_a_proxy().await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ca.pem");
        std::fs::write(&file, "the CA").unwrap();
        let given = flags(&format!("-grpc-ca-file {}", file.display()));
        let (address, authorities) = agent(&given, &fake.api(), &|_| None).await.unwrap();
        assert_eq!(address, bootstrap::socket("127.0.0.1:8503".parse().unwrap()));
        assert_eq!(authorities.as_deref(), Some("the CA"));
        let plain = |name: &str| (name == "CONSUL_GRPC_ADDR").then(|| "10.0.0.1:9502".to_owned());
        let (address, authorities) = agent(&given, &fake.api(), &plain).await.unwrap();
        assert_eq!(address, bootstrap::socket("10.0.0.1:9502".parse().unwrap()));
        assert_eq!(authorities, None);
        let unknown = agent(&flags("-grpc-addr https://10.0.0.1:8503"), &fake.api(), &|_| None).await;
        assert!(unknown.unwrap_err().to_string().contains("-grpc-ca-file"));
        let (address, _) = agent(&flags("-grpc-addr unix:///run/grpc"), &fake.api(), &|_| None).await.unwrap();
        assert_eq!(address, bootstrap::pipe("/run/grpc"));
    }

    #[tokio::test]
    async fn grpc_address_is_discovered_from_agent() {
        for (status, own, has_authorities, expected) in [
            (200, OWN, false, "http://127.0.0.1:8502"),
            (200, OWN, true, "https://127.0.0.1:8503"),
            (200, r#"{"xDS":{"Ports":{"Plaintext":-1,"TLS":8503}}}"#, false, "https://127.0.0.1:8503"),
            (200, r#"{"DebugConfig":{"GRPCPort":9502}}"#, true, "http://127.0.0.1:9502"),
            (200, r#"{"xDS":{"Ports":{"Plaintext":-1,"TLS":-1}}}"#, true, "set its ports.grpc to 8502"),
            (403, "Permission denied", false, "http://127.0.0.1:8502"),
            (500, "No cluster leader", false, "No cluster leader"),
        ] {
            let fake = Fake::responding(&[("GET /v1/agent/self", status, own)]).await;
            let message =
                discover_grpc_address(&fake.api(), has_authorities).await.unwrap_or_else(|failure| failure.to_string());
            assert!(message.contains(expected), "{own}: {message}");
        }
    }

    #[test]
    fn bootstrap_is_inherited_by_memfd_and_absent_from_arguments() {
        let (_open, path) = write_memfd(b"{\"token\":\"secret\"}").unwrap();
        let read = Command::new("cat").arg(&path).output().unwrap();
        assert_eq!(read.stdout, b"{\"token\":\"secret\"}");
        let arguments = |line: &str| {
            let command = command(&flags(line), &path);
            command.get_args().map(|it| it.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
        };
        let draining = "--drain-time-s 30 --drain-strategy immediate";
        let given = format!("--config-path {path} --disable-hot-restart {draining} -l debug");
        assert_eq!(arguments("-token secret -- -l debug"), given);
        let given = "--restart-epoch 1 --drain-time-s 5 --drain-strategy gradual";
        assert_eq!(arguments(&format!("-- {given}")), format!("--config-path {path} {given}"));
    }

    #[test]
    fn prometheus_tls_requires_ca_certificate_and_key() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ca.pem");
        std::fs::write(&file, "the CA").unwrap();
        let ca = format!("-prometheus-ca-file {}", file.display());
        let of = |line: &str| prometheus(&flags(line).prometheus).map(|it| it.tls);
        assert_eq!(of("-bootstrap").unwrap(), None);
        assert!(of(&ca).unwrap_err().to_string().contains("-prometheus-key-file"));
        let tls = of(&format!("{ca} -prometheus-cert-file /cert -prometheus-key-file /key")).unwrap().unwrap();
        let context = &tls["typed_config"]["common_tls_context"];
        assert_eq!(context["validation_context"]["trusted_ca"]["inline_string"], "the CA");
        assert_eq!(context["tls_certificates"][0]["private_key"]["filename"], "/key");
    }
}
