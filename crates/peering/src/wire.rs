//! The protobuf messages of the peering protocol, with Consul's field numbers. Unknown fields are skipped.
#![allow(missing_docs, reason = "the fields are those of the protocol")]

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Message, Oneof};

/// Path of the method that exchanges a token's secret for the stream's.
pub const EXCHANGE_SECRET: &str = "/hashicorp.consul.internal.peerstream.PeerStreamService/ExchangeSecret";
/// Path of the stream.
pub const STREAM_RESOURCES: &str = "/hashicorp.consul.internal.peerstream.PeerStreamService/StreamResources";
const TYPE_PREFIX: &str = "type.googleapis.com/hashicorp.consul.internal.";
/// The only operation of a [`Response`].
pub(crate) const UPSERT: i32 = 1;

/// The gRPC status codes in use.
pub mod code {
    pub const OK: i32 = 0;
    pub const INVALID_ARGUMENT: i32 = 3;
    pub const PERMISSION_DENIED: i32 = 7;
    /// From a server that is not the leader.
    pub const FAILED_PRECONDITION: i32 = 9;
    pub const UNIMPLEMENTED: i32 = 12;
    pub const UNAVAILABLE: i32 = 14;
}

/// What a side subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceType {
    TrustBundle,
    ServerAddresses,
    ServiceList,
    Service,
}

impl ResourceType {
    pub const ALL: [Self; 4] = [Self::TrustBundle, Self::ServerAddresses, Self::ServiceList, Self::Service];

    pub fn url(self) -> String {
        format!("{TYPE_PREFIX}{}", self.name())
    }

    pub fn of_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| url.strip_prefix(TYPE_PREFIX) == Some(it.name()))
    }

    fn name(self) -> &'static str {
        match self {
            Self::TrustBundle => "peering.PeeringTrustBundle",
            Self::ServerAddresses => "peering.PeeringServerAddresses",
            Self::ServiceList => "peerstream.ExportedServiceList",
            Self::Service => "peerstream.ExportedService",
        }
    }
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct SecretRequest {
    #[prost(string, tag = "1")]
    pub peer_id: String,
    #[prost(string, tag = "2")]
    pub secret: String,
}

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct SecretResponse {
    #[prost(string, tag = "1")]
    pub secret: String,
}

/// A message of the stream, in either direction.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct StreamMessage {
    #[prost(oneof = "Payload", tags = "1, 2, 3, 4, 5")]
    pub payload: Option<Payload>,
}

#[derive(Clone, PartialEq, Oneof)]
#[prost(skip_debug)]
pub enum Payload {
    #[prost(message, tag = "1")]
    Open(Open),
    #[prost(message, tag = "2")]
    Request(Request),
    #[prost(message, tag = "3")]
    Response(Response),
    #[prost(message, tag = "4")]
    Terminated(()),
    #[prost(message, tag = "5")]
    Heartbeat(()),
}

impl From<Payload> for StreamMessage {
    fn from(payload: Payload) -> Self {
        Self { payload: Some(payload) }
    }
}

/// The dialer's first message.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Open {
    #[prost(string, tag = "1")]
    pub peer_id: String,
    #[prost(string, tag = "2")]
    pub secret: String,
    #[prost(message, optional, tag = "3")]
    pub remote: Option<Remote>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Remote {
    #[prost(string, tag = "1")]
    pub partition: String,
    #[prost(string, tag = "2")]
    pub datacenter: String,
}

/// A subscription, or with a nonce the acknowledgement of a [`Response`].
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    #[prost(string, tag = "1")]
    pub peer_id: String,
    #[prost(string, tag = "2")]
    pub nonce: String,
    #[prost(string, tag = "3")]
    pub type_url: String,
    #[prost(message, optional, tag = "5")]
    pub error: Option<Status>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Status {
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub message: String,
}

