//! `lictor connect envoy`: starts Envoy as the proxy of a service, or as a gateway. The agent tells it what to do, over gRPC.
//!
//! Invariants
//! - The token stands in no argument and in no file that has a name.

mod bootstrap;
mod gateway;
mod pipe;
mod tags;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use clap::{Args, Subcommand};
use lictor_client::{ClientError, encode_path};
use lictor_types::service::KIND_CONNECT_PROXY;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};

use super::proxy::{find_registered, resolved};
use crate::api::{Api, ApiFlags, authorities};
use crate::input::variable;
use crate::output::{Failure, Output};
use crate::runtime::run_here;
use bootstrap::{Prometheus, Settings, Start};
use gateway::GatewayFlags;

/// Where agents serve gRPC unless told otherwise.
const USUAL_PORT: u64 = 8502;

/// How open connections end whose listener was changed; until then who is denied by now is still let in. These are what
/// `consul-dataplane` says; Envoy's own would take ten minutes.
const DRAINING: [(&str, &str); 2] = [("--drain-time-s", "30"), ("--drain-strategy", "immediate")];

/// Whose proxy Envoy is, and what it shows of itself.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct EnvoyFlags {
    #[command(subcommand)]
    instead: Option<Instead>,
    /// Id of the instance whose sidecar this is; else CONNECT_SIDECAR_FOR.
    #[arg(long, value_name = "ID")]
    sidecar_for: Option<String>,
    /// Id of the proxy as it is registered, where an instance has several; else CONNECT_PROXY_ID.
    #[arg(long, value_name = "ID")]
    proxy_id: Option<String>,
    /// The node that the proxy is registered with, if by the catalog and no agent; with -proxy-id.
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Print the configuration, the token in it, and do not start Envoy.
    #[arg(long)]
    bootstrap: bool,
    /// Envoy, if it is not in PATH.
    #[arg(long, value_name = "FILE")]
    envoy_binary: Option<PathBuf>,
    /// Where Envoy shows and changes all of itself: nobody else should reach it.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:19000")]
    admin_bind: String,
    /// File that tells who was there.
    #[arg(long, value_name = "FILE", default_value = "/dev/null")]
    admin_access_log_path: String,
    /// Where the agent serves gRPC: https://HOST:PORT or unix:///PATH too; else CONSUL_GRPC_ADDR, else what the agent says.
    #[arg(long, value_name = "ADDRESS")]
    grpc_addr: Option<String>,
    /// File with the CA that signed the certificate shown there; else CONSUL_GRPC_CACERT, else that of the HTTP API.
    #[arg(long, value_name = "FILE")]
    grpc_ca_file: Option<PathBuf>,
    /// Directory with the CAs that may have signed it; else CONSUL_GRPC_CAPATH.
    #[arg(long, value_name = "DIRECTORY")]
    grpc_ca_path: Option<PathBuf>,
    /// Leave out what the registration and the config entries say of Envoy's start.
    #[arg(long)]
    no_central_config: bool,
    /// Address where /ready tells whether Envoy is.
    #[arg(long, value_name = "ADDRESS", requires = "envoy_ready_bind_port")]
    envoy_ready_bind_address: Option<IpAddr>,
    /// Its port.
    #[arg(long, value_name = "PORT", requires = "envoy_ready_bind_address")]
    envoy_ready_bind_port: Option<u16>,
    /// Leave out the tags of figures that Consul 1.9 gave other names.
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
    /// What Envoy is told besides, after --.
    #[arg(trailing_var_arg = true, value_name = "ENVOY FLAGS")]
    passed_on: Vec<OsString>,
}

/// What is done instead of starting Envoy.
#[derive(Subcommand)]
enum Instead {
    /// Copies the standard input into a named pipe that Envoy reads its configuration from, and removes the pipe
    PipeBootstrap {
        /// The pipe.
        pipe: PathBuf,
    },
}

/// How figures are read at `envoy_prometheus_bind_addr` of the proxy's configuration.
#[derive(Args)]
struct PrometheusFlags {
    /// Port of this machine that Prometheus is shown instead of Envoy's figures.
    #[arg(long, value_name = "PORT")]
    prometheus_backend_port: Option<u16>,
    /// Path where it reads them.
    #[arg(long, value_name = "PATH", default_value = "/metrics")]
    prometheus_scrape_path: String,
    /// File with the CA of those who read them by TLS.
    #[arg(long, value_name = "FILE")]
    prometheus_ca_file: Option<PathBuf>,
    /// Directory with their CAs.
    #[arg(long, value_name = "DIRECTORY")]
    prometheus_ca_path: Option<PathBuf>,
    /// File with the certificate that they are shown.
    #[arg(long, value_name = "FILE", requires = "prometheus_key_file")]
    prometheus_cert_file: Option<PathBuf>,
    /// File with its key.
    #[arg(long, value_name = "FILE", requires = "prometheus_cert_file")]
    prometheus_key_file: Option<PathBuf>,
}

