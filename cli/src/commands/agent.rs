//! `lictor agent`: runs a client or server agent until it receives a signal.

mod extra_flags;
mod pid_file;
pub(super) mod start_command;
mod systemd;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use clap::Args;
use lictor_agent::listeners::Listeners;
use lictor_agent_core::agent::{Agent, AgentIdentity, CONSUL_VERSION, LICTOR_VERSION};
use lictor_agent_core::control::{ControlRequest, Done};
use lictor_agent_core::kubernetes::Pods;
use lictor_agent_core::reload;
use lictor_agent_core::tls_reload::{Followed, LOOK_INTERVAL, stamps};
use lictor_config::{Config, Environment, Extensions, Flags, Host};
use lictor_runtime::metrics::Gauge;
use lictor_runtime::{Resolver, SystemClock, SystemRng};
use lictor_server::boot::{self, RunningAgent, ServerDeps};
use lictor_types::ApiError;

use super::watch::agent::Watches;
use crate::arguments::go_bool;
use crate::logging::{self, Level, LevelHandle};
use crate::output::{Failure, Output};
use crate::runtime::{AGENT_BLOCKING_THREADS, ControlSignal, Signals, Stop, run_on_watched_threads};
use extra_flags::ExtraFlags;
use pid_file::PidFile;

/// Timeout for shutdown: transferring leadership, finishing requests and closing the Raft log.
const STOP_LIMIT: Duration = Duration::from_secs(10);
/// Timeout for a graceful leave, excluding the time that a server keeps serving afterwards.
const LEAVE_LIMIT: Duration = Duration::from_secs(10);
/// The reported build date. It is fixed because builds are reproducible.
const BUILD_MOMENT: &str = "1970-01-01 00:00:01 +0000 UTC";
/// Width of the banner's label column.
const BANNER_WIDTH: usize = 18;

