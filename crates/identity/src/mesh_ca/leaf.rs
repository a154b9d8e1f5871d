//! Signs the leaf certificates of services and client agents.
//!
//! Invariants
//! - Leaves are only [`SpiffeId::Service`] and [`SpiffeId::Client`], never a server or a CA. `peering` has the exceptions.
//! - A leaf carries exactly the one URI that was authorised and no address, and may not sign.
//! - A leaf's DNS names are the caller's, never the CSR's, and none matches the trust domain or a name under it.
//! - A leaf never outlives the intermediate.

use std::time::{Duration, SystemTime};

use lictor_runtime::Rng;
use rcgen::{PublicKeyData, SanType};
use rustls_pki_types::DnsName;

use super::{LeafChain, MIN_LEAF_LIFETIME, MeshCa, SignError, new_serial};
use crate::ca_error::CaError;
use crate::spiffe::SpiffeId;
use crate::{csr, pki};

/// Maximum leaf lifetime.
pub(super) const MAX_LEAF_LIFETIME: Duration = Duration::from_secs(8_760 * 60 * 60);

/// The names in a leaf.
pub(super) struct LeafNames {
    pub(super) common_name: String,
    pub(super) uri: String,
    pub(super) hosts: Vec<String>,
    pub(super) has_loopback_names: bool,
}

impl LeafNames {
    fn subject_alt_names(&self) -> Result<Vec<SanType>, CaError> {
        let mut names = vec![SanType::URI(self.uri.as_str().try_into()?)];
        for host in &self.hosts {
            names.push(SanType::DnsName(host.as_str().try_into()?));
        }
        if self.has_loopback_names {
            names.extend(csr::loopback_names()?);
        }

        Ok(names)
    }
}

impl MeshCa {
    /// Signs the key of a request for exactly the identity that the caller authorised.
    ///
    /// # Errors
    /// The CSR is invalid or requests another identity, this CA does not sign that identity, the lifetime is out of
    /// range, or the intermediate is not valid at `now`.
    pub fn sign_leaf(
        &self,
        csr_pem: &str,
        authorised: &SpiffeId,
        lifetime: Duration,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<LeafChain, SignError> {
        self.sign_leaf_for_hosts(csr_pem, authorised, &[], lifetime, now, rng)
    }

    /// Like [`MeshCa::sign_leaf`], with `hosts` as DNS names, for a gateway that terminates TLS for plain clients. A
    /// host that is no DNS name, or that belongs to the trust domain, is left out.
    ///
    /// # Errors
    /// As [`MeshCa::sign_leaf`].
    pub fn sign_leaf_for_hosts(
        &self,
        csr_pem: &str,
        authorised: &SpiffeId,
        hosts: &[String],
        lifetime: Duration,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<LeafChain, SignError> {
        let is_leaf_identity = matches!(authorised, SpiffeId::Service { .. } | SpiffeId::Client { .. });
        if !is_leaf_identity || *authorised.trust_domain() != self.trust_domain {
            return Err(SignError::NotOurs { trust_domain: self.trust_domain.to_string(), id: authorised.to_string() });
        }

        if lifetime < MIN_LEAF_LIFETIME || lifetime > MAX_LEAF_LIFETIME {
            return Err(SignError::Authority(CaError::InvalidLifetime {
                seconds: lifetime.as_secs(),
                least: MIN_LEAF_LIFETIME.as_secs(),
                most: MAX_LEAF_LIFETIME.as_secs(),
            }));
        }

        // Only the key comes from the CSR. Every name but those of loopback comes from what the caller has authorised.
        let key = csr::verified_key(csr_pem, authorised)?;
        let hosts = hosts.iter().filter(|host| self.may_name(host)).cloned().collect();
        // An agent may add these, as with Consul's `auto_encrypt`. Only on request, because an issuer may forbid them.
        let has_loopback_names = matches!(authorised, SpiffeId::Client { .. }) && csr::requests_loopback_names(csr_pem);
        let names =
            LeafNames { common_name: authorised.common_name(), uri: authorised.to_string(), hosts, has_loopback_names };

        self.issue(&key, names, lifetime, now, rng)
    }

    /// Signs `key` for `names`, without checking either.
    pub(super) fn issue(
        &self,
        key: &impl PublicKeyData,
        names: LeafNames,
        lifetime: Duration,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<LeafChain, SignError> {
        let issuer = self.intermediate.issuer_at(now)?;

        let mut params = pki::end_entity_params(&names.common_name);
        params.subject_alt_names = names.subject_alt_names()?;
        let serial = new_serial(rng);
        params.serial_number = Some(serial.clone());
        let (valid_after, valid_before) = pki::set_validity(&mut params, now, lifetime, Some(self.chain_expiry()));

        let leaf_pem = params.signed_by(key, issuer).map_err(CaError::from)?.pem();
        let chain_pem = format!("{}\n{}", leaf_pem.trim_end(), self.intermediate.certificate_pem);

        let serial = pki::colon_hex(serial.as_ref());
        Ok(LeafChain { leaf_pem, chain_pem, serial, valid_after, valid_before, uri: names.uri })
    }

    /// When a leaf's chain stops being valid.
    fn chain_expiry(&self) -> SystemTime {
        match self.own_root() {
            // An outside issuer may sign beyond its own expiry, which is then the root's.
            Ok(root) => self.intermediate.not_after.min(root.not_after),
            Err(_) => self.intermediate.not_after,
        }
    }

    /// Whether `host`, which may begin with `*.`, is a DNS name that cannot pass for the SNI of a mesh service.
    fn may_name(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let domain = self.trust_domain.to_string().to_ascii_lowercase();
        let wildcard_parent = host.strip_prefix("*.");
        let name = wildcard_parent.unwrap_or(&host);

        let is_dns_name = DnsName::try_from(name).is_ok() && !name.ends_with('.');
        // `*.consul` would match the trust domain itself.
        let covers_domain =
            wildcard_parent.is_some() && wildcard_parent == domain.split_once('.').map(|(_, rest)| rest);
        let is_in_domain = name == domain || name.ends_with(&format!(".{domain}"));

        is_dns_name && !covers_domain && !is_in_domain
    }
}