/// Flags of Consul's that say nothing here.
#[derive(Args)]
struct OtherFlags {
    /// Without meaning in Consul too.
    #[arg(long = "envoy-version", hide = true)]
    _envoy_version: Option<String>,
    /// No release of Envoy is refused.
    #[arg(long = "ignore-envoy-compatibility", hide = true)]
    _ignore_envoy_compatibility: bool,
    /// There is nothing to tell of it.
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
    let (_open, path) = handed_over(&printed.bytes).map_err(Failure::because("cannot hand Envoy its configuration"))?;
    let mut envoy = command(&flags, &path);
    let name = envoy.get_program().to_string_lossy().into_owned();
    // Comes back only when it fails.
    let error = envoy.exec();
    Err(Failure::new(format!("cannot run {name}: {error}. Install Envoy, or say where it is with -envoy-binary")))
}

/// What Envoy starts with, as flags, variables and the agent say.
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

/// The proxy's registration as the config entries complete it, and its datacenter.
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

/// Where the agent serves gRPC, and by which CAs it is known if that is by TLS.
async fn agent(
    flags: &EnvoyFlags,
    api: &Api,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(Value, Option<String>), Failure> {
    let of = |flag: &Option<PathBuf>, name: &str| flag.clone().or_else(|| variable(name).map(PathBuf::from));
    let own = of(&flags.grpc_ca_file, "CONSUL_GRPC_CACERT").or_else(|| of(&flags.grpc_ca_path, "CONSUL_GRPC_CAPATH"));
    let known = match &own {
        Some(own) => Some(authorities(own)?),
        None => flags.api.authorities(variable)?,
    };
    let address = match flags.grpc_addr.clone().or_else(|| variable("CONSUL_GRPC_ADDR")) {
        Some(address) => address,
        None => told_address(api, known.is_some()).await?,
    };
    let (scheme, place) = address.split_once("://").unwrap_or(("http", address.as_str()));
    let (place, speaks_tls) = match scheme.to_ascii_lowercase().as_str() {
        "unix" => (bootstrap::pipe(place), own.is_some()),
        scheme @ ("http" | "https") => {
            let found = resolved(place).await.map_err(Failure::because("the agent's gRPC address"))?;
            (bootstrap::socket(found), scheme == "https")
        }
        _ => {
            return Err(Failure::new(format!(
                "-grpc-addr {address:?}: write HOST:PORT, https://HOST:PORT or unix:///PATH"
            )));
        }
    };
    if speaks_tls && known.is_none() {
        return Err(Failure::new(format!(
            "{address} speaks TLS, and nobody says by which CA the agent is known there: name it with -grpc-ca-file"
        )));
    }
    Ok((place, known.filter(|_| speaks_tls)))
}

/// Where the agent says that it serves gRPC: by TLS where its CA is known, else without where it does.
async fn told_address(api: &Api, has_authorities: bool) -> Result<String, Failure> {
    let host = api.client().host();
    let own: Value = match api.get("/v1/agent/self", &[]).await {
        Ok(own) => own,
        // The token of a sidecar need not be good for this.
        Err(ClientError::Status { status: 403, .. }) => {
            eprintln!(
                "The token may not ask the agent where it serves gRPC (agent:read): Envoy is to look at port {USUAL_PORT}; \
                 -grpc-addr names another"
            );
            return Ok(format!("http://{host}:{USUAL_PORT}"));
        }
        Err(error) => return Err(Failure::new(format!("Error looking up the agent's gRPC port: {error}"))),
    };
    let port = |told: &Value| told.as_u64().filter(|port| *port > 0);
    let ports = &own["xDS"]["Ports"];
    // Consul tells no `Ports` before 1.14.
    match (port(&ports["TLS"]), port(&ports["Plaintext"]).or_else(|| port(&own["DebugConfig"]["GRPCPort"]))) {
        (Some(tls), plain) if has_authorities || plain.is_none() => Ok(format!("https://{host}:{tls}")),
        (_, Some(plain)) => Ok(format!("http://{host}:{plain}")),
        _ => Err(Failure::new(format!(
            "The agent serves no gRPC, which Envoy needs: set its ports.grpc to {USUAL_PORT}"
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
                    // Who shows no certificate reads them too, as in Consul.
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

/// A file in memory that whoever takes our place inherits, and its path there. It is gone with the last who has it open.
fn handed_over(configuration: &[u8]) -> io::Result<(File, String)> {
    const NAME: &str = "envoy";
    // Some systems want to hear that nobody will run it; Linux before 6.3 does not understand that.
    let file = memfd_create(NAME, MemfdFlags::NOEXEC_SEAL).or_else(|_| memfd_create(NAME, MemfdFlags::empty()))?;
    let mut file = File::from(file);
    file.write_all(configuration)?;
    // The one path of open files that Envoy takes.
    let path = format!("/dev/fd/{}", file.as_raw_fd());
    Ok((file, path))
}

/// Envoy with the configuration at `path`.
fn command(flags: &EnvoyFlags, path: &str) -> Command {
    let mut command = Command::new(flags.envoy_binary.as_deref().unwrap_or("envoy".as_ref()));
    command.args(["--config-path", path]);
    let is_given = |name: &str| flags.passed_on.iter().any(|it| it.as_encoded_bytes().starts_with(name.as_bytes()));
    // Several on one machine share nothing, unless somebody restarts them hot.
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
            panic!("{line} is not taken");
        };
        match *command {
            crate::commands::Command::Connect(ConnectCommand::Envoy(flags)) => *flags,
            _ => panic!("{line} is another command"),
        }
    }

    async fn agent_with_a_proxy() -> Fake {
        Fake::answering(&[
            ("GET /v1/agent/services", 200, SERVICES),
            ("GET /v1/agent/service/web-proxy?merge-central-config", 200, SERVICE),
            ("GET /v1/agent/self", 200, OWN),
        ])
        .await
    }

    #[tokio::test]
    async fn envoy_is_told_who_it_is_and_where_the_agent_is() {
        let fake = agent_with_a_proxy().await;
        let given = flags(&format!("-sidecar-for web-1 -token secret -http-addr {}", fake.address()));
        let whole = configuration(&given, &|_| None).await.unwrap();
        assert_eq!((&whole["node"]["id"], &whole["node"]["cluster"]), (&json!("web-proxy"), &json!("web")));
        let agent = &whole["static_resources"]["clusters"][0];
        let address = &agent["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]["address"];
        assert_eq!(*address, bootstrap::socket("127.0.0.1:8502".parse().unwrap()));
        assert_eq!(agent["transport_socket"], Value::Null);
        let source = &whole["dynamic_resources"]["ads_config"]["grpc_services"][0];
        assert_eq!(source["envoy_grpc"]["cluster_name"], agent["name"]);
        assert_eq!(source["initial_metadata"], json!([{ "key": "x-consul-token", "value": "secret" }]));
        assert_eq!(whole["static_resources"]["listeners"][0]["name"], "envoy_prometheus_metrics_listener");
    }

    #[tokio::test]
    async fn a_proxy_that_no_agent_has_is_found_at_its_node() {
        let listed = r#"{"Node":{"Datacenter":"dc1"},"Services":[{"ID":"web-1"},{"Kind":"connect-proxy","ID":"web-proxy",
            "Proxy":{"DestinationServiceName":"web"}}]}"#;
        let fake = Fake::answering(&[
            ("GET /v1/catalog/node-services/n1?merge-central-config", 200, listed),
            ("GET /v1/agent/self", 200, OWN),
        ])
        .await;
        let asked = async |line: &str| {
            let given = flags(&format!("{line} -http-addr {}", fake.address()));
            configuration(&given, &|_| None).await.map(|mut whole| whole["node"].take())
        };
        let metadata = json!({ "namespace": "default", "partition": "default", "node_name": "n1" });
        let expected = json!({ "id": "web-proxy", "cluster": "web", "metadata": metadata });
        assert_eq!(asked("-node-name n1 -proxy-id web-proxy").await.unwrap(), expected);
        for (line, complaint) in [
            ("-node-name n1 -proxy-id web-1", "No proxy is registered with the ID web-1"),
            ("-node-name n1 -sidecar-for web-1", "requires '-proxy-id'"),
            ("-bootstrap", "One of -proxy-id, -sidecar-for"),
        ] {
            let told = asked(line).await.unwrap_err().to_string();
            assert!(told.contains(complaint), "{line}: {told}");
        }
    }

    #[tokio::test]
    async fn without_central_configuration_nothing_of_the_registration_is_opened() {
        let fake = agent_with_a_proxy().await;
        let given = flags(&format!("-proxy-id web-proxy -no-central-config -http-addr {}", fake.address()));
        let whole = configuration(&given, &|_| None).await.unwrap();
        assert_eq!(whole["static_resources"]["listeners"], json!([]));
    }

    #[tokio::test]
    async fn the_agent_is_asked_by_tls_where_its_authority_is_known() {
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
    async fn the_agent_says_where_it_serves_grpc() {
        for (status, own, has_authorities, expected) in [
            (200, OWN, false, "http://127.0.0.1:8502"),
            (200, OWN, true, "https://127.0.0.1:8503"),
            (200, r#"{"xDS":{"Ports":{"Plaintext":-1,"TLS":8503}}}"#, false, "https://127.0.0.1:8503"),
            (200, r#"{"DebugConfig":{"GRPCPort":9502}}"#, true, "http://127.0.0.1:9502"),
            (200, r#"{"xDS":{"Ports":{"Plaintext":-1,"TLS":-1}}}"#, true, "set its ports.grpc to 8502"),
            (403, "Permission denied", false, "http://127.0.0.1:8502"),
            (500, "No cluster leader", false, "No cluster leader"),
        ] {
            let fake = Fake::answering(&[("GET /v1/agent/self", status, own)]).await;
            let told = told_address(&fake.api(), has_authorities).await.unwrap_or_else(|failure| failure.to_string());
            assert!(told.contains(expected), "{own}: {told}");
        }
    }

    #[test]
    fn who_takes_our_place_reads_the_configuration_and_nobody_sees_it_in_the_arguments() {
        let (_open, path) = handed_over(b"{\"token\":\"secret\"}").unwrap();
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
    fn prometheus_is_served_by_tls_with_all_of_its_files_or_none() {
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
