//! Builds DNS records from catalog rows. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use lictor_config::DnsConfig;
use lictor_runtime::{Rng, shuffle};
use lictor_types::query::AddressNames;
use lictor_types::{CheckServiceNode, CheckStatus, Node};

/// Maximum instances considered for one response, on any transport.
const INSTANCES_MAX: usize = 4096;
/// Maximum SRV records in one response, on any transport.
const LOCATIONS_MAX: usize = 1024;
/// Maximum length of one string in a TXT record.
const TEXT_BYTES_MAX: usize = 255;

/// The sections of an answer.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Sections {
    pub(crate) code: Option<ResponseCode>,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
    /// Whether the answer depends on the client's address.
    pub(crate) for_client: bool,
}

/// The question being answered, with its context.
pub(crate) struct Subject<'a> {
    /// The query name, in the client's spelling.
    pub(crate) name: &'a Name,
    /// The query's domain. Names in the answer use the same one.
    pub(crate) domain: &'a Name,
    /// The query type.
    pub(crate) kind: RecordType,
    /// The datacenter that answers.
    pub(crate) datacenter: &'a str,
    /// Whether to use the WAN addresses of nodes and instances.
    pub(crate) at_wan_addresses: bool,
    /// The settings.
    pub(crate) settings: &'a DnsConfig,
    /// Seconds since the epoch: the serial number of the zone.
    pub(crate) now_seconds: u64,
}