/// Agent flags: Consul's, plus a few Lictor extensions.
#[derive(Args, Default)]
pub(crate) struct AgentFlags {
    /// Configuration file or directory, in HCL or JSON. May be specified multiple times. Later files take precedence.
    #[arg(long, visible_alias = "config-dir", value_name = "PATH")]
    config_file: Vec<PathBuf>,
    /// Parse all configuration files as `hcl` or `json`, regardless of extension.
    #[arg(long, value_name = "FORMAT")]
    config_format: Option<String>,
    /// HCL configuration fragment, applied after the files. May be specified multiple times.
    #[arg(long, value_name = "HCL")]
    hcl: Vec<String>,
    /// Run in development mode: a single in-memory server on loopback.
    #[arg(long)]
    dev: bool,
    /// Run in server mode.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    server: Option<bool>,
    /// Bootstrap a cluster with this server alone.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    bootstrap: Option<bool>,
    /// Number of servers to wait for before bootstrapping the cluster.
    #[arg(long, value_name = "COUNT")]
    bootstrap_expect: Option<u32>,
    /// Datacenter of the agent.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    /// Name of this node. Defaults to the hostname.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// ID of this node, a UUID. Defaults to one that is generated and persisted in the data directory.
    #[arg(long, value_name = "UUID")]
    node_id: Option<String>,
    /// Node metadata. May be specified multiple times.
    #[arg(long, value_name = "KEY:VALUE")]
    node_meta: Vec<String>,
    /// Directory for persistent agent state.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<String>,
    /// Bind address for cluster traffic: server RPC and gossip.
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// Bind address for client interfaces: HTTP, HTTPS, DNS and gRPC.
    #[arg(long, value_name = "ADDRESS")]
    client: Option<String>,
    /// Address to advertise to other nodes.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<String>,
    /// Address to advertise on the WAN gossip pool.
    #[arg(long, value_name = "ADDRESS")]
    advertise_wan: Option<String>,
    /// Host and port at which other servers reach this server (Lictor extension).
    #[arg(long, value_name = "HOST:PORT")]
    advertise_server_address: Option<String>,
    /// HTTP API port, or -1 to disable.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    http_port: Option<i64>,
    /// HTTPS API port, or -1 to disable.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    https_port: Option<i64>,
    /// DNS port, or -1 to disable.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    dns_port: Option<i64>,
    /// Plaintext gRPC port, or -1 to disable. Serves xDS for Envoy, the dataplane APIs and DNS.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    grpc_port: Option<i64>,
    /// gRPC port with TLS, or -1 to disable. Serves the same APIs as -grpc-port.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    grpc_tls_port: Option<i64>,
    /// Server port for Raft, RPC and login.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    server_port: Option<i64>,
    /// Serf LAN gossip port, or -1 to disable gossip.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    serf_lan_port: Option<i64>,
    /// Serf WAN gossip port of a server, or -1 to disable.
    #[arg(long, value_name = "PORT", allow_negative_numbers = true, value_parser = port)]
    serf_wan_port: Option<i64>,
    /// Address of an agent to join at startup, with retries. May be specified multiple times.
    #[arg(long, visible_alias = "join", value_name = "HOST")]
    retry_join: Vec<String>,
    /// Address of a server in another datacenter to join over the WAN, with retries. May be specified multiple times.
    #[arg(long, visible_alias = "join-wan", value_name = "HOST")]
    retry_join_wan: Vec<String>,
    /// Bind address for Serf LAN gossip. Defaults to -bind.
    #[arg(long, value_name = "ADDRESS")]
    serf_lan_bind: Option<String>,
    /// Bind address for Serf WAN gossip. Defaults to -bind.
    #[arg(long, value_name = "ADDRESS")]
    serf_wan_bind: Option<String>,
    /// Time to wait between join attempts.
    #[arg(long, value_name = "DURATION")]
    retry_interval: Option<String>,
    /// Maximum number of join attempts, or 0 to retry indefinitely.
    #[arg(long, value_name = "COUNT")]
    retry_max: Option<u32>,
    /// Host and server port of a server (Lictor extension). May be specified multiple times.
    #[arg(long, value_name = "HOST:PORT")]
    server_address: Vec<String>,
    /// Base64 gossip encryption key, or "off". Visible in the process list, so prefer a configuration file.
    #[arg(long, value_name = "KEY")]
    encrypt: Option<String>,
    /// Domain of the DNS interface.
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
    /// Alternate domain of the DNS interface.
    #[arg(long, value_name = "NAME")]
    alt_domain: Option<String>,
    /// Upstream DNS server for names outside the domain. May be specified multiple times.
    #[arg(long, value_name = "ADDRESS")]
    recursor: Vec<String>,
    /// Log level: trace, debug, info, warn or error.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Output logs in JSON format.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    log_json: Option<bool>,
    /// Enable the built-in web UI.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    ui: Option<bool>,
    /// Enable script checks from configuration files and the HTTP API.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    enable_script_checks: Option<bool>,
    /// Enable script checks from configuration files only.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    enable_local_script_checks: Option<bool>,
    /// Generate a random node ID. Set to false to derive a new client's ID from the host.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    disable_host_node_id: Option<bool>,
    /// Do not persist gossip keyring changes in the data directory.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    disable_keyring_file: Option<bool>,
    /// Ignore a previous leave and rejoin the last known members at startup.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    rejoin: Option<bool>,
    /// File to write the agent's PID to.
    #[arg(long, value_name = "FILE")]
    pid_file: Option<String>,
    /// File with the login credential for a client's first certificate, such as a join token (Lictor extension).
    #[arg(long, value_name = "FILE")]
    login_token_file: Option<String>,
    /// Number of worker threads (Lictor extension). Defaults to the number of cores.
    #[arg(long, value_name = "COUNT")]
    worker_threads: Option<usize>,
    #[command(flatten)]
    extra: ExtraFlags,
}

