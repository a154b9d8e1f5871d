//! The addresses of `SERVICE.virtual.PEER.consul`.
//!
//! They are local to the pod. In the servers' table, a peer could take an address that a local service has just released.

use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use lictor_peering::names::is_label;
use lictor_types::{ServiceName, namespaced};
use lru::LruCache;
use parking_lot::Mutex;

use super::{Caller, Destination, hashed_address};

const NETWORK: u32 = 252 << 24;
/// Beyond it, the least recently used name loses its address.
const NAMES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// The names that the application has resolved.
pub(super) struct PeerNames(Mutex<LruCache<IpAddr, Arc<Destination>>>);

impl Default for PeerNames {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(NAMES_MAX)))
    }
}

impl PeerNames {
    pub(super) fn resolve(&self, name: &str, caller: &Arc<OnceLock<Caller>>) -> Option<Ipv4Addr> {
        let (service, peer) = parse(name)?;
        let mut names = self.0.lock();
        let is_free = |address: Ipv4Addr| names.peek(&IpAddr::V4(address)).is_none_or(|holder| holder.address == name);
        let address = hashed_address(NETWORK, name, is_free);

        names.get_or_insert(address.into(), || {
            let caller = Arc::clone(caller);
            Arc::new(Destination {
                service,
                address: name.into(),
                peer: Some(peer.into()),
                caller,
                upstream: OnceLock::new(),
            })
        });
        Some(address)
    }

    pub(super) fn at(&self, address: IpAddr) -> Option<Arc<Destination>> {
        self.0.lock().get(&address).cloned()
    }
}

fn parse(name: &str) -> Option<(ServiceName, &str)> {
    let (service, peer) = match Vec::from_iter(name.strip_suffix(".consul")?.split('.'))[..] {
        // A lookup of something that is called `virtual`.
        [_, _, "service" | "node" | "query" | "connect" | "ingress" | "virtual"] => return None,
        [service, "virtual", peer] | [service, "virtual", peer, "peer"] => (service.to_owned(), peer),
        [service, "virtual", namespace, "ns", peer, "peer"] => (namespaced::join(namespace, service), peer),
        _ => return None,
    };
    is_label(peer).then_some((service.parse().ok()?, peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_peers_names_get_an_address_and_one_in_use_outlasts_the_limit() {
        let names = PeerNames::default();
        let resolve = |name: &str| names.resolve(name, &Arc::default()).map(IpAddr::from);
        let target = |address| names.at(address).map(|it| format!("{}@{}", it.service, it.peer.as_ref().unwrap()));
        for (name, expected) in [
            ("api.virtual.east.consul", Some("api@east")),
            ("api.virtual.west.peer.consul", Some("api@west")),
            ("api.virtual.shop.ns.east.peer.consul", Some("shop_api@east")),
            ("api.virtual.consul", None),
            ("api.virtual.shop.ns.consul", None),
            ("v1.virtual.service.consul", None),
            ("api.virtual.east.consul.svc.cluster.local", None),
        ] {
            assert_eq!(resolve(name).and_then(target).as_deref(), expected, "{name}");
        }
        let used = resolve("api.virtual.east.consul").unwrap();
        for number in 0..2 * NAMES_MAX.get() {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            assert_eq!(target(used).unwrap(), "api@east");
            resolve(&format!("s{number}.virtual.east.consul")).unwrap();
        }
        assert_eq!(names.0.lock().len(), NAMES_MAX.get());
    }
}
