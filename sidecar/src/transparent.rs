//! Transparent mode: the listeners that the pod's redirection rules lead to.
//!
//! ```text
//! application ─> 15001 ─ original destination ─> address table ─┬─> a mesh service or instance, by mTLS
//!                                                               ├─> the routes on a Service ─> their backends
//!                                                               ├─> catalog: no pod there ─> egress policies ─> as dialled
//!                                                               └─> unknown ClusterIP: wait, then reset
//! caller ─> 15006 ─ first bytes ─┬─> the mesh's ClientHello ─> the service's inbound proxy
//!                                └─> permissive? ─> the address that was dialled
//! resolver ─> 8600 ─ `.consul`? ─> the agent, else the pod's name servers
//! ```
//!
//! Invariants
//! - Nothing leaves in plain text only because the address table is late: docs/reference/address-table.md.
//! - No listener accepts connections before the address table, the mesh's settings and the egress policies are loaded.

mod destinations;
mod dns;
mod egress;
mod inbound;
mod on_demand;
mod outbound;
mod plain;
mod policy;
mod ports;
mod route;
mod scopes;
mod sessions;
mod table;
#[cfg(test)]
mod tests;
mod unready;
mod usage;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use lictor_agent_core::Agent;
use lictor_identity::SpiffeId;
use lictor_proxy::Workers;
use lictor_proxy::inbound::{ApplicationAddresses, Entrance, Inbound, PublishedPorts};
use lictor_proxy::io::socket::{BindError, BoundPort, LOOPBACK, bind_each_family};
use lictor_proxy::outbound::Dialer;
use lictor_proxy::telemetry::{Counters, DirectionMetrics};
use lictor_redirect::{Mark, Marker, RedirectConfig};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::forward::Forwarder;
use lictor_runtime::Tasks;
use lictor_types::ServiceName;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::saved_state::SavedState;
use crate::settings::SidecarSettings;
use destinations::Destinations;
use dns::{DnsSockets, RelayInputs};
pub(crate) use egress::Egress;
use inbound::RedirectedInbound;
use on_demand::Follower;
use outbound::Origin;
pub(crate) use outbound::Redirected;
use plain::PlainInbound;
use policy::Policy;
use ports::TablePorts;
use table::Table;
use unready::UnreadyServices;
pub(crate) use usage::IDLE_LIMIT;
use usage::Usage;

/// The node meta key with the pod's Kubernetes node.
const NODE_META: &str = "k8s-node";
const WILDCARD: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// The ports and the state of transparent mode.
pub(crate) struct Transparent {
    outbound: Vec<BoundPort>,
    plain: Vec<BoundPort>,
    dns: Vec<DnsSockets>,
    /// `None` if the pod's rules have no sets.
    marker: Option<Marker>,
    table: watch::Sender<Table>,
    usage: Arc<Usage>,
    policy: watch::Sender<Policy>,
    destinations: Arc<Destinations>,
    pub(crate) egress: Arc<Egress>,
    pod: IpAddr,
    origin: Origin,
    /// Each service with its main port.
    services: Vec<(ServiceName, u16)>,
    /// Has the previous process' address table, and gets every later one. Set it before [`Transparent::watch`].
    pub(crate) state: Option<Arc<SavedState>>,
}

impl Transparent {
    /// Binds the ports of `redirect`. The DNS relay takes the place of the agent's listener on the same port.
    pub(crate) fn bind(redirect: &RedirectConfig, settings: &mut SidecarSettings) -> Result<Self, BindError> {
        settings.dns_address.take_if(|address| Some(address.port()) == redirect.dns_port);
        let dns = redirect.dns_port.map(|port| bind_each_family("redirected DNS", LOOPBACK, port, DnsSockets::bind));
        let plain_port = redirect.plain_inbound_port;
        Ok(Self {
            outbound: bind_each_family(
                "redirected calls",
                // The kernel redirects a call from a virtual interface to the address of that interface.
                if redirect.virtual_interfaces.is_empty() { LOOPBACK } else { WILDCARD },
                redirect.outbound_port,
                BoundPort::bind_one_family,
            )?,
            plain: bind_each_family(
                "redirected inbound connections",
                WILDCARD,
                plain_port,
                BoundPort::bind_one_family,
            )?,
            dns: dns.transpose()?.unwrap_or_default(),
            marker: detect_marker(),
            ..Self::without_ports(redirect, settings)
        })
    }

    /// The state alone, for a sidecar that opens no listener.
    pub(crate) fn without_ports(redirect: &RedirectConfig, settings: &SidecarSettings) -> Self {
        let table = watch::Sender::default();
        let origin = Origin {
            address: settings.address,
            node: settings.node_meta.get(NODE_META).cloned(),
            // The catalog node is `<pod>.<namespace>`, and a namespace has no dot.
            namespace: settings.node.as_str().rsplit_once('.').map_or("", |(_, namespace)| namespace).to_owned(),
            redirects_dns: redirect.dns_port.is_some(),
        };
        let names = settings.services.iter().map(|service| service.name.to_string());

        Self {
            egress: Arc::new(Egress::new(table.subscribe(), origin.clone(), names.collect())),
            outbound: Vec::new(),
            plain: Vec::new(),
            dns: Vec::new(),
            marker: None,
            table,
            usage: Arc::default(),
            policy: watch::Sender::default(),
            destinations: Arc::default(),
            pod: settings.address,
            origin,
            services: settings.services.iter().map(|service| (service.name.clone(), service.port)).collect(),
            state: None,
        }
    }

