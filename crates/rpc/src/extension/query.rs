//! Extended queries and their results.

use lictor_peering::mesh::{Callers, GatewayRoutes, PeerService, PeerServiceQuery};
use lictor_peering::{PeeredIntentions, PeeringStatus};
use lictor_types::history::{HistoryPage, HistoryQuery};
use lictor_types::issuer::IssuerStatus;
use lictor_types::{Answer, ApiError, Credential, Index, Query, QueryOptions};
use minicbor::{Decode, Encode};

/// Path of the gRPC method of queries.
pub(crate) const QUERY_METHOD: &str = "/lictor.Rpc/Inquire";

/// The request message. It names the datacenter, unless that is the server's own.
pub type Inquiry = (Credential, ExtendedQuery, QueryOptions, Option<String>);
/// The response message.
pub type InquiryResponse = Result<ExtendedRead, ApiError>;

/// A read of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ExtendedQuery {
    /// The named peering, or all.
    #[n(0)]
    Peerings(#[n(0)] Option<String>),
    /// A catalog query against the imports of the named peer.
    #[n(1)]
    Imported(#[n(0)] String, #[n(1)] Box<Query>),
    /// The named `service-intentions` entry, or all, if it has sources of peers. It does not block.
    #[n(2)]
    PeeredIntentions(#[n(0)] Option<String>),
    /// The peers that may connect to this service.
    #[n(3)]
    PeerCallers(#[n(0)] String),
    /// How to call a service of a peer.
    #[n(4)]
    PeerService(#[n(0)] PeerServiceQuery),
    /// The routes of mesh gateways.
    #[n(5)]
    GatewayRoutes,
    /// The mesh CA's outside issuer. It does not block.
    #[n(6)]
    Issuer,
    /// The history of changes. It does not block.
    #[n(7)]
    Changes(#[n(0)] Box<HistoryQuery>),
    /// The CA's `Config` as a user has last written it. It does not block.
    #[n(8)]
    WrittenCaConfig,
    /// A page of a KV listing: the one at the cursor, or else the first, from a state with at least this index. It does
    /// not block.
    #[n(9)]
    KvPage(#[n(0)] Box<Query>, #[n(1)] Option<KvCursor>, #[n(2)] Index),
    /// Whether the callers of this service may have a failover. It does not block.
    #[n(10)]
    HasFailover(#[n(0)] String),
}

/// Where a KV listing continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct KvCursor {
    /// Identifies the state that a server retains for the listing.
    #[n(0)]
    pub listing: u64,
    /// The index of the listed prefix in that state.
    #[n(1)]
    pub index: Index,
    /// The first key of the page.
    #[n(2)]
    pub start: String,
}

/// The result of an [`ExtendedQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum ExtendedAnswer {
    /// Of [`ExtendedQuery::Peerings`].
    #[n(0)]
    Peerings(#[n(0)] Vec<PeeringStatus>),
    /// Of [`ExtendedQuery::Imported`].
    #[n(1)]
    Imported(#[n(0)] Box<Answer>),
    /// Of [`ExtendedQuery::PeeredIntentions`].
    #[n(2)]
    PeeredIntentions(#[n(0)] Vec<PeeredIntentions>),
    /// Of [`ExtendedQuery::PeerCallers`].
    #[n(3)]
    PeerCallers(#[n(0)] Callers),
    /// Of [`ExtendedQuery::PeerService`].
    #[n(4)]
    PeerService(#[n(0)] PeerService),
    /// Of [`ExtendedQuery::GatewayRoutes`].
    #[n(5)]
    GatewayRoutes(#[n(0)] GatewayRoutes),
    /// Of [`ExtendedQuery::Issuer`].
    #[n(6)]
    Issuer(#[n(0)] Option<Box<IssuerStatus>>),
    /// Of [`ExtendedQuery::Changes`].
    #[n(7)]
    Changes(#[n(0)] HistoryPage),
    /// Of [`ExtendedQuery::WrittenCaConfig`].
    #[n(8)]
    WrittenCaConfig(#[n(0)] Option<String>),
    /// Of [`ExtendedQuery::KvPage`]. The last page has no cursor.
    #[n(9)]
    KvPage(#[n(0)] Box<Answer>, #[n(1)] Option<KvCursor>),
    /// Of [`ExtendedQuery::HasFailover`].
    #[n(10)]
    HasFailover(#[n(0)] bool),
}

/// Like [`lictor_types::Read`], with the same fields.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[doc(hidden)]
#[non_exhaustive]
pub struct ExtendedRead {
    #[n(0)]
    pub index: Index,
    #[n(1)]
    pub answer: ExtendedAnswer,
    #[n(2)]
    pub filtered_by_acls: bool,
    #[n(3)]
    pub last_contact_millis: u64,
    #[n(4)]
    pub known_leader: bool,
}

impl ExtendedRead {
    /// A complete result of the leader.
    pub fn new(index: Index, answer: ExtendedAnswer) -> Self {
        Self { index, answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true }
    }
}
