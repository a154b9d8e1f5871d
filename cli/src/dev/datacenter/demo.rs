//! The shop of `lictor dev -demo`: services in two namespaces, with steady traffic for the map.
//!
//! ```text
//! shop        shopper ─> frontend ─┬─> catalog
//!                                  └─> orders ─┬─> payments (fails now and then)
//!                                        │     └─> db (TCP)
//!                                        v          ^
//! warehouse                            stock        │ denied
//!                                        ^─audited─ reports
//! ```
//!
//! Invariants
//! - Each client has at most one call in flight, and every call has a timeout.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hyper::StatusCode;
use lictor_agent::client::ClientDeps;
use lictor_client::{Client, ClientError};
use lictor_identity::loopback::LoopbackMaterial;
use lictor_runtime::Rng;
use lictor_server::boot::ServerDeps;
use lictor_sidecar::{PodSettings, Sidecar, SidecarSettings, UpstreamSpec};
use lictor_types::{Action, SourceIntention};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::{Datacenter, api, create_intention, listen, passing, service, sidecar, until};
use crate::dev::data_dir::DataDir;
use crate::dev::loopback;
use crate::dev::ports::Plan;
use crate::dev::sample::{CALL_LIMIT, call, serve_http, text};
use crate::output::Failure;

/// The meta key that marks a name as `NAMESPACE_NAME`, as the injector sets it.
const NAMESPACE_META: &str = "lictor-namespace";

const AUDITED: &str = "warehouse_stock";
/// No intention allows its calls. The denied one is TCP, because a sidecar logs a warning for a denied request.
const UNAUTHORIZED: &str = "warehouse_reports";

struct Workload {
    name: &'static str,
    calls: &'static [&'static str],
    role: Role,
}

#[derive(Clone, Copy)]
enum Role {
    /// Makes its calls at this interval.
    Client(Duration),
    /// Makes its calls for each request.
    Server { protocol: &'static str, mean_latency_ms: u64, fails_every: Option<u32> },
}

const fn server(protocol: &'static str, mean_latency_ms: u64, fails_every: Option<u32>) -> Role {
    Role::Server { protocol, mean_latency_ms, fails_every }
}

/// Ordered with callers before their upstreams.
const WORKLOADS: [Workload; 8] = [
    Workload { name: "shop_shopper", calls: &["shop_frontend"], role: Role::Client(Duration::from_millis(250)) },
    Workload { name: UNAUTHORIZED, calls: &["shop_db", AUDITED], role: Role::Client(Duration::from_secs(1)) },
    Workload { name: "shop_frontend", calls: &["shop_catalog", "shop_orders"], role: server("http", 2, None) },
    Workload { name: "shop_catalog", calls: &[], role: server("http", 4, None) },
    Workload { name: "shop_orders", calls: &["shop_payments", "shop_db", AUDITED], role: server("http", 5, None) },
    Workload { name: "shop_payments", calls: &[], role: server("http", 30, Some(15)) },
    Workload { name: "shop_db", calls: &[], role: server("tcp", 1, None) },
    Workload { name: AUDITED, calls: &[], role: server("http", 8, None) },
];

impl Datacenter {
    /// Starts the shop in the running dc1, and then its clients.
    pub(super) async fn start_demo(
        &mut self,
        plan: &Plan,
        home: &DataDir,
        shared: &LoopbackMaterial,
    ) -> Result<(), Failure> {
        self.stage = "configuring the demo";
        let api = api(plan.http)?;
        until(|| configure(&api)).await;

        self.stage = "starting the demo";
        let (first, mut listeners) = (self.sidecars.len(), Vec::new());
        for workload in &WORKLOADS {
            let (port, listener) = listen(0).await?;
            let ServerDeps { clock, rng, resolver, .. } = self.deps.clone();
            let (settings, pod) = workload.settings(port, plan, home, &*rng, shared)?;
            let sidecar = Sidecar::start_in_pod(settings, pod, ClientDeps { clock, rng, resolver }).await;
            self.sidecars.push(sidecar.map_err(|error| Failure::of(&error))?);
            listeners.push(listener);
        }
        self.stage = "waiting for the demo's services";
        let sidecars = &self.sidecars[first..];
        for started in join_all(sidecars.iter().map(Sidecar::started)).await {
            started.map_err(Failure::new)?;
        }
        for workload in &WORKLOADS {
            until(|| passing(&api, workload.name)).await;
        }
        join_all(sidecars.iter().map(Sidecar::reachable)).await;
        for ((workload, sidecar), listener) in WORKLOADS.iter().zip(sidecars).zip(listeners) {
            let addresses = sidecar.addresses().upstreams.iter().copied();
            self.run(workload, listener, addresses.zip(workload.calls.iter().copied()).collect());
        }
        Ok(())
    }

