//! Compiled discovery chains: a service's router, splitters and resolvers as one graph.
//!
//! The keys of [`CompiledChain::nodes`] and [`CompiledChain::targets`] match Consul's. They are only meaningful as
//! references within one chain.

use std::collections::BTreeMap;
use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::json::{Opaque, OpaqueList};
use crate::{ServiceName, duration};

/// The one namespace, and the one partition.
pub const DEFAULT: &str = "default";

/// A request to compile a service's chain, with optional overrides.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ChainQuery {
    /// The service.
    #[n(0)]
    pub service: ServiceName,
    /// The datacenter in which the chain is evaluated.
    #[n(1)]
    pub datacenter: String,
    /// Overrides the protocol unless empty.
    #[n(2)]
    pub protocol: String,
    /// Overrides the resolvers' connect timeout unless 0. In nanoseconds.
    #[n(3)]
    pub connect_timeout_nanos: u64,
    /// Overrides the mesh gateway mode unless empty.
    #[n(4)]
    pub mesh_gateway: String,
}

/// The result of compiling a chain.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ChainAnswer {
    /// The chain.
    #[n(0)]
    Compiled(#[n(0)] Box<CompiledChain>),
    /// The compilation error.
    #[n(1)]
    Broken(#[n(0)] String),
}

/// A compiled chain.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CompiledChain {
    /// The service that the chain was compiled for.
    #[n(0)]
    pub service: String,
    /// The datacenter in which the chain is evaluated.
    #[n(1)]
    pub datacenter: String,
    /// A hash of the overrides that took effect. Empty if none did.
    #[n(2)]
    pub customization_hash: String,
    /// Whether the chain has no router, splitter or resolver entry.
    #[n(3)]
    pub is_default: bool,
    /// The protocol shared by the entire chain.
    #[n(4)]
    pub protocol: String,
    /// The meta of the service's defaults.
    #[n(5)]
    pub meta: BTreeMap<String, String>,
    /// The extensions of all proxies and of the service.
    #[n(6)]
    pub envoy_extensions: OpaqueList,
    /// The key of the start node.
    #[n(7)]
    pub start: String,
    /// The graph's nodes.
    #[n(8)]
    pub nodes: BTreeMap<String, ChainNode>,
    /// The targets that requests resolve to.
    #[n(9)]
    pub targets: BTreeMap<String, ChainTarget>,
    /// The service's own virtual address.
    #[n(10)]
    pub automatic_addresses: Vec<String>,
    /// Manually assigned virtual IPs. `None` if the service has no automatic one.
    #[n(11)]
    pub manual_addresses: Option<Vec<String>>,
}

/// A node of the chain's graph.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ChainNode {
    /// The node's name, unique among nodes of its type.
    #[n(0)]
    pub name: String,
    /// The node's type and settings.
    #[n(1)]
    pub step: ChainStep,
    /// The load balancing policy.
    #[n(2)]
    pub load_balancer: Option<Opaque>,
}

/// The node's type and settings.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ChainStep {
    /// Routes a request by the first matching route.
    #[n(0)]
    Router(#[n(0)] Vec<ChainRoute>),
    /// Splits requests by weight.
    #[n(1)]
    Splitter(#[n(0)] Vec<ChainSplit>),
    /// Resolves to a target.
    #[n(2)]
    Resolver(#[n(0)] ChainResolver),
}

impl ChainStep {
    /// Consul's name for the node type.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Router(_) => "router",
            Self::Splitter(_) => "splitter",
            Self::Resolver(_) => "resolver",
        }
    }
}

/// One route of a router node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct ChainRoute {
    /// The route of the entry.
    #[n(0)]
    pub definition: Opaque,
    /// The key of the next node.
    #[n(1)]
    pub next_node: String,
}

/// One weighted branch of a splitter node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ChainSplit {
    /// The split of the entry.
    #[n(0)]
    pub definition: Opaque,
    /// The weight in hundredths of a percent.
    #[n(1)]
    pub hundredths: u32,
    /// The key of the next node.
    #[n(2)]
    pub next_node: String,
}

/// A resolver node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ChainResolver {
    /// Whether the resolver is implicit, without a config entry.
    #[n(0)]
    pub is_default: bool,
    /// The connect timeout in nanoseconds.
    #[n(1)]
    pub connect_timeout_nanos: u64,
    /// The request timeout in nanoseconds. 0 means none.
    #[n(2)]
    pub request_timeout_nanos: u64,
    /// The target.
    #[n(3)]
    pub target: String,
    /// Failover targets, in priority order.
    #[n(4)]
    pub failover: Vec<String>,
    /// The failover policy.
    #[n(5)]
    pub failover_policy: Option<Opaque>,
    /// Whether near instances come first.
    #[n(6)]
    pub prioritize_by_locality: Option<Opaque>,
}

/// Instances of one service, in one datacenter or at one peer.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ChainTarget {
    /// The target's key.
    #[n(0)]
    pub id: String,
    /// The service.
    #[n(1)]
    pub service: String,
    /// The subset; empty for all.
    #[n(2)]
    pub subset_name: String,
    /// The datacenter; empty for a peer.
    #[n(3)]
    pub datacenter: String,
    /// The peer; empty for none.
    #[n(4)]
    pub peer: String,
    /// The mesh gateway mode.
    #[n(5)]
    pub mesh_gateway: String,
    /// The subset's definition.
    #[n(6)]
    pub subset: Opaque,
    /// Whether instances are dialed directly by address.
    #[n(7)]
    pub dialed_directly: bool,
    /// The connect timeout in nanoseconds.
    #[n(8)]
    pub connect_timeout_nanos: u64,
    /// The target is outside of the mesh.
    #[n(9)]
    pub is_external: bool,
    /// The TLS SNI.
    #[n(10)]
    pub sni: String,
    /// The target's name, which config entries cannot override.
    #[n(11)]
    pub name: String,
}

