//! Parses query names, right to left like Consul. No I/O.

use std::net::IpAddr;

use hickory_proto::rr::{Name, RecordType};
use lictor_types::query::ServiceQuery;
use lictor_types::{Query, ServiceName, namespaced};

/// What a name asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueryTarget {
    /// `<node>.node`.
    Node(String),
    /// `[<tag>.]<service>.service`, `_<service>._<tag>`, `<service>.connect`.
    Service(ServiceLookup),
    /// `<hex>.addr`.
    Address(IpAddr),
    /// `<service>.virtual`: the service's virtual IP in the mesh.
    Virtual(String),
    /// `<service>.ingress`: the ingress gateways that route to a service.
    Ingress(String),
    /// `<query>.query`, `_<query>._tcp.query`: a prepared query by its name or id.
    Query(String),
    /// `<node>.node.<peer>.peer`, `<service>.service.<peer>.peer`: the peer, and the lookup in its imports.
    OfPeer(String, Box<Self>),
    /// `<service>.virtual.<peer>[.peer]`, which has no address.
    VirtualOfPeer,
}

impl QueryTarget {
    /// The service name and the query for its instances. `None` if this is not a lookup of a valid service name.
    pub(crate) fn instances(&self) -> Option<(ServiceName, Query)> {
        let (Self::Service(ServiceLookup { name, .. }) | Self::Ingress(name)) = self else { return None };
        let service: ServiceName = name.parse().ok()?;
        let all = ServiceQuery::all(service.clone());
        let query = match self {
            Self::Service(ServiceLookup { tag, connect, .. }) => {
                Query::HealthService(ServiceQuery { tags: tag.iter().cloned().collect(), connect: *connect, ..all })
            }
            _ => Query::HealthIngress(all),
        };
        Some((service, query))
    }
}

/// Instances of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceLookup {
    /// Its name in lower case.
    pub(crate) name: String,
    /// Only instances with this tag.
    pub(crate) tag: Option<String>,
    /// Whether to return mesh (mTLS) instances instead of plain ones.
    pub(crate) connect: bool,
}

/// Parses an `in-addr.arpa` or `ip6.arpa` name.
pub(crate) fn pointer(name: &Name) -> Option<IpAddr> {
    let labels: Vec<String> = name.iter().map(label).collect::<Option<_>>()?;
    let segments: Vec<&str> = labels.iter().map(String::as_str).collect();
    match segments.as_slice() {
        [parts @ .., "in-addr", "arpa"] if parts.len() == 4 => {
            let number = |at: usize| parts[at].parse::<u8>().ok();
            Some([number(3)?, number(2)?, number(1)?, number(0)?].into())
        }
        [nibbles @ .., "ip6", "arpa"] if nibbles.len() == 32 => {
            let hex: String = nibbles.iter().rev().copied().collect();
            let one_each = nibbles.iter().all(|nibble| nibble.len() == 1);
            one_each.then(|| u128::from_str_radix(&hex, 16).ok()).flatten().map(|bits| IpAddr::V6(bits.into()))
        }
        _ => None,
    }
}

/// A name within our domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Question {
    /// The lookup target, or `None` if the name has no valid form.
    pub(crate) target: Option<QueryTarget>,
    /// The datacenter it names.
    pub(crate) datacenter: Option<String>,
}

impl Question {
    const NOTHING: Self = Self { target: None, datacenter: None };

    /// Reads `name`, which is inside `domain`.
    pub(crate) fn parse(name: &Name, domain: &Name, kind: RecordType) -> Self {
        let count = usize::from(name.num_labels()).saturating_sub(usize::from(domain.num_labels()));
        let labels: Option<Vec<String>> = name.iter().take(count).map(label).collect();
        // All names in the catalog are UTF-8.
        labels.map_or(Self::NOTHING, |labels| Self::of(&labels, kind))
    }

    /// Whether `labels` would be a valid lookup if followed by one of our domains.
    pub(crate) fn can_be(labels: &[&[u8]], kind: RecordType) -> bool {
        let labels: Option<Vec<String>> = labels.iter().map(|bytes| label(bytes)).collect();
        labels.is_some_and(|labels| Self::of(&labels, kind).target.is_some())
    }

