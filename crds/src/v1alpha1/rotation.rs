//! `spec.tls` and `spec.gossip`, and their status. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The server CA and the servers' certificate. By default the operator generates the CA.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.caSecretName) || !has(self.issuerRef)").message(
    "spec.tls.caSecretName and spec.tls.issuerRef exclude each other"
))]
pub struct Tls {
    /// A Secret in this namespace with your own CA, in `tls.crt` and `tls.key`. A change of its content starts a
    /// rotation. Use the CA for nothing else: anyone with a certificate from it can act as a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub ca_secret_name: Option<String>,

    /// A cert-manager issuer of the servers' certificate. It must fill `ca.crt`, and nothing else may use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,

    /// Further DNS names or IP addresses in the servers' certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 32),
        inner(
            length(min = 1, max = 253),
            regex(pattern = r"^((\*\.)?[-a-z0-9]{1,63}(\.[-a-z0-9]{1,63})*|[0-9a-f:]+)$")
        )
    )]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub extra_names: Vec<String>,

    /// Lifetime of the servers' certificate, by default `8760h`. It is renewed after 60 %, without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), regex(pattern = r"^([0-9]{1,6}[hms])+$"))]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1h') && duration(self) <= duration('43800h')").message(
        "spec.tls.lifetime must be from 1h to 43800h"
    ))]
    pub lifetime: Option<String>,

    /// Raising this number replaces the CA that the operator generated, once.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub rotation: i32,
}

/// A cert-manager issuer.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// `Issuer`, the default, `ClusterIssuer`, or the kind of an external issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^[A-Z][A-Za-z0-9]*$"))]
    pub kind: Option<String>,
    /// API group of an external issuer, such as `awspca.cert-manager.io`. By default `cert-manager.io`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253), regex(pattern = r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$"))]
    pub group: Option<String>,
}

/// Rotation of the key that encrypts gossip.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Gossip {
    /// Raising this number replaces the key, once.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub rotation: i32,

    /// Replaces the key whenever it is this old, such as `720h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16), regex(pattern = r"^([0-9]{1,6}[hms])+$"))]
    #[x_kube(validation = Rule::new("duration(self) >= duration('1h')").message(
        "spec.gossip.rotateEvery must be at least 1h"
    ))]
    pub rotate_every: Option<String>,
}

/// State of the server CA.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsStatus {
    /// Phase of the rotation.
    pub phase: TlsPhase,
    /// Expiry of the CA that signs the servers' certificate, or of the old CA if that is earlier and still needed.
    pub ca_not_after: String,
    /// Number of injected pods that trust only the old CA. A rotation ends when they have been restarted.
    #[serde(default)]
    pub stale_pods: i32,
}

/// Phase of a CA rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TlsPhase {
    /// There is one CA.
    #[default]
    Stable,
    /// Both CAs are trusted, and the old one signs.
    TrustBoth,
    /// The servers are loading a certificate of the new CA.
    IssueNew,
    /// The old CA is dropped once no pod needs it.
    DropOld,
}

/// State of the gossip key.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GossipStatus {
    /// Phase of the rotation.
    pub phase: GossipPhase,
    /// When the last rotation ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<String>,
}

/// Phase of a gossip key rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum GossipPhase {
    /// There is one key.
    #[default]
    Stable,
    /// The members receive the new key.
    Install,
    /// The members start to encrypt with it.
    Use,
    /// The members drop the old key.
    Remove,
}
