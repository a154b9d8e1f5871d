//! The mesh CA's replicated state and its public views.

use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Index, Timestamp, duration};

/// The mesh CA: public parts in the clear, keys sealed.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CaRecord {
    /// `<cluster id>.consul`.
    #[n(0)]
    pub trust_domain: String,
    /// The active root.
    #[n(1)]
    pub root: CaRoot,
    /// The PEM chain sent with leaf certificates: the signing intermediate and, after a root rotation, the new root
    /// cross-signed by the old one.
    #[n(2)]
    pub intermediate_pem: String,
    /// The root's private key, sealed. Empty in secondary datacenters, because only the primary holds it.
    #[cbor(n(3), with = "minicbor::bytes")]
    pub sealed_root_key: Vec<u8>,
    /// The intermediate's key, sealed.
    #[cbor(n(4), with = "minicbor::bytes")]
    pub sealed_intermediate_key: Vec<u8>,
    /// The CA configuration. `None` means the defaults.
    #[n(60)]
    pub settings: Option<CaSettings>,
    /// Inactive roots that are still trusted. `None` is equivalent to an empty list.
    #[n(61)]
    pub retired: Option<Vec<RetiredRoot>>,
}

impl CaRecord {
    /// Maximum number of retired roots. Each one is distributed to the entire mesh.
    pub const RETIRED_MAX: usize = 8;

    /// The trust bundle: the active root, then the retired roots.
    pub fn roots(&self) -> CaRoots {
        let retired = self.retired.iter().flatten().map(|it| it.root.clone());
        CaRoots {
            active_root_id: self.root.id.clone(),
            trust_domain: self.trust_domain.clone(),
            roots: std::iter::once(self.root.clone()).chain(retired).collect(),
        }
    }

    /// Whether `settings` require a root rotation. A custom root is only ever replaced by another custom root.
    pub fn root_differs(&self, settings: &CaSettings) -> bool {
        match &settings.root {
            Some(given) => given.certificate != self.root.root_cert,
            None => settings.key_bits() != self.root.private_key_bits,
        }
    }
}

/// A root that is trusted but does not sign here, either no longer or not yet. It stays trusted until the certificates
/// under it expire.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct RetiredRoot {
    /// The root, not active.
    #[n(0)]
    pub root: CaRoot,
    /// Until when it is trusted, by the leader's clock.
    #[n(1)]
    pub trusted_until: Timestamp,
}

/// Rotates the mesh CA, preserving its settings.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CaReplacement {
    /// Key ID of the intermediate to replace. If another intermediate is active, nothing is replaced.
    #[n(0)]
    pub follows: String,
    /// The new CA.
    #[n(1)]
    pub record: CaRecord,
}

/// Mesh CA configuration.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CaSettings {
    /// Lifetime of a service's leaf certificate, in seconds (`LeafCertTTL`).
    #[n(0)]
    pub leaf_seconds: u64,
    /// Signing rate limit per server (`CSRMaxPerSecond`). 0 means unlimited.
    #[n(1)]
    pub signatures_per_second: u32,
    /// The index of the CA configuration's last modification.
    #[n(2)]
    pub modify_index: Index,
    /// Size of the EC keys generated for root and intermediate (`PrivateKeyBits`). Defaults to 256. Changing it rotates
    /// the root, unless the root is custom.
    #[n(3)]
    pub key_bits: Option<u32>,
    /// Lifetime of the next root, in seconds (`RootCertTTL`). Defaults to ten years.
    #[n(4)]
    pub root_seconds: Option<u64>,
    /// Lifetime of the next intermediate, in seconds (`IntermediateCertTTL`). Defaults to one year.
    #[n(5)]
    pub intermediate_seconds: Option<u64>,
    /// The most certificates that a server signs at once (`CSRMaxConcurrent`).
    #[n(6)]
    pub signatures_at_once: Option<u32>,
    /// A custom root (`RootCert`, `PrivateKey`). An update without one leaves the current root unchanged.
    #[n(7)]
    pub root: Option<GivenRoot>,
}

/// A root supplied by an operator. With one, the mesh CA generates no root of its own.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct GivenRoot {
    /// The root's certificate, PEM.
    #[n(0)]
    pub certificate: String,
    /// The PEM private key. Set only in transit to the leader, which seals it.
    #[n(1)]
    pub key: String,
    /// The sealed private key. Never returned by reads.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub sealed_key: Vec<u8>,
}

impl std::fmt::Debug for GivenRoot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GivenRoot").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Seconds per hour.
const HOUR: u64 = 3600;

impl CaSettings {
    /// Minimum leaf lifetime, as in Consul.
    const LEAF_SECONDS_MIN: u64 = HOUR;
    /// Maximum leaf lifetime, as in Consul.
    const LEAF_SECONDS_MAX: u64 = 8760 * HOUR;
    /// Minimum intermediate lifetime: three agent certificate lifetimes.
    #[doc(hidden)]
    pub const INTERMEDIATE_SECONDS_MIN: u64 = 216 * HOUR;
    /// Maximum root lifetime: 100 years.
    const ROOT_SECONDS_MAX: u64 = 876_000 * HOUR;

    /// Supported key sizes.
    const KEY_BITS: [u32; 3] = [256, 384, 521];

    /// The configured key size, or the default.
    pub fn key_bits(&self) -> u32 {
        self.key_bits.unwrap_or(Self::KEY_BITS[0])
    }

    /// Whether the key size or the root or intermediate lifetime differs from `other`.
    pub fn shape_differs(&self, other: &Self) -> bool {
        let shape = |it: &Self| (it.key_bits(), it.root_seconds(), it.intermediate_seconds());
        shape(self) != shape(other)
    }

