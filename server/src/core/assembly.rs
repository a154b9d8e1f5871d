//! Builds a server's parts, each from those before it. The arguments show what depends on what.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use lictor_agent_core::events::Ring;
use lictor_rpc::write_batcher::WriteBatcher;
use lictor_runtime::Tasks;
use lictor_runtime::transport::SharedTransport;
use lictor_state::access::Authorizer;
use lictor_types::rpc::Probe;
use tokio::sync::{mpsc, watch};

use crate::acl::Acls;
use crate::acl::oidc::Oidc;
use crate::admission::{Admission, WatchLimit};
use crate::archive::Archives;
use crate::archive::restore::Job;
use crate::audit_log::AuditLog;
use crate::cluster::Cluster;
use crate::datacenter::ServerDatacenter;
use crate::datacenter::contested_keys::ContestedKeys;
use crate::datacenter::wan_relay::WanRelay;
use crate::datacenter::writer::RaftWriter;
use crate::features::Features;
use crate::history::History;
use crate::kv_listings::KvListings;
use crate::leader::autopilot::HealthTable;
use crate::leader::ca::issuer::Issuers;
use crate::leader::coordinates::CoordinateBatch;
use crate::leader::members::MemberTable;
use crate::leader::sessions::SessionTimers;
use crate::leader::state_hash::StateHashTable;
use crate::load::Load;
use crate::monotonic_time::MonotonicTime;
use crate::namespaces::Namespaces;
use crate::peering::Peerings;
use crate::permissions::Permissions;
use crate::raft::DataDirectory;
use crate::raft_operations::RaftOperations;
use crate::registrations::Registrations;
use crate::replication::Replication;
use crate::shared::Shared;
use crate::signer::Signer;
use crate::state_hash::StateHasher;
use crate::traffic::Traffic;

/// What the parts need beside [`Shared`].
pub(super) struct Inputs<'a> {
    pub(super) authorizer: Authorizer,
    pub(super) directory: &'a DataDirectory,
    pub(super) transport: SharedTransport,
    pub(super) hasher: Arc<StateHasher>,
    pub(super) time: Arc<MonotonicTime>,
    pub(super) probe: watch::Receiver<Probe>,
    pub(super) write_batcher: WriteBatcher,
    pub(super) restore_jobs: mpsc::Sender<Job>,
}

pub(super) fn assemble(shared: Shared, inputs: Inputs<'_>, tasks: &Tasks) -> ServerDatacenter {
    let Inputs { authorizer, directory, transport, hasher, time, probe, write_batcher, restore_jobs } = inputs;
    let admission = Admission::new(&shared.settings.requests, &shared.server_metrics.metrics);

    let cluster = Arc::new(Cluster::new(&shared, Arc::clone(&transport), tasks));
    let permissions = Arc::new(Permissions::new(&shared, authorizer.clone()));
    let features = Arc::new(Features::new(&shared));
    let history = Arc::new(History::new(&shared, &cluster, &permissions, &features));
    let writer = Arc::new(RaftWriter::new(&shared, &history, &features, time));
    let audit_log = Arc::new(AuditLog::new(&shared, &history));
    let namespaces = Arc::new(Namespaces::new(&shared));

    let watches = WatchLimit::new(&shared, &namespaces);
    let signer = Signer::new(&shared, &cluster, &permissions, &namespaces);
    let traffic = Traffic::new(&shared, &permissions, probe.clone());
    let archives = Arc::new(Archives::new(&shared, &cluster, &permissions, &writer, &history, directory, restore_jobs));
    let raft_operations = RaftOperations::new(&shared, &cluster, &permissions, &writer);
    let acls = Arc::new(Acls::new(&shared, &cluster, &permissions, &writer, &audit_log));
    let oidc = Oidc::new(&shared, &cluster, &features, &audit_log, &acls);
    let issuers = Issuers::new(&shared, &cluster, &permissions, &writer, &features);
    let peerings = Arc::new(Peerings::new(&shared, &permissions, &writer, &features));
    let registrations = Registrations::new(&shared, &cluster, &permissions);
    let kv_listings = Arc::new(KvListings::new(&shared));

    let wan_relay = WanRelay::new(!shared.options.is_wan_relay_disabled, &shared.server_metrics.metrics);
    let events = Ring::new(shared.rng.uuid());

    ServerDatacenter {
        consensus: shared.consensus,
        published: shared.published,
        peers: shared.peers,
        pools: shared.pools,
        remote_datacenters: shared.remote_datacenters,
        seal: shared.seal,
        logins: shared.logins,
        clock: shared.clock,
        rng: shared.rng,
        settings: shared.settings,
        options: shared.options,
        server_metrics: shared.server_metrics,
        cluster,
        permissions,
        writer,
        features,
        history,
        audit_log,
        namespaces,
        watches,
        signer,
        traffic,
        archives,
        raft_operations,
        acls,
        oidc,
        issuers,
        peerings,
        registrations,
        kv_listings,
        admission,
        authorizer,
        wan_relay,
        write_batcher,
        contested_keys: ContestedKeys::default(),
        replication: Replication::default(),
        members: MemberTable::default(),
        sidecars: Default::default(),
        heard: Default::default(),
        load: Load::new(transport),
        keepalives: Default::default(),
        expiries: Default::default(),
        sessions: SessionTimers::default(),
        health: HealthTable::default(),
        hasher,
        state_hashes: StateHashTable::default(),
        coordinates: CoordinateBatch::default(),
        events,
        probe,
        acknowledged: AtomicU64::new(0),
    }
}