/// The current value of one resource.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    #[prost(string, tag = "1")]
    pub nonce: String,
    #[prost(string, tag = "2")]
    pub type_url: String,
    #[prost(string, tag = "3")]
    pub id: String,
    #[prost(message, optional, tag = "4")]
    pub resource: Option<Any>,
    #[prost(int32, tag = "5")]
    pub operation: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Any {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// The list of services, or of server addresses.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Strings {
    #[prost(string, repeated, tag = "1")]
    pub(crate) items: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Bundle {
    #[prost(string, tag = "1")]
    pub(crate) trust_domain: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) roots: Vec<String>,
    #[prost(string, tag = "5")]
    pub(crate) partition: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Instances {
    #[prost(message, repeated, tag = "1")]
    pub(crate) items: Vec<Instance>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Instance {
    #[prost(message, required, tag = "1")]
    pub(crate) node: Node,
    #[prost(message, required, tag = "2")]
    pub(crate) service: Service,
    #[prost(message, repeated, tag = "3")]
    pub(crate) checks: Vec<Check>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Node {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) address: String,
    #[prost(string, tag = "4")]
    pub(crate) datacenter: String,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) tagged_addresses: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) meta: BTreeMap<String, String>,
    #[prost(message, optional, tag = "10")]
    pub(crate) locality: Option<Locality>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Locality {
    #[prost(string, tag = "1")]
    pub(crate) region: String,
    #[prost(string, tag = "2")]
    pub(crate) zone: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Service {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) id: String,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) tags: Vec<String>,
    #[prost(string, tag = "5")]
    pub(crate) address: String,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) meta: BTreeMap<String, String>,
    #[prost(int32, tag = "7")]
    pub(crate) port: i32,
    #[prost(message, optional, tag = "8")]
    pub(crate) weights: Option<Weights>,
    #[prost(message, optional, tag = "11")]
    pub(crate) proxy: Option<Proxy>,
    #[prost(message, optional, tag = "12")]
    pub(crate) connect: Option<Connect>,
    #[prost(btree_map = "string, message", tag = "15")]
    pub(crate) tagged_addresses: BTreeMap<String, Address>,
    #[prost(message, optional, tag = "19")]
    pub(crate) locality: Option<Locality>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Weights {
    #[prost(int32, tag = "1")]
    pub(crate) passing: i32,
    #[prost(int32, tag = "2")]
    pub(crate) warning: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Proxy {
    #[prost(string, tag = "1")]
    pub(crate) service: String,
    #[prost(string, tag = "2")]
    pub(crate) service_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Connect {
    #[prost(message, optional, tag = "4")]
    pub(crate) peer_meta: Option<PeerMeta>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PeerMeta {
    #[prost(string, repeated, tag = "1")]
    pub(crate) server_names: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) identities: Vec<String>,
    #[prost(string, tag = "3")]
    pub(crate) protocol: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Address {
    #[prost(string, tag = "1")]
    pub(crate) host: String,
    #[prost(int32, tag = "2")]
    pub(crate) port: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Check {
    #[prost(string, tag = "1")]
    pub(crate) node: String,
    #[prost(string, tag = "2")]
    pub(crate) id: String,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(string, tag = "4")]
    pub(crate) status: String,
    #[prost(string, tag = "7")]
    pub(crate) service_id: String,
    #[prost(string, tag = "8")]
    pub(crate) service_name: String,
}

/// The values of the length-delimited field `number`, undecoded. Decoding a list at once would let two bytes of input
/// allocate a struct of hundreds.
pub(crate) fn values_of(number: usize, mut message: &[u8]) -> impl Iterator<Item = Result<&[u8], &'static str>> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let Some((field, value)) = next_field(&mut message) else {
                message = &[];
                return Some(Err("it is not valid protobuf"));
            };
            if field == number {
                return Some(Ok(value));
            }
        }
        None
    })
}

fn next_field<'a>(message: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let key = varint(message)?;
    // By wire type: a varint, 64 bits, length-delimited, 32 bits.
    let length = match key & 7 {
        0 => varint(message).map(|_| 0)?,
        1 => 8,
        2 => varint(message)?,
        5 => 4,
        _ => return None,
    };
    Some((key >> 3, message.split_off(..length)?))
}

fn varint(bytes: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(bytes).ok()
}

impl Response {
    /// The nonce, type and ID of the response in a [`StreamMessage`] of which only the start was retained.
    pub fn of_truncated(mut start: &[u8]) -> Option<Self> {
        varint(&mut start).filter(|key| key >> 3 == 3)?;
        varint(&mut start)?;
        let string = |number| String::from_utf8(values_of(number, start).next()?.ok()?.to_vec()).ok();
        Some(Self { nonce: string(1)?, type_url: string(2)?, id: string(3)?, ..Self::default() })
    }
}
