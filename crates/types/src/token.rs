//! ACL tokens and join tokens.

use data_encoding::HEXLOWER;
use minicbor::{Decode, Encode};

use crate::acl::{GLOBAL_MANAGEMENT, Link, NodeIdentity, ServiceIdentity, TemplatedPolicy, token_policies};
use crate::{Index, NodeName, Timestamp};

/// Accessor ID of the anonymous token, used for requests without a token.
pub const ANONYMOUS_ACCESSOR: &str = "00000000-0000-0000-0000-000000000002";
/// The anonymous token's well-known secret.
pub const ANONYMOUS_SECRET: &str = "anonymous";
/// Wildcard in a join token's service list.
pub const ANY_SERVICE: &str = "*";
/// Replaces the secret for callers that may not read it.
pub const HIDDEN_SECRET: &str = "<hidden>";

/// A stored ACL token. Its secret is held only as an HMAC and in sealed form.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Token {
    /// The public name of the token, a UUID.
    #[n(0)]
    pub accessor_id: String,
    /// HMAC of the secret under a key derived from the seal key: how a token is found.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub lookup: [u8; 32],
    /// The secret, sealed.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub sealed_secret: Vec<u8>,
    /// A human-readable description.
    #[n(3)]
    pub description: String,
    /// The token's policies.
    #[cbor(n(4), with = "token_policies")]
    pub policies: Vec<Link>,
    /// The token's service identities.
    #[n(5)]
    pub service_identities: Vec<ServiceIdentity>,
    /// The token's node identities.
    #[n(6)]
    pub node_identities: Vec<NodeIdentity>,
    /// The creation time.
    #[n(7)]
    pub create_time: Timestamp,
    /// The expiration time, if any.
    #[n(8)]
    pub expiration_time: Option<Timestamp>,
    /// The index at which the token was created.
    #[n(9)]
    pub create_index: Index,
    /// The index of the token's last modification.
    #[n(10)]
    pub modify_index: Index,
    /// The node whose login created the token. The node's next login replaces the token, and deregistering the node
    /// deletes it.
    #[n(11)]
    pub login_node: Option<String>,
    /// The id of the node that logged in.
    #[n(60)]
    pub login_node_id: Option<String>,
    /// The plaintext secret, set only between caller and leader. Always empty in the state; see `sealed_secret`.
    #[n(150)]
    #[cbor(default, skip_if = "String::is_empty")]
    pub secret: String,
    /// The token's roles.
    #[n(151)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub roles: Vec<Link>,
    /// The token's templated policies.
    #[n(152)]
    #[cbor(default, skip_if = "Vec::is_empty")]
    pub templated_policies: Vec<TemplatedPolicy>,
    /// Whether the token is local to this datacenter.
    #[n(153)]
    #[cbor(default, skip_if = "is_false")]
    pub local: bool,
    /// The auth method that issued the token, or empty.
    #[n(154)]
    #[cbor(default, skip_if = "String::is_empty")]
    pub auth_method: String,
}

pub(crate) fn is_false(value: &bool) -> bool {
    !value
}

impl Token {
    /// Whether it has the policy that allows everything.
    pub fn is_management(&self) -> bool {
        self.policies.iter().any(|policy| policy.id == GLOBAL_MANAGEMENT)
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token").field("accessor_id", &self.accessor_id).finish_non_exhaustive()
    }
}

/// A credential with which a client agent or sidecar outside Kubernetes obtains its first certificate.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct JoinToken {
    /// HMAC of the secret.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub lookup: [u8; 32],
    /// The service identities it grants. Empty for a plain client agent. [`ANY_SERVICE`] appears only in the token
    /// shared by members on one loopback interface.
    #[n(1)]
    pub services: Vec<String>,
    /// The token stays valid after use.
    #[n(2)]
    pub reusable: bool,
    /// The expiration time.
    #[n(3)]
    pub expiration_time: Timestamp,
    /// Restricts the token to this node name. `None` allows any unused name.
    #[n(4)]
    pub node: Option<NodeName>,
}

impl JoinToken {
    /// The public ID: half of the HMAC in hex, which reveals nothing about the secret.
    pub fn id(&self) -> String {
        HEXLOWER.encode(&self.lookup[..16])
    }

    /// Whether the token grants the identity of `service`.
    pub fn gives(&self, service: &str) -> bool {
        self.services.iter().any(|one| one == ANY_SERVICE || one == service)
    }
}
