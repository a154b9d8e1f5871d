//! Destinations: addresses outside the catalog that the application reaches through a terminating gateway, and the
//! virtual names of peers' services.
//!
//! ```text
//! hostname ─ DNS ─> virtual address ─┬─> the gateway, by mTLS, with the destination's address in the SNI
//! IP address ────────────────────────┘
//! ```
//!
//! Invariants
//! - Only a destination that a `terminating-gateway` entry lists by name is intercepted.
//! - An intercepted call never leaves directly, even while no gateway runs.
//! - Without destinations there is one idle subscription, and a call looks into an empty map.

mod dns;
mod peers;
mod plans;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use lictor_identity::SpiffeId;
use lictor_proxy::outbound::{Dialer, Dialled, OnDemand, ServiceCall};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::gateway::destinations_query;
use lictor_types::policy::{ServiceDefaults, TerminatingGateway};
use lictor_types::{Answer, ConfigEntry, ConfigKind, Consistency, Query, Read, ServiceName};
use tokio::net::TcpStream;
use tokio::sync::watch;

use peers::PeerNames;
use plans::DestinationPlans;

/// The virtual addresses of hostnames are in this /8. The servers allocate theirs upwards from 240.0.0.1.
const NETWORK: u32 = 253 << 24;
const HOST_MASK: u32 = (1 << 24) - 1;

/// The destinations of the mesh.
#[derive(Default)]
pub(super) struct Destinations {
    /// `None` until the entries have been read.
    index: watch::Sender<Option<Index>>,
    peers: PeerNames,
    caller: Arc<OnceLock<Caller>>,
}

/// One address of a `service-defaults` entry's destination, or a service of a peer.
pub(super) struct Destination {
    service: ServiceName,
    /// As the entry has it.
    address: String,
    peer: Option<String>,
    caller: Arc<OnceLock<Caller>>,
    /// Created at the first call. Each address has its own connections, because its SNI differs.
    upstream: OnceLock<OnDemand>,
}

/// What calls need, which exists later than the destinations.
struct Caller {
    dialer: Dialer,
    watcher: QueryWatcher,
    own: SpiffeId,
}

#[derive(Default)]
struct Index {
    by_address: BTreeMap<SocketAddr, Arc<Destination>>,
    /// By lower-case hostname without a final dot.
    virtual_addresses: BTreeMap<String, Ipv4Addr>,
}

impl Destinations {
    /// Follows the destinations until cancelled, and the gateways' entries while there are any.
    pub(super) async fn run(self: Arc<Self>, watcher: QueryWatcher) {
        let defaults = watch::Sender::new(None);
        let mut changes = defaults.subscribe();
        let following_gateways = async {
            // Cannot fail: `defaults` outlives this future.
            while changes.changed().await.is_ok() {
                let current: Vec<ConfigEntry> = changes.borrow_and_update().clone().unwrap_or_default();
                if current.is_empty() {
                    self.index.send_replace(Some(Index::default()));
                    continue;
                }
                let query = Query::ConfigEntries(ConfigKind::TerminatingGateway);
                tokio::select! {
                    () = follow(&watcher, "terminating gateways", query, |gateways| self.apply(&current, &gateways)) => {}
                    _ = changes.changed() => {}
                }
                changes.mark_changed();
            }
        };
        let publish = |entries: Vec<ConfigEntry>| {
            let entries = Some(entries);
            defaults.send_if_modified(|current| std::mem::replace(current, entries) != *current);
        };
        tokio::join!(follow(&watcher, "destinations", destinations_query(), publish), following_gateways);
    }

    /// Waits until the destinations are known. Before that, a call to one would leave directly.
    pub(super) async fn loaded(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.index.subscribe().wait_for(Option::is_some).await;
    }

    /// Sets what calls use. `own` is the application's identity.
    pub(super) fn dial_with(&self, dialer: Dialer, watcher: QueryWatcher, own: SpiffeId) {
        self.caller.get_or_init(|| Caller { dialer, watcher, own });
    }

    /// The destination at an address that the application has dialled.
    pub(super) fn at(&self, dialled: SocketAddr) -> Option<Arc<Destination>> {
        self.peers.at(dialled.ip()).or_else(|| self.index.borrow().as_ref()?.by_address.get(&dialled).cloned())
    }

    /// Whether any hostname gets a virtual address in place of its own.
    pub(super) fn has_hostnames(&self) -> bool {
        self.index.borrow().as_ref().is_some_and(|index| !index.virtual_addresses.is_empty())
    }

    /// The response to a DNS query for the address of a destination's hostname.
    pub(super) fn respond(&self, query: &[u8]) -> Option<Vec<u8>> {
        let question = dns::Question::parse(query)?;
        let listed = self.index.borrow().as_ref().and_then(|it| it.virtual_addresses.get(&question.name).copied());
        Some(question.answer(listed.or_else(|| self.peers.resolve(&question.name, &self.caller))?))
    }

