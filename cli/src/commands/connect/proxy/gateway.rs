//! `lictor connect gateway`: the built-in ingress, terminating or mesh gateway, run next to an agent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use lictor_client::Client;
use lictor_gateway::ClassicGateway;
use lictor_identity::Credentials;
use lictor_peering::mesh::{Address, EGRESS_TAG, WAN_TAG};
use lictor_proxy::io::follow_memory_limit;
use lictor_proxy::telemetry::Metrics;
use lictor_proxy::{ProxyDeps, TcpPlans, Workers, edge};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::{Resolver, SystemClock, SystemRng, Tasks};
use lictor_types::gateway::{KIND_INGRESS_GATEWAY, KIND_MESH_GATEWAY, KIND_TERMINATING_GATEWAY};
use lictor_types::{Credential, ServiceName};
use tokio::sync::watch;
use tokio::time::Instant;

use super::plans::AgentPlans;
use super::{AgentApi, STOP_LIMIT, deregister, listened, spans, traffic};
use crate::api::{Api, ApiFlags};
use crate::commands::connect::registration::Registration;
use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{SIDECAR_WORKERS, Signals, run_proxy};

/// How long open connections may take to finish at shutdown.
const DRAIN_LIMIT: Duration = Duration::from_secs(10);

/// Flags of `lictor connect gateway`.
#[derive(Args)]
pub(crate) struct GatewayFlags {
    /// Kind of gateway to run.
    #[arg(long, value_enum)]
    kind: Kind,
    /// Name of the gateway and of its config entry. Defaults to ingress-gateway or terminating-gateway.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Address to listen on and to register. Use :PORT for all interfaces. An ingress gateway listens on the ports of
    /// its config entry instead.
    #[arg(long, value_name = "IP:PORT", default_value = ":8443", value_parser = listened)]
    address: SocketAddr,
    /// Address at which peers reach a mesh gateway, such as a load balancer's. Defaults to -address.
    #[arg(long, value_name = "HOST:PORT", value_parser = wan_address)]
    wan_address: Option<Address>,
    /// Port on which a mesh gateway passes local calls on to peers. Do not expose it to them.
    #[arg(long, value_name = "PORT", default_value_t = lictor_pod::gateway::EGRESS_PORT)]
    egress_port: u16,
    /// Register the gateway with the local agent while it runs. Sidecars find only a registered terminating gateway.
    #[arg(long)]
    register: bool,
    /// Suffix for the registered ID, to distinguish multiple gateways of one name.
    #[arg(long, value_name = "SUFFIX", default_value = "")]
    register_id: String,
    /// Log level.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Level::Info)]
    log_level: Level,
    /// Output logs in JSON format.
    #[arg(long)]
    log_json: bool,
    /// Number of threads that carry connections.
    #[arg(long, value_name = "COUNT", default_value_t = SIDECAR_WORKERS)]
    worker_threads: usize,
    #[command(flatten)]
    api: ApiFlags,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    Ingress,
    Terminating,
    Mesh,
}

fn wan_address(address: &str) -> Result<Address, &'static str> {
    lictor_peering::names::split_address(address).ok_or("expected HOST:PORT")
}

pub(crate) fn run(flags: GatewayFlags) -> Result<Output, Failure> {
    logging::begin(flags.log_level, flags.log_json)?;
    run_proxy(flags.worker_threads, |workers| serve(flags, workers))
}

async fn serve(flags: GatewayFlags, workers: Workers) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    let client = Api::connect(&flags.api)?.client().clone();
    let kind = match flags.kind {
        Kind::Ingress => KIND_INGRESS_GATEWAY,
        Kind::Terminating => KIND_TERMINATING_GATEWAY,
        Kind::Mesh => KIND_MESH_GATEWAY,
    };
    let service: ServiceName =
        flags.service.as_deref().unwrap_or(kind).parse().map_err(Failure::because("-service"))?;
    let (upkeep, presence, metrics) = (Tasks::new(), Tasks::new(), Metrics::new(edge::connection_limit(), usize::MAX));
    let mut gateway = beside_agent(&client, &service, &metrics, &upkeep);
    (gateway.workers, gateway.address) = (workers, Some(flags.address.ip()).filter(|ip| !ip.is_unspecified()));
    let (drain, tasks, (ready, mut is_ready)) = (gateway.drain.clone(), gateway.tasks.clone(), watch::channel(false));
    let mut serving = match flags.kind {
        Kind::Ingress => gateway.run_ingress(ready),
        Kind::Terminating => gateway.run_terminating(flags.address.port(), ready),
        Kind::Mesh => gateway.run_mesh(flags.address.port(), flags.egress_port, ready),
    };
    let until_stopped = async {
        let started = async { is_ready.wait_for(|is_ready| *is_ready).await.is_ok() };
        tokio::select! {
            true = started => {}
            _ = signals.stop() => return,
        }
        tracing::info!("gateway started");
        traffic::report(metrics.clone(), client.clone(), &upkeep);
        if flags.register {
            let mut registration =
                Registration::of_kind(client.clone(), kind, service.as_str(), flags.address, &flags.register_id);
            if matches!(flags.kind, Kind::Mesh) {
                registration.tag_address(EGRESS_TAG, "", flags.egress_port);
            }
            if let Some((host, port)) = &flags.wan_address {
                registration.tag_address(WAN_TAG, host, *port);
            }
            presence.spawn_to_end(registration.run(presence.clone()));
        }
        let stop = signals.stop().await;
        tracing::info!(signal = stop.name(), "shutting down gateway");
        drain.begin();
        if !deregister(&presence).await {
            tracing::warn!("deregistration timed out; the gateway may still be registered");
        }
        drain.finish(&metrics.inbound.connections, Instant::now() + DRAIN_LIMIT).await;
    };
    tokio::select! {
        result = &mut serving => result.map_err(|error| Failure::new(error.to_string()))?,
        () = until_stopped => {}
    }
    tasks.stop(STOP_LIMIT).await;
    upkeep.stop(STOP_LIMIT).await;
    Ok(Output::default())
}

/// A gateway that gets its certificates and its configuration from `agent`.
fn beside_agent(agent: &Client, service: &ServiceName, metrics: &Metrics, upkeep: &Tasks) -> ClassicGateway {
    let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SystemRng), Resolver::from_system());
    let (api, (publisher, credentials)) = (AgentApi(agent.clone()), Credentials::closed());
    upkeep.spawn(api.clone().renew_credential(service.clone(), publisher));
    upkeep.spawn(follow_memory_limit());
    upkeep.spawn(spans::follow_windows(agent.clone()));
    let (registration, fallback) = (watch::channel(None).1, TcpPlans::new(Arc::new(api), Arc::clone(&deps.rng)));
    let plans = AgentPlans { agent: agent.clone(), registration, fallback, credentials: credentials.clone() };
    // The client has the token.
    let token = Arc::new(Arc::new(Credential::anonymous()).into());
    let watcher = QueryWatcher { datacenter: Arc::new(AgentApi(agent.clone())), token, rng: Arc::clone(&deps.rng) };
    ClassicGateway::new(service.clone(), watcher, Arc::new(plans), credentials, deps, metrics.clone())
}