fn go_duration(nanos: u64) -> String {
    duration::format(Duration::from_nanos(nanos))
}

/// Serializes a JSON object, omitting empty fields.
struct ObjectWriter<S: Serializer>(S::SerializeMap);

impl<S: Serializer> ObjectWriter<S> {
    fn text(&mut self, name: &'static str, text: &str) -> Result<(), S::Error> {
        if text.is_empty() { Ok(()) } else { self.0.serialize_entry(name, text) }
    }

    fn truth(&mut self, name: &'static str, truth: bool) -> Result<(), S::Error> {
        if truth { self.0.serialize_entry(name, &true) } else { Ok(()) }
    }

    fn some<T: Serialize>(&mut self, name: &'static str, value: Option<&T>) -> Result<(), S::Error> {
        value.map_or(Ok(()), |value| self.0.serialize_entry(name, value))
    }

    fn always<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), S::Error> {
        self.0.serialize_entry(name, value)
    }
}

impl Serialize for CompiledChain {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut shown = ObjectWriter::<S>(serializer.serialize_map(None)?);
        shown.always("ServiceName", &self.service)?;
        shown.always("Namespace", DEFAULT)?;
        shown.always("Partition", DEFAULT)?;
        shown.always("Datacenter", &self.datacenter)?;
        shown.text("CustomizationHash", &self.customization_hash)?;
        shown.truth("Default", self.is_default)?;
        shown.text("Protocol", &self.protocol)?;
        shown.some("ServiceMeta", Some(&self.meta).filter(|meta| !meta.is_empty()))?;
        shown.some("EnvoyExtensions", Some(&self.envoy_extensions).filter(|list| !list.0.is_empty()))?;
        shown.text("StartNode", &self.start)?;
        shown.always("Nodes", &self.nodes)?;
        shown.always("Targets", &self.targets)?;
        let automatic = Some(&self.automatic_addresses).filter(|addresses| !addresses.is_empty());
        shown.always("AutoVirtualIPs", &automatic)?;
        shown.always("ManualVirtualIPs", &self.manual_addresses)?;
        shown.0.end()
    }
}

impl Serialize for ChainNode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut shown = ObjectWriter::<S>(serializer.serialize_map(None)?);
        shown.always("Type", self.step.kind())?;
        shown.always("Name", &self.name)?;
        match &self.step {
            ChainStep::Router(routes) => shown.always("Routes", routes)?,
            ChainStep::Splitter(splits) => shown.always("Splits", splits)?,
            ChainStep::Resolver(resolver) => shown.always("Resolver", resolver)?,
        }
        shown.some("LoadBalancer", self.load_balancer.as_ref())?;
        shown.0.end()
    }
}

impl Serialize for ChainSplit {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut shown = ObjectWriter::<S>(serializer.serialize_map(None)?);
        shown.always("Definition", &self.definition)?;
        match self.hundredths {
            0 => {}
            whole if whole.is_multiple_of(100) => shown.always("Weight", &(whole / 100))?,
            part => shown.always("Weight", &(f64::from(part) / 100.0))?,
        }
        shown.always("NextNode", &self.next_node)?;
        shown.0.end()
    }
}

impl Serialize for ChainResolver {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Failover<'a> {
            targets: &'a [String],
            #[serde(skip_serializing_if = "Option::is_none")]
            policy: Option<&'a Opaque>,
        }
        let mut shown = ObjectWriter::<S>(serializer.serialize_map(None)?);
        shown.truth("Default", self.is_default)?;
        shown.text("ConnectTimeout", &go_duration(self.connect_timeout_nanos))?;
        // Of the two durations Consul writes this one as a number.
        shown.some("RequestTimeout", Some(&self.request_timeout_nanos).filter(|nanos| **nanos != 0))?;
        shown.text("Target", &self.target)?;
        let failover = Failover { targets: &self.failover, policy: self.failover_policy.as_ref() };
        shown.some("Failover", Some(&failover).filter(|it| !it.targets.is_empty()))?;
        shown.some("PrioritizeByLocality", self.prioritize_by_locality.as_ref())?;
        shown.0.end()
    }
}

impl Serialize for ChainTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let of_one = |name: &'static str, value: Option<serde_json::Value>| {
            value.map(|value| (name, value)).into_iter().collect::<BTreeMap<_, _>>()
        };
        let mode = Some(&self.mesh_gateway).filter(|mode| !mode.is_empty()).map(|mode| mode.as_str().into());
        let mut shown = ObjectWriter::<S>(serializer.serialize_map(None)?);
        shown.text("ID", &self.id)?;
        shown.text("Service", &self.service)?;
        shown.text("ServiceSubset", &self.subset_name)?;
        shown.always("Namespace", DEFAULT)?;
        shown.always("Partition", DEFAULT)?;
        shown.text("Datacenter", &self.datacenter)?;
        shown.text("Peer", &self.peer)?;
        shown.always("MeshGateway", &of_one("Mode", mode))?;
        shown.always("Subset", &self.subset)?;
        shown.always("TransparentProxy", &of_one("DialedDirectly", self.dialed_directly.then(|| true.into())))?;
        let timeout = (self.connect_timeout_nanos != 0).then(|| go_duration(self.connect_timeout_nanos));
        shown.some("ConnectTimeout", timeout.as_ref())?;
        shown.truth("External", self.is_external)?;
        shown.text("SNI", &self.sni)?;
        shown.text("Name", &self.name)?;
        shown.0.end()
    }
}
