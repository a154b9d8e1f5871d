//! Everything that can change the replicated state.

use std::collections::BTreeMap;

use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};
use serde::Deserialize;

use crate::acl::{AclBootstrap, AclDelete, AclSet};
use crate::archive::{RestoreCommit, RestorePart, TransferId};
use crate::autopilot::AutopilotSet;
use crate::ca::{CaRecord, CaReplacement, CaSettings};
use crate::config_entry::{ConfigEntryDelete, ConfigEntrySet};
use crate::prepared_query::{PreparedQueryDelete, PreparedQuerySet};
use crate::session::SessionDestroy;
use crate::token::JoinToken;
use crate::transaction::TransactionOutcome;
use crate::{
    ApiError, CheckId, HealthCheck, Index, Locality, NodeCoordinate, NodeName, NodeService, Requirement, ServiceId,
    ServiceIntentions, Session, SourceIntention, Timestamp, Token, Transaction, VirtualAddressesSet, json,
};

/// Identifies a request. The first agent to receive it generates the ID, and retries and forwarding preserve it.
pub type RequestId = [u8; 16];

/// A command as stored in a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Envelope {
    /// Used to deduplicate retries.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub request_id: RequestId,
    /// Monotonic time, stamped by the leader before proposing. Wall clock jumps do not affect it.
    #[n(1)]
    pub leader_time: Timestamp,
    /// The operation to perform.
    #[n(2)]
    pub command: Command,
    /// Offset of the leader's wall clock from `leader_time`, in milliseconds. `None` means 0.
    #[n(3)]
    pub ahead: Option<i64>,
}

impl Envelope {
    /// The leader's wall clock time.
    pub fn wall_time(&self) -> Timestamp {
        Timestamp(self.leader_time.0.saturating_add_signed(self.ahead.unwrap_or(0)))
    }
}

