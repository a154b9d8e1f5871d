//! Finds the resources that a peer has not received in their newest version.
//!
//! Invariant
//! - Only names are queued. A value is read when the stream has room for it, so a slow peer skips versions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use lictor_peering::export::{self, Resource};
use lictor_peering::wire::ResourceType;
use lictor_state::watches::Watch;
use lictor_types::{CheckServiceNode, Index};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::Peerings;
use super::links::Link;

/// The least time between two scans.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Item {
    Bundle,
    Addresses,
    List,
    Instances(String),
    Proxies(String),
}

pub(super) struct Exporter<'a> {
    peerings: &'a Peerings,
    link: &'a Link,
    subscriptions: watch::Receiver<BTreeSet<ResourceType>>,
    addresses: watch::Receiver<Vec<String>>,
    state: Watch,
    /// The earliest time of the next scan, and whether one is needed.
    next_scan: Instant,
    is_outdated: bool,
    /// What may have changed.
    queue: VecDeque<Item>,
    /// The digest of each item as the peer has it.
    sent: BTreeMap<Item, Vec<u8>>,
    /// The exported services at the last scan, with their indexes.
    services: BTreeMap<String, Index>,
    /// What all proxies were derived from at the last scan.
    mesh: (Index, Vec<CheckServiceNode>),
}

impl<'a> Exporter<'a> {
    pub(super) fn new(
        peerings: &'a Peerings,
        link: &'a Link,
        subscriptions: watch::Receiver<BTreeSet<ResourceType>>,
    ) -> Self {
        Self {
            peerings,
            link,
            subscriptions,
            addresses: peerings.addresses.subscribe(),
            state: peerings.published.watch_exports(),
            next_scan: Instant::now(),
            is_outdated: true,
            queue: VecDeque::new(),
            sent: BTreeMap::new(),
            services: BTreeMap::new(),
            mesh: Default::default(),
        }
    }

    /// The next resource to send. Cancel-safe.
    pub(super) async fn next(&mut self) -> Resource {
        let Self { peerings, link, .. } = *self;
        loop {
            link.exports.ready().await;
            if let Some(item) = self.queue.pop_front() {
                match link.exports.compute(|| self.changed(item)) {
                    Some(resource) => return resource,
                    None => continue,
                }
            }
            if !self.is_outdated {
                // The stream and the server hold the senders.
                tokio::select! {
                    () = self.state.changed() => {}
                    _ = self.addresses.changed() => {}
                    _ = self.subscriptions.changed() => self.services.clear(),
                }
                self.is_outdated = true;
            }
            sleep_until(self.next_scan).await;
            peerings.scans.ready().await;
            peerings.scans.compute(|| self.scan());
        }
    }

    fn scan(&mut self) {
        self.is_outdated = false;
        self.next_scan = Instant::now() + SCAN_INTERVAL;
        let store = self.peerings.published.load();
        let mesh = (store.mesh_access_index(), store.mesh_gateways());
        let has_mesh_changed = mesh != self.mesh;
        self.mesh = mesh;
        self.queue.extend([Item::Bundle, Item::Addresses, Item::List]);
        let before = std::mem::take(&mut self.services);
        let mut proxies = Vec::new();
        for service in store.exported_to(&self.link.peering.name) {
            let index = store.exported_index(&service);
            let earlier = before.get(&service);
            if earlier != Some(&index) {
                self.queue.push_back(Item::Instances(service.clone()));
            }
            if earlier.is_none() || has_mesh_changed {
                proxies.push(Item::Proxies(service.clone()));
            }
            self.services.insert(service, index);
        }
        self.queue.extend(proxies);
        // The list makes the peer delete these.
        self.sent.retain(
            |item, _| !matches!(item, Item::Instances(name) | Item::Proxies(name) if !self.services.contains_key(name)),
        );
    }

    /// The newest value of `item`, unless the peer has it or has not subscribed to it.
    fn changed(&mut self, item: Item) -> Option<Resource> {
        let peerings = self.peerings;
        let store = peerings.published.load();
        let resource = match &item {
            Item::Bundle => export::trust_bundle(peerings.own_bundle().ok()?),
            Item::Addresses => {
                export::server_addresses(Some(self.addresses.borrow().clone()).filter(|it| !it.is_empty())?)
            }
            Item::List => export::service_list(self.services.keys().cloned().collect()),
            Item::Instances(service) => export::service(service, &store.exported_instances(service)),
            Item::Proxies(service) => {
                let access = store.mesh_access(service, &self.link.peering.name, &peerings.settings.datacenter);
                export::proxies(service, access.as_ref(), &self.mesh.1)
            }
        };
        if !self.subscriptions.borrow().contains(&resource.kind) {
            return None;
        }
        let digest = digest(&SHA256, &resource.value).as_ref().to_vec();
        (self.sent.insert(item, digest.clone()) != Some(digest)).then_some(resource)
    }
}