impl Subject<'_> {
    /// NXDOMAIN.
    pub(crate) fn absent(&self) -> Sections {
        Sections { code: Some(ResponseCode::NXDomain), authorities: vec![self.soa()], ..Sections::default() }
    }

    /// NODATA: the name exists, but has no records of this type.
    pub(crate) fn no_data(&self) -> Sections {
        Sections { authorities: vec![self.soa()], ..Sections::default() }
    }

    /// A question for the zone itself: SOA or NS, with `servers` as its name servers.
    pub(crate) fn zone(&self, servers: &[(String, IpAddr)]) -> Sections {
        let mut sections = Sections::default();
        let mut name_servers = Vec::new();
        for (node, address) in servers {
            let Some(target) = self.within(&[node.as_str(), "node", self.datacenter]) else { continue };
            let name_server = RData::NS(NS(target.clone()));
            name_servers.push(Record::from_rdata(self.domain.clone(), self.node_ttl(), name_server));
            sections.additionals.push(address_record(target, *address, self.node_ttl()));
        }
        if self.kind == RecordType::SOA {
            sections.answers.push(self.soa());
            sections.authorities = name_servers;
        } else {
            sections.answers = name_servers;
        }
        sections
    }

    /// `<hex>.addr`: an address of the other family goes into the additional section.
    pub(crate) fn address(&self, address: IpAddr) -> Sections {
        let record = address_record(self.name.clone(), address, self.node_ttl());
        let mut sections = Sections::default();
        if self.takes(record.record_type()) {
            sections.answers.push(record)
        } else {
            sections.additionals.push(record)
        }
        sections
    }

    /// `<node>.node`. Node meta is included as TXT records.
    pub(crate) fn node(&self, node: &Node) -> Sections {
        let mut sections = Sections::default();
        let ttl = self.node_ttl();
        let address = self.of_family(&node.address, |tag| node.tagged_addresses.get(tag).map(String::as_str));
        match address.parse::<IpAddr>() {
            Ok(address) => {
                let record = address_record(self.name.clone(), address, ttl);
                if self.takes(record.record_type()) {
                    sections.answers.push(record);
                }
            }
            Err(_) => {
                if self.kind != RecordType::TXT
                    && let Ok(target) = absolute(address)
                {
                    sections.answers.push(Record::from_rdata(self.name.clone(), ttl, RData::CNAME(CNAME(target))));
                }
            }
        }
        // Few TXT records fit without EDNS, so user meta comes first, then the agent's, and `lictor-version` last.
        let rank = |key: &str| (key == "lictor-version", key.starts_with("consul-"));
        let mut meta: Vec<_> = node.meta.iter().collect();
        meta.sort_by_key(|(key, _)| rank(key));
        let texts = meta.into_iter().map(|(key, value)| self.text(key, value, ttl));
        match self.kind {
            RecordType::TXT | RecordType::ANY => sections.answers.extend(texts),
            RecordType::A | RecordType::AAAA if self.settings.node_meta_txt => sections.additionals.extend(texts),
            _ => {}
        }
        sections
    }

    /// The healthy instances of a service, shuffled. NXDOMAIN if there are none.
    pub(crate) fn service(&self, service: &str, instances: &[CheckServiceNode], rng: &dyn Rng) -> Sections {
        let mut instances = self.usable(instances);
        shuffle(&mut instances, rng);
        self.instance_records(service, instances, None)
    }

    /// All healthy instances in catalog order, rotated by a random offset. The caller shuffles them later and takes
    /// [`Subject::most`]. If several instances have hostnames, the first becomes the CNAME.
    pub(crate) fn complete_service(&self, service: &str, instances: &[CheckServiceNode], rng: &dyn Rng) -> Sections {
        let mut instances = self.usable(instances);
        if !instances.is_empty() {
            let first = rng.below(instances.len() as u64) as usize;
            instances.rotate_left(first);
        }
        self.recorded(service, &instances, None)
    }

    /// Maximum answer records for a service, on any transport.
    pub(crate) fn most(&self) -> usize {
        match (self.kind, self.settings.a_record_limit) {
            (RecordType::SRV, _) => LOCATIONS_MAX,
            (_, 0) => INSTANCES_MAX,
            (_, limit) => limit.min(INSTANCES_MAX),
        }
    }

    /// The instances that may be returned: passing, or warning unless `only_passing` is set.
    pub(crate) fn usable<'r>(&self, instances: &'r [CheckServiceNode]) -> Vec<&'r CheckServiceNode> {
        let is_usable = |instance: &&CheckServiceNode| match worst(instance) {
            CheckStatus::Passing => true,
            CheckStatus::Warning => !self.settings.only_passing,
            CheckStatus::Critical => false,
        };
        instances.iter().filter(is_usable).collect()
    }

    /// Records for instances that are already selected and ordered. NXDOMAIN if there are none.
    pub(crate) fn instance_records(
        &self,
        service: &str,
        mut instances: Vec<&CheckServiceNode>,
        ttl: Option<Duration>,
    ) -> Sections {
        instances.truncate(if self.kind == RecordType::SRV { LOCATIONS_MAX } else { INSTANCES_MAX });
        let mut sections = self.recorded(service, &instances, ttl);
        sections.answers.truncate(self.most());
        sections
    }

    fn recorded(&self, service: &str, instances: &[&CheckServiceNode], ttl: Option<Duration>) -> Sections {
        if instances.is_empty() {
            return self.absent();
        }
        let ttl = ttl.map_or_else(|| self.service_ttl(service), seconds);
        let mut sections = Sections::default();
        if self.kind == RecordType::SRV {
            let mut seen = BTreeSet::new();
            instances
                .iter()
                .for_each(|instance| self.service_location(instance, worst(instance), ttl, &mut seen, &mut sections));
        } else {
            sections.answers = self.service_addresses(instances, ttl);
        }
        if sections.answers.is_empty() {
            return self.no_data();
        }
        sections
    }

    /// Address records for instances. A CNAME cannot coexist with other records, so a hostname is returned only if no
    /// instance has an IP address.
    fn service_addresses(&self, instances: &[&CheckServiceNode], ttl: u32) -> Vec<Record> {
        let (mut seen, mut records, mut alias) = (BTreeSet::new(), Vec::new(), None);
        for address in
            instances.iter().map(|instance| self.effective_address(instance)).filter(|address| seen.insert(*address))
        {
            if let Ok(ip) = address.parse::<IpAddr>() {
                let record = address_record(self.name.clone(), ip, ttl);
                // Like Consul, answer a TXT query for a service with its addresses.
                if self.takes(record.record_type()) || (self.kind == RecordType::TXT && ip.is_ipv4()) {
                    records.push(record);
                }
            } else if alias.is_none() {
                alias = absolute(address).ok();
            }
        }
        if records.is_empty() {
            let alias = alias.map(|target| RData::CNAME(CNAME(target)));
            records.extend(alias.map(|alias| Record::from_rdata(self.name.clone(), ttl, alias)));
        }
        records
    }

    fn service_location(
        &self,
        instance: &CheckServiceNode,
        worst: CheckStatus,
        ttl: u32,
        seen: &mut BTreeSet<String>,
        sections: &mut Sections,
    ) {
        let Some((target, address)) = self.location(instance) else { return };
        let port = instance.service.port;
        if !seen.insert(format!("{target} {port}")) {
            return;
        }
        let weights = instance.service.weights;
        let weight = if worst == CheckStatus::Passing { weights.passing } else { weights.warning };
        let weight = u16::try_from(weight).unwrap_or(u16::MAX);
        let location = SRV::new(1, weight, port, target.clone());
        sections.answers.push(Record::from_rdata(self.name.clone(), ttl, RData::SRV(location)));
        if let Some(address) = address
            && seen.insert(format!("{target} {address}"))
        {
            sections.additionals.push(address_record(target, address, ttl));
        }
    }

    /// Whether `address` is the query name itself, which would be a CNAME loop.
    fn is_query_name(&self, address: &str) -> bool {
        address.parse::<IpAddr>().is_err() && absolute(address).is_ok_and(|name| name == *self.name)
    }

    /// The address of an instance: its own, else its node's.
    fn effective_address<'r>(&self, instance: &'r CheckServiceNode) -> &'r str {
        let (service, node) = (&instance.service, &instance.node);
        let own = self
            .of_family(&service.address, |tag| service.tagged_addresses.get(tag).map(|tagged| tagged.address.as_str()));
        if own.is_empty() || self.is_query_name(own) {
            self.of_family(&node.address, |tag| node.tagged_addresses.get(tag).map(String::as_str))
        } else {
            own
        }
    }

    /// Prefers the tagged address of the queried family over the plain address.
    fn of_family<'r>(&self, plain: &'r str, tagged: impl Fn(&str) -> Option<&'r str>) -> &'r str {
        let tag = match (self.kind, self.at_wan_addresses) {
            (RecordType::A, false) => "lan_ipv4",
            (RecordType::A, true) => "wan_ipv4",
            (RecordType::AAAA, false) => "lan_ipv6",
            (RecordType::AAAA, true) => "wan_ipv6",
            _ => return plain,
        };
        tagged(tag).filter(|address| !address.is_empty()).unwrap_or(plain)
    }

    /// PTR records for an address: its nodes, or else its services.
    pub(crate) fn pointers(&self, names: &AddressNames) -> Sections {
        let named = |name: &str, label: &str| {
            let mut labels: Vec<&str> = name.split('.').collect();
            labels.extend([label, self.datacenter]);
            self.within(&labels)
        };
        let nodes = names.nodes.iter().filter_map(|name| named(name.as_str(), "node"));
        let services = names.services.iter().filter_map(|name| named(name.as_str(), "service"));
        let record = |target| Record::from_rdata(self.name.clone(), 0, RData::PTR(PTR(target)));
        let mut answers: Vec<Record> = nodes.map(record).collect();
        if answers.is_empty() {
            answers = services.map(record).collect();
        }
        if answers.is_empty() { self.absent() } else { Sections { answers, ..Sections::default() } }
    }

    /// An instance's SRV target, and its IP address if known.
    fn location(&self, instance: &CheckServiceNode) -> Option<(Name, Option<IpAddr>)> {
        let own = instance.service.address.as_str();
        let is_own = !own.is_empty() && !self.is_query_name(own);
        let text = if is_own { own } else { instance.node.address.as_str() };
        match text.parse::<IpAddr>() {
            Ok(address) if is_own => {
                let hex = match address {
                    IpAddr::V4(address) => format!("{:08x}", u32::from(address)),
                    IpAddr::V6(address) => format!("{:032x}", u128::from(address)),
                };
                Some((self.within(&[&hex, "addr", self.datacenter])?, Some(address)))
            }
            Ok(address) => {
                let mut labels: Vec<&str> = instance.node.name.as_str().split('.').collect();
                match instance.service.peer_name.as_str() {
                    "" => labels.extend(["node", self.datacenter]),
                    peer => labels.extend(["node", peer, "peer"]),
                }
                Some((self.within(&labels)?, Some(address)))
            }
            Err(_) => absolute(text).ok().map(|target| (target, None)),
        }
    }

    /// A name under the query's domain, or `None` if the labels are too long for DNS.
    fn within(&self, labels: &[&str]) -> Option<Name> {
        Name::from_labels(labels.iter().map(|label| label.as_bytes())).ok()?.append_domain(self.domain).ok()
    }

    fn takes(&self, kind: RecordType) -> bool {
        self.kind == kind || self.kind == RecordType::ANY
    }

    fn soa(&self) -> Record {
        let numbers = self.settings.soa;
        let named = |label: &str| self.within(&[label]).unwrap_or_else(|| self.domain.clone());
        // Serial numbers wrap around by definition (RFC 1982).
        let serial = self.now_seconds as u32;
        let signed = |seconds: u32| i32::try_from(seconds).unwrap_or(i32::MAX);
        let soa = SOA::new(
            named("ns"),
            named("hostmaster"),
            serial,
            signed(numbers.refresh),
            signed(numbers.retry),
            signed(numbers.expire),
            numbers.min_ttl,
        );
        // The negative caching TTL is the lower of this TTL and the SOA minimum (RFC 2308).
        Record::from_rdata(self.domain.clone(), numbers.min_ttl, RData::SOA(soa))
    }

    /// `key=value` by RFC 1464; a key that begins with `rfc1035-` gives the bare value.
    fn text(&self, key: &str, value: &str, ttl: u32) -> Record {
        let text = if key.to_ascii_lowercase().starts_with("rfc1035-") {
            value.to_owned()
        } else {
            format!("{}={value}", key.replace('`', "``").replace('=', "`="))
        };
        let pieces = text.as_bytes().chunks(TEXT_BYTES_MAX).collect();
        Record::from_rdata(self.name.clone(), ttl, RData::TXT(TXT::from_bytes(pieces)))
    }

    fn node_ttl(&self) -> u32 {
        seconds(self.settings.node_ttl)
    }

    /// The `service_ttl` for a service: an exact match, or else the longest prefix.
    fn service_ttl(&self, service: &str) -> u32 {
        let ttls = &self.settings.service_ttl;
        let fits = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => service.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix)),
            None => service.eq_ignore_ascii_case(pattern),
        };
        let exact_first = |pattern: &str| (!pattern.ends_with('*'), pattern.len());
        let best = ttls.iter().filter(|(pattern, _)| fits(pattern)).max_by_key(|(pattern, _)| exact_first(pattern));
        best.map_or(0, |(_, ttl)| seconds(*ttl))
    }
}

/// The worst check status of the instance and its node.
fn worst(instance: &CheckServiceNode) -> CheckStatus {
    instance.checks.iter().map(|check| check.status).max().unwrap_or(CheckStatus::Passing)
}

fn address_record(name: Name, address: IpAddr, ttl: u32) -> Record {
    let data = match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    };
    Record::from_rdata(name, ttl, data)
}

fn absolute(text: &str) -> Result<Name, ()> {
    let mut name = Name::from_ascii(text).map_err(|_| ())?;
    name.set_fqdn(true);
    if name.is_root() { Err(()) } else { Ok(name) }
}

fn seconds(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX)
}