/// A change of the replicated state. Stored on disk: append variants and fields, never reuse a number.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// Adds or changes a node, an instance and checks.
    #[n(0)]
    Register(#[n(0)] Box<Registration>),
    /// Removes a node, an instance or a check.
    #[n(1)]
    Deregister(#[n(0)] Deregistration),
    /// Changes the key/value store.
    #[n(2)]
    Kv(#[n(0)] KvCommand),
    /// Sets all intentions of one destination.
    #[n(3)]
    IntentionsSet(#[n(0)] IntentionsSet),
    /// Removes all intentions of one destination.
    #[n(4)]
    IntentionsDelete(#[n(0)] IntentionsDelete),
    /// Sets one intention.
    #[n(5)]
    IntentionUpsert(#[n(0)] IntentionUpsert),
    /// Removes one intention.
    #[n(6)]
    IntentionDelete(#[n(0)] IntentionDelete),
    /// Adds or changes a token.
    #[n(7)]
    TokenSet(#[n(0)] Box<Token>),
    /// Removes the token with this accessor id.
    #[n(8)]
    TokenDelete(#[n(0)] String),
    /// Adds a join token.
    #[n(9)]
    JoinTokenSet(#[n(0)] JoinToken),
    /// Consumes a join token. Rejected if the token is unknown or expired.
    #[n(10)]
    JoinTokenUse(#[cbor(n(0), with = "minicbor::bytes")] [u8; 32]),
    /// Sets the cluster identity. Only the first such command takes effect.
    #[n(11)]
    ClusterInitialize(#[n(0)] ClusterIdentity),
    /// Initializes the mesh CA. Only the first such command takes effect.
    #[n(12)]
    AuthorityInitialize(#[n(0)] Box<CaRecord>),
    /// Claims a service for a Kubernetes namespace. Rejected if another namespace owns it.
    #[n(13)]
    ServiceClaim(#[n(0)] ServiceClaim),
    /// Records the ID of a removed server so that it can never rejoin.
    #[n(14)]
    ServerRemoved(#[n(0)] String),
    /// A registration with the caller's granted permissions. The authorizer rewrites [`Command::Register`] to this for
    /// callers with limited permissions. Clients never send it.
    #[n(15)]
    RegisterWithin(#[n(0)] Box<BoundedRegistration>),
    /// Releases a claim, unless another namespace has it. Release 0.1.0 cannot apply this.
    #[n(16)]
    ServiceRelease(#[n(0)] ServiceClaim),
    /// Admits a node: atomically consumes its join token and stores its login token. Rejected if another node owns the
    /// name.
    #[n(60)]
    NodeLogin(#[n(0)] Box<NodeLogin>),
    /// Extends a node's login token. Rejected if the node has none.
    #[n(61)]
    LoginRenew(#[n(0)] LoginRenewal),
    /// Updates the mesh CA configuration.
    #[n(62)]
    AuthorityConfigure(#[n(0)] CaSettings),
    /// Rotates the mesh CA's intermediate or root. Only the leader issues it.
    #[n(63)]
    AuthorityReplace(#[n(0)] Box<CaReplacement>),
    /// Creates a session.
    #[n(20)]
    SessionCreate(#[n(0)] Session),
    /// Destroys a session.
    #[n(21)]
    SessionDestroy(#[n(0)] SessionDestroy),
    /// Invalidates these sessions because their TTL expired.
    #[n(22)]
    SessionsExpire(#[n(0)] Vec<String>),
    /// Applies several operations atomically.
    #[n(23)]
    Transaction(#[n(0)] Transaction),
    /// Stages one part of a snapshot that is being restored.
    #[n(70)]
    RestorePart(#[n(0)] RestorePart),
    /// Replaces the state with the staged snapshot.
    #[n(71)]
    RestoreCommit(#[n(0)] RestoreCommit),
    /// Discards the staged snapshot.
    #[n(72)]
    RestoreAbort(#[cbor(n(0), with = "minicbor::bytes")] TransferId),
    /// Updates the autopilot configuration.
    #[n(50)]
    AutopilotSet(#[n(0)] AutopilotSet),
    /// Updates network coordinates. Unknown nodes are ignored.
    #[n(30)]
    CoordinatesSet(#[n(0)] Vec<NodeCoordinate>),
    /// Stores a prepared query.
    #[n(40)]
    PreparedQuerySet(#[n(0)] Box<PreparedQuerySet>),
    /// Removes a prepared query.
    #[n(41)]
    PreparedQueryDelete(#[n(0)] PreparedQueryDelete),
    /// Sets a config entry.
    #[n(80)]
    ConfigEntrySet(#[n(0)] Box<ConfigEntrySet>),
    /// Removes a config entry.
    #[n(81)]
    ConfigEntryDelete(#[n(0)] ConfigEntryDelete),
    /// Assigns manual virtual IPs to a service.
    #[n(82)]
    VirtualAddressesSet(#[n(0)] VirtualAddressesSet),
    /// Only advances the index. Every server hashes its state at this log position so that the hashes can be compared.
    #[n(90)]
    StateCompare,
    /// Creates a session with TTL bounds from the leader's configuration. The leader rewrites
    /// [`Command::SessionCreate`] to this when the bounds are not the defaults.
    #[n(100)]
    SessionCreateWithin(#[n(0)] BoundedSession),
    /// Creates or replaces an ACL row.
    #[n(150)]
    AclSet(#[n(0)] Box<AclSet>),
    /// Deletes an ACL row.
    #[n(151)]
    AclDelete(#[n(0)] AclDelete),
    /// Creates the initial management token. Rejected if ACLs are already bootstrapped.
    #[n(152)]
    AclBootstrap(#[n(0)] Box<AclBootstrap>),
}

impl std::fmt::Debug for CaRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthorityRecord").field("trust_domain", &self.trust_domain).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinToken").field("services", &self.services).finish_non_exhaustive()
    }
}

/// A session with the bounds of its TTL.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct BoundedSession {
    /// The session.
    #[n(0)]
    pub session: Session,
    /// The minimum TTL in nanoseconds.
    #[n(1)]
    pub ttl_min_nanos: u64,
}

/// Uniquely identifies a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ClusterIdentity {
    /// A random UUID.
    #[n(0)]
    pub cluster_id: String,
    /// Id of the key that its secrets are sealed with.
    #[n(1)]
    pub seal_key_id: String,
}

/// A service that belongs to a Kubernetes namespace.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ServiceClaim {
    /// The service.
    #[n(0)]
    pub service: String,
    /// The namespace.
    #[n(1)]
    pub namespace: String,
}

/// The body of `catalog/register`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct Registration {
    /// The node's UUID, if it has one.
    #[n(0)]
    #[serde(rename = "ID", default)]
    pub id: String,
    /// The node.
    #[n(1)]
    pub node: NodeName,
    /// The node's address; may be empty only with `skip_node_update`.
    #[n(2)]
    #[serde(default)]
    pub address: String,
    /// The target datacenter. Empty means the servers' own.
    #[n(3)]
    #[serde(default)]
    pub datacenter: String,
    /// Addresses by purpose.
    #[n(4)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// User-defined node metadata.
    #[n(5)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub node_meta: BTreeMap<String, String>,
    /// An instance to add or change.
    #[n(6)]
    #[serde(default)]
    pub service: Option<NodeService>,
    /// A check to add or change.
    #[n(7)]
    #[serde(default)]
    pub check: Option<HealthCheck>,
    /// More checks.
    #[n(8)]
    #[serde(default, deserialize_with = "json::null_is_default")]
    pub checks: Vec<HealthCheck>,
    /// Leaves an existing node unchanged.
    #[n(9)]
    #[serde(default)]
    pub skip_node_update: bool,
    /// Where the node runs.
    #[n(80)]
    #[serde(default)]
    pub locality: Option<Locality>,
}

/// Admits a node to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeLogin {
    /// The node's token. `login_node` and `login_node_id` identify the node.
    #[n(0)]
    pub token: Token,
    /// HMAC of the join token that the node presented, if any.
    #[n(1)]
    pub join_token: Option<ByteArray<32>>,
    /// The login credential's claim to the node name.
    #[n(2)]
    pub right: NameRight,
}

/// How strongly a login credential entitles a node to its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NameRight {
    /// No claim: the name must be unused or already belong to this node.
    #[n(0)]
    FirstCome,
    /// The credential was issued for this name, so it may also take over a catalog node that has no agent.
    #[n(1)]
    Named,
    /// Exclusive claim: the name belongs to a pod, and Kubernetes has verified that the caller is that pod.
    #[n(2)]
    Proven,
}

/// Extends a node's login token.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LoginRenewal {
    /// The node.
    #[n(0)]
    pub node: NodeName,
    /// The new expiration time. It never moves backwards.
    #[n(1)]
    pub expiration_time: Timestamp,
}

/// A registration with the caller's granted permissions.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct BoundedRegistration {
    /// What to register.
    #[n(0)]
    pub registration: Registration,
    /// The permissions that the authorizer granted. If the affected rows have changed since and more are now required,
    /// the request is rejected and nothing is registered.
    #[n(1)]
    pub granted: Vec<Requirement>,
}

/// The body of `catalog/deregister`. Removes an instance or a check, or the node if neither is set.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Deregistration {
    /// The node.
    #[n(0)]
    pub node: NodeName,
    /// The instance to remove.
    #[n(1)]
    pub service_id: Option<ServiceId>,
    /// The check to remove.
    #[n(2)]
    pub check_id: Option<CheckId>,
    /// The service that the ID belonged to at authorization. If it has changed since, the request is rejected and
    /// nothing is removed.
    #[n(3)]
    pub authorized_service: Option<String>,
}

/// A change of the key/value store.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct KvCommand {
    /// The operation to perform.
    #[n(0)]
    pub verb: KvVerb,
    /// The key, or the prefix of [`KvVerb::DeleteTree`].
    #[n(1)]
    pub key: String,
    /// The new value.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub value: Vec<u8>,
    /// The new flags.
    #[n(3)]
    pub flags: u64,
}

/// A KV write operation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum KvVerb {
    /// Store.
    #[n(0)]
    Set,
    /// Store if the entry's modify index is this one; 0 means that there must be none.
    #[n(1)]
    Cas(#[n(0)] Index),
    /// Remove.
    #[n(2)]
    Delete,
    /// Remove if the entry's modify index is this one.
    #[n(3)]
    DeleteCas(#[n(0)] Index),
    /// Remove everything that starts with the key.
    #[n(4)]
    DeleteTree,
    /// Acquire the lock for this session and store, unless another session holds it or a lock-delay is active.
    #[n(20)]
    Lock(#[n(0)] String),
    /// Release the lock and store, if this session holds it.
    #[n(21)]
    Unlock(#[n(0)] String),
}

/// Sets all intentions of one destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionsSet {
    /// The new entry.
    #[n(0)]
    pub entry: ServiceIntentions,
    /// Check-and-set: the expected modify index. 0 requires that the entry does not exist.
    #[n(1)]
    pub cas: Option<Index>,
}

/// Removes all intentions of one destination.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionsDelete {
    /// The destination.
    #[n(0)]
    pub name: String,
    /// Check-and-set: the expected modify index.
    #[n(1)]
    pub cas: Option<Index>,
}

/// Sets one intention.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionUpsert {
    /// The destination service.
    #[n(0)]
    pub destination: String,
    /// The source service and its permissions.
    #[n(1)]
    pub source: SourceIntention,
}

/// Removes one intention.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct IntentionDelete {
    /// The destination service.
    #[n(0)]
    pub destination: String,
    /// The source service.
    #[n(1)]
    pub source: String,
}

/// The result of a command. Cached for recent request IDs, so a retry gets the original outcome.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Outcome {
    /// The index the command was applied at.
    #[n(0)]
    pub index: Index,
    /// The command's effect.
    #[n(1)]
    pub effect: Effect,
}

/// The command's effect.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Effect {
    /// The command took effect.
    #[n(0)]
    Applied,
    /// A precondition such as CAS failed. Nothing changed.
    #[n(1)]
    NotApplied,
    /// The command was rejected. Nothing changed.
    #[n(2)]
    Refused(#[n(0)] ApiError),
    /// The result of a transaction. If it contains errors, nothing changed.
    #[n(20)]
    Transaction(#[n(0)] Box<TransactionOutcome>),
    /// Virtual IPs were assigned. Lists the services that held them before.
    #[n(80)]
    Unassigned(#[n(0)] Vec<String>),
}
