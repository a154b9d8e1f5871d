//! What the table holds for sidecars that read it on demand: the mark in its header, and the addresses to prefetch. Pure.
//!
//! Invariant: every ClusterIP and every pod of the mesh lies in a range of the header. A sidecar that gets no response
//! about an address therefore knows whether it may send plain text there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use lictor_runtime::Cidr;
use lictor_types::address_table::{ExtendedHeader, Header, PREFETCH_MAX, Row};

use super::index::Index;

/// The prefix lengths of an added range. Each new range is sent to every sidecar, so they are larger than a node's.
const IPV4_PREFIX: u8 = 20;
const IPV6_PREFIX: u8 = 64;

/// Builds the header.
pub(super) struct Coverage {
    header: ExtendedHeader,
    ranges: Vec<IpNet>,
    added: BTreeSet<IpNet>,
    complete_rows_max: usize,
}

impl Coverage {
    /// `is_on_demand` says what the stored header has.
    pub(super) fn new(ranges: &Header, complete_rows_max: usize, is_on_demand: bool) -> Self {
        let mut header = ExtendedHeader::default();
        header.service_ranges.clone_from(&ranges.service_ranges);
        // One range per node would make every sidecar's header grow with the cluster.
        header.pod_ranges = merged(parse(&ranges.pod_ranges).collect());
        header.on_demand_ranges = is_on_demand.then(Vec::new);
        let ranges = parse(&header.service_ranges).chain(parse(&header.pod_ranges)).collect();
        Self { header, ranges, added: BTreeSet::new(), complete_rows_max }
    }

    pub(super) fn cover(&mut self, address: IpAddr, row: &Row) {
        if *row != Row::PlainPod && !self.ranges.iter().any(|range| range.contains(&address)) {
            let length = if address.is_ipv4() { IPV4_PREFIX } else { IPV6_PREFIX };
            self.added.extend(IpNet::new(address, length).ok().map(|range| range.trunc()));
        }
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.header.on_demand_ranges.is_some()
    }

    pub(super) fn set_egress_scopes(&mut self, names: Vec<String>) {
        self.header.egress_scopes = names;
    }

    /// The header of a table with this many rows.
    pub(super) fn header(&mut self, rows: usize) -> &ExtendedHeader {
        // A table near the limit must not make every sidecar load it again and again.
        let margin = if self.is_on_demand() { self.complete_rows_max / 4 } else { 0 };
        let is_large = rows > self.complete_rows_max - margin;
        self.header.on_demand_ranges = is_large.then(|| merged(self.added.iter().copied().collect()));
        &self.header
    }
}

/// For each source of `intentions`, the ClusterIPs of its destinations.
pub(super) fn prefetched(index: &Index, intentions: &BTreeSet<(String, String)>) -> BTreeMap<String, Vec<IpAddr>> {
    let mut by_source: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for (source, destination) in intentions {
        let is_owner =
            |namespace: &str| index.names.is_owned(namespace, destination, index.pods_by_name.get(destination));
        let services = index.services_with(destination).filter(|service| is_owner(&service.namespace));
        for address in services.flat_map(|service| &service.cluster_ips).collect::<BTreeSet<_>>() {
            let addresses = by_source.entry(source.clone()).or_default();
            if addresses.len() < PREFETCH_MAX && !addresses.contains(address) {
                addresses.push(*address);
            }
        }
    }
    by_source
}

fn parse(ranges: &[String]) -> impl Iterator<Item = IpNet> {
    ranges.iter().filter_map(|range| range.parse::<Cidr>().ok()).map(IpNet::from)
}

/// The fewest ranges that hold the same addresses.
fn merged(ranges: Vec<IpNet>) -> Vec<String> {
    IpNet::aggregate(&ranges).iter().map(ToString::to_string).collect()
}