    /// Redacts the sealed key for a read response.
    pub fn shown(mut self) -> Self {
        if let Some(root) = &mut self.root {
            root.sealed_key.clear();
        }
        self
    }

    /// Seconds that the next root is valid.
    pub fn root_seconds(&self) -> u64 {
        self.root_seconds.unwrap_or(87_600 * HOUR)
    }

    /// Seconds that the next intermediate is valid.
    pub fn intermediate_seconds(&self) -> u64 {
        self.intermediate_seconds.unwrap_or(8760 * HOUR)
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// A setting is out of range. The message follows Consul's.
    pub fn check(&self) -> Result<(), String> {
        if self.leaf_seconds < Self::LEAF_SECONDS_MIN {
            return Err("leaf cert TTL must be greater or equal than 1h".into());
        }
        let (root, intermediate) = (self.root_seconds(), self.intermediate_seconds());
        if intermediate < Self::INTERMEDIATE_SECONDS_MIN {
            return Err(format!(
                "Intermediate Cert TTL must be greater or equal than {}h, three times the life of an agent's certificate",
                Self::INTERMEDIATE_SECONDS_MIN / HOUR
            ));
        }
        if root < intermediate {
            let shown = |seconds| duration::format(Duration::from_secs(seconds));
            return Err(format!(
                "root cert TTL is set and is not greater than intermediate cert ttl. root cert ttl: {}, intermediate cert \
                 ttl: {}",
                shown(root),
                shown(intermediate)
            ));
        }
        if root > Self::ROOT_SECONDS_MAX {
            return Err(format!("root cert TTL can be {}h at most", Self::ROOT_SECONDS_MAX / HOUR));
        }
        // Leaf certificates must expire well before their issuer.
        if self.leaf_seconds > intermediate / 3 {
            return Err(format!(
                "Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL (>=3h): it is {}h, so LeafCertTTL can \
                 be {}h at most",
                intermediate / HOUR,
                intermediate / 3 / HOUR
            ));
        }
        if self.leaf_seconds > Self::LEAF_SECONDS_MAX {
            return Err(format!("leaf cert TTL can be {}h at most", Self::LEAF_SECONDS_MAX / HOUR));
        }
        if !Self::KEY_BITS.contains(&self.key_bits()) {
            return Err(format!("EC key length must be one of {:?} bits, not {}", Self::KEY_BITS, self.key_bits()));
        }
        Ok(())
    }
}

impl Default for CaSettings {
    /// Consul's defaults. `apply` compares with them, so they never change. Their signing rate applies only if stored.
    fn default() -> Self {
        Self {
            leaf_seconds: 72 * HOUR,
            signatures_per_second: 50,
            modify_index: Index(0),
            key_bits: None,
            root_seconds: None,
            intermediate_seconds: None,
            signatures_at_once: None,
            root: None,
        }
    }
}

/// A root certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct CaRoot {
    /// Hash of the certificate.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// A name for display.
    #[n(1)]
    pub name: String,
    /// Serial number.
    #[n(2)]
    pub serial_number: u64,
    /// ID of the key that signs leaf certificates, as colon-separated hex.
    #[n(3)]
    #[serde(rename = "SigningKeyID")]
    pub signing_key_id: String,
    /// Trust domain of an external root. Always empty in Lictor.
    #[n(4)]
    #[serde(default)]
    pub external_trust_domain: String,
    /// RFC 3339.
    #[n(5)]
    pub not_before: String,
    /// RFC 3339.
    #[n(6)]
    pub not_after: String,
    /// PEM.
    #[n(7)]
    #[serde(rename = "RootCert")]
    pub root_cert: String,
    /// The PEM intermediates sent with leaf certificates.
    #[n(8)]
    pub intermediate_certs: Option<Vec<String>>,
    /// Whether new leaf certificates chain to this root.
    #[n(9)]
    pub active: bool,
    /// `ec`, or `rsa` for a custom RSA root.
    #[n(10)]
    pub private_key_type: String,
    /// The key size. 256 by default.
    #[n(11)]
    pub private_key_bits: u32,
    /// The index at which the root was created.
    #[n(12)]
    pub create_index: Index,
    /// The index of the root's last modification.
    #[n(13)]
    pub modify_index: Index,
}

/// The response of `connect/ca/roots`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct CaRoots {
    /// Id of the active root.
    #[n(0)]
    #[serde(rename = "ActiveRootID")]
    pub active_root_id: String,
    /// `<cluster id>.consul`.
    #[n(1)]
    pub trust_domain: String,
    /// Every root that is trusted.
    #[n(2)]
    pub roots: Vec<CaRoot>,
}

impl CaRoots {
    /// All root certificates as one PEM bundle.
    pub fn pem(&self) -> String {
        self.roots.iter().map(|root| format!("{}\n", root.root_cert.trim_end())).collect()
    }
}

/// An intermediate that the primary datacenter signed for a secondary, with the roots at the time of signing.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SignedIntermediate {
    /// The intermediate and the rest of the chain sent with leaf certificates, as PEM.
    #[n(0)]
    pub chain_pem: String,
    /// The mesh's roots. The intermediate chains to the active one.
    #[n(1)]
    pub roots: CaRoots,
}

/// A signed leaf certificate. Its private key never leaves the workload.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LeafCertificate {
    /// Hex with colons.
    #[n(0)]
    pub serial_number: String,
    /// The leaf and its intermediate, PEM.
    #[n(1)]
    pub chain_pem: String,
    /// The SPIFFE id in the leaf.
    #[n(2)]
    pub uri: String,
    /// Milliseconds since the epoch.
    #[n(3)]
    pub valid_after: Timestamp,
    /// Milliseconds since the epoch.
    #[n(4)]
    pub valid_before: Timestamp,
    /// Index of the roots at the time of signing.
    #[n(5)]
    pub roots_index: Index,
}
