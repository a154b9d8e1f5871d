//! `lictor sidecar`: runs the agent and mTLS proxy next to an application.

pub(super) mod pod;
mod wait;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::FutureExt;
use lictor_agent::client::ClientDeps;
use lictor_agent_core::agent::kept_node_id;
use lictor_config::{Host, derived_node_id};
use lictor_pod::restart::STATE_VERSION;
use lictor_rpc::enrollment::Proof;
use lictor_runtime::fs::RealFs;
use lictor_runtime::{Resolver, SystemClock, SystemRng};
use lictor_sidecar::{
    DEFAULT_DRAIN_LIMIT, PodSettings, ServiceSpec, Sidecar, SidecarSettings, StartError, UpstreamSpec,
};
use lictor_types::NodeName;

use super::key_value;
use crate::input::variable;
use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{SIDECAR_WORKERS, Signals, run_proxy};

/// Timeout for `drain` to connect to the sidecar in the same pod.
const DRAIN_CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Upper bound on the wait in `drain`. A pod's termination grace period normally expires much earlier.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(15 * 60);
/// Size limit of the drain response.
const DRAIN_REPLY_BYTES_MAX: u64 = 4096;
/// Time allowed after the drain for deregistering from the catalog.
const STOP_SLACK: Duration = Duration::from_secs(3);

/// The host's machine ID, as maintained by systemd.
const MACHINE_ID: &str = "/etc/machine-id";

/// Sidecar flags. On Kubernetes the injector sets them.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct SidecarFlags {
    #[command(subcommand)]
    verb: Option<SidecarVerb>,
    /// Service that the application provides, and its port. May be specified multiple times.
    #[arg(long, value_name = "NAME:PORT")]
    service: Vec<String>,
    /// Upstream service, and the local port to expose it on. May be specified multiple times.
    #[arg(long, value_name = "NAME:PORT[:DATACENTER]")]
    upstream: Vec<String>,
    /// Check a service with an HTTP GET of this path instead of a TCP connect. May be specified multiple times.
    #[arg(long, value_name = "NAME:/PATH")]
    check_http: Vec<String>,
    /// Address that the application listens on.
    #[arg(long, value_name = "ADDRESS", default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST))]
    local_address: IpAddr,
    /// Address of 127.0.0.0/8 from which the application sees mesh callers. Defaults to 127.0.0.1, which many
    /// applications trust, and in a transparent pod to the pod's own address.
    #[arg(long, value_name = "ADDRESS", value_parser = source_address)]
    source_address: Option<Ipv4Addr>,
    /// Inbound mTLS listener of the first service. Each further service uses a port two higher.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:20000")]
    inbound_address: SocketAddr,
    /// Listen address of the HTTP API, or `none` to disable.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8500", value_parser = address_or_none)]
    http_address: Where,
    /// Listen address for DNS, or `none` to disable.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8600", value_parser = address_or_none)]
    dns_address: Where,
    #[command(flatten)]
    member: MemberFlags,
}

/// The flags that a sidecar and a gateway share.
#[derive(Args)]
pub(super) struct MemberFlags {
    /// Datacenter to join.
    #[arg(long, value_name = "NAME", default_value = "dc1")]
    datacenter: String,
    /// Host and server port of a server. May be specified multiple times.
    #[arg(long, value_name = "HOST:PORT")]
    server_address: Vec<String>,
    /// File with the login credential: a ServiceAccount token or a join token.
    #[arg(long, value_name = "FILE", required = true)]
    login_token_file: Option<PathBuf>,
    /// File with the server CA certificate. Defaults to the PEM in LICTOR_CA_PEM.
    #[arg(long, value_name = "FILE")]
    pub(super) ca_file: Option<PathBuf>,
    /// Node name in the catalog. Defaults to POD.NAMESPACE, or the hostname outside Kubernetes.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Node ID in the catalog, a UUID. Defaults to the pod's UID, or outside Kubernetes to the ID in -data-dir.
    #[arg(long, value_name = "UUID", value_parser = uuid)]
    node_id: Option<String>,
    /// Directory that persists the node ID across restarts, outside Kubernetes. If omitted, the ID is derived from the
    /// node name and /etc/machine-id.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Node metadata. May be specified multiple times.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    node_meta: Vec<(String, String)>,
    /// Address to advertise. Defaults to the pod IP, or 127.0.0.1 outside Kubernetes.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<IpAddr>,
    /// Listen address for health probes and the preStop hook, or `none` to disable.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "0.0.0.0:20001", value_parser = address_or_none)]
    health_address: Where,
    /// Seconds to let open connections drain at shutdown.
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_DRAIN_LIMIT.as_secs())]
    drain_seconds: u64,
    #[command(flatten)]
    pub(super) process: ProcessFlags,
}