    fn of(labels: &[String], kind: RecordType) -> Self {
        match without_namespace(labels) {
            Some((labels, namespace)) => Self::of_unscoped(&labels, kind).in_namespace(namespace),
            None => Self::of_unscoped(labels, kind),
        }
    }

    fn in_namespace(mut self, namespace: &str) -> Self {
        let Some(QueryTarget::Service(ServiceLookup { name, .. }) | QueryTarget::Virtual(name)) = &mut self.target
        else {
            return Self::NOTHING;
        };
        *name = namespaced::join(namespace, name);
        self
    }

    fn of_unscoped(labels: &[String], kind: RecordType) -> Self {
        for (at, label) in labels.iter().enumerate().rev() {
            let (before, after) = (&labels[..at], &labels[at + 1..]);
            let target = match label.as_str() {
                "service" => service(before),
                "connect" => before.last().map(|name| plain(name, None, true)),
                "node" => (!before.is_empty()).then(|| QueryTarget::Node(before.join("."))),
                // An address is the same in every datacenter, so the remaining labels are ignored.
                "addr" => return Self { target: address(before), datacenter: None },
                "query" => query(before),
                "virtual" => before.last().map(|name| QueryTarget::Virtual(name.clone())),
                "ingress" => before.last().map(|name| QueryTarget::Ingress(name.clone())),
                // In a question for SRV the word `service` may be left out after `_web._tcp`.
                _ if kind == RecordType::SRV && label.starts_with('_') => service(&labels[..=at]),
                _ => continue,
            };
            return target.zip(Locality::of(after)).map_or(Self::NOTHING, |(target, at)| Self::at(target, at));
        }
        Self::NOTHING
    }

    /// Applies a locality. Consul's rules differ by lookup kind.
    fn at(target: QueryTarget, locality: Locality) -> Self {
        let here = |target| Self { target: Some(target), datacenter: None };
        match (target, locality) {
            (QueryTarget::Virtual(_), Locality::Bare(_) | Locality::Peer(_)) => here(QueryTarget::VirtualOfPeer),
            // Each datacenter has virtual addresses of its own, which mean nothing in another.
            (target @ QueryTarget::Virtual(_), _) | (target, Locality::Here) => here(target),
            (target, Locality::Bare(name) | Locality::Datacenter(name)) => {
                Self { target: Some(target), datacenter: Some(name) }
            }
            (QueryTarget::Query(_), Locality::Peer(_)) => Self::NOTHING,
            // Proxies and gateways are always local, so the peer labels are ignored.
            (
                target @ (QueryTarget::Ingress(_) | QueryTarget::Service(ServiceLookup { connect: true, .. })),
                Locality::Peer(_),
            ) => here(target),
            (target, Locality::Peer(peer)) => here(QueryTarget::OfPeer(peer, Box::new(target))),
        }
    }
}

/// What lies below a name that is no lookup itself.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Descendants {
    None,
    Lookups,
    /// Lookups, if this datacenter exists.
    InDatacenter(String),
}

impl Descendants {
    /// Reads `name`, which is inside `domain`.
    pub(crate) fn parse(name: &Name, domain: &Name) -> Self {
        let count = usize::from(name.num_labels()).saturating_sub(usize::from(domain.num_labels()));
        let Some(labels) = name.iter().take(count).map(label).collect::<Option<Vec<_>>>() else { return Self::None };

        // The beginnings of lookups, such that one completes each of their ancestors. The first is also an address.
        for beginning in ["00000000", "a.service.b", "a.service"] {
            let longer: Vec<String> = beginning.split('.').map(str::to_owned).chain(labels.iter().cloned()).collect();
            let Question { target: Some(_), datacenter } = Question::of(&longer, RecordType::SRV) else { continue };

            return datacenter.filter(|name| labels.contains(name)).map_or(Self::Lookups, Self::InDatacenter);
        }
        Self::None
    }
}

/// Removes `<namespace>.ns` from a service lookup. Only this form can name a `NAMESPACE_NAME` longer than one label.
fn without_namespace(labels: &[String]) -> Option<(Vec<String>, &str)> {
    let (lookup, datacenter) =
        labels.split_at(labels.len() - if labels.last()? == "dc" { labels.len().min(2) } else { 0 });
    let [.., kind, namespace, ns] = lookup else { return None };
    (ns == "ns" && matches!(kind.as_str(), "service" | "connect" | "virtual"))
        .then(|| ([&lookup[..lookup.len() - 2], datacenter].concat(), namespace.as_str()))
}

