//! The subscriptions that feed a proxy's snapshot.

use std::collections::BTreeMap;
use std::fmt;

use lictor_peering::mesh::PeerServiceQuery;
use lictor_types::{Query, ServiceName};

/// A subscription key. Each key has one query at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subscription {
    /// The services on the proxy's node.
    Node,
    /// The proxy's registration, merged with central config.
    Completed,
    /// The certificate of its service.
    Leaf,
    /// The CA roots.
    Roots,
    /// The intentions with its service as destination.
    Intentions,
    /// The gateway's config entry.
    Entry,
    /// The services behind a gateway.
    Behind,
    /// The services that have a virtual IP.
    Callable,
    /// The intentions with its service as source.
    Calls,
    /// The `mesh` config entry.
    Mesh,
    /// The discovery chain of the upstream at this index.
    Chain(usize),
    /// The discovery chain of an implied upstream.
    Implied(String),
    /// The instances of a target of chains.
    Instances(String),
    /// The names of a datacenter's mesh gateways.
    Gateways(String),
    /// The mesh gateways of a datacenter that have this name.
    Gateway(String, String),
    /// The names of all services.
    Services,
    /// The service resolvers, which define subsets.
    Resolvers,
    /// The known datacenters.
    Datacenters,
    /// A subscription for a service behind a terminating gateway, as if the gateway were its sidecar.
    Linked(String, Box<Self>),
}

impl Subscription {
    /// Whether this subscription exists for upstreams or linked services, excluding the instances of chain targets.
    pub(super) fn is_of_upstreams(&self) -> bool {
        matches!(self, Self::Callable | Self::Calls | Self::Chain(_) | Self::Implied(_) | Self::Linked(..))
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Completed => f.write_str("registration"),
            Self::Leaf => f.write_str("leaf certificate"),
            Self::Roots => f.write_str("mesh roots"),
            Self::Intentions => f.write_str("intentions"),
            Self::Entry => f.write_str("config entry"),
            Self::Behind => f.write_str("services behind it"),
            Self::Callable => f.write_str("services of the mesh"),
            Self::Calls => f.write_str("intentions of its calls"),
            Self::Mesh => f.write_str("mesh settings"),
            Self::Chain(at) => write!(f, "chain of upstream {at}"),
            Self::Implied(service) => write!(f, "chain of {service}"),
            Self::Instances(target) => write!(f, "instances of {target}"),
            Self::Gateways(datacenter) => write!(f, "mesh gateways of {datacenter}"),
            Self::Gateway(datacenter, name) => write!(f, "instances of {name} of {datacenter}"),
            Self::Services => f.write_str("services"),
            Self::Resolvers => f.write_str("subsets"),
            Self::Datacenters => f.write_str("datacenters"),
            Self::Linked(service, topic) => write!(f, "{topic} of {service}"),
        }
    }
}

/// What a subscription fetches.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum WatchSpec {
    /// A query in a datacenter.
    Read { datacenter: String, query: Query },
    /// A leaf certificate for this service.
    Leaf(ServiceName),
    /// A service of a peer. Only the built-in proxy calls one.
    Peer(PeerServiceQuery),
    /// The datacenters that the servers know.
    Datacenters,
}

impl WatchSpec {
    /// Whether both query the same service's discovery chain, possibly with different overrides.
    pub(super) fn is_of_same_upstream(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Read { query: Query::DiscoveryChain(one), .. },
                Self::Read { query: Query::DiscoveryChain(other), .. },
            ) => (&one.service, &one.datacenter) == (&other.service, &other.datacenter),
            _ => false,
        }
    }
}

/// How much of each instance a watcher needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    /// The catalog's entries.
    Full,
    /// Only address, health, weight and locality, which a stream sends as small deltas.
    Endpoints,
}

pub(super) type WatchSpecs = BTreeMap<Subscription, WatchSpec>;
