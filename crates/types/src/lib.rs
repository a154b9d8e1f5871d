//! Types shared by all crates, validated once at parse time.
//!
//! One definition per type gives both Consul's JSON (serde) and the binary form of log, snapshot and RPC (CBOR maps keyed by
//! field number, see [`encoding`]). Data only: nothing here does IO, waits, or decides.

pub mod access;
pub mod acl;
pub mod address_table;
pub mod archive;
pub mod autopilot;
pub mod ca;
pub mod check;
pub mod command;
mod compat;
pub mod config_entry;
pub mod coordinate;
#[doc(hidden)]
pub mod direct_ports;
pub mod discovery_chain;
pub mod duration;
pub mod encoding;
pub mod error;
pub mod event;
pub mod features;
pub mod gateway;
#[doc(hidden)]
pub mod history;
pub mod index;
pub mod intention;
pub mod intention_jwt;
#[doc(hidden)]
pub mod intention_ports;
#[doc(hidden)]
pub mod intention_rule;
#[doc(hidden)]
pub mod issuer;
pub mod json;
pub mod keyring;
pub mod kv;
pub mod member;
pub mod name;
#[doc(hidden)]
pub mod namespace_wildcard;
pub mod namespaced;
pub mod node;
#[doc(hidden)]
pub mod permissive;
#[doc(hidden)]
pub mod policy;
pub mod ports;
pub mod prepared_query;
pub mod query;
pub mod query_options;
#[doc(hidden)]
pub mod reserved_keys;
pub mod route_table;
pub mod rows;
pub mod rpc;
pub mod selection;
pub mod service;
pub mod session;
pub mod shared;
pub mod token;
pub mod traffic;
pub mod transaction;
#[doc(hidden)]
pub mod viewer;

pub use access::{Access, Requirement, Resource};
pub use ca::{CaRecord, CaRoot, CaRoots, LeafCertificate};
pub use check::{CheckStatus, HealthCheck};
pub use command::{Command, Deregistration, Envelope, KvVerb, Outcome, Registration, RequestId};
pub use config_entry::{ConfigEntry, ConfigKind};
pub use coordinate::{Coordinate, DatacenterMap, NodeCoordinate};
pub use error::ApiError;
pub use gateway::{Locality, VirtualAddressesSet};
pub use index::{Index, Timestamp};
pub use intention::{Action, Intention, ServiceIntentions, SourceIntention};
pub use kv::KvEntry;
pub use member::{Member, MemberStatus};
pub use name::{CheckId, NodeName, ServiceId, ServiceName};
pub use node::Node;
pub use query::{Answer, Query, Read};
pub use query_options::{Block, Consistency, QueryOptions};
pub use rows::{Rows, RowsMark};
pub use rpc::{Credential, Operation, Report};
pub use selection::{Merge, Near, Selection};
pub use service::{CheckServiceNode, NodeService, ServiceNode};
pub use session::Session;
pub use shared::Shared;
pub use token::Token;
pub use transaction::Transaction;

#[doc(hidden)]
pub use compat::*;
