//! `lictor connect proxy`: the built-in mTLS proxy, run next to an agent.
//!
//! This is the sidecar's proxy. Like Consul's built-in proxy, it gets its certificate and configuration from the
//! agent's HTTP API, so it works with both Lictor and Consul agents. Beside Consul's it carries only TCP.

mod agent;
pub(super) mod gateway;
mod listeners;
mod plans;
mod sockets;
mod spans;
mod traffic;
mod unsupported;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use lictor_client::Client;
use lictor_identity::Credentials;
use lictor_proxy::{ProxyDeps, ProxySettings, UpstreamSpec, Workers};
use lictor_runtime::{Backoff, Resolver, SystemClock, SystemRng, Tasks};
use lictor_types::NodeService;
use lictor_types::service::KIND_CONNECT_PROXY;

use super::registration::Registration;
use crate::api::{Api, ApiFlags};
use crate::commands::sidecar::source_address;
use crate::input::variable;
use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{SIDECAR_WORKERS, Signals, run_proxy};
use agent::AgentApi;
use listeners::ProxyListeners;

/// Wait time of blocking queries. Must stay below the client's one-minute timeout.
const WAIT: (&str, &str) = ("wait", "30s");
/// Poll interval for endpoints that do not support blocking queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff for certificate requests and registration.
pub(super) const RETRY: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(10) };
/// Drain timeout for open connections at shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(2);
/// Timeout for an in-flight registration plus the deregistration. The agent waits up to eight seconds for servers on
/// each.
const DEREGISTER_LIMIT: Duration = Duration::from_secs(20);

/// Flags of `lictor connect proxy`.
#[derive(Args)]
pub(crate) struct ProxyFlags {
    /// ID of the service instance to be the sidecar for. Can also be set with CONNECT_SIDECAR_FOR.
    #[arg(long, value_name = "ID")]
    sidecar_for: Option<String>,
    /// Service ID of the proxy, needed if the instance has several. Can also be set with CONNECT_PROXY_ID.
    #[arg(long, value_name = "ID")]
    proxy_id: Option<String>,
    /// Name of the service to represent when no proxy is registered.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Address of the local service. Requires -listen.
    #[arg(long, value_name = "HOST:PORT", requires = "listen")]
    service_addr: Option<String>,
    /// Address to accept inbound mesh connections on. Use :PORT for all interfaces.
    #[arg(long, value_name = "HOST:PORT", requires = "service_addr")]
    listen: Option<String>,
    /// Register the proxy with the local agent while it runs. Requires -service and -listen.
    #[arg(long, requires = "service", requires = "listen")]
    register: bool,
    /// Suffix for the registered ID, to distinguish multiple proxies of one service.
    #[arg(long, value_name = "SUFFIX", default_value = "")]
    register_id: String,
    /// Upstream service and the port on 127.0.0.1 to expose it on. May be specified multiple times.
    #[arg(long, value_name = "NAME:PORT[:DATACENTER]")]
    upstream: Vec<String>,
    /// Address of 127.0.0.0/8 from which a service on loopback sees mesh callers. Many applications trust the default
    /// (Lictor extension).
    #[arg(long, value_name = "ADDRESS", default_value_t = Ipv4Addr::LOCALHOST, value_parser = source_address)]
    source_address: Ipv4Addr,
    /// Log level.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Level::Info)]
    log_level: Level,
    /// Output logs in JSON format.
    #[arg(long)]
    log_json: bool,
    /// Number of threads that carry connections (Lictor extension).
    #[arg(long, value_name = "COUNT", default_value_t = SIDECAR_WORKERS)]
    worker_threads: usize,
    #[command(flatten)]
    api: ApiFlags,
}

/// Parses a listen address. `:8443` means that port on all interfaces.
pub(super) fn listened(text: &str) -> Result<SocketAddr, String> {
    let address = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    address.parse().map_err(|_| "expected ADDRESS:PORT, or :PORT for all interfaces".into())
}

/// Resolves `host:port` for consumers that need an IP. Prefers IPv4, as Consul does, because applications that bind
/// `localhost` usually listen there.
pub(super) async fn resolved(text: &str) -> io::Result<SocketAddr> {
    let found = Resolver::from_system().resolve(text).await?;
    found.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(|| io::Error::other("host resolved to no addresses"))
}

/// Parses a flag's address, resolving a host name if needed.
async fn of_flag(flag: &str, text: &str) -> Result<SocketAddr, Failure> {
    match listened(text) {
        Ok(address) => Ok(address),
        Err(_) => resolved(text).await.map_err(Failure::because(format!("{flag} {text:?}"))),
    }
}

pub(super) fn run(flags: ProxyFlags) -> Result<Output, Failure> {
    logging::begin(flags.log_level, flags.log_json)?;
    run_proxy(flags.worker_threads, |workers| serve(flags, workers))
}