fn label(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_ascii_lowercase)
}

fn plain(name: &str, tag: Option<String>, connect: bool) -> QueryTarget {
    QueryTarget::Service(ServiceLookup { name: name.to_owned(), tag, connect })
}

fn service(before: &[String]) -> Option<QueryTarget> {
    if let [name, tag] = before
        && let (Some(name), Some(tag)) = (name.strip_prefix('_'), tag.strip_prefix('_'))
    {
        // RFC 2782; `_tcp` asks for no tag.
        return Some(plain(name, (tag != "tcp").then(|| tag.to_owned()), false));
    }
    // It is the parent of those names.
    if before == ["_tcp"] {
        return None;
    }
    let (name, tags) = before.split_last()?;
    Some(plain(name, (!tags.is_empty()).then(|| tags.join(".")), false))
}

/// A prepared query's name may contain dots. In the RFC 2782 form the last label is ignored.
fn query(before: &[String]) -> Option<QueryTarget> {
    match before {
        [] => None,
        [name @ .., protocol] if protocol.starts_with('_') && name.first().is_some_and(|it| it.starts_with('_')) => {
            Some(QueryTarget::Query(name.join(".")[1..].to_owned()))
        }
        labels => Some(QueryTarget::Query(labels.join("."))),
    }
}

fn address(before: &[String]) -> Option<QueryTarget> {
    let [hex] = before else { return None };
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let address = match hex.len() {
        8 => IpAddr::V4(u32::from_str_radix(hex, 16).ok()?.into()),
        32 => IpAddr::V6(u128::from_str_radix(hex, 16).ok()?.into()),
        _ => return None,
    };
    Some(QueryTarget::Address(address))
}

/// The labels between the lookup kind and the domain.
enum Locality {
    /// Nothing.
    Here,
    /// One label: a datacenter, or for a virtual address a peer.
    Bare(String),
    /// `<dc>.dc`.
    Datacenter(String),
    /// `<peer>.peer`.
    Peer(String),
}