    /// Of destinations with the same address and port, the first by name gets the calls.
    fn apply(&self, defaults: &[ConfigEntry], gateways: &[ConfigEntry]) {
        // A call to a destination that is missing here would leave directly, so what can be read of an entry applies.
        let gateways = Vec::from_iter(gateways.iter().map(ConfigEntry::readable::<TerminatingGateway>));
        let linked =
            BTreeSet::from_iter(gateways.iter().flat_map(TerminatingGateway::names).map(str::to_ascii_lowercase));

        let mut index = Index::default();
        for entry in defaults.iter().filter(|entry| linked.contains(&entry.name.to_ascii_lowercase())) {
            let Ok(service) = entry.name.parse::<ServiceName>() else { continue };
            let destination = entry.readable::<ServiceDefaults>().destination.unwrap_or_default();
            for (address, port) in destination.endpoints() {
                let ip = address.parse::<IpAddr>().unwrap_or_else(|_| index.virtual_address(address).into());
                let dialled = SocketAddr::new(ip, port);
                let unchanged = self.at(dialled).filter(|it| it.service == service && it.address == address);
                index.by_address.entry(dialled).or_insert_with(|| {
                    unchanged.unwrap_or_else(|| {
                        let (service, caller) = (service.clone(), Arc::clone(&self.caller));
                        Arc::new(Destination {
                            service,
                            address: address.into(),
                            peer: None,
                            caller,
                            upstream: OnceLock::new(),
                        })
                    })
                });
            }
        }
        self.index.send_replace(Some(index));
    }
}

impl Destination {
    /// Proxies one connection that the application made to `dialled`.
    pub(super) async fn proxy(&self, application: TcpStream, from: SocketAddr, dialled: SocketAddr) {
        // The outbound listener opens after `Destinations::dial_with`.
        let Some(Caller { dialer, watcher, own }) = self.caller.get() else { return };
        let upstream = self.upstream.get_or_init(|| {
            let plans = DestinationPlans::new(watcher.clone(), own.clone(), &self.address, self.peer.clone());
            OnDemand::with_plans(dialer.clone(), Arc::new(plans), own.clone())
        });
        let call = ServiceCall::to(self.service.clone());
        upstream.proxy(application, from, call, Dialled::new(dialled, Box::new(|| None))).await;
    }
}

impl Index {
    fn virtual_address(&mut self, hostname: &str) -> Ipv4Addr {
        let name = hostname.trim_end_matches('.').to_ascii_lowercase();
        if let Some(address) = self.virtual_addresses.get(&name) {
            return *address;
        }
        let address =
            hashed_address(NETWORK, &name, |address| self.virtual_addresses.values().all(|it| *it != address));
        self.virtual_addresses.insert(name, address);
        address
    }
}

/// The address follows from the name, because applications cache it across updates and restarts of the sidecar.
fn hashed_address(network: u32, name: &str, is_free: impl Fn(Ipv4Addr) -> bool) -> Ipv4Addr {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let mut host = hasher.finish() as u32;
    loop {
        let address = Ipv4Addr::from_bits(network | (host & HOST_MASK));
        if is_free(address) {
            return address;
        }
        host = host.wrapping_add(1);
    }
}

async fn follow(watcher: &QueryWatcher, what: &str, query: Query, mut publish: impl FnMut(Vec<ConfigEntry>)) {
    let observe = |Read { answer, .. }| match answer {
        Answer::ConfigEntries(entries) => publish(entries),
        _ => tracing::error!(what, "unexpected response to config entries query"),
    };
    watcher.follow(what, query, Consistency::Default, observe).await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn apply(destinations: &Destinations, listed: &[(&str, &str, u16)], linked: &[&str]) {
        let defaults = listed.iter().map(|(name, addresses, port)| {
            let destination = json!({"Addresses": Vec::from_iter(addresses.split(' ')), "Port": port});
            ConfigEntry::parse(ConfigKind::ServiceDefaults, &json!({"Name": name, "Destination": destination})).unwrap()
        });
        let gateway =
            json!({"Name": "exit", "Services": Vec::from_iter(linked.iter().map(|name| json!({"Name": name})))});
        let gateway = ConfigEntry::parse(ConfigKind::TerminatingGateway, &gateway).unwrap();
        destinations.apply(&Vec::from_iter(defaults), &[gateway]);
    }

    fn resolve(destinations: &Destinations, name: &str) -> Option<IpAddr> {
        let response = destinations.respond(&dns::tests::query(name, 1))?;
        Some(IpAddr::from(*response.last_chunk::<4>()?))
    }

    #[test]
    fn linked_destinations_match_by_address_and_port() {
        let destinations = Destinations::default();
        let listed = [("db", "DB.example 192.0.2.7", 5432), ("mail", "mail.example", 25), ("ui", "db.example", 443)];
        apply(&destinations, &listed, &["db", "ui", "*"]);
        let at =
            |ip, port| destinations.at(SocketAddr::new(ip, port)).map(|it| format!("{} {}", it.service, it.address));
        let (named, literal) = (resolve(&destinations, "db.EXAMPLE").unwrap(), IpAddr::from([192, 0, 2, 7]));
        assert_eq!(at(named, 5432).as_deref(), Some("db DB.example"));
        assert_eq!(at(named, 443).as_deref(), Some("ui db.example"));
        assert_eq!(at(literal, 5432).as_deref(), Some("db 192.0.2.7"));
        assert_eq!((at(literal, 443), at(named, 25)), (None, None));
        assert_eq!(resolve(&destinations, "mail.example"), None, "no gateway lists it by name");
    }

    #[test]
    fn update_retains_the_address_and_the_connections_of_a_hostname() {
        let (destinations, db) = (Destinations::default(), ("db", "db.example", 5432));
        apply(&destinations, &[db], &["api", "db"]);
        let dialled = SocketAddr::new(resolve(&destinations, "db.example").unwrap(), 5432);
        let before = destinations.at(dialled).unwrap();
        apply(&destinations, &[("api", "api.example", 5432), db], &["api", "db"]);
        assert!(Arc::ptr_eq(&before, &destinations.at(dialled).unwrap()));
        apply(&destinations, &[db], &["api"]);
        assert!(destinations.at(dialled).is_none());
    }
}
