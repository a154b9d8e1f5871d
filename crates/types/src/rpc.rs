//! RPC messages between agents and servers. They reuse the log's types and encoding.

mod login;
mod status;

use std::time::Duration;

pub use login::{CreateJoinToken, Login, LoginGrant, LoginHello, LoginReply};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
pub use status::{LogMetrics, Probe, RaftServer, Status};

use crate::acl::AclLogin;
use crate::archive::{RestoreWrite, SnapshotOpen, SnapshotOpened, SnapshotPiece, SnapshotRead, TransferId, Usage};
use crate::autopilot::{AutopilotState, PeerStatus, RaftPeers};
use crate::ca::SignedIntermediate;
use crate::event::{EventBatch, FollowEvents, UserEvent};
use crate::keyring::{KEYRING_WAIT, KeyringAnswer, KeyringRequest};
use crate::token::JoinToken;
use crate::{
    ApiError, Command, DatacenterMap, Index, LeafCertificate, Member, NodeCoordinate, NodeName, Outcome, Query,
    QueryOptions, Read, RequestId, Requirement, ServiceName, Session, Timestamp, Token,
};

#[doc(hidden)]
pub use crate::compat::rpc::*;

/// The caller's ACL token secret. Empty for an anonymous caller.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Credential {
    /// The token's secret; empty for the anonymous token.
    #[n(0)]
    pub secret: String,
}

impl Credential {
    /// Wraps a token secret.
    pub fn new(secret: impl Into<String>) -> Self {
        Self { secret: secret.into() }
    }

    /// The anonymous credential.
    pub fn anonymous() -> Self {
        Self::default()
    }

    /// Whether a token was given.
    pub fn is_anonymous(&self) -> bool {
        self.secret.is_empty()
    }
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_anonymous() { "Credential(anonymous)" } else { "Credential(<hidden>)" })
    }
}

/// A request to a server.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Request {
    /// The caller's credential.
    #[n(0)]
    pub credential: Credential,
    /// The requested operation.
    #[n(1)]
    pub body: RequestBody,
    /// Set once a server has forwarded the request. The receiver must serve or reject it, which prevents forwarding
    /// loops.
    #[n(2)]
    #[cbor(default)]
    pub forwarded: bool,
    /// The target datacenter. `None` means that of the receiving server.
    #[n(3)]
    pub datacenter: Option<String>,
}

impl Request {
    /// A request from an agent to a server in its own datacenter.
    pub fn new(credential: Credential, body: RequestBody) -> Self {
        Self { credential, body, forwarded: false, datacenter: None }
    }

    /// A request that one server forwards or sends to another.
    pub fn between_servers(credential: Credential, body: RequestBody) -> Self {
        Self { forwarded: true, ..Self::new(credential, body) }
    }
}

/// The request types, which mirror the methods of the `Datacenter` trait.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RequestBody {
    /// A write, applied at most once per request ID.
    #[n(0)]
    Write(#[n(0)] Box<WriteRequest>),
    /// A read of the replicated state.
    #[n(1)]
    Read(#[n(0)] ReadRequest),
    /// Any other operation.
    #[n(2)]
    Operate(#[n(0)] Operation),
    /// A batch of at most [`RELAYED_MAX`] writes, each an encoded [`RelayedWrite`].
    #[n(3)]
    Relay(#[n(0)] Vec<ByteVec>),
}

impl RequestBody {
    /// How long the server may intentionally block before responding.
    pub fn wait(&self) -> Duration {
        match self {
            Self::Read(it) => it.freshness.block.map(|block| block.wait()).unwrap_or_default(),
            Self::Operate(it) => it.wait(),
            Self::Write(_) | Self::Relay(_) => Duration::ZERO,
        }
    }

    /// Prepares a retry by deducting `elapsed` from a blocking query's wait time.
    pub fn after(mut self, elapsed: Duration) -> Self {
        if let Self::Read(ReadRequest { freshness: QueryOptions { block: Some(block), .. }, .. }) = &mut self {
            block.wait_millis = block.wait().saturating_sub(elapsed).as_millis() as u64;
        }
        self
    }
}

/// Maximum number of writes per batch.
pub const RELAYED_MAX: usize = 256;

/// A write that an agent relays for a client, authorized by its own credential.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RelayedWrite {
    /// The caller's credential.
    #[n(0)]
    pub credential: Credential,
    /// The write.
    #[n(1)]
    pub write: WriteRequest,
}

/// A write, applied at most once per request ID.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct WriteRequest {
    /// Identical across retries.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub request_id: RequestId,
    /// The operation to perform.
    #[n(1)]
    pub command: Command,
}

/// A read of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ReadRequest {
    /// The query.
    #[n(0)]
    pub query: Query,
    /// Consistency and blocking options.
    #[n(1)]
    pub freshness: QueryOptions,
    /// Minimum index of a stale read, for read-your-writes: the last write acknowledged to the caller. `None` if the
    /// agent does not send it.
    #[n(2)]
    pub at_least: Option<Index>,
}