impl Locality {
    /// `None` for unsupported labels: partitions, or a datacenter combined with a peer.
    fn of(after: &[String]) -> Option<Self> {
        let parts: Vec<&str> = after.iter().map(String::as_str).collect();
        match parts[..] {
            [] => Some(Self::Here),
            [name] => Some(Self::Bare(name.to_owned())),
            [name, "dc"] | [_, "dc", name, "dc"] => Some(Self::Datacenter(name.to_owned())),
            [name, "peer"] | [_, "peer", name, "peer"] => Some(Self::Peer(name.to_owned())),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, kind: RecordType) -> Question {
        let domain = Name::from_ascii("consul.").unwrap();
        Question::parse(&Name::from_ascii(name).unwrap(), &domain, kind)
    }

    fn named(name: &str, tag: Option<&str>, connect: bool) -> Option<QueryTarget> {
        Some(plain(name, tag.map(Into::into), connect))
    }

    #[test]
    fn name_is_parsed_from_the_right() {
        let node = |name: &str| Some(QueryTarget::Node(name.into()));
        for (name, target, datacenter) in [
            ("web.service.consul.", named("web", None, false), None),
            ("WEB.Service.Consul.", named("web", None, false), None),
            ("v2.web.service.dc2.consul.", named("web", Some("v2"), false), Some("dc2")),
            ("v2.web.service.dc2.dc.consul.", named("web", Some("v2"), false), Some("dc2")),
            ("a.b.web.service.consul.", named("web", Some("a.b"), false), None),
            ("_web._tcp.service.consul.", named("web", None, false), None),
            ("_web._v2.service.dc1.consul.", named("web", Some("v2"), false), Some("dc1")),
            ("web.connect.consul.", named("web", None, true), None),
            ("web.virtual.consul.", Some(QueryTarget::Virtual("web".into())), None),
            ("web.ingress.dc1.consul.", Some(QueryTarget::Ingress("web".into())), Some("dc1")),
            ("node.service.consul.", named("node", None, false), None),
            ("n1.node.consul.", node("n1"), None),
            ("a.b.node.dc1.consul.", node("a.b"), Some("dc1")),
            ("0a000001.addr.dc9.consul.", Some(QueryTarget::Address([10, 0, 0, 1].into())), None),
            (
                "20010db8000000000000000000000001.addr.consul.",
                Some(QueryTarget::Address("2001:db8::1".parse().unwrap())),
                None,
            ),
        ] {
            let expected = Question { target, datacenter: datacenter.map(Into::into) };
            assert_eq!(parse(name, RecordType::A), expected, "{name}");
        }
    }

    #[test]
    fn namespaced_name_is_one_label_or_two() {
        let long = "a".repeat(63);
        for (name, target, datacenter) in [
            ("shop_web.service.consul.", named("shop_web", None, false), None),
            ("_shop_web._tcp.service.consul.", named("shop_web", None, false), None),
            ("shop_web.virtual.consul.", Some(QueryTarget::Virtual("shop_web".into())), None),
            ("web.virtual.shop.ns.consul.", Some(QueryTarget::Virtual("shop_web".into())), None),
            ("v2.web.service.shop.ns.dc2.dc.consul.", named("shop_web", Some("v2"), false), Some("dc2")),
            ("_web._tcp.service.shop.ns.consul.", named("shop_web", None, false), None),
            ("web.connect.ingress.ns.consul.", named("ingress_web", None, true), None),
            (&format!("{long}.service.{long}.ns.consul."), named(&format!("{long}_{long}"), None, false), None),
        ] {
            let expected = Question { target, datacenter: datacenter.map(Into::into) };
            assert_eq!(parse(name, RecordType::SRV), expected, "{name}");
        }
    }

    #[test]
    fn prepared_query_name_allows_dots_and_rfc_2782_form() {
        for (name, query) in [
            ("web.query.consul.", "web"),
            ("Geo.Web.query.dc1.consul.", "geo.web"),
            ("_web._tcp.query.consul.", "web"),
            ("_web._anything.query.dc1.dc.consul.", "web"),
            ("_geo.web._tcp.query.consul.", "geo.web"),
            ("_web.query.consul.", "_web"),
            ("service.query.consul.", "service"),
        ] {
            assert_eq!(parse(name, RecordType::SRV).target, Some(QueryTarget::Query(query.into())), "{name}");
        }
    }

    #[test]
    fn service_label_is_optional_for_srv_only() {
        assert_eq!(parse("_web._tcp.consul.", RecordType::SRV).target, named("web", None, false));
        assert_eq!(parse("_web._v2.dc1.consul.", RecordType::SRV).target, named("web", Some("v2"), false));
        assert_eq!(parse("_web._tcp.consul.", RecordType::A).target, None);
    }

    #[test]
    fn reverse_name_parses_to_address() {
        let read = |name: &str| pointer(&Name::from_ascii(name).unwrap());
        assert_eq!(read("4.3.2.10.in-addr.arpa."), Some("10.2.3.4".parse().unwrap()));
        let six = "1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.B.D.0.1.0.0.2.ip6.arpa.";
        assert_eq!(read(six), Some("2001:db8::1".parse().unwrap()));
        for name in ["3.2.10.in-addr.arpa.", "4.3.2.256.in-addr.arpa.", "1.ip6.arpa.", "arpa.", "web.service.consul."] {
            assert_eq!(read(name), None, "{name}");
        }
    }

    #[test]
    fn invalid_names_have_no_target() {
        for name in [
            "consul.",
            "web.consul.",
            "service.consul.",
            "node.consul.",
            "web.service.dc1.dc.other.peer.consul.",
            "web.service.a.b.c.consul.",
            "0a00001.addr.consul.",
            "zz000001.addr.consul.",
            "x.0a000001.addr.consul.",
            "query.consul.",
            "virtual.consul.",
            "web.virtual.default.ap.consul.",
            "n1.node.shop.ns.consul.",
            "service.shop.ns.consul.",
        ] {
            assert_eq!(parse(name, RecordType::A).target, None, "{name}");
        }
        let domain = Name::from_ascii("consul.").unwrap();
        let binary = Name::from_labels([&b"\xff\xfe"[..], b"node", b"consul"]).unwrap();
        assert_eq!(Question::parse(&binary, &domain, RecordType::A).target, None);
    }
}