/// The flags for logs and threads.
#[derive(Args, Clone, Copy)]
pub(super) struct ProcessFlags {
    /// Log level.
    #[arg(long, value_enum, ignore_case = true, default_value = "info")]
    log_level: Level,
    /// Output logs in JSON format.
    #[arg(long)]
    log_json: bool,
    /// Number of threads that carry connections. The agent has one more.
    #[arg(long, value_name = "COUNT", default_value_t = SIDECAR_WORKERS)]
    worker_threads: usize,
}

/// Commands for a running sidecar.
#[derive(Subcommand)]
enum SidecarVerb {
    /// Drain this pod's sidecar and wait for it to finish (used as the preStop hook)
    Drain(DrainFlags),
    /// Wait until this pod's sidecar has started (used as the postStart hook)
    Wait(wait::WaitFlags),
    /// Check that this release can resume from a sidecar's saved state (used by kubectl lictor upgrade-sidecars)
    CanResume(CanResumeFlags),
}

/// Flags of `lictor sidecar can-resume`.
#[derive(Args)]
struct CanResumeFlags {
    /// Format version of the saved state.
    #[arg(long, value_name = "NUMBER")]
    state_version: u32,
}

/// Flags of `lictor sidecar drain`.
#[derive(Args)]
struct DrainFlags {
    /// Address of the sidecar's health listener.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:20001")]
    health_address: SocketAddr,
}

/// Parses the value of `-source-address`.
pub(super) fn source_address(text: &str) -> Result<Ipv4Addr, String> {
    let address = text.parse().ok().filter(Ipv4Addr::is_loopback);
    address.ok_or_else(|| "expected an address of 127.0.0.0/8, for example 127.0.0.6".into())
}

/// A listen address, or `None` if disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Where(Option<SocketAddr>);

fn address_or_none(text: &str) -> Result<Where, String> {
    if text == "none" {
        return Ok(Where(None));
    }
    text.parse().map(|address| Where(Some(address))).map_err(|_| "expected ADDRESS:PORT, or none".into())
}

fn uuid(text: &str) -> Result<String, String> {
    let is_uuid = text.len() == 36 && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    is_uuid
        .then(|| text.to_ascii_lowercase())
        .ok_or_else(|| "expected a UUID, for example 40e4a748-2192-161a-0510-9bf59fe950b5".into())
}

/// Returns a node ID that is stable across restarts, because the catalog binds each node name to one ID.
fn node_id(
    given: Option<String>,
    data_dir: Option<&Path>,
    datacenter: &str,
    node: &NodeName,
    is_pod: bool,
) -> Result<Option<String>, Failure> {
    if given.is_some() || is_pod {
        return Ok(given);
    }
    if let Some(directory) = data_dir {
        let persisted = kept_node_id(directory, &RealFs, &SystemRng);
        return persisted.map(Some).map_err(Failure::because(format!("-data-dir {}", directory.display())));
    }
    // Containers often have no machine ID. The ID is then random, and the name is free again once this node is marked
    // failed.
    let machine = std::fs::read_to_string(MACHINE_ID).unwrap_or_default();
    let machine = machine.trim();
    Ok((!machine.is_empty()).then(|| derived_node_id(machine, datacenter, node)))
}

