//! `lictor connect proxy`: the built-in mTLS proxy, run next to an agent.
//!
//! This is the sidecar's proxy. Like Consul's built-in proxy, it gets its certificate and configuration from the
//! agent's HTTP API, so it works with both Lictor and Consul agents. Beside Consul's it carries only TCP.

pub(super) mod gateway;
mod listeners;
mod plans;
mod sockets;
mod spans;
mod traffic;
mod unsupported;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use lictor_client::{Client, ClientError, encode_path};
use lictor_identity::{Credentials, CredentialsPublisher};
use lictor_proxy::{ProxyDeps, ProxySettings, UpstreamSpec, Workers};
use lictor_rpc::{Datacenter, SharedDatacenter};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Backoff, Clock, Resolver, SystemClock, SystemRng, Tasks};
use lictor_types::intention::{Action, WILDCARD};
use lictor_types::query::IntentionMatch;
use lictor_types::rpc::{Operation, Report};
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{
    Answer, ApiError, CaRoots, CheckServiceNode, Command, Credential, Index, Intention, NodeService, Outcome, Query,
    QueryOptions, Read, ServiceName, SourceIntention,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::registration::Registration;
use crate::api::{Api, ApiFlags};
use crate::commands::sidecar::source_address;
use crate::input::variable;
use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{SIDECAR_WORKERS, Signals, run_proxy};
use listeners::ProxyListeners;

/// Wait time of blocking queries. Must stay below the client's one-minute timeout.
const WAIT: (&str, &str) = ("wait", "30s");
/// Poll interval for endpoints that do not support blocking queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff for certificate requests and registration.
pub(super) const RETRY: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(10) };
/// A service name that no intention matches, used to probe the default policy.
const UNKNOWN_SOURCE: &str = "0-nobody-has-this-name";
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

/// Implements the part of `Datacenter` that a proxy needs on top of the agent's HTTP API.
#[derive(Clone)]
struct AgentApi(Client);

/// The intention fields that authorization needs.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ShownIntention {
    source_name: String,
    destination_name: String,
    /// Absent for L7 intentions, which this proxy cannot evaluate.
    #[serde(default)]
    action: Option<Action>,
    #[serde(default)]
    precedence: u32,
}

/// Response of `intentions/check`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Checked {
    allowed: bool,
}

/// A leaf certificate and its private key.
#[derive(Clone, Deserialize)]
struct Leaf {
    #[serde(rename = "CertPEM")]
    cert: String,
    #[serde(rename = "PrivateKeyPEM")]
    key: String,
}

fn intention(source: &str, destination: &str, action: Action, precedence: u32) -> Intention {
    Intention {
        destination: destination.to_owned(),
        source: SourceIntention { precedence, ..SourceIntention::new(source, action) },
        create_index: Index(0),
        modify_index: Index(0),
        meta: BTreeMap::new(),
    }
}

impl AgentApi {
    /// Runs a query, blocking until its index exceeds `after`.
    async fn run_query(&self, query: Query, after: Option<Index>) -> Result<(Answer, Index), ClientError> {
        let after = after.map(|after| after.0.to_string());
        let mut params: Vec<(&str, &str)> = Vec::new();
        if let Some(after) = &after {
            params.extend([("index", after.as_str()), WAIT]);
        }
        match query {
            Query::HealthService(service) => {
                params.push(("passing", ""));
                let path = format!("/v1/health/connect/{}", encode_path(service.service.as_str()));
                let (instances, meta) = self.0.get_json::<Vec<CheckServiceNode>>(&path, &params).await?;
                Ok((Answer::CheckServiceNodes(instances.into()), Index(meta.index)))
            }
            Query::IntentionMatch(IntentionMatch { name, .. }) => {
                params.extend([("by", "destination"), ("name", name.as_str())]);
                // Consul returns null when nothing matches.
                type Matched = BTreeMap<String, Option<Vec<ShownIntention>>>;
                let matched = self.0.get_json::<Matched>("/v1/connect/intentions/match", &params);
                let (matched, meta) = matched.await?;
                let of_each = |it: ShownIntention| {
                    let action = it.action.unwrap_or(Action::Deny);
                    intention(&it.source_name, &it.destination_name, action, it.precedence)
                };
                let mut intentions: Vec<Intention> = matched.into_values().flatten().flatten().map(of_each).collect();
                // The decision for an unknown source is the default for every source without an intention.
                let pair = [("source", UNKNOWN_SOURCE), ("destination", name.as_str())];
                let (stranger, _) = self.0.get_json::<Checked>("/v1/connect/intentions/check", &pair).await?;
                let default = if stranger.allowed { Action::Allow } else { Action::Deny };
                intentions.push(intention(WILDCARD, WILDCARD, default, 0));
                if meta.index > 0 {
                    return Ok((Answer::Intentions(intentions), Index(meta.index)));
                }
                // Agents before Consul 1.9 neither block nor return an index here. Poll, and use a hash of the list as
                // the index.
                if after.is_some() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                let mut hasher = DefaultHasher::new();
                format!("{intentions:?}").hash(&mut hasher);
                Ok((Answer::Intentions(intentions), Index(hasher.finish() | 1)))
            }
            _ => Err(ClientError::Settings("the built-in proxy supports only health and intention queries".into())),
        }
    }