    /// Starts watching the address table and the mesh's settings. `counters` are the outbound ones.
    pub(crate) fn watch(&self, watcher: &QueryWatcher, counters: Arc<Counters>, tasks: &Tasks) {
        let (table, usage) = (self.table.clone(), Arc::clone(&self.usage));
        let caller = self.services.first().map(|(name, _)| name.clone());
        let state = self.state.clone();
        if let Some(saved) = state.as_ref().and_then(|state| state.table()) {
            table.send_replace(Table::restored(saved));
        }
        if let Some(state) = &state {
            self.egress.guard.restore(Arc::clone(state) as _);
        }

        tasks.spawn(Follower { watcher: watcher.clone(), table, usage, counters, pod: self.pod, caller, state }.run());
        tasks.spawn(Arc::clone(&self.destinations).run(watcher.clone()));
        tasks.spawn(Arc::clone(&self.egress).run(watcher.clone()));
        for key in Policy::keys(self.services.iter().map(|(name, _)| name)) {
            tasks.spawn(policy::run(watcher.clone(), key, self.policy.clone()));
        }
    }

    /// Where the address table lists the ports of `service`.
    pub(crate) fn ports_of(&self, service: &ServiceName) -> Arc<dyn PublishedPorts> {
        Arc::new(self.table_ports(service))
    }

    /// Gives `inbound` the names and protocols of its ports, now and after each change.
    pub(crate) fn declare_ports(&self, inbound: &Inbound, tasks: &Tasks) {
        tasks.spawn(self.table_ports(&inbound.service).declare(inbound.clone()));
    }

    fn table_ports(&self, service: &ServiceName) -> TablePorts {
        TablePorts { table: self.table.subscribe(), pod: self.pod, service: service.clone() }
    }

    /// Waits for what [`Transparent::watch`] loads.
    pub(crate) async fn loaded(&self) {
        let keys = Policy::keys(self.services.iter().map(|(name, _)| name));
        // Neither can fail: `self` owns the senders.
        let _ = self.table.subscribe().wait_for(|table| table.is_loaded() && !table.is_pending(self.pod)).await;
        let _ = self.policy.subscribe().wait_for(|policy| keys.iter().all(|key| policy.has(key))).await;
        self.destinations.loaded().await;
        self.egress.loaded().await;
    }

    /// Opens the listeners for the application's connections and DNS queries. `own` is the application's identity.
    pub(crate) fn open_outbound(
        &mut self,
        (agent, forwarder): (&Arc<Agent>, &Arc<Forwarder>),
        watcher: &QueryWatcher,
        dialer: &Dialer,
        own: SpiffeId,
        workers: &Workers,
    ) -> io::Result<Arc<Redirected>> {
        let (table, policy) = ((self.table.subscribe(), Arc::clone(&self.usage)), self.policy.subscribe());
        self.destinations.dial_with(dialer.clone(), watcher.clone(), own.clone());
        let origin = self.origin.clone();
        let outside = (Arc::clone(&self.destinations), Arc::clone(&self.egress));
        let redirected =
            Redirected::start(dialer.clone(), watcher.clone(), own, origin, table.clone(), policy, outside);
        for port in self.outbound.drain(..) {
            port.serve_on(workers, &dialer.tasks, |listener| Arc::clone(&redirected).serve(listener))?;
        }

        let unready = self.marker.map(|marker| self.unready_services(marker, forwarder, &redirected, dialer));
        if let Some(unready) = &unready {
            dialer.tasks.spawn(Arc::clone(unready).run());
        }

        let (table, usage) = table;
        let inputs = RelayInputs {
            table,
            usage,
            destinations: Arc::clone(&self.destinations),
            egress: Arc::clone(&self.egress),
            unready,
            marker: self.marker,
        };
        dns::serve(std::mem::take(&mut self.dns), agent, inputs, dialer)?;
        Ok(redirected)
    }

    fn unready_services(
        &self,
        marker: Marker,
        forwarder: &Arc<Forwarder>,
        redirected: &Redirected,
        dialer: &Dialer,
    ) -> Arc<UnreadyServices> {
        let forwarder = Arc::clone(forwarder);

        Arc::new(UnreadyServices {
            mark: Box::new(move |address, is_set| marker.update(Mark::Unready, address, is_set)),
            has_servers: Box::new(move || forwarder.may_be_reachable()),
            table: self.table.subscribe(),
            usage: Arc::clone(&self.usage),
            policy: self.policy.subscribe(),
            origin: self.origin.clone(),
            on_demand: Arc::clone(&redirected.on_demand),
            counters: Arc::clone(&dialer.counters),
            states: Mutex::default(),
        })
    }

    /// Opens the listener for connections to the application's ports. `entrances` has the services by their inbound ports.
    ///
    /// Call it after the registration: callers remember an address that has accepted a connection, and that the catalog
    /// did not list, as outside the mesh.
    pub(crate) fn open_inbound(
        self,
        entrances: BTreeMap<u16, Entrance>,
        application: ApplicationAddresses,
        metrics: &DirectionMetrics,
        tasks: &Tasks,
        workers: &Workers,
    ) -> io::Result<()> {
        let plain = Arc::new(PlainInbound {
            services: self.services,
            policy: self.policy.subscribe(),
            connections: metrics.connections.clone(),
            counters: Arc::clone(&metrics.counters),
            tasks: tasks.clone(),
            application,
            logged: Mutex::default(),
        });

        let inbound = RedirectedInbound::new(entrances, plain);
        for port in self.plain {
            port.serve_on(workers, tasks, |listener| Arc::clone(&inbound).serve(listener))?;
        }
        Ok(())
    }
}

fn detect_marker() -> Option<Marker> {
    let marker = Marker::detect();
    if marker.is_none() {
        tracing::info!(
            "a connection to a Service without ready endpoints is accepted and then reset: refusing it needs nftables on \
             Linux 5.4 or newer, and a pod whose rules are of this release"
        );
    }
    marker
}