/// Requests a drain and waits for it. The sidecar enforces the drain timeout; the read timeout is only a backstop.
fn drain(flags: &DrainFlags) -> Result<Output, Failure> {
    let address = flags.health_address;
    let failed = || Failure::because(format!("failed to drain the sidecar at {address}"));
    let mut stream = TcpStream::connect_timeout(&address, DRAIN_CONNECT_LIMIT).map_err(failed())?;
    stream.set_read_timeout(Some(DRAIN_WAIT_MAX)).map_err(failed())?;
    let request = format!("POST /drain HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).map_err(failed())?;
    let mut reply = String::new();
    stream.take(DRAIN_REPLY_BYTES_MAX).read_to_string(&mut reply).map_err(failed())?;

    let last_line = reply.lines().last().unwrap_or("empty response");
    if reply.starts_with("HTTP/1.1 200 ") {
        return Ok(Output::line(last_line));
    }
    Err(Failure::new(format!("failed to drain the sidecar at {address}: {last_line}")))
}

fn can_resume(CanResumeFlags { state_version }: &CanResumeFlags) -> Result<Output, Failure> {
    if *state_version == STATE_VERSION {
        return Ok(Output::line(format!("this release reads state of version {state_version}")));
    }
    Err(Failure::new(format!(
        "this release reads state of version {STATE_VERSION}, not {state_version}: replace the pod"
    )))
}

pub(super) fn run(flags: SidecarFlags) -> Result<Output, Failure> {
    match &flags.verb {
        Some(SidecarVerb::Drain(flags)) => return drain(flags),
        Some(SidecarVerb::Wait(flags)) => return wait::run(flags),
        Some(SidecarVerb::CanResume(flags)) => return can_resume(flags),
        None => {}
    }
    let (process, source) = (flags.member.process, flags.source_address);
    let ca_file = flags.member.ca_file.clone();
    let settings = settings(flags, &variable, &Host::of_this_machine())?;
    let mut pod = pod::settings(&variable)?;
    pod.ca_file = ca_file;
    pod.config.source_address = source.or(pod.config.source_address);
    pod::add_link_local_address(&mut pod);
    pod::verify_redirection(&pod)?;
    process.run("sidecar", settings, pod, async |settings, pod, deps| Sidecar::start_in_pod(settings, pod, deps).await)
}

impl ProcessFlags {
    /// Runs the sidecar or gateway that `start` starts, until a signal or a fatal error.
    pub(super) fn run(
        self,
        what: &str,
        settings: SidecarSettings,
        mut pod: PodSettings,
        start: impl AsyncFnOnce(SidecarSettings, PodSettings, ClientDeps) -> Result<Sidecar, StartError>,
    ) -> Result<Output, Failure> {
        logging::begin(self.log_level, self.log_json)?;
        run_proxy(self.worker_threads, |workers| {
            pod.workers = workers;
            serve(what, settings, pod, start)
        })
    }
}

async fn serve(
    what: &str,
    settings: SidecarSettings,
    pod: PodSettings,
    start: impl AsyncFnOnce(SidecarSettings, PodSettings, ClientDeps) -> Result<Sidecar, StartError>,
) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    let stop_limit = settings.drain_limit + STOP_SLACK;
    let resolver = Resolver::from_system().preferring(&pod.config.name_servers);
    let deps = ClientDeps { clock: Arc::new(SystemClock), rng: Arc::new(SystemRng), resolver };
    let is_in_kubernetes = pod.config.readiness.is_some();
    let sidecar = start(settings, pod, deps).await.map_err(|error| Failure::of(&error))?;
    let result = tokio::select! {
        stop = signals.stop() => {
            tracing::info!(signal = stop.name(), "shutting down {what}");
            // Only after a failure does the kubelet keep the end of the log, which has the cause of a stuck start.
            if is_in_kubernetes && sidecar.started().now_or_never().is_none() {
                Err(Failure::new(format!("the {what} was stopped before it had started")))
            } else {
                Ok(Output::default())
            }
        }
        trouble = sidecar.broken() => Err(Failure::new(trouble)),
    };
    tokio::select! {
        () = sidecar.stop(stop_limit) => {}
        _ = signals.stop() => tracing::warn!("received a second signal; exiting immediately"),
    }
    result
}

fn settings(
    flags: SidecarFlags,
    variable: &dyn Fn(&str) -> Option<String>,
    host: &Host,
) -> Result<SidecarSettings, Failure> {
    let wrong =
        |flag: &'static str| move |error: lictor_sidecar::SettingsError| Failure::new(format!("{flag}: {error}"));
    let mut services = flags
        .service
        .iter()
        .enumerate()
        .map(|(position, text)| ServiceSpec::parse(text, position, flags.inbound_address).map_err(wrong("-service")))
        .collect::<Result<Vec<_>, _>>()?;
    for text in &flags.check_http {
        ServiceSpec::set_http_check(&mut services, text).map_err(wrong("-check-http"))?;
    }
    let upstreams = flags
        .upstream
        .iter()
        .map(|text| UpstreamSpec::parse(text).map_err(wrong("-upstream")))
        .collect::<Result<Vec<_>, _>>()?;
    let member = flags.member.settings(variable, host)?;
    for service in &mut services {
        service.inbound_address = in_family_of(member.address, service.inbound_address);
    }
    let (local_address, http_address, dns_address) = (flags.local_address, flags.http_address.0, flags.dns_address.0);
    Ok(SidecarSettings { services, upstreams, local_address, http_address, dns_address, ..member })
}

