//! The outside issuer of the mesh CA's certificate. Internal.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::ca::{CaReplacement, CaSettings};
use crate::{Credential, Index};

/// The feature of servers that apply an [`IssuerChange`].
pub const FEATURE: &str = "mesh-issuer";
/// The provider whose requests the leader sends to Vault or OpenBao.
pub const VAULT: &str = "vault";
/// The provider whose requests a user or the operator passes on.
pub const EXTERNAL: &str = "external";
/// The HTTP endpoint of an [`IssuerStatus`].
pub const PATH: &str = "/v1/connect/ca/issuer";

/// The stored issuer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct Issuer {
    /// The cert-manager issuer that the operator has selected, if any.
    #[n(0)]
    pub name: String,
    /// Vault's settings as sealed JSON. Empty for [`EXTERNAL`].
    #[cbor(n(1), with = "minicbor::bytes")]
    pub sealed_vault: Vec<u8>,
    /// The request whose certificate is not active yet.
    #[n(2)]
    pub request: Option<IssuerRequest>,
    /// Why the leader's last attempt failed.
    #[n(3)]
    pub error: String,
    /// About the last chain that was accepted. A server of 0.4.0 drops them, so they are not in the state hash.
    #[n(4)]
    pub warnings: Option<Vec<String>>,
}

/// A signing request with its key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct IssuerRequest {
    #[n(0)]
    pub csr_pem: String,
    #[cbor(n(1), with = "minicbor::bytes")]
    pub sealed_key: Vec<u8>,
    /// The verified response, while its root is distributed.
    #[n(2)]
    pub chain_pem: Option<String>,
}

impl IssuerRequest {
    pub fn new(csr_pem: String, sealed_key: Vec<u8>) -> Self {
        Self { csr_pem, sealed_key, chain_pem: None }
    }
}

/// Replaces the issuer, atomically with either the CA's settings or its certificates.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
#[non_exhaustive]
pub struct IssuerChange {
    /// The index of the previous change. Nothing is applied after any other.
    #[n(0)]
    pub follows: Index,
    #[n(1)]
    pub issuer: Option<Issuer>,
    #[n(2)]
    pub settings: Option<CaSettings>,
    #[n(3)]
    pub replacement: Option<CaReplacement>,
}

impl IssuerChange {
    pub fn new(follows: Index, issuer: Option<Issuer>) -> Self {
        Self { follows, issuer, settings: None, replacement: None }
    }
}

/// Who signs the mesh CA's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Provider {
    #[n(0)]
    BuiltIn,
    #[n(1)]
    External,
    /// With its settings as JSON, which include secrets.
    #[n(2)]
    Vault(#[n(0)] Credential),
}

/// What a user may request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum IssuerCommand {
    /// Replaces the CA configuration.
    #[n(0)]
    Configure(#[n(0)] CaSettings, #[n(1)] Provider),
    /// Creates a signing request, unless a suitable one is open.
    #[n(1)]
    Request {
        /// See [`Issuer::name`]. Empty leaves the issuer unchanged.
        #[n(0)]
        name: String,
        #[n(1)]
        new_key: bool,
    },
    /// Installs the PEM chain for the open request.
    #[n(2)]
    Install(#[n(0)] Credential),
    /// Returns to the built-in provider.
    #[n(3)]
    Remove,
}

/// The public view of an [`Issuer`]. Times are RFC 3339, and those of a certificate are empty until the first is active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct IssuerStatus {
    #[n(0)]
    pub provider: String,
    #[n(1)]
    pub name: String,
    #[n(2)]
    pub not_after: String,
    #[n(3)]
    pub renew_at: String,
    /// The signing request that awaits the issuer, as PEM.
    #[n(4)]
    pub request: String,
    /// Whether a chain is verified and not active yet.
    #[n(5)]
    pub installing: bool,
    /// `IntermediateCertTTL`, the lifetime to request.
    #[n(6)]
    pub lifetime_seconds: u64,
    #[n(7)]
    pub error: String,
    /// Vault's settings as JSON, without secrets.
    #[n(8)]
    #[serde(skip)]
    pub vault: String,
    /// See [`Issuer::warnings`].
    #[n(9)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
}