impl AgentFlags {
    /// Converts to the configuration loader's flags.
    fn into_flags(self) -> Flags {
        let mut fragments = self.hcl;
        let switches = [
            ("disable_host_node_id", self.disable_host_node_id),
            ("disable_keyring_file", self.disable_keyring_file),
            ("rejoin_after_leave", self.rejoin),
        ];
        fragments.extend(switches.iter().filter_map(|(key, value)| Some(format!("{key} = {}", (*value)?))));
        let texts = [
            ("advertise_addr_wan", self.advertise_wan),
            ("serf_lan", self.serf_lan_bind),
            ("serf_wan", self.serf_wan_bind),
        ];
        fragments.extend(texts.into_iter().filter_map(|(key, value)| Some(format!("{key} = {:?}", value?))));
        fragments.extend(self.retry_join_wan.iter().map(|entry| format!("retry_join_wan = [{entry:?}]")));
        Flags {
            config_paths: self.config_file,
            config_format: self.config_format,
            fragments,
            dev: self.dev,
            server: self.server,
            bootstrap: self.bootstrap,
            bootstrap_expect: self.bootstrap_expect,
            datacenter: self.datacenter,
            node: self.node,
            node_id: self.node_id,
            node_meta: self.node_meta,
            data_dir: self.data_dir,
            bind: self.bind,
            client: self.client,
            advertise: self.advertise,
            advertise_server_address: self.advertise_server_address,
            http_port: self.http_port,
            https_port: self.https_port,
            dns_port: self.dns_port,
            grpc_port: self.grpc_port,
            grpc_tls_port: self.grpc_tls_port,
            server_port: self.server_port,
            serf_lan_port: self.serf_lan_port,
            serf_wan_port: self.serf_wan_port,
            retry_join: self.retry_join,
            retry_interval: self.retry_interval,
            retry_max: self.retry_max,
            server_addresses: self.server_address,
            encrypt: self.encrypt,
            domain: self.domain,
            alt_domain: self.alt_domain,
            recursors: self.recursor,
            log_level: self.log_level,
            log_json: self.log_json,
            ui: self.ui,
            enable_script_checks: self.enable_script_checks,
            enable_local_script_checks: self.enable_local_script_checks,
            pid_file: self.pid_file,
            login_token_file: self.login_token_file,
            environment: Environment::default(),
            more: self.extra.into_keys(),
        }
    }
}

/// Parses a port, where -1 means disabled.
fn port(text: &str) -> Result<i64, String> {
    let port = text.parse().ok().filter(|port| (-1..=i64::from(u16::MAX)).contains(port));
    port.ok_or_else(|| "expected a port from 1 to 65535, or -1 to disable".into())
}

/// Returns the `-insecure` flag, or else the value of `LICTOR_INSECURE`.
pub(super) fn insecure(flag: Option<bool>) -> Result<Option<bool>, Failure> {
    let variable = crate::input::variable("LICTOR_INSECURE").filter(|_| flag.is_none());
    Ok(flag.or(variable.as_deref().map(go_bool).transpose().map_err(Failure::because("LICTOR_INSECURE"))?))
}

pub(super) fn run(mut flags: AgentFlags) -> Result<Output, Failure> {
    flags.extra.insecure = insecure(flags.extra.insecure)?;
    let workers = flags.worker_threads;
    let environment = Environment::read(|name| std::env::var(name).ok(), std::path::Path::is_dir);
    let flags = Flags { environment, ..flags.into_flags() };
    let (config, extensions) = Config::load_extended(&flags, &Host::of_this_machine())
        .map_err(|errors| Failure::new(start_command::fill_in_own(&errors)))?;
    let log = logging::begin_with_sinks(&config.log)?;
    println!("==> Starting Consul agent...");
    let pid_file = config.pid_file.clone().map(PidFile::write).transpose()?;
    let reloader = Reloader { flags, level: log.level_handle.clone() };
    let restarts = AtomicBool::new(false);
    let service = |stalled| serve(config, extensions, reloader, stalled, &restarts);
    let result = run_on_watched_threads(workers, AGENT_BLOCKING_THREADS, service);
    drop(pid_file);
    if restarts.into_inner() {
        drop(log);
        return Err(restart());
    }
    result
}