async fn serve(flags: ProxyFlags, workers: Workers) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    let agent = AgentApi(Api::connect(&flags.api)?.client().clone());
    let (settings, followed) = settings(&flags, &agent, &variable).await?;
    let registration = settings.inbound.filter(|_| flags.register).map(|(listens, _)| {
        let name = settings.service.as_str();
        Registration::new(agent.0.clone(), name, listens, &flags.register_id)
    });
    let (publisher, credentials) = Credentials::closed();
    let upkeep = Tasks::new();
    upkeep.spawn(agent.clone().renew_credential(settings.service.clone(), publisher));
    let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SystemRng), Resolver::from_system());
    let (client, id) = (agent.0.clone(), followed.as_ref().and_then(|registered| registered.id.clone()));
    let mut carried = ProxyListeners::new(agent, followed, credentials, deps, workers, flags.source_address);
    tokio::select! {
        started = carried.change(&settings) => started.map_err(|error| Failure::new(error.to_string()))?,
        _ = signals.stop() => return Ok(Output::default()),
    }
    traffic::report(carried.metrics().clone(), client.clone(), &upkeep);
    upkeep.spawn(spans::export(client.clone(), carried.metrics().clone()));
    tracing::info!("proxy started");
    let presence = Tasks::new();
    if let Some(registration) = registration {
        presence.spawn_to_end(registration.run(presence.clone()));
    }
    let following = async {
        match id {
            Some(id) => carried.follow(&client, id.as_str()).await,
            None => std::future::pending().await,
        }
    };
    let stop = tokio::select! {
        stop = signals.stop() => stop,
        never = following => match never {},
    };
    tracing::info!(signal = stop.name(), "shutting down proxy");
    if !deregister(&presence).await {
        tracing::warn!("deregistration timed out; the proxy may still be registered");
    }
    carried.stop().await;
    upkeep.stop(STOP_LIMIT).await;
    Ok(Output::default())
}

/// Stops the registration task, which deregisters the proxy. Returns whether it finished in time.
async fn deregister(presence: &Tasks) -> bool {
    presence.stop(DEREGISTER_LIMIT).await
}