/// A server's response.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Response {
    /// The outcome of a write.
    #[n(0)]
    Written(#[n(0)] Outcome),
    /// The result of a read.
    #[n(1)]
    Read(#[n(0)] Read),
    /// The result of an operation.
    #[n(2)]
    Report(#[n(0)] Report),
    /// The request failed.
    #[n(3)]
    Refused(#[n(0)] ApiError),
    /// The result of each write in a batch, in request order.
    #[n(4)]
    Relayed(#[n(0)] Vec<Result<Outcome, ApiError>>),
}

impl Response {
    /// The error for a response whose type does not match the request.
    pub fn unexpected(&self) -> ApiError {
        let what = match self {
            Self::Written(_) => "the outcome of a write",
            Self::Relayed(_) => "the outcomes of writes",
            Self::Read(_) => "an answer",
            Self::Report(_) => "a report",
            Self::Refused(_) => "a refusal",
        };
        ApiError::failed(format!("a server answered with {what} to another kind of request"))
    }
}

/// A request that is not a plain read or write of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Operation {
    /// A keepalive. Every member sends one every few seconds, and servers forward it to the leader.
    #[n(0)]
    Keepalive(#[n(0)] Member),
    /// Leave the cluster gracefully.
    #[n(1)]
    Leave(#[n(0)] NodeName),
    /// List members and their status.
    #[n(2)]
    Members,
    /// Get the leader and the voters.
    #[n(3)]
    Status,
    /// Sign a leaf certificate for a service.
    #[n(4)]
    SignLeaf(#[n(0)] SignLeaf),
    /// Renew the calling client agent's certificate, authenticated by its current one. Carries a PEM CSR.
    #[n(5)]
    SignAgent(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Create a join token.
    #[n(6)]
    CreateJoinToken(#[n(0)] CreateJoinToken),
    /// A new server asks to become a learner, and a voter when it has caught up.
    #[n(7)]
    JoinServer(#[n(0)] ServerAddress),
    /// Get a server's bootstrap state.
    #[n(8)]
    Probe,
    /// Permanently remove a server from raft.
    #[n(9)]
    RemoveServer(#[n(0)] String),
    /// The index up to which the leader has applied, once a quorum has confirmed that it leads.
    #[n(10)]
    ReadIndex,
    /// Transfer leadership to another server.
    #[n(11)]
    TransferLeader,
    /// Check the caller's permissions. Agents use this to authorize access to their local state.
    #[n(12)]
    Authorize(#[n(0)] Vec<Requirement>),
    /// A login forwarded by another server. Only the leader grants logins.
    #[n(13)]
    Login(#[n(0)] Box<Login>),
    /// Extend a node's login token to match the certificate that a server has renewed.
    #[n(60)]
    RenewLogin(#[n(0)] NodeName),
    /// List the join tokens that are still valid.
    #[n(61)]
    JoinTokens,
    /// Revoke the join token with this ID.
    #[n(62)]
    DeleteJoinToken(#[n(0)] String),
    /// Lists the service names that Kubernetes namespaces have claimed.
    #[n(63)]
    ServiceClaims,
    /// Releases a claimed service name; with a namespace, only if that namespace has it.
    #[n(64)]
    ReleaseService(#[n(0)] String, #[n(1)] Option<String>),
    /// Reset the TTL of the session with this ID.
    #[n(20)]
    RenewSession(#[n(0)] String),
    /// Start saving a snapshot.
    #[n(70)]
    SnapshotOpen(#[n(0)] SnapshotOpen),
    /// Download one piece of a snapshot.
    #[n(71)]
    SnapshotRead(#[n(0)] SnapshotRead),
    /// Begin to restore a snapshot.
    #[n(72)]
    RestoreOpen(#[cbor(n(0), with = "minicbor::bytes")] TransferId),
    /// Upload one piece of a snapshot.
    #[n(73)]
    RestoreWrite(#[n(0)] RestoreWrite),
    /// Verify the uploaded snapshot and replace the state. The client polls this until it completes.
    #[n(74)]
    RestoreFinish(#[cbor(n(0), with = "minicbor::bytes")] TransferId),
    /// Get row counts.
    #[n(75)]
    Usage,
    /// Permanently remove the server with this `host:port` from raft.
    #[n(50)]
    RemoveServerAt(#[n(0)] String),
    /// Get the membership status of this raft ID in the receiving server's cluster.
    #[n(51)]
    Standing(#[n(0)] String),
    /// The servers of raft as the leader sees them.
    #[n(52)]
    AutopilotState,
    /// Transfer leadership to the server with this raft ID.
    #[n(53)]
    TransferLeaderTo(#[n(0)] String),
    /// Get the raft configuration from the leader.
    #[n(54)]
    RaftPeers,
    /// Get the raft configuration from the receiving server.
    #[n(55)]
    RaftPeersHere,
    /// Leave raft gracefully. The server may rejoin with its existing log.
    #[n(56)]
    LeaveRaft(#[n(0)] String),
    /// Update a node's network coordinate. The leader batches these writes.
    #[n(30)]
    UpdateCoordinate(#[n(0)] NodeCoordinate),
    /// Send a user event to the agents.
    #[n(40)]
    FireEvent(#[n(0)] UserEvent),
    /// Block until there are user events after a position in a server's ring buffer.
    #[n(41)]
    FollowEvents(#[n(0)] FollowEvents),
    /// Mark a failed member as left.
    #[n(42)]
    ForceLeave(#[n(0)] ForceLeave),
    /// Release 0.1.0's `CompareStateV2`, whose hash covers the wording of errors. Later releases return no hash.
    #[n(90)]
    CompareState(#[n(0)] StateHash),
    /// Get the receiving server's state hash at an index. Carries the leader's hash.
    #[n(91)]
    CompareStateV2(#[n(0)] StateHash),
    /// Get the leader's gossip keys for the named node. Every agent in the datacenter needs them.
    #[n(110)]
    GossipKeys(#[n(0)] NodeName),
    /// List or change the gossip keys on every member.
    #[n(111)]
    Keyring(#[n(0)] KeyringRequest),
    /// Get the keys in the leader's keyring file for one pool; none if that pool's keys have never been changed.
    #[n(112)]
    RotatedGossipKeys {
        /// Selects the WAN pool instead of the LAN pool.
        #[n(0)]
        wan: bool,
    },
    /// Create the initial management token, with this secret or a generated one.
    #[n(150)]
    AclBootstrap(#[n(0)] Credential),
    /// Log in through an auth method.
    #[n(151)]
    AclLogin(#[n(0)] AclLogin),
    /// Delete the caller's token, which must come from a login.
    #[n(152)]
    AclLogout,
    /// Get the status of replication from the primary datacenter.
    #[n(153)]
    Replication,
    /// List the datacenters that the receiving server knows, nearest first.
    #[n(160)]
    Datacenters,
    /// Sign an intermediate CA for another datacenter's leader. Carries a PEM CSR.
    #[n(170)]
    SignIntermediate(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    /// Ask whether a TTL check of this service, expired on the calling agent, is part of a mass expiry. Requires
    /// `service:write`.
    #[n(180)]
    JudgeExpiry(#[n(0)] ServiceName),
}

impl Operation {
    /// How long the server may intentionally block before responding.
    pub fn wait(&self) -> Duration {
        match self {
            Self::FollowEvents(it) => Duration::from_millis(it.wait_millis),
            Self::CompareState(it) | Self::CompareStateV2(it) => Duration::from_millis(it.wait_millis),
            Self::Keyring(_) => KEYRING_WAIT,
            _ => Duration::ZERO,
        }
    }
}

/// The status of replication from the primary datacenter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Replication {
    /// The primary datacenter. `None` in the primary itself.
    #[n(0)]
    pub source: Option<String>,
    /// The index of the latest replicated ACL change.
    #[n(1)]
    pub index: Index,
    /// When replication last succeeded, with or without changes.
    #[n(2)]
    pub last_success: Option<Timestamp>,
    /// When replication last failed.
    #[n(3)]
    pub last_error: Option<Timestamp>,
    /// The last error.
    #[n(4)]
    pub error: String,
}

/// The leader's state hash at an index, sent when it requests a server's hash.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct StateHash {
    /// The index of the state.
    #[n(0)]
    pub index: Index,
    /// The leader's hash of the state at `index`.
    #[n(1)]
    pub hash: u32,
    /// The name of the leader.
    #[n(2)]
    pub leader: String,
    /// How long the server may take to produce its hash.
    #[n(3)]
    pub wait_millis: u64,
}

/// Mark a failed member as left.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ForceLeave {
    /// The member's name.
    #[n(0)]
    pub node: String,
    /// Also removes the member from the member list.
    #[n(1)]
    pub prune: bool,
}

/// Sign a leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SignLeaf {
    /// The service that the leaf is for.
    #[n(0)]
    pub service: ServiceName,
    /// The certificate signing request, PEM.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub csr: Vec<u8>,
}

/// A server's identity and address.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct ServerAddress {
    /// The server's raft node id, a UUID.
    #[n(0)]
    pub id: String,
    /// The server's node name.
    #[n(1)]
    pub name: NodeName,
    /// The server's RPC address, as `host:port`.
    #[n(2)]
    pub address: String,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Report {
    /// Success, with no data.
    #[n(0)]
    Done,
    /// Response to `Members`.
    #[n(1)]
    Members(#[n(0)] Vec<Member>),
    /// Response to `Status`.
    #[n(2)]
    Status(#[n(0)] Status),
    /// Response to `SignLeaf`, `SignAgent`.
    #[n(3)]
    Leaf(#[n(0)] LeafCertificate),
    /// Response to `CreateJoinToken`: the secret, shown this once, and the id.
    #[n(4)]
    JoinToken(#[n(0)] Credential, #[n(1)] Option<String>),
    /// Response to `Probe`.
    #[n(5)]
    Probe(#[n(0)] Probe),
    /// Response to `ReadIndex`: the raft log index to wait for.
    #[n(6)]
    ReadIndex(#[n(0)] u64),
    /// Response to `Keepalive`: the full server list, so that clients discover every server.
    #[n(7)]
    Servers(#[n(0)] Vec<ServerAddress>, #[n(1)] Option<u32>),
    /// Response to `Authorize`: for each requirement in order, the error if it is denied.
    #[n(8)]
    Authorized(#[n(0)] Vec<Option<ApiError>>),
    /// Response to `Login`.
    #[n(9)]
    Granted(#[n(0)] Box<LoginGrant>),
    /// Response to `JoinTokens`.
    #[n(60)]
    JoinTokens(#[n(0)] Vec<JoinToken>),
    /// Response to `ServiceClaims`.
    #[n(61)]
    ServiceClaims(#[n(0)] Vec<crate::command::ServiceClaim>),
    /// Response to `RenewSession`: none when there is no such session.
    #[n(20)]
    Session(#[n(0)] Option<Box<Session>>),
    /// Response to `SnapshotOpen`.
    #[n(70)]
    SnapshotOpened(#[n(0)] SnapshotOpened),
    /// Response to `SnapshotRead`.
    #[n(71)]
    SnapshotPiece(#[n(0)] SnapshotPiece),
    /// Response to `RestoreFinish`: the index of the restored state (`None` while in progress), and the import summary
    /// if the snapshot came from Consul.
    #[n(72)]
    Restored(#[n(0)] Option<Index>, #[n(1)] Option<String>),
    /// Response to `Usage`.
    #[n(73)]
    Usage(#[n(0)] Usage),
    /// Response to `Standing`.
    #[n(50)]
    Standing(#[n(0)] PeerStatus),
    /// Response to `AutopilotState`.
    #[n(51)]
    Autopilot(#[n(0)] Box<AutopilotState>),
    /// Response to `RaftPeers`, `RaftPeersHere`.
    #[n(52)]
    RaftPeers(#[n(0)] RaftPeers),
    /// Response to `FollowEvents`.
    #[n(40)]
    Events(#[n(0)] EventBatch),
    /// Response to `CompareStateV2`. `None` if the server no longer has the hash for that index, or timed out.
    #[n(90)]
    StateHash(#[n(0)] Option<u32>),
    /// Response to `GossipKeys` and `RotatedGossipKeys`: in base64, the primary first; none without encryption.
    #[n(110)]
    GossipKeys(#[n(0)] Vec<Credential>),
    /// Response to `Keyring`: one answer of each pool.
    #[n(111)]
    Keyring(#[n(0)] Vec<KeyringAnswer>),
    /// Response to `AclBootstrap`, `AclLogin`: the token with its secret.
    #[n(150)]
    Token(#[n(0)] Box<Token>),
    /// Response to `Replication`.
    #[n(151)]
    Replication(#[n(0)] Replication),
    /// Response to `Datacenters`.
    #[n(160)]
    Datacenters(#[n(0)] Vec<DatacenterMap>),
    /// Response to `SignIntermediate`.
    #[n(170)]
    Intermediate(#[n(0)] Box<SignedIntermediate>),
    /// Response to `JudgeExpiry`: whether the expiry is deferred.
    #[n(180)]
    HeldBack(#[n(0)] bool),
}
