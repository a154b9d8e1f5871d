//! The server's `Datacenter` implementation: authorizes requests, proposes writes and serves reads.
//!
//! The leader authorizes a write just before proposing it and never trusts the forwarder. A read passes the barrier for
//! its consistency mode and is then served from the local snapshot, so any server can serve any read and blocking
//! queries cost the leader nothing.

mod extension;
mod features;
pub(crate) mod heard;
mod inquiries;
mod keepalives;
mod reads;
mod reports;
mod sidecars;
mod unchanged;
pub(crate) mod wan_relay;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent_core::events::Ring;
use lictor_agent_core::local::Expiries;
use lictor_agent_core::serf::Pools;
use lictor_config::RequestLimits;
use lictor_identity::seal::SealKey;
use lictor_rpc::extension::{ExtendedCommand, ExtendedQuery, ExtendedResponse, InquiryResponse};
use lictor_rpc::forward::RpcPool;
use lictor_rpc::limits::offload;
use lictor_rpc::origin::{self, Received};
use lictor_rpc::request_ids::RequestIds;
use lictor_rpc::traffic::{TrafficCall, TrafficResponse};
use lictor_rpc::write_batcher::{self, WriteBatcher};
use lictor_rpc::{Datacenter, SharedDatacenter, StateVersion};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Rng, Tasks};
use lictor_state::access::{Authorized, Authorizer, LeaderTask, Rules};
use lictor_state::published::Published;
use lictor_state::{ExtendedChange, ExtendedEnvelope, Store};
use lictor_types::address_table::POD_UID_META;
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::command::{BoundedSession, Effect};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{
    Operation, RELAYED_MAX, ReadRequest, RelayedWrite, Report, Request, RequestBody, Response, WriteRequest,
};
use lictor_types::session::TTL_MIN;
use lictor_types::{
    Answer, ApiError, Command, Credential, Envelope, Index, Outcome, Query, QueryOptions, Read, RequestId, Requirement,
    Resource, Timestamp, encoding,
};
use minicbor::bytes::ByteVec;
use parking_lot::Mutex;
pub(crate) use reads::refuse_read;
use tokio::time::{Instant, timeout_at};

use crate::admission::{Admission, permits_for};
use crate::csr_rate_limit::SignatureLimit;
use crate::leader::autopilot::HealthTable;
use crate::leader::coordinates::CoordinateBatch;
use crate::leader::members::MemberTable;
use crate::leader::sessions::SessionTimers;
use crate::leader::state_hash::StateHashTable;
use crate::login::LoginMethods;
use crate::monotonic_time::MonotonicTime;
use crate::raft::{Consensus, Leader, ProposeError};
use crate::replication::Replication;
use crate::state_hash::{StateHashSettings, StateHasher};
use crate::wan::OtherDatacenters;

/// Backoff between attempts to reach a leader. An election takes about a second.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// After this long without contact, the leader is gone or no longer replicates to this server.
pub(crate) const LEADER_SILENT_AFTER: Duration = Duration::from_secs(2);

/// How long to wait for a former leader's response after a leader change. It may have transferred leadership and still
/// respond.
const LEADER_CHANGE_GRACE: Duration = Duration::from_millis(500);

