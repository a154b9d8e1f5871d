//! Cluster peering: the leader keeps one stream to each peer, on which both sides send their exports.
//!
//! - `commands`: tokens, secrets and deletion.
//! - `listener`, `dial`: the two ends of a connection, over `grpc`.
//! - `links`: the leader task, which keeps each `stream` open and records its state.
//! - `exporter`, `importer`: the two directions of a stream.
//!
//! Invariants
//! - A peer changes only its own imports, with at most one write in flight, at a limited rate.
//! - An idle peering writes nothing to the log.
//! - No secret enters the log in the clear: the acceptor stores HMACs, and the dialer seals its own.

mod addresses;
mod commands;
mod dial;
mod exporter;
mod grpc;
mod importer;
mod intentions;
pub(crate) mod links;
mod listener;
pub(crate) mod metrics;
mod rejections;
mod stream;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use lictor_agent::listeners::{self, Listeners};
use lictor_agent_core::Agent;
use lictor_agent_core::listener_tls::OwnCertificate;
use lictor_identity::SealKey;
use lictor_peering::{Edit, Peering, PeeringChange, StreamStatus, TrustBundle, names};
use lictor_rpc::forward::RpcPool;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Resolver, Rng, Tasks};
use lictor_state::access::{Authorized, LeaderTask, Rules};
use lictor_state::published::Published;
use lictor_state::{ExtendedChange, Store};
use lictor_types::config_entry::ConfigEntry;
use lictor_types::error::ErrorKind;
use lictor_types::policy::ExportedServices;
use lictor_types::{Access, ApiError, Command, ConfigKind, NodeName, Requirement, Resource, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::datacenter::writer::RaftWriter;
use crate::datacenter::{ServerDatacenter, ServerSettings};
use crate::features::Features;
use crate::options::ServerOptions;
use crate::permissions::Permissions;
use crate::raft::Consensus;
use crate::shared::Shared;

/// Attempts of an update that other updates of the same peering overtake.
const UPDATE_ATTEMPTS: usize = 8;

/// Copies the primary datacenter's intentions to a secondary, before it lets a peer in.
pub(crate) trait IntentionReplication: Send + Sync {
    /// Does nothing in a primary datacenter.
    fn replicate_now(&self) -> Boxed<'_, Result<(), ApiError>>;
}

/// Known once the listeners are open.
struct Network {
    /// `ports.grpc_tls`.
    port: Option<u16>,
    /// Every address of that port.
    listeners: Vec<SocketAddr>,
    resolver: Resolver,
    tasks: Tasks,
}

/// Opens a server's listeners. Those for gRPC over TLS also serve peers.
pub(crate) async fn open_listeners(
    datacenter: &Arc<ServerDatacenter>,
    agent: &Arc<Agent>,
    own: OwnCertificate,
    resolver: Resolver,
    tasks: &Tasks,
) -> io::Result<Listeners> {
    let host = Arc::new(listener::Listener::new(Arc::clone(&datacenter.peerings), datacenter.clone()));
    let listeners = listeners::open_with(agent, Some(own), Some(host), tasks).await?;
    let port = listeners.grpc_tls.first().map(|address| address.port());
    let network = Network { port, listeners: listeners.grpc_tls.clone(), resolver, tasks: tasks.clone() };
    datacenter.peerings.network.get_or_init(|| network);
    Ok(listeners)
}

/// Checks that a token is a mesh gateway's, which can speak for any service of any peer.
pub(crate) fn require_gateway(rules: &Rules) -> Result<(), ApiError> {
    let level = rules.policy_sources().filter_map(crate::acl::rules::mesh_gateway).max();
    match level.map(|level| level.grants(Access::Write)) {
        Some(true) => Ok(()),
        Some(false) => Err(ApiError::permission_denied("the token lacks permission 'mesh_gateway:write'")),
        None => rules.require(&Requirement::write(Resource::Mesh, "")),
    }
}

/// Rejects a false mesh gateway, which would receive peers' calls and streams, a write that disables a real one, and an
/// export that reaches no peer.
pub(crate) fn admit_write(store: &Store, rules: &Rules, command: &Command) -> Result<(), ApiError> {
    // An agent syncs its node with tokens that lack the gateway's rule. Denying that would leave a dead gateway passing.
    let is_agents_sync = lictor_rpc::origin::current().address.is_none();
    let writes_node = |node: &NodeName| rules.allows(&Requirement::write(Resource::Node, node.as_str()));

    match command {
        // An agent removes any service of its node, also one whose token it no longer has.
        Command::Deregister(old) if is_agents_sync && writes_node(&old.node) => Ok(()),
        Command::ConfigEntrySet(set) if set.entry.kind == ConfigKind::ExportedServices => check_consumers(&set.entry),
        _ if store.changes_mesh_gateway(command) => require_gateway(rules),
        _ if !is_agents_sync && store.disturbs_mesh_gateway(command) => require_gateway(rules),
        _ => Ok(()),
    }
}

fn check_consumers(exports: &ConfigEntry) -> Result<(), ApiError> {
    let exports: ExportedServices = exports.view().map_err(|error| ApiError::bad_request(error.to_string()))?;

    for peer in exports.services.iter().flat_map(|export| export.peers()) {
        if !names::is_label(peer) {
            return Err(ApiError::bad_request(format!(
                "no peering can have the name {peer:?}: use lower-case letters, digits and hyphens"
            )));
        }
    }

    Ok(())
}

/// A server's peerings: their commands and streams, and what it holds about peers outside the replicated state.
pub(crate) struct Peerings {
    network: OnceLock<Network>,
    /// The leader's links, by peer.
    links: watch::Sender<BTreeMap<String, Arc<links::Link>>>,
    /// Where dialers find this datacenter's servers. The leader refreshes it.
    addresses: watch::Sender<Vec<String>>,
    /// Shared by all peers, because every local change makes each look for changed exports.
    scans: throttle::Throttle,
    /// The newest certificate for peers.
    certificate: Mutex<Option<listener::Certificate>>,
    permissions: Arc<Permissions>,
    writer: Arc<RaftWriter>,
    features: Arc<Features>,
    consensus: Consensus,
    published: Arc<Published>,
    peers: Arc<RpcPool>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    settings: Arc<ServerSettings>,
    options: Arc<ServerOptions>,
}

impl Peerings {
    pub(crate) fn new(
        shared: &Shared,
        permissions: &Arc<Permissions>,
        writer: &Arc<RaftWriter>,
        features: &Arc<Features>,
    ) -> Self {
        Self {
            network: OnceLock::new(),
            links: watch::Sender::default(),
            addresses: watch::Sender::default(),
            scans: throttle::Throttle::default(),
            certificate: Mutex::default(),
            permissions: Arc::clone(permissions),
            writer: Arc::clone(writer),
            features: Arc::clone(features),
            consensus: shared.consensus.clone(),
            published: Arc::clone(&shared.published),
            peers: Arc::clone(&shared.peers),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
            settings: Arc::clone(&shared.settings),
            options: Arc::clone(&shared.options),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    pub(crate) fn port(&self) -> Option<u16> {
        self.network.get()?.port
    }

    pub(crate) fn streams(&self) -> BTreeMap<String, StreamStatus> {
        self.links.borrow().iter().map(|(name, link)| (name.clone(), link.status.lock().clone())).collect()
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.options.extensions.read().peering_enabled
    }

    pub(crate) fn peers_through_gateways(&self) -> bool {
        self.options.extensions.read().peers_through_gateways
    }

    /// Checks the `peering` rule or, as in Consul, the `operator` rule where there is none.
    pub(crate) fn require_access(&self, rules: &Rules, access: Access) -> Result<(), ApiError> {
        // Earlier releases let any token list the peerings, of which there were none.
        if access == Access::Read && self.published.look(|store| store.peerings().len() == 0) {
            return Ok(());
        }
        if self.grants_access(rules, access) {
            return Ok(());
        }
        let token = rules.accessor_id().map_or("anonymous token".into(), |id| format!("token with AccessorID '{id}'"));
        let access = if access == Access::Write { "write" } else { "read" };
        Err(ApiError::permission_denied(format_args!("{token} lacks permission 'peering:{access}'")))
    }

    pub(crate) fn grants_access(&self, rules: &Rules, access: Access) -> bool {
        let of_operator = || rules.allows(&Requirement { resource: Resource::Operator, name: String::new(), access });
        let level = rules.policy_sources().filter_map(crate::acl::rules::peering).max();
        level.map_or_else(of_operator, |level| level.grants(access))
    }

    fn by_name(&self, name: &str) -> Option<Arc<Peering>> {
        self.published.look(|store| store.peering(name).cloned())
    }

    fn by_id(&self, id: &str) -> Option<Arc<Peering>> {
        self.published.look(|store| store.peerings().find(|peering| peering.id == id).cloned())
    }

    fn own_bundle(&self) -> Result<TrustBundle, ApiError> {
        let roots = self.published.look(|store| store.authority().map(|authority| authority.roots()));
        let roots = roots.ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "the mesh CA is not initialized yet"))?;
        Ok(TrustBundle {
            tls12_suites: None,
            trust_domain: roots.trust_domain,
            roots: roots.roots.into_iter().map(|it| it.root_cert).collect(),
        })
    }

    async fn edit(&self, Peering { name, id, .. }: &Peering, edit: Edit) -> Result<bool, ApiError> {
        let change = ExtendedChange::Peering(PeeringChange { name: name.clone(), id: id.clone(), edit });
        self.writer.propose_extended(None, Authorized::system(LeaderTask::Replicate, change)).await
    }

    /// Stores what `update` makes of the newest version of `of`, or of `of` itself if that is new. Writes nothing if
    /// nothing changes.
    async fn update(
        &self,
        of: &Peering,
        update: &(dyn Fn(&mut Peering) -> Result<(), ApiError> + Sync),
    ) -> Result<(), ApiError> {
        for _ in 0..UPDATE_ATTEMPTS {
            let stored = self.by_name(&of.name).filter(|stored| stored.id == of.id);
            let mut updated = stored.as_deref().unwrap_or(of).clone();
            update(&mut updated)?;
            if stored.as_deref() == Some(&updated) || self.edit(of, Edit::Set(Box::new(updated))).await? {
                return Ok(());
            }
            if stored.is_none() {
                break;
            }
        }
        Err(ApiError::new(ErrorKind::Conflict, format!("the peering {:?} was changed meanwhile; try again", of.name)))
    }
}
