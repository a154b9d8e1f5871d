//! The `ConsulDatacenter` resource. Its types gain fields and variants in later releases: build them by deserializing,
//! or from their defaults.

#![allow(unreachable_pub, reason = "the schema derive generates an unreachable copy of each type")]

mod access;
mod config;
mod federation;
mod gateways;
mod inject;
mod membership;
mod monitoring;
mod node_agents;
mod recovery;
mod rotation;
mod servers;
mod source_address;
mod spec;
mod state;
mod status;
mod sync;

pub use access::{Acl, Decision, Dns, Expose, ServiceType};
pub use config::{Config, Mode, Trust};
pub use federation::{Advertise, FederatedDatacenter, Federation, Primary, Secondary};
pub use gateways::{ClassicGateway, GatewayParametersSpec, GatewayService, Gateways};
#[doc(hidden)]
pub use gateways::{MeshGateway, NodePort};
pub use inject::{Binding, Inject, Naming, Redirect};
#[doc(hidden)]
pub use membership::{INJECT_LABEL, Membership};
pub use monitoring::Monitoring;
#[doc(hidden)]
pub use node_agents::NodeAgents;
pub use recovery::{Recovery, RecoveryPhase, RecoveryStatus};
pub use rotation::{Gossip, GossipPhase, GossipStatus, IssuerRef, Tls, TlsPhase, TlsStatus};
pub use servers::{DEFAULT_REPLICAS, DEFAULT_STORAGE_SIZE, Servers, Storage};
#[doc(hidden)]
pub use source_address::SourceAddress;
pub use spec::{
    ConsulDatacenter, ConsulDatacenterSpec, DEFAULT_DATACENTER, DeletionPolicy, ImagePullPolicy, Profile, Resources,
    UpdatePolicy,
};
pub use state::{CONFIRM_ANNOTATION, StatePhase, StateStatus};
pub use status::{ConsulDatacenterStatus, Member, Quorum};
pub use sync::{CatalogSync, NodePortAddress, SyncProgress, SyncStatus, SyncedServiceType, ToCatalog, ToKubernetes};
