//! Identity: SPIFFE IDs, the two CAs, encryption of secrets, TLS configurations and credentials.
//!
//! The two CAs are independent. The *server CA* signs only server certificates and is never stored in Raft. The
//! *mesh CA* lives in replicated state and signs client agents, sidecars and workloads.
//!
//! Invariants
//! - A certificate of the mesh CA never classifies as a server, whatever names it carries.
//! - A workload certificate has exactly one URI SAN: the authorized identity, regardless of what was requested.
//! - Credentials and roots are read at each handshake. Session resumption would skip that, so it is disabled.
//! - No secret shows in `Debug`, in an error or in a log line.

#[doc(hidden)]
pub mod bundle;
pub mod ca_error;
pub mod cert_info;
mod compat;
pub mod credentials;
pub mod csr;
#[doc(hidden)]
pub mod earlier_key;
pub mod files;
#[doc(hidden)]
pub mod gateway_path;
pub mod insecure;
#[doc(hidden)]
pub mod key_exchange;
pub mod loopback;
pub mod material;
pub mod mesh_ca;
pub mod peers;
pub mod renewal;
pub mod seal;
pub mod server_ca;
pub mod spiffe;
pub mod tls;
pub mod transport;
pub mod trust;
pub mod well_known;

mod chain_cache;
mod pki;

pub use ca_error::CaError;
pub use cert_info::{CertInfo, certificate_facts};
pub use credentials::{Credential, Credentials, CredentialsPublisher};
pub use csr::{RequestError, SigningRequest, requested_id};
pub use files::FileError;
pub use loopback::{LoopbackError, LoopbackMaterial};
pub use material::{KeyedChain, MaterialError, Roots};
pub use mesh_ca::{CaShape, LeafChain, MeshCa, MeshCaParts, RootPair, SignError};
pub use peers::{PeerError, RpcTrust, peer_spiffe_id};
pub use renewal::renewal_moment;
pub use seal::{SealError, SealKey};
pub use server_ca::{
    HttpsCertificate, IssuedCertificate, ServerCa, ServerCaRequest, ServerCertificateRequest, server_name,
};
pub use spiffe::{SpiffeError, SpiffeId, TrustDomain};
pub use tls::{SpokenTls, Tls, mesh_server_name};
pub use transport::{RpcMaterial, TlsTransport};

#[doc(hidden)]
pub use compat::*;