/// Replaces this process with a new agent that has the same PID and arguments. Returns only if that fails.
fn restart() -> Failure {
    let exec = |binary| std::process::Command::new(binary).args(std::env::args_os().skip(1)).exec();
    let error = std::env::current_exe().map_or_else(|error| error, exec);
    Failure::new(format!("failed to restart the agent: {error}; start it again to rejoin as a new server"))
}

/// Starts an agent with the system clock, RNG and resolver.
async fn start(config: Config) -> Result<RunningAgent, Failure> {
    let deps = ServerDeps {
        clock: Arc::new(SystemClock),
        rng: Arc::new(SystemRng),
        resolver: Resolver::from_system().with_provider(Arc::new(Pods::new())),
        state_base: boot::state_base(),
    };
    boot::run_agent(config, deps).await.map_err(|error| Failure::of(&error))
}

async fn serve(
    config: Config,
    extensions: Extensions,
    reloader: Reloader,
    stalled: Arc<AtomicUsize>,
    restarts: &AtomicBool,
) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    // Record file stamps before the slow startup, so that an edit during startup triggers a reload.
    let files = Followed::new(|| stamps(&reloader.flags.files()));
    let shown = config.clone();
    let running = tokio::select! {
        started = start(config) => started?,
        _ = signals.stop() => return Ok(Output::default()),
    };
    running.set_extensions(extensions);
    running.agent.figures.metrics.collect(move |gauges| {
        gauges.push(Gauge { name: "runtime.stalled_threads", value: stalled.load(Ordering::Relaxed) as f64 });
    });
    println!("{}", banner(&shown, &running.agent.identity, &running.doors).join("\n"));
    // Scripts and test harnesses wait for this exact message.
    tracing::info!("Consul agent running!");
    let pools = Arc::clone(&running.agent.pools);
    running.agent.tasks.spawn(async move {
        pools.joined().await;
        systemd::notify(systemd::READY);
    });
    let ending = until_the_end(&running, &mut signals, &reloader, files).await;
    if matches!(ending, Ending::Broken(_)) && running.needs_restart() {
        tracing::warn!("restarting to quarantine the Raft data and rejoin as a new server");
        restarts.store(true, Ordering::Relaxed);
    } else {
        systemd::notify(systemd::STOPPING);
    }
    let (leaves, reply, result) = match ending {
        Ending::Signal(stop) => {
            let leaves = leaves(&running.agent.config.load(), stop);
            tracing::info!(signal = stop.name(), leave = leaves, "shutting down agent");
            (leaves, None, Ok(Output::default()))
        }
        Ending::Ordered(reply) => (true, Some(reply), Ok(Output::default())),
        Ending::Broken(reason) => (false, None, Err(Failure::new(reason))),
    };
    let end = async {
        if leaves {
            running.leave(LEAVE_LIMIT).await;
        }
        if let Some(reply) = reply {
            // The caller may have stopped waiting.
            let _ = reply.send(Ok(()));
        }
        running.stop(STOP_LIMIT).await;
    };
    tokio::select! {
        () = end => {}
        _ = signals.stop() => {
            tracing::warn!("received a second signal; exiting immediately");
            restarts.store(false, Ordering::Relaxed);
        }
    }
    result
}

/// State that a reload needs in addition to the agent.
struct Reloader {
    flags: Flags,
    level: LevelHandle,
}

impl Reloader {
    /// Reloads the configuration. An invalid configuration changes nothing.
    async fn reload(&self, running: &RunningAgent, watches: &mut Watches) -> Result<(), ApiError> {
        let agent: &Agent = &running.agent;
        tracing::info!("Reloading configuration...");
        let reloaded = reload::reload_extended(agent, self.flags.clone(), Host::of_this_machine()).await;
        let (reloaded, extensions) = reloaded
            .inspect_err(|error| tracing::error!(%error, "failed to reload configuration; keeping the current one"))?;
        let set = self.level.set(Level::of_config(&reloaded.log_level));
        set.map_err(|failure| ApiError::failed(failure.to_string()))?;
        running.reconfigure();
        running.set_extensions(extensions);
        watches.set(&agent.config.load(), &running.doors.within);
        if reloaded.need_restart.is_empty() {
            tracing::info!("configuration reloaded");
        } else {
            let keys = reloaded.need_restart.join(", ");
            tracing::warn!(%keys, "configuration reloaded; some changes need a restart to take effect");
        }
        Ok(())
    }
}

