//! The server's `Datacenter` implementation: authorizes requests, proposes writes and serves reads.
//!
//! The leader authorizes a write just before proposing it and never trusts the forwarder. A read passes the barrier for
//! its consistency mode and is then served from the local snapshot, so any server can serve any read and blocking
//! queries cost the leader nothing.

pub(crate) mod contested_keys;
mod extension;
pub(crate) mod heard;
mod inquiries;
mod keepalives;
mod reads;
mod reports;
mod routing;
mod sidecars;
mod unchanged;
pub(crate) mod wan_relay;
mod write_checks;
pub(crate) mod writer;
mod writes;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lictor_agent_core::events::Ring;
use lictor_agent_core::local::Expiries;
use lictor_agent_core::serf::Pools;
use lictor_config::RequestLimits;
use lictor_identity::seal::SealKey;
use lictor_rpc::extension::{ExtendedCommand, ExtendedQuery, ExtendedResponse, InquiryResponse};
use lictor_rpc::forward::RpcPool;
use lictor_rpc::traffic::{TrafficCall, TrafficResponse};
use lictor_rpc::write_batcher::WriteBatcher;
use lictor_rpc::{Datacenter, SharedDatacenter, StateVersion};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Rng, Tasks};
use lictor_state::access::Authorizer;
use lictor_state::published::Published;
use lictor_types::address_table::POD_UID_META;
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::rpc::{Operation, RELAYED_MAX, ReadRequest, Report, Request, RequestBody, Response, WriteRequest};
use lictor_types::{Answer, ApiError, Command, Credential, Index, Outcome, Query, QueryOptions, Read, Timestamp};
use parking_lot::Mutex;

use crate::acl::Acls;
use crate::acl::oidc::Oidc;
use crate::admission::{Admission, WatchLimit};
use crate::archive::Archives;
use crate::audit_log::AuditLog;
use crate::cluster::Cluster;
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
use crate::login::LoginMethods;
use crate::metrics::ServerMetrics;
use crate::namespaces::Namespaces;
use crate::options::ServerOptions;
use crate::peering::Peerings;
use crate::permissions::Permissions;
use crate::raft::Consensus;
use crate::raft_operations::RaftOperations;
use crate::registrations::Registrations;
use crate::replication::Replication;
use crate::signer::Signer;
use crate::state_hash::{StateHashSettings, StateHasher};
use crate::traffic::Traffic;
use crate::wan::OtherDatacenters;

/// A server's access to the replicated state, shared by its handlers and tasks.
pub struct ServerDatacenter {
    // The handles of `Shared`.
    pub(crate) consensus: Consensus,
    pub(crate) published: Arc<Published>,
    pub(crate) peers: Arc<RpcPool>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) remote_datacenters: Arc<OtherDatacenters>,
    pub(crate) seal: Arc<SealKey>,
    pub(crate) logins: Arc<LoginMethods>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) settings: Arc<ServerSettings>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) server_metrics: Arc<ServerMetrics>,

    // What the features build on.
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) permissions: Arc<Permissions>,
    pub(crate) writer: Arc<RaftWriter>,
    pub(crate) features: Arc<Features>,
    pub(crate) history: Arc<History>,
    pub(crate) audit_log: Arc<AuditLog>,
    pub(crate) namespaces: Arc<Namespaces>,

    // The features.
    pub(crate) watches: WatchLimit,
    pub(crate) signer: Signer,
    pub(crate) traffic: Traffic,
    pub(crate) archives: Arc<Archives>,
    pub(crate) raft_operations: RaftOperations,
    pub(crate) acls: Arc<Acls>,
    pub(crate) oidc: Oidc,
    pub(crate) issuers: Issuers,
    pub(crate) peerings: Arc<Peerings>,
    pub(crate) registrations: Registrations,
    pub(crate) kv_listings: Arc<KvListings>,

    // The state of request handling and of the leader tasks.
    pub(crate) admission: Admission,
    pub(crate) authorizer: Authorizer,
    pub(crate) wan_relay: wan_relay::WanRelay,
    pub(crate) write_batcher: WriteBatcher,
    pub(crate) contested_keys: contested_keys::ContestedKeys,
    pub(crate) replication: Replication,
    pub(crate) members: MemberTable,
    pub(crate) sidecars: sidecars::Sidecars,
    pub(crate) heard: heard::HeardSidecars,
    pub(crate) load: crate::load::Load,
    pub(crate) keepalives: keepalives::KeepaliveQueue,
    /// Recent TTL check expiries across all agents.
    pub(crate) expiries: Mutex<Expiries>,
    pub(crate) sessions: SessionTimers,
    pub(crate) health: HealthTable,
    pub(crate) hasher: Arc<StateHasher>,
    pub(crate) state_hashes: StateHashTable,
    pub(crate) coordinates: CoordinateBatch,
    pub(crate) events: Ring,
    pub(crate) probe: tokio::sync::watch::Receiver<lictor_types::rpc::Probe>,
    /// The highest index acknowledged to this server's own agent, or read through the relay.
    pub(crate) acknowledged: AtomicU64,
}