    fn run(&self, workload: &Workload, listener: TcpListener, upstreams: Upstreams) {
        match workload.role {
            Role::Client(period) => {
                self.clients.spawn(call_repeatedly(upstreams, period));
                // The listener only passes the health check.
                serve_http(listener, &self.samples, |_| async { text(StatusCode::OK, "ok\n") });
            }
            Role::Server { mean_latency_ms, fails_every, .. } => {
                let (rng, requests) = (Arc::clone(&self.deps.rng), Arc::new(AtomicU32::new(1)));
                serve_http(listener, &self.samples, move |_| {
                    let latency = Duration::from_micros(mean_latency_ms * (500 + rng.below(1000)));
                    let number = requests.fetch_add(1, Ordering::Relaxed);
                    let upstreams = Arc::clone(&upstreams);
                    async move {
                        tokio::join!(sleep(latency), call_all(&upstreams));
                        match fails_every {
                            Some(period) if number % period == 0 => text(StatusCode::INTERNAL_SERVER_ERROR, "failed\n"),
                            _ => text(StatusCode::OK, "ok\n"),
                        }
                    }
                });
            }
        }
    }
}

impl Workload {
    /// The settings of its sidecar. The kernel chooses every port.
    fn settings(
        &self,
        port: u16,
        plan: &Plan,
        home: &DataDir,
        rng: &dyn Rng,
        shared: &LoopbackMaterial,
    ) -> Result<(SidecarSettings, PodSettings), Failure> {
        let (namespace, name) = self.name.split_once('_').unwrap_or_default();
        let mut settings =
            sidecar(&format!("{name}-1.{namespace}"), vec![service(self.name, port, 0)?], home, rng, shared)?;
        settings.server_addresses = plan.servers.iter().map(|port| loopback(*port).to_string()).collect();
        for upstream in self.calls {
            let service = upstream.parse().map_err(Failure::because("invalid sample service name"))?;
            settings.upstreams.push(UpstreamSpec { service, datacenter: None, local: loopback(0) });
        }
        let mut pod = PodSettings::default();
        pod.config.meta.insert(NAMESPACE_META.into(), namespace.into());
        Ok((settings, pod))
    }
}

/// Writes the protocols and the intentions, except those that a previous run has left.
async fn configure(api: &Client) -> Result<(), ClientError> {
    for Workload { name, calls, role } in &WORKLOADS {
        if let Role::Server { protocol, .. } = role {
            let defaults = json!({"Kind": "service-defaults", "Name": name, "Protocol": protocol});
            let _: bool = api.put_json("/v1/config", &[("cas", "0")], &defaults).await?;
        }
        if *name != UNAUTHORIZED {
            for destination in *calls {
                create_intention(api, name, destination, Action::Allow).await?;
            }
        }
    }

    let SourceIntention { name, action, .. } = SourceIntention::audit_mode();
    create_intention(api, &name, AUDITED, action).await.map(drop)
}

/// The address and the name of each service that a workload calls.
type Upstreams = Arc<[(SocketAddr, &'static str)]>;

async fn call_repeatedly(upstreams: Upstreams, period: Duration) {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        call_all(&upstreams).await;
    }
}

/// Ignores the results: some calls are meant to fail, and the sidecars count them.
async fn call_all(upstreams: &Upstreams) {
    join_all(upstreams.iter().map(|(address, name)| timeout(CALL_LIMIT, call(*address, name)))).await;
}