/// Reason for shutting down.
enum Ending {
    Signal(Stop),
    /// A leave was requested through the API. The caller is notified on completion.
    Ordered(Done),
    Broken(String),
}

/// Handles reloads and control requests until the agent must shut down.
async fn until_the_end<S: Clone + PartialEq>(
    running: &RunningAgent,
    signals: &mut Signals,
    reloader: &Reloader,
    mut files: Followed<impl Fn() -> S, S>,
) -> Ending {
    let mut fatal = running.fatal();
    let Some(mut orders) = running.agent.orders.take() else {
        return Ending::Broken("the agent's control channel is already in use".into());
    };
    let mut watches = Watches::default();
    watches.set(&running.agent.config.load(), &running.doors.within);
    loop {
        let follows_files = running.agent.config.load().auto_reload_config;
        tokio::select! {
            () = files.changed(LOOK_INTERVAL), if follows_files => {
                tracing::info!("configuration file changed (auto_reload_config)");
                // `reload` has logged any error.
                let _ = reloader.reload(running, &mut watches).await;
            }
            signal = signals.next() => match signal {
                ControlSignal::Stop(stop) => return Ending::Signal(stop),
                ControlSignal::Reload => {
                    // `reload` has logged any error, and a signal has no caller to respond to.
                    let _ = reloader.reload(running, &mut watches).await;
                }
            },
            broken = fatal.wait_for(Option::is_some) => {
                let reason = broken.ok().and_then(|reason| reason.clone());
                return Ending::Broken(reason.unwrap_or_else(|| "the agent stopped unexpectedly".into()));
            }
            Some(order) = orders.recv() => match order {
                ControlRequest::Leave(reply) => return Ending::Ordered(reply),
                ControlRequest::Reload(reply) => {
                    let reloaded = reloader.reload(running, &mut watches).await;
                    // The caller may have stopped waiting. The result is also logged.
                    let _ = reply.send(reloaded);
                }
            },
        }
    }
}

/// Whether this signal triggers a graceful leave, by Consul's rules.
fn leaves(config: &Config, stop: Stop) -> bool {
    match stop {
        Stop::Interrupt => !config.skip_leave_on_interrupt,
        Stop::Terminate => config.leave_on_terminate,
    }
}