/// The settings that `ServerDatacenter` needs.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    /// The datacenter's name.
    pub datacenter: String,
    /// The primary datacenter, unless it is this one.
    pub primary: Option<String>,
    /// How long a request waits for a leader before it fails (`performance.rpc_hold_timeout`).
    pub hold: Duration,
    /// How long a leaf certificate is valid.
    pub leaf_lifetime: Duration,
    /// How long a client agent's certificate is valid.
    pub agent_lifetime: Duration,
    /// The initial autopilot configuration, which the first leader stores.
    pub autopilot: AutopilotConfig,
    /// Whether to allow connections that match no intention.
    pub default_intention_allow: bool,
    /// How often the servers compare state hashes.
    pub equality: StateHashSettings,
    /// The shortest TTL that a session may have.
    pub session_ttl_min: Duration,
    /// How long a failed node is retained, unless it is a pod.
    pub reconnect_timeout: Duration,
    /// Read and write rate limits.
    pub requests: RequestLimits,
    /// The reset file that allows another ACL bootstrap.
    pub acl_reset_file: Option<PathBuf>,
}

impl ServerDatacenter {
    /// Spawns the tasks that forward keepalives, report to the leader and wake watches.
    pub(crate) fn spawn_tasks(self: &Arc<Self>, tasks: &Tasks) {
        self.watches.set_memory_limit(self.options.memory_bytes);
        tasks.spawn(keepalives::run(Arc::clone(self)));
        tasks.spawn(crate::load::monitor(Arc::clone(self)));
        tasks.spawn(reports::run(Arc::clone(self)));
        tasks.spawn(Arc::clone(&self.kv_listings).expire());
        tasks.spawn_to_end(crate::audit_log::run(Arc::clone(self), tasks.clone()));
        if self.options.policy_hold.is_possible() {
            tasks.spawn(self.options.policy_hold.clone().report(Arc::clone(&self.published)));
        }

        let mut pacer = self.published.watches().pace();
        tasks.spawn(async move {
            loop {
                pacer.wake_batch().await;
                // The woken watches run first, and so do the requests that have arrived meanwhile.
                tokio::task::yield_now().await;
            }
        });
    }

