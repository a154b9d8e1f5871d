//! Dials servers by their WAN addresses. A virtual address leads through the mesh gateways of its datacenter.
//!
//! Those are known from the tags of its servers, from its servers' own connections, and from join addresses. All are
//! tried, so that a stale one only delays a dial.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use lictor_agent_core::serf::Pools;
use lictor_identity::{RpcMaterial, TlsTransport};
use lictor_peering::federation::{id_in, id_label, is_in, server_id};
use lictor_peering::names::{self, is_address};
use lictor_runtime::transport::{Accepted, Boxed, SharedTransport, Stream};
use lictor_runtime::{Resolver, Rng, Transport, shuffle};
use lictor_types::MemberStatus;
use parking_lot::Mutex;

use super::Dial;

/// The WAN pool's tag with the addresses of a server's gateways, separated by commas.
pub(super) const GATEWAYS_TAG: &str = "gateways";
/// The gateways of one datacenter that are tried from each source.
const GATEWAYS_MAX: usize = 8;
const DATACENTERS_MAX: usize = 256;
/// How long one gateway is tried alone.
const HEAD_START: Duration = Duration::from_millis(400);

pub(crate) struct WanDialer {
    pub(super) datacenter: String,
    pub(super) pools: Arc<Pools>,
    material: Arc<RpcMaterial>,
    resolver: Resolver,
    rng: Arc<dyn Rng>,
    /// The gateways that are not known from tags, by datacenter and newest first.
    hints: Mutex<BTreeMap<String, Vec<String>>>,
}

impl WanDialer {
    pub(crate) fn new(
        datacenter: &str,
        pools: &Arc<Pools>,
        material: &Arc<RpcMaterial>,
        resolver: &Resolver,
        rng: &Arc<dyn Rng>,
    ) -> Arc<Self> {
        Arc::new(Self {
            datacenter: datacenter.to_owned(),
            pools: Arc::clone(pools),
            material: Arc::clone(material),
            resolver: resolver.clone(),
            rng: Arc::clone(rng),
            hints: Mutex::default(),
        })
    }

    /// The transports for RPC.
    pub(crate) fn transports(self: Arc<Self>) -> Dial {
        Box::new(move |datacenter| {
            let direct = self.toward(datacenter).ok()?;
            Some(Arc::new(WanTransport { direct, datacenter: datacenter.into(), dialer: self.clone() })
                as SharedTransport)
        })
    }

    /// Records gateways, in the format of [`GATEWAYS_TAG`].
    pub(super) fn add_gateways(&self, datacenter: &str, gateways: &str) {
        let mut hints = self.hints.lock();
        if hints.len() > DATACENTERS_MAX {
            hints.pop_first();
        }
        let of_datacenter = hints.entry(datacenter.to_ascii_lowercase()).or_default();
        for gateway in split(gateways) {
            of_datacenter.retain(|it| it != gateway);
            of_datacenter.insert(0, gateway.to_owned());
        }
        of_datacenter.truncate(GATEWAYS_MAX);
    }

    /// Connects to the server port behind a virtual address.
    pub(super) async fn dial(&self, server: IpAddr, protocol: &'static str) -> io::Result<Stream> {
        let id = id_in(server).ok_or(io::ErrorKind::InvalidInput)?;
        if is_in(server, &self.datacenter) {
            let address = self.local_address(id).await.ok_or_else(|| io::Error::other("it is not in the LAN pool"))?;
            return self.toward(&self.datacenter)?.dial(&address, protocol).await;
        }
        let unknown = || io::Error::new(io::ErrorKind::NotConnected, "its datacenter has announced no mesh gateway");
        let (datacenter, gateways) = self.gateways_of(server).await.ok_or_else(unknown)?;
        let transport =
            &self.toward(&datacenter)?.through_gateways(&id_label(id)).ok_or(io::ErrorKind::InvalidInput)?;
        let attempts = gateways.iter().zip(0..).map(|(gateway, position)| {
            Box::pin(async move {
                tokio::time::sleep(HEAD_START * position).await;
                transport.dial(gateway, protocol).await
            })
        });
        match select_ok(attempts).await {
            Ok((stream, _others)) => Ok(stream),
            Err(error) => {
                Err(io::Error::new(error.kind(), format!("through the mesh gateway of {datacenter}: {error}")))
            }
        }
    }

    fn toward(&self, datacenter: &str) -> io::Result<TlsTransport> {
        TlsTransport::toward(datacenter, Arc::clone(&self.material), self.resolver.clone())
            .ok_or_else(|| io::Error::other(format!("{datacenter:?} is not a valid name for a datacenter")))
    }

    async fn local_address(&self, id: u64) -> Option<String> {
        let pool = self.pools.lan()?;
        let member = pool.with_core(move |core, _| core.members().find(|it| server_id(it.record.name()) == id));
        let record = member.await.ok()??.record;
        Some(names::address(&record.address().ip().to_string(), record.tags().get("port")?.parse().ok()?))
    }

    /// The server's datacenter and at least one of its gateways, the most promising first.
    async fn gateways_of(&self, server: IpAddr) -> Option<(String, Vec<String>)> {
        let members = self.pools.wan_members().await;
        let hints = self.hints.lock();
        let mut names = members.iter().filter_map(|it| it.tags.get("dc")).chain(hints.keys());
        let datacenter = names.find(|name| is_in(server, name))?;
        let of_servers = |is_alive: bool| {
            let there = members.iter().filter(|it| it.tags.get("dc") == Some(datacenter));
            let there = there.filter(|it| (it.status == MemberStatus::Alive) == is_alive);
            let mut gateways: Vec<_> =
                there.filter_map(|it| it.tags.get(GATEWAYS_TAG)).flat_map(|it| split(it)).collect();
            shuffle(&mut gateways, &*self.rng);
            gateways.into_iter().take(GATEWAYS_MAX)
        };
        let hinted = hints.get(datacenter).into_iter().flatten().map(String::as_str);
        let mut gateways = Vec::new();
        for gateway in of_servers(true).chain(hinted).chain(of_servers(false)).map(str::to_owned) {
            if !gateways.contains(&gateway) {
                gateways.push(gateway);
            }
        }
        (!gateways.is_empty()).then(|| (datacenter.clone(), gateways))
    }
}

fn split(gateways: &str) -> impl Iterator<Item = &str> {
    gateways.split(',').filter(|it| is_address(it)).take(GATEWAYS_MAX)
}

/// To the servers of one datacenter.
struct WanTransport {
    datacenter: String,
    direct: TlsTransport,
    dialer: Arc<WanDialer>,
}

impl Transport for WanTransport {
    fn dial<'a>(&'a self, address: &'a str, protocol: &'static str) -> Boxed<'a, io::Result<Stream>> {
        match address.parse::<SocketAddr>() {
            Ok(server) if is_in(server.ip(), &self.datacenter) => Box::pin(self.dialer.dial(server.ip(), protocol)),
            _ => self.direct.dial(address, protocol),
        }
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        self.direct.accept()
    }
}