impl MemberFlags {
    /// The settings of a member without services, upstreams, HTTP API and DNS.
    pub(super) fn settings(
        self,
        variable: &dyn Fn(&str) -> Option<String>,
        host: &Host,
    ) -> Result<SidecarSettings, Failure> {
        let ca_pem = match &self.ca_file {
            Some(path) => read_ca(path)?,
            None => variable("LICTOR_CA_PEM").unwrap_or_default(),
        };
        let node = self.node.unwrap_or_else(|| match (variable("POD_NAME"), variable("POD_NAMESPACE")) {
            (Some(pod), Some(namespace)) => format!("{pod}.{namespace}"),
            _ => host.name.clone(),
        });
        let node = NodeName::try_from(node).map_err(Failure::because("-node"))?;
        let address = match (self.advertise, variable("POD_IP")) {
            (Some(address), _) => address,
            (None, Some(text)) => {
                text.parse().map_err(|_| Failure::new(format!("POD_IP is {text:?}, which is not an IP address")))?
            }
            (None, None) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        };
        let zone = variable("POD_ZONE").filter(|zone| !zone.is_empty());
        let of_pod = [("k8s-node", variable("NODE_NAME")), ("pod-uid", variable("POD_UID")), ("zone", zone)];
        let mut node_meta: BTreeMap<String, String> =
            of_pod.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
        node_meta.extend(self.node_meta);
        let login_token_file = self.login_token_file.ok_or_else(|| Failure::new("-login-token-file is missing"))?;
        let is_pod = node_meta.contains_key("pod-uid");
        Ok(SidecarSettings {
            node_id: node_id(self.node_id, self.data_dir.as_deref(), &self.datacenter, &node, is_pod)?,
            node,
            node_meta,
            address,
            datacenter: self.datacenter,
            server_addresses: self.server_address,
            ca_pem,
            login_token: Proof::File(login_token_file),
            services: Vec::new(),
            upstreams: Vec::new(),
            local_address: Ipv4Addr::LOCALHOST.into(),
            health_address: self.health_address.0.map(|health| in_family_of(address, health)),
            http_address: None,
            dns_address: None,
            drain_limit: shutdown_timeout(self.drain_seconds),
        })
    }
}

/// Caps `seconds` at 136 years. A deadline much further away overflows the clock.
pub(super) fn shutdown_timeout(seconds: u64) -> Duration {
    Duration::from_secs(seconds.min(u32::MAX.into()))
}

/// Widens `0.0.0.0` to `::`, which accepts both families, if the advertised address is IPv6.
fn in_family_of(advertised: IpAddr, listener: SocketAddr) -> SocketAddr {
    let is_widened = advertised.is_ipv6() && listener.ip().is_unspecified();
    if is_widened { SocketAddr::from((Ipv6Addr::UNSPECIFIED, listener.port())) } else { listener }
}