    /// Applies new read and write rate limits.
    pub fn limit_requests(&self, limits: &RequestLimits) {
        self.admission.set(limits);
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// 128 random bits.
    pub(crate) fn nonce(&self) -> [u8; 16] {
        let mut id = [0; 16];
        self.rng.fill(&mut id);
        id
    }

    /// Unseals the secrets in a response. The state store leaves in only those that the caller may read.
    pub(crate) fn unseal(&self, answer: &mut Answer) -> Result<(), ApiError> {
        match answer {
            Answer::PreparedQueries(queries) => queries.iter_mut().try_for_each(|query| self.unseal_query(query)),
            Answer::Acl(rows) => self.acls.unseal_acl(rows),
            _ => Ok(()),
        }
    }

    /// Serves an RPC request. A `forwarded` request is never forwarded again.
    pub(crate) async fn serve(&self, request: Request) -> Response {
        let Request { credential, body, forwarded, datacenter } = request;
        self.server_metrics.requests.increment();

        let remote = datacenter.filter(|name| !name.eq_ignore_ascii_case(&self.settings.datacenter));
        let result = match remote {
            Some(remote) => match self.remote_datacenters.way_to(&remote) {
                Ok(forwarder) => self.forward(&forwarder, &credential, body).await,
                Err(error) => Err(error),
            },
            None if forwarded => self.serve_here(&credential, body, true).await,
            None => {
                if let RequestBody::Operate(Operation::Keepalive(member)) = &body
                    && member.meta.contains_key(POD_UID_META)
                {
                    self.sidecars.record(&member.name);
                }
                self.serve_or_relay(&credential, body).await
            }
        };

        match result {
            Ok(response) => response,
            Err(error) => {
                self.server_metrics.request_errors.increment();
                Response::Refused(error)
            }
        }
    }

    async fn serve_here(
        &self,
        credential: &Credential,
        body: RequestBody,
        forwarded: bool,
    ) -> Result<Response, ApiError> {
        match body {
            RequestBody::Write(write) => {
                self.write_passed_on(credential, *write, forwarded).await.map(Response::Written)
            }
            RequestBody::Relay(writes) if writes.len() > RELAYED_MAX => {
                let text = format!("{} writes in one request: the limit is {RELAYED_MAX}", writes.len());
                Err(ApiError::bad_request(text))
            }
            RequestBody::Relay(writes) => Ok(Response::Relayed(self.write_each(&writes, forwarded).await)),
            RequestBody::Read(ReadRequest { query, freshness, at_least }) => {
                self.cluster.catch_up(at_least.unwrap_or(Index(0))).await?;
                let read = self.read_here(credential, query, freshness).await;
                read.inspect_err(|error| self.audit_log.log_denial(credential, "read", error)).map(Response::Read)
            }
            RequestBody::Operate(operation) if forwarded => {
                Box::pin(self.operate_here(credential, operation)).await.map(Response::Report)
            }
            RequestBody::Operate(operation) => self.operate_direct(credential, operation).await.map(Response::Report),
        }
    }
}

impl Datacenter for ServerDatacenter {
    fn write<'a>(&'a self, credential: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async move {
            let write = WriteRequest { request_id: self.writer.new_request_id(), command };

            let copy = self.relay_copy(false, || RequestBody::Write(Box::new(write.clone())));
            let direct = || self.write_with_id(credential, write.request_id, write.command);
            let result = self.or_relay(credential, copy, direct, written).await;
            self.audit_log.log_denied_write(credential, &result);

            // Later stale reads of this agent wait for this index.
            let outcome = result?;
            self.acknowledged.fetch_max(outcome.index.0, Ordering::AcqRel);
            Ok(outcome)
        })
    }

    fn read<'a>(
        &'a self,
        credential: &'a Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            let body = || RequestBody::Read(ReadRequest { query: query.clone(), freshness, at_least: None });
            let copy = self.relay_copy(freshness.block.is_some(), body);
            let direct = || self.read_own_writes(credential, query, freshness);
            let read = self.or_relay(credential, copy, direct, wan_relay::read).await;
            read.inspect_err(|error| self.audit_log.log_denial(credential, "read", error))
        })
    }

    fn operate<'a>(&'a self, credential: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(self.operate_anywhere(credential, operation))
    }

    fn execute<'a>(&'a self, credential: &'a Credential, command: ExtendedCommand) -> Boxed<'a, ExtendedResponse> {
        match command {
            ExtendedCommand::ChangeRegistration(change) => Box::pin(self.registrations.forward(credential, change)),
            command => Box::pin(self.execute_with_retries(credential, command)),
        }
    }

    fn inquire<'a>(
        &'a self,
        credential: &'a Credential,
        query: ExtendedQuery,
        options: QueryOptions,
    ) -> Boxed<'a, InquiryResponse> {
        Box::pin(self.inquire_here(credential, query, options))
    }

    fn traffic<'a>(&'a self, credential: &'a Credential, call: TrafficCall) -> Boxed<'a, TrafficResponse> {
        Box::pin(self.traffic.serve_own(credential, call))
    }

    fn elsewhere(self: Arc<Self>, datacenter: &str) -> Result<SharedDatacenter, ApiError> {
        Ok(self.remote_datacenters.way_to(datacenter)?)
    }

    fn standing(&self, credential: &Credential) -> Option<StateVersion> {
        // While requests are relayed, the state changes without this server.
        let version = self.published.version().filter(|_| !self.wan_relay.is_active())?;
        if self.published.look(|store| store.index()).0 < self.acknowledged.load(Ordering::Acquire) {
            return None;
        }

        // A token can expire without a state change.
        self.permissions.rules(credential).ok()?;
        Some(StateVersion { version, last_contact: self.consensus.last_contact() })
    }
}

/// Extracts the outcome from the response to a write.
pub(crate) fn written(response: Response) -> Result<Outcome, ApiError> {
    match response {
        Response::Written(outcome) => Ok(outcome),
        other => Err(other.unexpected()),
    }
}