    /// Keeps the leaf certificate and CA roots current, forever. The agent renews the leaf and unblocks the query.
    async fn renew_credential(self, service: ServiceName, publisher: CredentialsPublisher) {
        let path = format!("/v1/agent/connect/ca/leaf/{}", encode_path(service.as_str()));
        let (mut leaf, mut roots) = (None::<(Leaf, u64)>, None::<(CaRoots, u64)>);
        let mut failures = 0;
        loop {
            // Take whichever changes first. The other query is cancelled and reissued.
            let changed = tokio::select! {
                result = self.newer::<Leaf>(&path, leaf.as_ref().map(|it| it.1)) => result.map(|it| leaf = Some(it)),
                result = self.newer::<CaRoots>("/v1/agent/connect/ca/roots", roots.as_ref().map(|it| it.1)) =>
                    result.map(|it| roots = Some(it)),
            };
            let published = changed.map_err(|error| error.to_string()).and_then(|()| {
                let (Some((leaf, _)), Some((roots, _))) = (&leaf, &roots) else { return Ok(()) };
                let credential =
                    lictor_identity::Credential::from_pem(&leaf.cert, &leaf.key, &roots.pem(), SystemClock.now());
                publisher.publish(credential.map_err(|error| error.to_string())?);
                Ok(())
            });
            match published {
                Ok(()) => failures = 0,
                Err(problem) => {
                    tracing::warn!(%service, error = problem, "failed to fetch leaf certificate; retrying");
                    tokio::time::sleep(RETRY.after(failures, &SystemRng)).await;
                    failures = failures.saturating_add(1);
                }
            }
        }
    }

    /// Blocks until the index of `path` differs from `after`. Returns the value and its index.
    async fn newer<T: DeserializeOwned>(&self, path: &str, after: Option<u64>) -> Result<(T, u64), ClientError> {
        let Some(after) = after else {
            let (found, meta) = self.0.get_json(path, &[]).await?;
            return Ok((found, meta.index));
        };
        let index = after.to_string();
        loop {
            let (found, meta) = self.0.get_json(path, &[("index", &index), WAIT]).await?;
            if meta.index != after {
                return Ok((found, meta.index));
            }
        }
    }
}

impl Datacenter for AgentApi {
    fn write<'a>(&'a self, _: &'a Credential, _: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async { Err(ApiError::failed("the built-in proxy does not support writes")) })
    }

    fn read<'a>(
        &'a self,
        _: &'a Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            let result = self.run_query(query, freshness.block.map(|block| block.after)).await;
            let (answer, index) = result.map_err(|error| ApiError::failed(error.to_string()))?;
            Ok(Read { index, answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true })
        })
    }

    fn operate<'a>(&'a self, _: &'a Credential, _: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(async { Err(ApiError::failed("the built-in proxy does not support operator requests")) })
    }

    fn elsewhere(self: Arc<Self>, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        Ok(Arc::new(Self(self.0.in_datacenter(datacenter))))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use lictor_types::intention::decide;
    use lictor_types::query::ServiceQuery;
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

    #[tokio::test]
    async fn remote_upstream_is_queried_in_its_datacenter() {
        let fake = Fake::responding(&[("GET /v1/health/connect/db?passing&dc=dc2", 200, "[]")]).await;
        let agent = Arc::new(AgentApi(fake.api().client().clone()));
        let query = Query::HealthService(ServiceQuery::all("db".parse().unwrap()));
        let there = agent.elsewhere("dc2").unwrap();
        let read = there.read(&Credential::anonymous(), query, QueryOptions::default()).await.unwrap();
        assert!(matches!(read.answer, Answer::CheckServiceNodes(instances) if instances.is_empty()));
    }

    #[tokio::test]
    async fn unmatched_source_gets_default_policy() {
        let matched = r#"{"db":[{"SourceName":"web","DestinationName":"db","Action":"allow","Precedence":9}]}"#;
        for (stranger, allowed) in [(r#"{"Allowed":true}"#, true), (r#"{"Allowed":false}"#, false)] {
            let fake = Fake::responding(&[
                ("GET /v1/connect/intentions/match?by=destination&name=db", 200, matched),
                (
                    "GET /v1/connect/intentions/check?source=0%2Dnobody%2Dhas%2Dthis%2Dname&destination=db",
                    200,
                    stranger,
                ),
            ])
            .await;
            let agent = AgentApi(fake.api().client().clone());
            let query = Query::IntentionMatch(IntentionMatch { by_source: false, name: "db".into() });
            let (Answer::Intentions(intentions), _) = agent.run_query(query, None).await.unwrap() else {
                panic!("others")
            };
            let may = |source: &str| decide(&intentions, source, "db").map(|it| it.source.action == Action::Allow);
            assert_eq!((may("web"), may("other")), (Some(true), Some(allowed)));
        }
    }
}