/// Builds proxy settings from the flags, or from the agent's registration, which is then also returned.
async fn settings(
    flags: &ProxyFlags,
    agent: &AgentApi,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(ProxySettings, Option<NodeService>), Failure> {
    let proxy_id = flags.proxy_id.clone().or_else(|| variable("CONNECT_PROXY_ID"));
    let sidecar_for = flags.sidecar_for.clone().or_else(|| variable("CONNECT_SIDECAR_FOR"));
    if proxy_id.is_none() && sidecar_for.is_none() {
        let Some(service) = &flags.service else {
            return Err(Failure::new("-service or -proxy-id must be specified so that proxy can configure itself."));
        };
        let upstreams = flags.upstream.iter().map(|text| UpstreamSpec::parse(text));
        let inbound = match flags.listen.as_deref().zip(flags.service_addr.as_deref()) {
            Some((listen, service)) => {
                Some((of_flag("-listen", listen).await?, of_flag("-service-addr", service).await?))
            }
            None => None,
        };
        let settings = ProxySettings {
            service: service.parse().map_err(Failure::because("-service"))?,
            inbound,
            upstreams: upstreams.collect::<Result<_, _>>().map_err(Failure::because("-upstream"))?,
        };
        return Ok((settings, None));
    }
    let found = find_registered(&agent.0, proxy_id.as_deref(), sidecar_for.as_deref()).await?;
    Ok((of_registration(&found)?, Some(found)))
}

/// Fetches a proxy's registration by its ID or by the instance it is the sidecar for.
///
/// # Errors
/// The request fails, or there is not exactly one match.
pub(super) async fn find_registered(
    agent: &Client,
    proxy_id: Option<&str>,
    sidecar_for: Option<&str>,
) -> Result<NodeService, Failure> {
    let read = agent.get_json::<BTreeMap<String, NodeService>>("/v1/agent/services", &[]).await;
    let (services, _) = read.map_err(Failure::because("Failed looking up sidecar proxy info"))?;
    registered(&services, proxy_id, sidecar_for)
}

/// Selects the proxy's registration among `services`.
fn registered(
    services: &BTreeMap<String, NodeService>,
    proxy_id: Option<&str>,
    sidecar_for: Option<&str>,
) -> Result<NodeService, Failure> {
    if let Some(id) = proxy_id {
        let found = services.get(id).filter(|service| service.kind == KIND_CONNECT_PROXY);
        return found.cloned().ok_or_else(|| Failure::new(format!("No proxy is registered with the ID {id}")));
    }
    let instance = sidecar_for.unwrap_or_default();
    let is_of_it = |service: &NodeService| {
        service.kind == KIND_CONNECT_PROXY && service.proxy.destination_service_id.eq_ignore_ascii_case(instance)
    };
    let found: Vec<(&String, &NodeService)> = services.iter().filter(|(_, service)| is_of_it(service)).collect();
    match found.as_slice() {
        [] => Err(Failure::new(format!("No sidecar proxy registered for {instance}"))),
        [(_, service)] => Ok((*service).clone()),
        several => {
            let ids: Vec<&str> = several.iter().map(|(id, _)| id.as_str()).collect();
            Err(Failure::new(format!(
                "More than one sidecar proxy registered for {instance}.\n    Start proxy with -proxy-id and one of the following \
                 IDs: {}",
                ids.join(", ")
            )))
        }
    }
}

fn of_registration(service: &NodeService) -> Result<ProxySettings, Failure> {
    let proxy = &service.proxy;
    unsupported::warn(proxy);
    let has_socket = sockets::of(proxy)?.application.is_some();
    let address = |text: &str, otherwise: Ipv4Addr| match text {
        "" => Ok(IpAddr::V4(otherwise)),
        text => text.parse().map_err(Failure::because(format!("proxy registration has invalid address {text:?}"))),
    };
    let config = serde_json::to_value(&proxy.config).unwrap_or_default();
    let bound = config["bind_address"].as_str().unwrap_or_default();
    let port = config["bind_port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(service.port);
    let listens = SocketAddr::new(address(bound, Ipv4Addr::UNSPECIFIED)?, port);
    let application =
        SocketAddr::new(address(&proxy.local_service_address, Ipv4Addr::LOCALHOST)?, proxy.local_service_port);
    let upstreams = proxy.upstreams.iter().map(|upstream| {
        let named = || format!("upstream {:?}", upstream.destination_name);
        Ok(UpstreamSpec {
            service: upstream.destination_name.parse().map_err(Failure::because(named()))?,
            datacenter: Some(upstream.datacenter.to_ascii_lowercase()).filter(|name| !name.is_empty()),
            local: SocketAddr::new(
                address(&upstream.local_bind_address, Ipv4Addr::LOCALHOST)?,
                upstream.local_bind_port,
            ),
        })
    });
    Ok(ProxySettings {
        service: proxy
            .destination_service_name
            .parse()
            .map_err(Failure::because("invalid proxy destination service"))?,
        inbound: (proxy.local_service_port > 0 || has_socket).then_some((listens, application)),
        upstreams: upstreams.collect::<Result<_, _>>()?,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::time::Instant;

    use super::*;
    use crate::commands::fake::Fake;

    fn services(count: usize) -> BTreeMap<String, NodeService> {
        let proxy = |number: usize| {
            serde_json::json!({"Kind": KIND_CONNECT_PROXY, "ID": format!("p{number}"), "Service": "web-sidecar-proxy",
                "Port": 21_000 + number,
                "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web-1", "LocalServicePort": 8080,
                    "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191, "Datacenter": "dc2"}]}})
        };
        (0..count).map(|number| (format!("p{number}"), serde_json::from_value(proxy(number)).unwrap())).collect()
    }

    #[test]
    fn registration_lookup_requires_unique_match_and_yields_settings() {
        let wrong = |count, proxy_id| registered(&services(count), proxy_id, Some("web-1")).unwrap_err().to_string();
        assert_eq!(wrong(0, None), "No sidecar proxy registered for web-1");
        assert!(wrong(2, None).ends_with("one of the following IDs: p0, p1"), "{}", wrong(2, None));
        assert!(wrong(1, Some("other")).contains("other"));
        let found = registered(&services(2), Some("p1"), None).unwrap();
        let settings = of_registration(&found).unwrap();
        let (listens, application) = settings.inbound.unwrap();
        assert_eq!((listens.to_string(), application.to_string()), ("0.0.0.0:21001".into(), "127.0.0.1:8080".into()));
        assert_eq!(settings.upstreams, [UpstreamSpec::parse("db:9191:dc2").unwrap()]);
    }

    #[tokio::test]
    async fn flags_configure_unregistered_proxy_by_name_or_address() {
        #[derive(Parser)]
        struct Cli {
            #[command(flatten)]
            flags: ProxyFlags,
        }
        let agent = AgentApi(Fake::responding(&[]).await.api().client().clone());
        let arguments = ["proxy", "--service=web", "--listen=:8443", "--service-addr=localhost:8080"];
        let (settings, _) = settings(&Cli::parse_from(arguments).flags, &agent, &|_| None).await.unwrap();
        let (listens, application) = settings.inbound.unwrap();
        assert_eq!((listens.to_string(), application.to_string()), ("0.0.0.0:8443".into(), "127.0.0.1:8080".into()));
    }

    /// Regression: the registration leaked when the agent had no server, because each change then takes eight seconds.
    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_slow_deregistration_until_timeout() {
        let stopped = async |agent_takes: u64| {
            let (presence, begun) = (Tasks::new(), Instant::now());
            presence.spawn_to_end(tokio::time::sleep(Duration::from_secs(agent_takes)));
            (deregister(&presence).await, begun.elapsed().as_secs())
        };
        assert_eq!((stopped(2 * 8).await, stopped(3600).await), ((true, 16), (false, 20)));
    }
}
