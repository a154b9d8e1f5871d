//! Queries against the replicated state, and their results.

use std::collections::BTreeMap;
use std::net::IpAddr;

use minicbor::{Decode, Encode};

use crate::acl::{AclQuery, AclRow};
use crate::address_table::{Cursor, MeshPod, Page};
use crate::autopilot::AutopilotConfig;
use crate::ca::CaSettings;
use crate::config_entry::{ConfigEntry, ConfigEntryKey, ConfigKind};
use crate::discovery_chain::{ChainAnswer, ChainQuery};
use crate::gateway::{GatewayService, VirtualAddress};
use crate::prepared_query::{PreparedQuery, PreparedQueryExecute, PreparedQueryFound};
use crate::service::{NodeService, NodeServices};
use crate::transaction::{TransactionOperation, TransactionOutcome};
use crate::{
    CaRoots, CheckServiceNode, HealthCheck, Index, Intention, KvEntry, Node, NodeCoordinate, NodeName, Rows, Selection,
    ServiceIntentions, ServiceName, ServiceNode, Session,
};

/// A read of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Query {
    /// One key.
    #[n(0)]
    KvGet(#[n(0)] String),
    /// Everything under a prefix.
    #[n(1)]
    KvList(#[n(0)] String),
    /// The keys under a prefix, up to the first separator after it.
    #[n(2)]
    KvKeys(#[n(0)] KeysQuery),
    /// All nodes that have this meta.
    #[n(3)]
    Nodes(#[n(0)] BTreeMap<String, String>),
    /// The names of all services on nodes that have this meta, with their tags.
    #[n(4)]
    Services(#[n(0)] BTreeMap<String, String>),
    /// The instances of a service.
    #[n(5)]
    ServiceNodes(#[n(0)] ServiceQuery),
    /// What one node runs.
    #[n(6)]
    NodeServices(#[n(0)] NodeName),
    /// The instances of a service with their checks.
    #[n(7)]
    HealthService(#[n(0)] ServiceQuery),
    /// The checks of one node.
    #[n(8)]
    HealthNode(#[n(0)] NodeName),
    /// The checks of a service's instances.
    #[n(9)]
    HealthChecks(#[n(0)] ServiceQuery),
    /// All checks in a state; `any` for all.
    #[n(10)]
    HealthState(#[n(0)] StateQuery),
    /// The roots of the mesh CA.
    #[n(11)]
    CaRoots,
    /// All intentions, most specific first.
    #[n(12)]
    Intentions,
    /// One intention.
    #[n(13)]
    IntentionExact(#[n(0)] IntentionQuery),
    /// The intentions that may matter to a service, most specific first.
    #[n(14)]
    IntentionMatch(#[n(0)] IntentionMatch),
    /// Whether one service may call another. Requires read on the destination, but not on its intentions.
    #[n(170)]
    IntentionCheck(#[n(0)] IntentionQuery),
    /// The entry with all intentions of a destination.
    #[n(15)]
    ServiceIntentions(#[n(0)] String),
    /// All `service-intentions` entries.
    #[n(16)]
    ServiceIntentionsList,
    /// One node by name.
    #[n(17)]
    Node(#[n(0)] NodeName),
    /// The mesh CA configuration.
    #[n(60)]
    AuthoritySettings,
    /// One session by id.
    #[n(20)]
    Session(#[n(0)] String),
    /// The sessions of a node.
    #[n(21)]
    NodeSessions(#[n(0)] NodeName),
    /// All sessions.
    #[n(22)]
    Sessions,
    /// A read-only transaction.
    #[n(23)]
    Transaction(#[n(0)] Vec<TransactionOperation>),
    /// The autopilot configuration.
    #[n(50)]
    Autopilot,
    /// Another query with its rows merged, filtered or sorted.
    #[n(30)]
    Selected(#[n(0)] Box<Selection>),
    /// The coordinates of all nodes.
    #[n(31)]
    Coordinates,
    /// The coordinates of one node.
    #[n(32)]
    CoordinatesOf(#[n(0)] NodeName),
    /// One prepared query by its id.
    #[n(40)]
    PreparedQuery(#[n(0)] String),
    /// All prepared queries.
    #[n(41)]
    PreparedQueries,
    /// The rendered prepared query for a name or ID.
    #[n(42)]
    PreparedQueryExplain(#[n(0)] String),
    /// The results of the prepared query with a name or ID.
    #[n(43)]
    PreparedQueryExecute(#[n(0)] PreparedQueryExecute),
    /// One config entry.
    #[n(80)]
    ConfigEntry(#[n(0)] ConfigEntryKey),
    /// All config entries of a kind.
    #[n(81)]
    ConfigEntries(#[n(0)] ConfigKind),
    /// The services behind a gateway, by its name.
    #[n(82)]
    GatewayServices(#[n(0)] ServiceName),
    /// The ingress gateways that expose a service, with their checks.
    #[n(83)]
    HealthIngress(#[n(0)] ServiceQuery),
    /// The virtual address of a service.
    #[n(84)]
    VirtualAddress(#[n(0)] ServiceName),
    /// An agent's local instance, merged with central config.
    #[n(85)]
    Completed(#[n(0)] Box<NodeService>),
    /// Which nodes and services have this IP address.
    #[n(120)]
    AddressNames(#[n(0)] String),
    /// A service's compiled discovery chain.
    #[n(100)]
    DiscoveryChain(#[n(0)] ChainQuery),
    /// The services that peers may call.
    #[n(101)]
    ExportedServices,
    /// ACL rows.
    #[n(150)]
    Acl(#[n(0)] AclQuery),
    /// The virtual IPs of all services that have one, which are those reachable through the mesh.
    #[n(160)]
    VirtualAddresses,
    /// The changes to the address table after a cursor; without one, the complete table.
    #[n(166)]
    AddressTable(#[n(0)] Option<Cursor>),
    /// The pod whose sidecar has registered with this address.
    #[n(167)]
    PodAt(#[n(0)] IpAddr),
    /// The named node, or all nodes, with their services and checks.
    #[n(180)]
    Overview(#[n(0)] Option<NodeName>),
    /// A sample of [`Query::HealthService`]. Servers of 0.1.0 do not know it, so only a server sends it, to itself.
    #[n(121)]
    HealthSample(#[n(0)] SampleQuery),
}

/// The keys under a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct KeysQuery {
    /// The prefix.
    #[n(0)]
    pub prefix: String,
    /// Truncates each key after the first separator that follows the prefix. Empty returns full keys.
    #[n(1)]
    pub separator: String,
}

/// The instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct ServiceQuery {
    /// The service.
    #[n(0)]
    pub service: ServiceName,
    /// Instances that have all of these, without regard to case.
    #[n(1)]
    pub tags: Vec<String>,
    /// Instances on nodes that have all of this meta.
    #[n(2)]
    pub node_meta: BTreeMap<String, String>,
    /// Only instances all of whose checks pass.
    #[n(3)]
    pub passing: bool,
    /// The instances that serve `service` over mutual TLS, instead of the plain ones.
    #[n(4)]
    pub connect: bool,
}

impl ServiceQuery {
    /// All instances of `service`.
    pub fn all(service: ServiceName) -> Self {
        Self { service, tags: Vec::new(), node_meta: BTreeMap::new(), passing: false, connect: false }
    }
}

/// Evenly spaced instances of a service. With a random `offset`, every instance is equally likely to be among them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SampleQuery {
    /// The instances. Its tags, node metadata and health are applied to the sample, which can make that smaller.
    #[n(0)]
    pub of: ServiceQuery,
    /// The size of the sample.
    #[n(1)]
    pub size: u32,
    /// The position of the first instance, modulo their number.
    #[n(2)]
    pub offset: u64,
    /// The sample is empty if the query's index is still this one.
    #[n(3)]
    pub unless_at: Index,
}

/// The result of a reverse lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct AddressNames {
    /// The nodes at the address.
    #[n(0)]
    pub nodes: Vec<NodeName>,
    /// The services with instances of their own at the address.
    #[n(1)]
    pub services: Vec<ServiceName>,
}

/// Checks by state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StateQuery {
    /// `any`, `passing`, `warning`, `critical`; others match nothing.
    #[n(0)]
    pub state: String,
    /// On nodes that have all of this meta.
    #[n(1)]
    pub node_meta: BTreeMap<String, String>,
}

/// One intention, or whether a call is allowed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionQuery {
    /// The source service.
    #[n(0)]
    pub source: String,
    /// The destination service.
    #[n(1)]
    pub destination: String,
}

/// The intentions that may matter to a service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionMatch {
    /// Whether `name` is matched as the source rather than the destination.
    #[n(0)]
    pub by_source: bool,
    /// The service.
    #[n(1)]
    pub name: String,
}

/// A query result with its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Read {
    /// What the next blocking query must carry; never 0.
    #[n(0)]
    pub index: Index,
    /// The result.
    #[n(1)]
    pub answer: Answer,
    /// Rows were left out because the token may not see them.
    #[n(2)]
    pub filtered_by_acls: bool,
    /// Milliseconds since this server's last contact with the leader. 0 on the leader.
    #[n(3)]
    pub last_contact_millis: u64,
    /// The server that answered knows a leader.
    #[n(4)]
    pub known_leader: bool,
}

/// A query result. The variant depends on the query.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Answer {
    /// Response to `KvGet`.
    #[n(0)]
    KvEntry(#[n(0)] Option<KvEntry>),
    /// Response to `KvList`.
    #[n(1)]
    KvEntries(#[n(0)] Vec<KvEntry>),
    /// Response to `KvKeys`.
    #[n(2)]
    Keys(#[n(0)] Vec<String>),
    /// Response to `Nodes`.
    #[n(3)]
    Nodes(#[n(0)] Vec<Node>),
    /// Response to `Services`.
    #[n(4)]
    Services(#[n(0)] BTreeMap<String, Vec<String>>),
    /// Response to `ServiceNodes`.
    #[n(5)]
    ServiceNodes(#[n(0)] Vec<ServiceNode>),
    /// Response to `NodeServices`.
    #[n(6)]
    NodeServices(#[n(0)] Option<NodeServices>),
    /// Response to `HealthService`.
    #[n(7)]
    CheckServiceNodes(#[n(0)] Rows<CheckServiceNode>),
    /// Response to `HealthNode`, `HealthChecks`, `HealthState`.
    #[n(8)]
    Checks(#[n(0)] Vec<HealthCheck>),
    /// Response to `CaRoots`; none until the first leader has initialized the mesh CA.
    #[n(9)]
    CaRoots(#[n(0)] Option<CaRoots>),
    /// Response to `Intentions`, `IntentionMatch`.
    #[n(10)]
    Intentions(#[n(0)] Vec<Intention>),
    /// Response to `IntentionExact`.
    #[n(11)]
    Intention(#[n(0)] Option<Intention>),
    /// Response to `IntentionCheck`. `None` if no intention matches.
    #[n(170)]
    IntentionCheck(#[n(0)] Option<bool>),
    /// Response to `ServiceIntentions`.
    #[n(12)]
    ServiceIntentions(#[n(0)] Option<ServiceIntentions>),
    /// Response to `ServiceIntentionsList`.
    #[n(13)]
    ServiceIntentionsList(#[n(0)] Vec<ServiceIntentions>),
    /// Response to `Node`.
    #[n(14)]
    Node(#[n(0)] Option<Node>),
    /// Response to `CaSettings`; none until the first leader has initialized the mesh CA.
    #[n(60)]
    AuthoritySettings(#[n(0)] Option<CaSettings>),
    /// Response to `Session`, `NodeSessions`, `Sessions`.
    #[n(20)]
    Sessions(#[n(0)] Vec<Session>),
    /// Response to `Transaction`.
    #[n(21)]
    Transaction(#[n(0)] TransactionOutcome),
    /// Response to `Autopilot`.
    #[n(50)]
    Autopilot(#[n(0)] AutopilotConfig),
    /// Response to `Coordinates`, `CoordinatesOf`.
    #[n(30)]
    Coordinates(#[n(0)] Vec<NodeCoordinate>),
    /// Response to `PreparedQuery`, `PreparedQueries`, `PreparedQueryExplain`.
    #[n(40)]
    PreparedQueries(#[n(0)] Vec<PreparedQuery>),
    /// Response to `PreparedQueryExecute`.
    #[n(41)]
    PreparedQueryFound(#[n(0)] Box<PreparedQueryFound>),
    /// Response to `ConfigEntry`.
    #[n(80)]
    ConfigEntry(#[n(0)] Option<Box<ConfigEntry>>),
    /// Response to `ConfigEntries`.
    #[n(81)]
    ConfigEntries(#[n(0)] Vec<ConfigEntry>),
    /// Response to `GatewayServices`.
    #[n(82)]
    GatewayServices(#[n(0)] Vec<GatewayService>),
    /// Response to `VirtualAddress`.
    #[n(83)]
    VirtualAddress(#[n(0)] Option<VirtualAddress>),
    /// Response to `Completed`.
    #[n(84)]
    Completed(#[n(0)] Box<NodeService>),
    /// Response to `AddressNames`.
    #[n(120)]
    AddressNames(#[n(0)] AddressNames),
    /// Response to `DiscoveryChain`; none until the first leader has initialized the mesh CA, which names the targets.
    #[n(100)]
    DiscoveryChain(#[n(0)] Option<ChainAnswer>),
    /// Response to `ExportedServices`.
    #[n(101)]
    ExportedServices(#[n(0)] Vec<ExportedService>),
    /// Response to `Acl`.
    #[n(150)]
    Acl(#[n(0)] Vec<AclRow>),
    /// Response to `VirtualAddresses`.
    #[n(160)]
    VirtualAddresses(#[n(0)] Vec<VirtualAddress>),
    /// Response to `AddressTable`; none until the operator has published a table.
    #[n(166)]
    AddressTable(#[n(0)] Option<Page>),
    /// Response to `PodAt`.
    #[n(167)]
    Pod(#[n(0)] Option<MeshPod>),
    /// Response to `Overview`.
    #[n(180)]
    Overview(#[n(0)] Overview),
}

/// A point-in-time view of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Overview {
    /// The nodes, by name.
    #[n(0)]
    pub nodes: Vec<NodeContents>,
    /// Gateway-to-service mappings. Empty when a single node was requested.
    #[n(1)]
    pub links: Vec<GatewayService>,
}

/// A node with its services and checks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeContents {
    /// The node.
    #[n(0)]
    pub node: Node,
    /// The node's instances, by id.
    #[n(1)]
    pub services: Vec<NodeService>,
    /// The checks of the node and of its instances, by id.
    #[n(2)]
    pub checks: Vec<HealthCheck>,
}

/// A service that peers may call.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ExportedService {
    /// The service.
    #[n(0)]
    pub service: String,
    /// The peers, sorted.
    #[n(1)]
    pub peers: Vec<String>,
}