fn read_ca(path: &Path) -> Result<String, Failure> {
    lictor_runtime::text::read(path).map_err(Failure::because(format!("-ca-file {}", path.display())))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: SidecarFlags,
    }

    fn read(line: &[&str], variables: &[(&str, &str)]) -> Result<SidecarSettings, Failure> {
        let line = [&["sidecar", "--login-token-file=/lictor/identity/token"], line].concat();
        let flags = Line::try_parse_from(line).map_err(|error| Failure::new(error.to_string()))?.flags;
        let host = Host { name: "here".into(), ..Host::default() };
        settings(
            flags,
            &|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()),
            &host,
        )
    }

    const SERVER: &str = "--server-address=lictor-server.lictor.svc.cluster.local:8300";

    #[test]
    fn injector_flags_and_pod_environment_yield_valid_settings() {
        let settings = read(
            &[
                "--datacenter=dc1",
                SERVER,
                "--service=web:8080",
                "--service=admin:9000",
                "--upstream=api:9090",
                "--check-http=web:/healthz",
            ],
            &[
                ("LICTOR_CA_PEM", "pem"),
                ("POD_NAME", "web-1"),
                ("POD_NAMESPACE", "apps"),
                ("POD_IP", "10.1.1.1"),
                ("POD_UID", "u"),
                ("NODE_NAME", "n"),
            ],
        )
        .unwrap();
        assert_eq!(settings.validate(), Ok(()));
        assert_eq!(settings.node.as_str(), "web-1.apps");
        assert_eq!(settings.address, IpAddr::from([10, 1, 1, 1]));
        assert_eq!(settings.node_meta.get("pod-uid").map(String::as_str), Some("u"));
        assert_eq!(settings.node_meta.get("k8s-node").map(String::as_str), Some("n"));
        let inbound: Vec<_> = settings.services.iter().map(|service| service.inbound_address.port()).collect();
        assert_eq!(inbound, [20000, 20002]);
        assert_eq!(settings.health_address, "0.0.0.0:20001".parse().ok());
        assert_eq!(settings.http_address, "127.0.0.1:8500".parse().ok());
    }

    #[test]
    fn longest_drain_has_a_deadline() {
        let settings = read(&[SERVER, &format!("--drain-seconds={}", u64::MAX)], &[]).unwrap();

        assert!(settings.drain_limit >= Duration::from_secs(u32::MAX.into()));
        assert!(std::time::Instant::now().checked_add(settings.drain_limit + STOP_SLACK).is_some());
    }

    #[test]
    fn ipv6_pod_listens_on_ipv6() {
        let settings = read(&[SERVER, "--service=web:8080"], &[("POD_IP", "fd00::7")]).unwrap();
        assert_eq!(settings.services[0].inbound_address.to_string(), "[::]:20000");
        assert_eq!(settings.health_address, "[::]:20001".parse().ok());
        assert_eq!(settings.http_address, "127.0.0.1:8500".parse().ok());
    }

    #[test]
    fn drain_needs_no_other_flags_and_reports_response_status() {
        let flags = Line::try_parse_from(["sidecar", "drain"]).unwrap_or_else(|error| panic!("{error}")).flags;
        assert!(
            matches!(flags.verb, Some(SidecarVerb::Drain(DrainFlags { health_address })) if health_address.port() == 20001)
        );
        assert!(Line::try_parse_from(["sidecar"]).is_err(), "a sidecar requires a login credential");
        for (reply, good) in [("HTTP/1.1 200 OK\r\n\r\ndrained\n", true), ("HTTP/1.1 403 Forbidden\r\n\r\nno\n", false)]
        {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let health_address = listener.local_addr().unwrap();
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut head = [0; 1024];
                let read = stream.read(&mut head).unwrap();
                assert!(head[..read].starts_with(b"POST /drain "));
                stream.write_all(reply.as_bytes()).unwrap();
            });
            assert_eq!(drain(&DrainFlags { health_address }).is_ok(), good);
            server.join().unwrap();
        }
    }

    #[test]
    fn node_defaults_to_hostname_and_listeners_can_be_disabled() {
        let settings = read(&[SERVER, "--http-address=none", "--dns-address=none"], &[]).unwrap();
        assert_eq!((settings.node.as_str(), settings.address), ("here", IpAddr::from([127, 0, 0, 1])));
        assert_eq!((settings.http_address, settings.dns_address), (None, None));
    }

    #[test]
    fn invalid_flag_is_named_in_error() {
        for (flag, expected_error) in [
            ("--service=web", "-service: "),
            ("--upstream=:1", "-upstream: "),
            ("--check-http=web:/", "-check-http: "),
            ("--ca-file=/nowhere/ca.pem", "-ca-file /nowhere/ca.pem"),
            ("--source-address=10.0.0.1", "127.0.0.0/8"),
            ("--http-address=8500", "ADDRESS:PORT, or none"),
        ] {
            let error = read(&[flag], &[]).unwrap_err().to_string();
            assert!(error.contains(expected_error), "{flag}: {error}");
        }
        let error = read(&[], &[("POD_IP", "pod")]).unwrap_err().to_string();
        assert!(error.contains("POD_IP"), "{error}");
    }
}
