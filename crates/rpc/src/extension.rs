//! The commands and queries that are newer than the released, exhaustive `Command`, `Operation` and `Query`. Internal.
//!
//! Commands share one gRPC method and [`crate::Datacenter::execute`]; queries another, and
//! [`crate::Datacenter::inquire`]. A server that lacks a method or a variant rejects the call, which the caller sees as
//! [`unsupported`]. Field numbers are permanent.

mod oidc;
mod query;
mod registration;

use std::collections::{BTreeMap, BTreeSet};

use lictor_peering::{PeeringCommand, SetIntentions, StreamStatus};
use lictor_types::history::ReportedChange;
use lictor_types::issuer::IssuerCommand;
use lictor_types::rpc::SignLeaf;
use lictor_types::{ApiError, Credential, NodeName, Token};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};

pub use oidc::*;
pub use query::*;
pub use registration::*;

/// Path of the gRPC method of commands.
pub(crate) const METHOD: &str = "/lictor.Rpc/Execute";

/// The request message.
pub type ExtendedRequest = (Credential, ExtendedCommand);
/// The response message.
pub type ExtendedResponse = Result<ExtendedOutcome, ApiError>;

/// A command for the leader, unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ExtendedCommand {
    /// The operator's pod cache is current, and the pods of these nodes are not Ready.
    #[n(0)]
    ReportPods(#[n(0)] BTreeSet<String>),
    /// What one server knows about its own load and its sidecars.
    #[n(1)]
    ReportServer(#[n(0)] ServerReport),
    /// Lists the features that every server has.
    #[n(2)]
    CommonFeatures,
    /// Lists the features of the server that receives it.
    #[n(3)]
    OwnFeatures,
    /// Creates or deletes a peering.
    #[n(4)]
    Peering(#[n(0)] PeeringCommand),
    /// Exchanges the secret of a token of the peering with this ID.
    #[n(5)]
    ExchangePeeringSecret(#[n(0)] String, #[n(1)] Credential),
    /// Reads the status of the streams to peers.
    #[n(6)]
    PeeringStreams,
    /// Reads the port on which the server that receives it serves peers.
    #[n(7)]
    OwnPeeringPort,
    /// A user's command for the named datacenter. It stays encoded, so that decoding cannot recurse.
    #[n(8)]
    Remote(#[n(0)] String, #[cbor(n(1), with = "minicbor::bytes")] Vec<u8>),
    /// Sets the intentions of a destination, with sources of peers.
    #[n(9)]
    SetIntentions(#[n(0)] Box<SetIntentions>),
    /// Signs the request of a gateway's service for the identity of mesh gateways.
    #[n(10)]
    SignMeshGateway(#[n(0)] SignLeaf),
    /// Changes the mesh CA's outside issuer.
    #[n(11)]
    Issuer(#[n(0)] Box<IssuerCommand>),
    /// A step of a single sign-on. It needs no token.
    #[n(12)]
    Oidc(#[n(0)] OidcCommand),
    /// Adds the change of a Kubernetes object to the history.
    #[n(13)]
    ReportChange(#[n(0)] Box<ReportedChange>),
    /// Stores the CA's `Config` as a user has just written it, in JSON, or removes it.
    #[n(14)]
    SetWrittenCaConfig(#[n(0)] Option<String>),
    /// A leave that may be late, so that another process may have the node's name by now.
    #[n(15)]
    Leave {
        #[n(0)]
        node: NodeName,
        #[n(1)]
        node_id: String,
        /// The Raft ID of the server that had its heartbeat stream.
        #[n(2)]
        server: String,
    },
    /// Changes a registration of the server that receives it. A server's own agent sends it to whichever has that.
    #[n(16)]
    ChangeRegistration(#[n(0)] RegistrationChange),
    /// Lists the nodes of the pods that no server hears.
    #[n(17)]
    SilentPods,
}

impl ExtendedCommand {
    /// Whether it is a user's write of the replicated state.
    pub fn is_write(&self) -> bool {
        self.is_of_user() && !matches!(self, Self::SignMeshGateway(_) | Self::Oidc(_))
    }

    /// Whether any agent may send it, because its token authorizes it. Other commands pass only between servers.
    pub fn is_of_user(&self) -> bool {
        matches!(
            self,
            Self::Peering(_)
                | Self::SetIntentions(_)
                | Self::SignMeshGateway(_)
                | Self::Issuer(_)
                | Self::Oidc(_)
                | Self::ReportChange(_)
                | Self::SetWrittenCaConfig(_)
        )
    }
}

/// The result of an [`ExtendedCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ExtendedOutcome {
    /// The command has no result.
    #[n(0)]
    Done,
    /// Of [`ExtendedCommand::ReportServer`].
    #[n(1)]
    Receipt(#[n(0)] Receipt),
    /// The names of features.
    #[n(2)]
    Features(#[n(0)] BTreeSet<String>),
    /// A token or a secret.
    #[n(3)]
    Secret(#[n(0)] Credential),
    /// By peer.
    #[n(4)]
    PeeringStreams(#[n(0)] BTreeMap<String, StreamStatus>),
    /// `None` if the listener is disabled.
    #[n(5)]
    Port(#[n(0)] Option<u16>),
    /// Whether a conditional write took effect.
    #[n(6)]
    Applied(#[n(0)] bool),
    /// A certificate chain, as PEM.
    #[n(7)]
    Chain(#[n(0)] String),
    /// The display name of each auth method, by name.
    #[n(8)]
    AuthMethods(#[n(0)] BTreeMap<String, String>),
    /// A new token, with its secret.
    #[n(9)]
    Token(#[n(0)] Box<Token>),
    /// The names of nodes.
    #[n(10)]
    Nodes(#[n(0)] Vec<NodeName>),
}

/// See [`ExtendedCommand::ReportServer`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct ServerReport {
    /// Its Raft ID.
    #[n(0)]
    pub server: String,
    /// How many sidecars it serves.
    #[n(1)]
    pub sidecars: u32,
    /// Whether it may not hear all agents that try to reach it, or is stopping.
    #[n(2)]
    pub is_busy: bool,
    /// A random ID of its list of open heartbeat streams, which the reports build up.
    #[n(3)]
    pub list: u64,
    /// Counts the reports of that list. 0 begins it.
    #[n(4)]
    pub sequence: u64,
    /// The encoded keepalives of the streams that join the list.
    #[n(5)]
    pub opened: Vec<ByteVec>,
    /// The nodes whose streams have missed a heartbeat.
    #[n(6)]
    pub silent: Vec<NodeName>,
    /// The nodes that have closed their streams.
    #[n(7)]
    pub closed: Vec<NodeName>,
    /// The nodes whose streams have ended in a manner that proves nothing.
    #[n(8)]
    pub ended: Vec<NodeName>,
    /// Those of `closed` that have ended with a leave, or without the goodbye that they had announced.
    #[n(9)]
    pub stopped: Option<BTreeSet<NodeName>>,
    /// Whether it extends the interval of heartbeats, so that those of `silent` were heard that much earlier.
    #[n(10)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub has_long_interval: bool,
}

/// What the leader knows from the reports of all servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Receipt {
    /// The number of sidecars on each server, by Raft ID.
    #[n(0)]
    pub sidecars: BTreeMap<String, u32>,
    /// Whether any server is busy.
    #[n(1)]
    pub is_any_busy: bool,
    /// Whether the leader has every report of the sender's list. Otherwise the sender must begin another.
    #[n(2)]
    pub has_list: bool,
    /// The number of members.
    #[n(3)]
    pub members: u32,
    /// Whether servers may extend the interval of heartbeats. Only a leader that scales its timeouts allows that.
    #[n(4)]
    #[cbor(default, skip_if = "std::ops::Not::not")]
    pub has_long_interval: bool,
}

/// The error for a command that the leader, or this agent, does not know.
pub fn unsupported() -> ApiError {
    ApiError::not_found("this request needs a server, and a leader, of release 0.4.0 or later")
}