/// The startup banner, in Consul's format.
fn banner(config: &Config, identity: &AgentIdentity, listeners: &Listeners) -> Vec<String> {
    let port = |listeners: &[std::net::SocketAddr]| listeners.first().map_or(-1, |listener| i32::from(listener.port()));
    let mut addresses: Vec<String> = Vec::new();
    let all = [&listeners.http, &listeners.https, &listeners.dns, &listeners.grpc, &listeners.grpc_tls];
    for listener in all.into_iter().flatten() {
        let address = listener.ip().to_string();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let [http, https, dns, grpc, grpc_tls] = all.map(|listeners| port(listeners));
    let gossip = |port: Option<u16>| port.map_or(-1, i32::from);
    let (lan, wan) = (gossip(config.ports.serf_lan), gossip(config.ports.serf_wan));
    let segment = if config.server { "<all>" } else { "" };
    let policy = if config.acl.default_allow { "allow" } else { "deny" };
    let verifies = !config.insecure;
    let verified = format!(
        "Verify Incoming: {verifies}, Verify Outgoing: {verifies} (Verify Hostname: {verifies}), Min Version: TLSv1_3"
    );
    let lines = [
        ("Version", format!("'{CONSUL_VERSION}' (Lictor '{LICTOR_VERSION}')")),
        ("Build Date", format!("'{BUILD_MOMENT}'")),
        ("Node ID", format!("'{}'", identity.node_id)),
        ("Node name", format!("'{}'", identity.node_name)),
        ("Datacenter", format!("'{}' (Segment: '{segment}')", config.datacenter)),
        (
            "Server",
            format!("{} (Bootstrap: {})", config.server, config.server && config.bootstrap_expect == 1 && !config.dev),
        ),
        (
            "Client Addr",
            format!(
                "[{}] (HTTP: {http}, HTTPS: {https}, gRPC: {grpc}, gRPC-TLS: {grpc_tls}, DNS: {dns})",
                addresses.join(" ")
            ),
        ),
        ("Cluster Addr", format!("{} (LAN: {lan}, WAN: {wan})", identity.address)),
        ("Gossip Encryption", config.gossip.is_encrypted().to_string()),
        ("Auto-Encrypt-TLS", lictor_agent::client::serves_login_certificate(config).to_string()),
        ("ACL Enabled", config.acl.enabled.to_string()),
        ("ACL Default Policy", policy.to_owned()),
        ("HTTPS TLS", format!("Verify Incoming: {}", config.https_tls.verify_incoming)),
        ("gRPC TLS", format!("Verify Incoming: {}", config.grpc_tls.verify_incoming)),
        ("Internal RPC TLS", verified),
    ];
    let mut shown: Vec<String> =
        lines.into_iter().map(|(name, value)| format!("{name:>BANNER_WIDTH$}: {value}")).collect();
    shown.extend(["".to_owned(), "==> Log data will now stream in as it occurs:".to_owned(), "".to_owned()]);
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Host {
        Host { name: "here".into(), ..Host::default() }
    }

    #[test]
    fn clients_leave_on_signal_and_servers_do_not_by_default() {
        let config = |fragment: &str| {
            let base = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"\n";
            let flags = AgentFlags { hcl: vec![base.into(), fragment.into()], ..AgentFlags::default() };
            Config::load(&flags.into_flags(), &host()).unwrap()
        };
        let leaves_on = |fragment: &str| [Stop::Interrupt, Stop::Terminate].map(|stop| leaves(&config(fragment), stop));
        assert_eq!(leaves_on("server = false"), [true, true]);
        assert_eq!(leaves_on("server = true"), [false, false]);
        assert_eq!(leaves_on("server = true\nleave_on_terminate = true"), [false, true]);
        assert_eq!(leaves_on("server = true\nskip_leave_on_interrupt = false"), [true, false]);
        assert_eq!(leaves_on("skip_leave_on_interrupt = true\nleave_on_terminate = false"), [false, false]);
    }

    #[test]
    fn banner_matches_consul() {
        let config = Config::load(&AgentFlags { dev: true, ..AgentFlags::default() }.into_flags(), &host()).unwrap();
        let identity = AgentIdentity::new(&config, "40e4a748-2192-161a-0510-9bf59fe950b5".into());
        let listeners = Listeners {
            http: vec!["127.0.0.1:8500".parse().unwrap()],
            https: Vec::new(),
            dns: vec!["127.0.0.1:8600".parse().unwrap()],
            grpc_tls: vec!["127.0.0.1:8503".parse().unwrap()],
            ..Listeners::default()
        };
        let banner = banner(&config, &identity, &listeners);
        for line in [
            "        Build Date: '1970-01-01 00:00:01 +0000 UTC'",
            "           Node ID: '40e4a748-2192-161a-0510-9bf59fe950b5'",
            "         Node name: 'here'",
            "        Datacenter: 'dc1' (Segment: '<all>')",
            "            Server: true (Bootstrap: false)",
            "       Client Addr: [127.0.0.1] (HTTP: 8500, HTTPS: -1, gRPC: -1, gRPC-TLS: 8503, DNS: 8600)",
            "      Cluster Addr: 127.0.0.1 (LAN: 8301, WAN: 8302)",
            "ACL Default Policy: allow",
            "==> Log data will now stream in as it occurs:",
        ] {
            assert!(banner.iter().any(|shown| shown == line), "{line:?} is not in {banner:#?}");
        }
        assert!(banner[0].starts_with("           Version: '1.21.4'"), "{}", banner[0]);
    }

    #[test]
    fn flags_mapped_to_hcl_fragments_are_valid_configuration() {
        let flags = AgentFlags {
            dev: true,
            disable_host_node_id: Some(true),
            disable_keyring_file: Some(false),
            rejoin: Some(true),
            advertise_wan: Some("10.0.0.1".into()),
            ..AgentFlags::default()
        };
        Config::load(&flags.into_flags(), &host()).unwrap();
    }

    #[test]
    fn every_consul_agent_flag_is_accepted() {
        // The flags listed by `consul agent -help` in 1.8 and 1.22, each with a valid value.
        let flags = "-advertise=127.0.0.1 -advertise-wan=127.0.0.1 -allow-write-http-from=127.0.0.0/8 -alt-domain=x \
            -auto-reload-config -bind=127.0.0.1 -bootstrap=false -bootstrap-expect=0 -check_output_max_size=100 \
            -client=127.0.0.1 -config-format=hcl -data-dir=/d -datacenter=dc1 -default-query-time=10s -dev \
            -disable-host-node-id -disable-keyring-file -dns-port=1 -domain=x -enable-local-script-checks \
            -enable-script-checks -encrypt=off -grpc-port=2 -grpc-tls-port=3 -hcl=log_json=true -http-port=4 \
            -https-port=5 -join=a -join-wan=b -log-file=/l -log-json -log-level=info -log-rotate-bytes=1 \
            -log-rotate-duration=1s -log-rotate-max-files=-1 -max-query-time=20s -node=n \
            -node-id=40e4a748-2192-161a-0510-9bf59fe950b5 -node-meta=a:b -non-voting-server -pid-file=/p \
            -primary-gateway=g -protocol=3 -raft-protocol=3 -read-replica -recursor=127.0.0.1 -rejoin \
            -retry-interval=1s -retry-interval-wan=1s -retry-join=a -retry-join-wan=b -retry-max=1 -retry-max-wan=1 \
            -segment= -serf-lan-allowed-cidrs=127.0.0.0/8 -serf-lan-bind=127.0.0.1 -serf-lan-port=6 \
            -serf-wan-allowed-cidrs=127.0.0.0/8 -serf-wan-bind=127.0.0.1 -serf-wan-port=7 -server -server-port=8 \
            -syslog -ui -ui-content-path=/x -ui-dir=/y";
        let arguments = ["lictor", "agent"].into_iter().chain(flags.split_whitespace()).map(Into::into).collect();
        let parsed = crate::arguments::parse(arguments);
        let crate::arguments::Parsed::Command { command, .. } = parsed else {
            let crate::arguments::Parsed::Wrong(text) = parsed else { panic!("no command") };
            panic!("{text}");
        };
        let super::super::Command::Agent(flags) = *command else { panic!("another command") };
        let config = Config::load(&flags.into_flags(), &host()).unwrap();
        assert_eq!(config.http.allow_write_from.len() + config.gossip.allowed_lan.len(), 2);
        assert_eq!((config.gossip.retry_max_wan, config.check_settings.output_max_size), (1, 100));
        assert_eq!(config.limits.max_query_time, Duration::from_secs(20));
        assert_eq!(config.http.ui.unwrap().content_path, "/x/");
        let ignored: Vec<&str> = config.ignored.iter().map(|it| it.key.as_str()).collect();
        for key in ["primary_gateways", "ui_config.dir", "protocol"] {
            assert!(ignored.contains(&key), "{key} is not in {ignored:?}");
        }
        assert!(
            config.warnings.iter().any(|it| it.starts_with("flags: primary_gateways has no effect")),
            "{:?}",
            config.warnings
        );
        let file = config.log.file.unwrap();
        assert_eq!((file.path.to_str(), file.rotate_bytes, file.kept_files), (Some("/l"), Some(1), Some(0)));
        assert_eq!((file.rotate_after.as_secs(), config.log.syslog), (1, Some(16)));
    }

    #[test]
    fn pid_file_is_written_and_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("not-yet/pid");
        let file = PidFile::write(path.clone()).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), std::process::id().to_string());
        drop(file);
        assert!(!path.exists());
    }
}