/// A server's access to the replicated state, shared by its handlers and tasks.
pub struct ServerDatacenter {
    pub(crate) admission: Admission,
    pub(crate) consensus: Consensus,
    pub(crate) published: Arc<Published>,
    pub(crate) authorizer: Authorizer,
    pub(crate) seal: Arc<SealKey>,
    pub(crate) peers: RpcPool,
    pub(crate) remote_datacenters: OtherDatacenters,
    pub(crate) wan_relay: wan_relay::WanRelay,
    pub(crate) write_batcher: WriteBatcher,
    pub(crate) replication: Replication,
    pub(crate) peerings: crate::peering::Peerings,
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
    pub(crate) pools: Arc<Pools>,
    pub(crate) events: Ring,
    pub(crate) traffic: crate::traffic::Traffic,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) time: Arc<MonotonicTime>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) request_ids: RequestIds,
    pub(crate) logins: LoginMethods,
    pub(crate) settings: ServerSettings,
    pub(crate) options: crate::options::ServerOptions,
    pub(crate) signatures: SignatureLimit,
    pub(crate) probe: tokio::sync::watch::Receiver<lictor_types::rpc::Probe>,
    pub(crate) archives: crate::archive::Archives,
    pub(crate) server_metrics: crate::metrics::ServerMetrics,
    pub(crate) history_support: crate::history::Support,
    pub(crate) audit_log: crate::audit_log::AuditLog,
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
        self.admission.set_memory_limit(self.options.memory_bytes);
        tasks.spawn(keepalives::run(Arc::clone(self)));
        tasks.spawn(crate::load::monitor(Arc::clone(self)));
        tasks.spawn(reports::run(Arc::clone(self)));
        tasks.spawn_to_end(crate::audit_log::run(Arc::clone(self), tasks.clone()));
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

    pub(crate) fn new_request_id(&self) -> RequestId {
        self.request_ids.next(&*self.rng)
    }

    /// 128 random bits.
    pub(crate) fn nonce(&self) -> [u8; 16] {
        let mut id = [0; 16];
        self.rng.fill(&mut id);
        id
    }

    /// Resolves `credential` to its permissions, using this server's latest state.
    pub(crate) fn rules(&self, credential: &Credential) -> Result<Rules, ApiError> {
        if !self.authorizer.acl_enabled {
            return self.resolve(credential);
        }
        let begin = Instant::now();
        let rules = self.resolve(credential);
        self.server_metrics.resolved.took(begin.elapsed());
        rules
    }

    /// Like `rules`, without recording the metric, for an agent that records it itself.
    pub(crate) fn resolve(&self, credential: &Credential) -> Result<Rules, ApiError> {
        let lookup = (!credential.is_anonymous()).then(|| self.seal.token_lookup(&credential.secret));
        self.published.look(|store| self.authorizer.resolve(store, lookup, self.now()))
    }

    /// Applies `command` if this server is the leader. The request id makes retries idempotent.
    pub(crate) async fn write_here(
        &self,
        credential: &Credential,
        request_id: RequestId,
        command: Command,
    ) -> Result<Outcome, ApiError> {
        self.options.admit_command(&command)?;
        let (waiting, permits) = self.consensus.queue();
        let limit = permits_for(&command, permits);
        if waiting >= limit {
            return Err(refuse_proposal(ProposeError::Overloaded { limit }));
        }
        // A token that was just created must be applied locally before it is resolved.
        self.consensus.lease_read().await.map_err(refuse_read)?;
        self.wait_for_setup().await;
        if let Some(part) = self.replicated_part(&command) {
            // Boxed, because this rare path would otherwise enlarge every write's future.
            return Box::pin(self.write_to_primary(part, credential, WriteRequest { request_id, command })).await;
        }
        let rules = self.rules(credential)?;
        self.admit_registration(credential, &command)?;
        // Authorize before parsing the payload, which may be large.
        match &command {
            Command::AclSet(_) => rules.require(&Requirement::write(Resource::Acl, ""))?,
            Command::AuthorityConfigure(_) => rules.require(&Requirement::write(Resource::Operator, ""))?,
            _ => {}
        }
        let command = self.bounded(self.sealed(command)?);
        let has_patterns = matches!(command, Command::PreparedQuerySet(_) | Command::ConfigEntrySet(_));
        let authorize = |store: &Store| {
            // The authorizer takes the command, and its error comes first.
            let for_peers = crate::peering::admit_write(store, &rules, &command);
            let mut authorized = self.authorizer.authorize_command(&rules, store, command)?;
            for_peers?;
            self.members.may_register(store, authorized.get())?;
            let rewrite = authorized.spare_reserved_keys(store);
            Ok::<_, ApiError>((authorized, rewrite))
        };
        let (authorized, rewrite) = if has_patterns {
            // Validation compiles regular expressions, and `look` would block Raft's apply meanwhile.
            Box::pin(offload::run(true, || authorize(&self.published.load()))).await??
        } else {
            self.published.look(authorize)?
        };
        if let Command::IntentionsSet(set) = authorized.get() {
            Box::pin(self.admit_intentions(&set.entry)).await?;
        }
        if let Command::AclSet(set) = authorized.get() {
            Box::pin(self.admit_oidc(&set.row)).await?;
        }
        if let Command::PreparedQuerySet(set) = authorized.get() {
            Box::pin(self.admit_prepared_query(&set.query.service)).await?;
        }
        if let Command::ConfigEntrySet(set) = authorized.get()
            && !(set.entry.kind == lictor_types::ConfigKind::ExportedServices && self.is_peering_enabled())
            && let Some(warning) = crate::unread_kind_warning(set.entry.kind.as_str())
        {
            tracing::warn!(name = set.entry.name, "{warning}");
        }
        let mut outcome = self.propose(request_id, authorized).await?;
        rewrite.restore(&mut outcome.effect);
        rules.filter_effect(&mut outcome.effect);
        Ok(outcome)
    }

    /// Prepares a command for the Raft log: seals its secrets and fills in server-computed fields.
    fn sealed(&self, command: Command) -> Result<Command, ApiError> {
        Ok(match command {
            Command::PreparedQuerySet(set) => Command::PreparedQuerySet(Box::new(self.sealed_query(*set)?)),
            Command::AclSet(set) => Command::AclSet(Box::new(self.prepared_acl(*set)?)),
            Command::AuthorityConfigure(it) => Command::AuthorityConfigure(self.prepared_ca_settings(it)?),
            other => other,
        })
    }

    /// Unseals the secrets in a response. The state store leaves in only those that the caller may read.
    pub(crate) fn unseal(&self, answer: &mut Answer) -> Result<(), ApiError> {
        match answer {
            Answer::PreparedQueries(queries) => queries.iter_mut().try_for_each(|query| self.unseal_query(query)),
            Answer::Acl(rows) => self.unseal_acl(rows),
            _ => Ok(()),
        }
    }

    /// Attaches this leader's minimum session TTL, overriding any that the caller sent.
    fn bounded(&self, command: Command) -> Command {
        let session = match command {
            Command::SessionCreate(session) => session,
            Command::SessionCreateWithin(sent) => sent.session,
            other => return other,
        };
        let least = self.settings.session_ttl_min;
        if least == TTL_MIN {
            return Command::SessionCreate(session);
        }
        Command::SessionCreateWithin(BoundedSession { session, ttl_min_nanos: least.as_nanos() as u64 })
    }

    async fn propose(&self, request_id: RequestId, command: Authorized<Command>) -> Result<Outcome, ApiError> {
        let leader_time = self.time.now(self.now(), self.consensus.term());
        self.propose_at(request_id, command, leader_time).await
    }

    /// Proposes with the given timestamp, which is the leader's time except under fault injection.
    pub(crate) async fn propose_at(
        &self,
        request_id: RequestId,
        command: Authorized<Command>,
        leader_time: Timestamp,
    ) -> Result<Outcome, ApiError> {
        let begin = Instant::now();
        let of_command = self.server_metrics.sample_of(command.get());
        let ahead = Some(self.now().0 as i64 - leader_time.0 as i64).filter(|ahead| *ahead != 0);
        let author = self.author_of(&command);
        let envelope = Envelope { request_id, leader_time, command: command.into_inner(), ahead };
        let encoded = author.map_or_else(|| encoding::encode(&envelope), |author| author.stamp(&envelope));
        // A committed entry that cannot be decoded stops every server, at each restart too. A KV write is plain bytes.
        if !matches!(envelope.command, Command::Kv(_))
            && let Err(error) = encoding::decode::<Envelope>(&encoded)
        {
            let text =
                format!("the write could not be read back from the Raft log ({error}): nest its JSON less deeply");
            return Err(ApiError::bad_request(text));
        }
        let bytes = self.consensus.propose(encoded).await.map_err(refuse_proposal)?;
        self.server_metrics.committed(of_command, begin.elapsed());
        let outcome: Outcome = encoding::decode(&bytes).map_err(|error| ApiError::failed(error.to_string()))?;
        Ok(outcome)
    }

    /// Applies a change that every server supports, and returns whether it took effect.
    pub(crate) async fn propose_extended(&self, change: Authorized<ExtendedChange>) -> Result<bool, ApiError> {
        let begin = Instant::now();
        let leader_time = self.time.now(self.now(), self.consensus.term());
        let author = self.author_of(&change);
        let envelope = ExtendedEnvelope::new(change.into_inner(), leader_time, self.now());
        let encoded = author.map_or_else(|| encoding::encode(&envelope), |author| author.stamp(&envelope));
        let bytes = self.consensus.propose(encoded).await.map_err(refuse_proposal)?;
        self.server_metrics.committed(None, begin.elapsed());
        match encoding::decode::<Outcome>(&bytes).map_err(|error| ApiError::failed(error.to_string()))?.effect {
            Effect::Refused(error) => Err(error),
            effect => Ok(effect == Effect::Applied),
        }
    }

    /// Applies a leader task's command. Fails if this server is not the leader.
    pub(crate) async fn write_as(&self, task: LeaderTask, command: Command) -> Result<Outcome, ApiError> {
        self.propose(self.new_request_id(), Authorized::system(task, command)).await
    }

    /// Like `write_as`, but also fails if the state store rejects the command.
    pub(crate) async fn carry_out(&self, task: LeaderTask, command: Command) -> Result<(), ApiError> {
        match self.write_as(task, command).await?.effect {
            Effect::Refused(error) => Err(error),
            Effect::Applied | Effect::NotApplied | Effect::Transaction(_) | Effect::Unassigned(_) => Ok(()),
        }
    }

    /// Applies `command` once, here or at the leader, within the hold time.
    async fn write_with_id(
        &self,
        credential: &Credential,
        request_id: RequestId,
        command: Command,
    ) -> Result<Outcome, ApiError> {
        self.admission.write(&command, self.consensus.is_leader())?;
        let deadline = Instant::now() + self.settings.hold;
        // The last error that left the outcome unknown. A later rejection does not prove that the write was not
        // applied.
        let mut doubt = None;
        loop {
            let error = if self.consensus.is_leader() {
                match self.write_here(credential, request_id, command.clone()).await {
                    Err(error) if error.may_retry() => error,
                    done => return done,
                }
            } else {
                let write = WriteRequest { request_id, command: command.clone() };
                let written = if self.replicated_part(&command).is_some() {
                    // Bypass the batcher: a write to the primary is slow and would delay its entire batch.
                    Box::pin(self.call_leader(credential, RequestBody::Write(Box::new(write)), deadline))
                        .await
                        .and_then(written)
                } else {
                    let permits = permits_for(&command, write_batcher::PLACES);
                    self.write_batcher
                        .write(&RelayedWrite { credential: credential.clone(), write }, permits, deadline)
                        .await
                };
                match written {
                    Err(error) if error.may_retry() => error,
                    done => return done,
                }
            };
            if error.kind == ErrorKind::Uncertain {
                doubt = Some(error.clone());
            }
            self.back_off(deadline, doubt.clone().unwrap_or(error)).await?;
        }
    }

    /// Applies a batch of relayed writes concurrently and independently. A client's writes are forwarded to the leader
    /// if needed.
    async fn write_each(&self, writes: &[ByteVec], forwarded: bool) -> Vec<Result<Outcome, ApiError>> {
        let sender = origin::current().agent;
        let each = writes.iter().map(async |bytes| {
            let Received::<RelayedWrite> { message: relayed, origin: mut stated, .. } =
                encoding::decode(bytes).map_err(|error| ApiError::bad_request(error.to_string()))?;
            // Only a server may name another agent.
            if !forwarded {
                stated.agent.clone_from(&sender);
            }
            origin::scope(stated, self.write_passed_on(&relayed.credential, relayed.write, forwarded)).await
        });
        join_all(each).await
    }

    /// Applies a relayed write. One that a server forwarded is never forwarded again, which prevents loops.
    async fn write_passed_on(
        &self,
        credential: &Credential,
        write: WriteRequest,
        forwarded: bool,
    ) -> Result<Outcome, ApiError> {
        let WriteRequest { request_id, command } = write;
        if !forwarded {
            let result = self.write_with_id(credential, request_id, command).await;
            self.log_denied_write(credential, &result);
            return result;
        }
        self.admission.write(&command, true)?;
        self.write_here(credential, request_id, command).await
    }

    /// Waits for a leader or, with one, for the backoff. Returns the given error at the deadline.
    async fn back_off(&self, deadline: Instant, error: ApiError) -> Result<(), ApiError> {
        if Instant::now() + RETRY_BACKOFF >= deadline {
            // Report an unreachable, silent leader as "no leader". An unknown outcome is returned unchanged.
            let is_leaderless = error.kind != ErrorKind::Uncertain && !self.is_led();
            return Err(if is_leaderless { ApiError::no_leader() } else { error });
        }
        let mut leader = self.consensus.leader();
        leader.mark_unchanged();
        let mut is_led = self.load.is_led.subscribe();
        // Without a leader, a retry cannot succeed. The last one only gets the error to report.
        let is_leaderless = !*is_led.borrow_and_update() && !self.is_led();
        let retry_at = if is_leaderless { deadline - RETRY_BACKOFF } else { Instant::now() + RETRY_BACKOFF };
        let change = Box::pin(async {
            tokio::select! {
                biased;
                changed = leader.changed() => changed,
                changed = is_led.changed() => changed,
            }
        });
        match timeout_at(retry_at, change).await {
            // Raft has shut down, so retrying would spin.
            Ok(Err(_)) => Err(error),
            Ok(Ok(())) | Err(_) => Ok(()),
        }
    }

    /// Sends `body` to the leader, if that is another server. Stops waiting for a stalled leader once it is replaced.
    pub(crate) async fn call_leader(
        &self,
        credential: &Credential,
        body: RequestBody,
        deadline: Instant,
    ) -> Result<Response, ApiError> {
        let target = self.consensus.leader().borrow().clone();
        let Some(target) = target else { return Err(ApiError::no_leader()) };
        if self.consensus.is_leader() {
            return Err(ApiError::no_leader());
        }
        let request = Request::between_servers(credential.clone(), body);
        let limit = deadline.saturating_duration_since(Instant::now());
        let result = tokio::select! {
            biased;
            result = self.peers.call(&target.address, request, limit) => result,
            () = self.replaced(&target) => {
                let why = format!("{} did not respond before leadership changed", target.address);
                return Err(ApiError::new(ErrorKind::Uncertain, why));
            }
        };
        match result {
            Ok(Response::Refused(error)) => Err(error),
            Ok(response) => Ok(response),
            Err(error) => Err(error.into_refusal()),
        }
    }

    /// Completes once a server other than `target` has been the leader for [`LEADER_CHANGE_GRACE`].
    async fn replaced(&self, target: &Leader) {
        let mut leader = self.consensus.leader();
        let is_another = |current: &Option<Leader>| current.as_ref().is_some_and(|current| current.id != target.id);
        if leader.wait_for(is_another).await.is_err() {
            // Raft has shut down. The call has its own timeout.
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LEADER_CHANGE_GRACE).await;
    }

    /// Returns whether the cluster has a leader: one with recent contact, or this server with a responsive quorum.
    pub(crate) fn is_led(&self) -> bool {
        self.consensus.is_led(LEADER_SILENT_AFTER)
    }

    /// The leader, if `is_led` holds.
    pub(crate) fn known_leader(&self) -> Option<Leader> {
        if self.is_led() { self.consensus.leader().borrow().clone() } else { None }
    }

    /// Runs an operation here or at the leader, without the relay.
    async fn operate_direct(&self, credential: &Credential, operation: Operation) -> Result<Report, ApiError> {
        let request = match operation {
            // The leader logs a denial, because only it knows the user.
            Operation::AclLogin(_) => return self.operate_with_retries(credential, operation).await,
            Operation::Login(_) => "login",
            _ => "operation",
        };
        self.operate_with_retries(credential, operation)
            .await
            .inspect_err(|error| self.log_denial(credential, request, error))
    }

    async fn operate_with_retries(&self, credential: &Credential, operation: Operation) -> Result<Report, ApiError> {
        if !needs_leader(&operation) {
            return Box::pin(self.operate_here(credential, operation)).await;
        }
        let deadline = Instant::now() + self.settings.hold;
        loop {
            let is_local = matches!(operation, Operation::FireEvent(_)) && !self.is_led();
            let error = if self.consensus.is_leader() || is_local {
                match Box::pin(self.operate_here(credential, operation.clone())).await {
                    Err(error) if error.may_retry() => error,
                    done => return done,
                }
            } else if let Operation::Keepalive(member) = &operation
                && let Some(forwarded) = self.forward_keepalive(credential, member, deadline).await
            {
                match forwarded {
                    Err(error) if error.may_retry() => error,
                    done => return done,
                }
            } else {
                match self.call_leader(credential, RequestBody::Operate(operation.clone()), deadline).await {
                    Ok(Response::Report(report)) => return Ok(report),
                    Ok(other) => return Err(other.unexpected()),
                    Err(error) if error.may_retry() => error,
                    Err(error) => return Err(error),
                }
            };
            self.back_off(deadline, error).await?;
        }
    }

    /// Serves an RPC request. A `forwarded` request is never forwarded again.
    pub(crate) async fn serve(&self, request: Request) -> Response {
        let Request { credential, body, forwarded, datacenter } = request;
        self.server_metrics.requests.increment();
        let done = match datacenter.filter(|named| !named.eq_ignore_ascii_case(&self.settings.datacenter)) {
            Some(remote) => match self.remote_datacenters.way_to(&remote) {
                Ok(way) => self.forward(&way, &credential, body).await,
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
        done.unwrap_or_else(|error| {
            self.server_metrics.request_errors.increment();
            Response::Refused(error)
        })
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
                self.catch_up(at_least.unwrap_or(Index(0))).await?;
                let read = self.read_here(credential, query, freshness).await;
                read.inspect_err(|error| self.log_denial(credential, "read", error)).map(Response::Read)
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
            let write = WriteRequest { request_id: self.new_request_id(), command };
            let copy = self.relay_copy(false, || RequestBody::Write(Box::new(write.clone())));
            let direct = || self.write_with_id(credential, write.request_id, write.command);
            let result = self.or_relay(credential, copy, direct, written).await;
            self.log_denied_write(credential, &result);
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
            read.inspect_err(|error| self.log_denial(credential, "read", error))
        })
    }

    fn operate<'a>(&'a self, credential: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(self.operate_anywhere(credential, operation))
    }

    fn execute<'a>(&'a self, credential: &'a Credential, command: ExtendedCommand) -> Boxed<'a, ExtendedResponse> {
        Box::pin(self.execute_with_retries(credential, command))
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
        Box::pin(self.own_traffic(credential, call))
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
        self.rules(credential).ok()?;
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

/// Returns whether an operation must run on the leader.
fn needs_leader(operation: &Operation) -> bool {
    match operation {
        Operation::Keepalive(_)
        | Operation::Leave(_)
        | Operation::Members
        | Operation::CreateJoinToken(_)
        | Operation::JoinTokens
        | Operation::JudgeExpiry(_)
        | Operation::DeleteJoinToken(_)
        | Operation::ReleaseService(..)
        | Operation::JoinServer(_)
        | Operation::RemoveServer(_)
        | Operation::ReadIndex
        | Operation::Login(_)
        | Operation::RenewLogin(_)
        | Operation::RenewSession(_)
        | Operation::RestoreOpen(_)
        | Operation::RestoreWrite(_)
        | Operation::RestoreFinish(_)
        | Operation::TransferLeader
        | Operation::TransferLeaderTo(_)
        | Operation::RemoveServerAt(_)
        | Operation::LeaveRaft(_)
        | Operation::AutopilotState
        | Operation::RaftPeers
        | Operation::UpdateCoordinate(_)
        | Operation::FireEvent(_)
        | Operation::ForceLeave(_)
        | Operation::GossipKeys(_)
        | Operation::RotatedGossipKeys { .. }
        | Operation::AclBootstrap(_)
        | Operation::AclLogin(_)
        | Operation::AclLogout
        | Operation::Replication => true,
        Operation::Status
        | Operation::Datacenters
        | Operation::Standing(_)
        | Operation::RaftPeersHere
        | Operation::Probe
        | Operation::SignLeaf(_)
        | Operation::SignAgent(_)
        | Operation::SignIntermediate(_)
        | Operation::SnapshotOpen(_)
        | Operation::SnapshotRead(_)
        | Operation::Usage
        | Operation::ServiceClaims
        | Operation::FollowEvents(_)
        | Operation::CompareState(_)
        | Operation::CompareStateV2(_)
        | Operation::Keyring(_)
        | Operation::Authorize(_) => false,
    }
}

/// Maps a failed proposal to the error that the client sees.
fn refuse_proposal(error: ProposeError) -> ApiError {
    let kind = match &error {
        ProposeError::NotLeader(_) => return ApiError::no_leader(),
        ProposeError::Overloaded { .. } => ErrorKind::Unavailable,
        ProposeError::Unavailable(_) => ErrorKind::Uncertain,
        ProposeError::TooLarge { .. } => ErrorKind::TooLarge,
        ProposeError::NoSpace | ProposeError::Fatal(_) => ErrorKind::Failed,
    };
    ApiError::new(kind, error.to_string())
}

#[cfg(test)]
mod tests {
    use lictor_types::Registration;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_that_could_not_be_decoded_never_reaches_the_log() {
        let server = crate::testing::server().await;
        for (depth, status) in [(127, None), (128, Some(400))] {
            let proxy =
                json!({"DestinationServiceName": "web", "Config": (0..depth).fold(json!(1), |it, _| json!({"a": it}))});
            let service = json!({"Service": "proxy", "Kind": "connect-proxy", "Port": 80, "Proxy": proxy});
            let registration: Registration =
                serde_json::from_value(json!({"Node": "n", "Address": "10.0.0.9", "Service": service})).unwrap();
            let written =
                server.datacenter.carry_out(LeaderTask::Reconcile, Command::Register(Box::new(registration))).await;
            assert_eq!(written.err().map(|error| error.status()), status, "{depth} levels");
        }
        assert_eq!(Store::restore(&server.state().snapshot()).unwrap().hash(), server.state().hash());
    }
}
