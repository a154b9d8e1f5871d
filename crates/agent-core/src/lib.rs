//! The state that an agent's HTTP, DNS and gRPC handlers share: local services and checks, anti-entropy, gossip pools,
//! tokens, TLS material and configuration reload.
//!
//! Invariants
//! - Replicated state is reached only through [`lictor_rpc::Datacenter`].

pub mod acl;
pub mod agent;
pub mod client_address;
pub mod control;
pub mod events;
pub mod http_client;
pub mod jwt;
pub mod kubernetes;
pub mod leaf_certs;
pub mod listener_tls;
pub mod local;
pub mod log_format;
pub mod metrics;
pub mod prepared_query;
pub mod proxy;
pub mod reload;
pub mod serf;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls_reload;
pub mod tokens;

pub use agent::{Agent, AgentIdentity};
